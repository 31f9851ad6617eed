package driver

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// This file gets the information from the engine with which intent/saved.go keeps the lists of containers.

// Attachment says that a container is configured to use a network.
type Attachment = intent.Attachment

const (
	attachmentsTimeout = 3 * time.Second
	// The pause between attempts to identify a new endpoint grows from firstIdentifyPause to longestIdentifyPause.
	firstIdentifyPause   = 50 * time.Millisecond
	longestIdentifyPause = 2 * time.Second
)

// assumedLists returns the lists for a new endpoint whose container may have lost its own lists.
func (d *Driver) assumedLists(ctx context.Context, e intent.Endpoint) policy.Lists {
	in := d.store.Intent()
	if !e.Own.IsZero() || !in.MayLackLists(e.Network) {
		return policy.Lists{}
	}

	ctx, cancel := context.WithTimeout(ctx, attachmentsTimeout)
	defer cancel()

	attachments, err := d.cfg.Containers.Attachments(ctx)
	if err != nil && !d.cfg.Containers.SocketMasked() { // Without the socket, the endpoint would never be identified.
		attachments = in.LastAttachments()
	}

	addr := e.IPs()[0]
	pool, _ := in.Networks[e.Network].PoolOf(addr)

	return in.AssumeLists(e.Network, d.cfg.Containers.Name(pool, addr), attachments)
}

// identifyEndpoints finds the container of each endpoint after its Join, until ctx is canceled.
func (d *Driver) identifyEndpoints(ctx context.Context) error {
	if d.cfg.Containers.SocketMasked() {
		return nil
	}

	for pause := firstIdentifyPause; ; {
		var due <-chan time.Time
		if d.store.Intent().NeedsIdentification() {
			due = time.After(pause)
		}

		select {
		case <-ctx.Done():
			return nil
		case <-d.joined:
			pause = firstIdentifyPause
		case <-due:
			pause = min(pause*3/2, longestIdentifyPause)

			if err := d.identify(ctx); err != nil {
				d.log.WithError(err).Debug("cannot identify the containers of new endpoints")
			}
		}
	}
}

func (d *Driver) identify(ctx context.Context) error {
	attachments, err := d.cfg.Containers.Attachments(ctx)
	if err != nil {
		return err
	}

	before := d.store.Intent()
	err = d.store.Edit(func(in *intent.Intent) error {
		in.Identify(attachments)
		return nil
	})
	if d.store.Intent() != before {
		d.loop.Wake()
	}

	return err
}

// lostListProblems reports the containers whose lists are in force only because they were saved.
func lostListProblems(in *intent.Intent) (out []problem.Problem) {
	for _, e := range in.Endpoints {
		if saved, is := in.RestoredLists(e); is {
			out = append(out, problem.New(problem.PolicyLost, problem.Facts{Container: saved.Name, Subject: saved.NetworkName, Seen: saved.Lists.Text()}))
		}
	}

	slices.SortFunc(out, func(a, b problem.Problem) int { return strings.Compare(a.Key(), b.Key()) })

	return out
}
