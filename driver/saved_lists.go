package driver

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// This file gets the information from the engine with which intent/saved.go keeps the lists of containers.

const (
	attachmentsTimeout = 3 * time.Second
	// The pause between attempts to identify a new endpoint grows from firstIdentifyPause to longestIdentifyPause.
	firstIdentifyPause   = 50 * time.Millisecond
	longestIdentifyPause = 2 * time.Second
)

// assumedLists returns the lists for a new endpoint whose container may have lost its own lists.
func (d *Driver) assumedLists(ctx context.Context, e intent.Endpoint) policy.Lists {
	in := d.store.Intent()
	if !e.Own.IsZero() || !in.MayLackLists() {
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

// identifyEndpoints finds the container of each endpoint after its Join, and the name of each new network, until ctx is canceled.
func (d *Driver) identifyEndpoints(ctx context.Context) error {
	if d.cfg.Containers.SocketMasked() {
		return nil
	}

	for pause := firstIdentifyPause; ; {
		var due <-chan time.Time
		if in := d.store.Intent(); in.NeedsIdentification() || in.Any(needsListing) {
			due = time.After(pause)
		}

		select {
		case <-ctx.Done():
			return nil
		case <-d.unidentified:
			pause = firstIdentifyPause
		case <-due:
			pause = min(pause*3/2, longestIdentifyPause)

			d.nameNetworks(ctx)

			if !d.store.Intent().NeedsIdentification() {
				continue
			}
			if err := d.identify(ctx, nil); err != nil {
				d.log.WithError(err).Debug("cannot identify the containers of new endpoints")
			}
		}
	}
}

// followComposeLists saves the lists of each container that Compose creates, until ctx is canceled. Compose can drop the
// lists before the container's first start.
func (d *Driver) followComposeLists(ctx context.Context) error {
	if d.cfg.Containers.SocketMasked() {
		return nil
	}

	save := func(endpoints []container.EndpointOptions) error {
		configured := configuredLists(endpoints)
		if len(configured) == 0 && len(d.store.Intent().Saved) == 0 {
			return nil
		}

		return d.identify(ctx, configured)
	}

	for {
		err := d.cfg.Containers.FollowComposeOptions(ctx, save)
		if !notify.Wait(ctx, nil, longestIdentifyPause) {
			return nil
		}

		d.log.WithError(err).Debug("cannot save the allow lists of new Compose containers; retrying")
	}
}

// configuredLists returns the lists among the options, by intent.SavedLists.Key. An invalid list allows nothing.
func configuredLists(endpoints []container.EndpointOptions) map[string]policy.Lists {
	out := map[string]policy.Lists{}

	for _, e := range endpoints {
		parse := func(d policy.Direction) policy.List {
			text, exists := e.Options[string(d)]
			if !exists {
				return ""
			}

			list, _ := policy.Parse(text)

			return cmp.Or(list, policy.None)
		}

		lists := policy.Lists{From: parse(policy.From), To: parse(policy.To)}
		if !lists.IsZero() {
			out[intent.SavedLists{Container: e.Container, NetworkName: e.NetworkName}.Key()] = lists
		}
	}

	return out
}

func (d *Driver) identify(ctx context.Context, configured map[string]policy.Lists) error {
	d.identifying.Lock()
	defer d.identifying.Unlock()

	attachments, err := d.cfg.Containers.Attachments(ctx)
	if err != nil {
		return err
	}

	before := d.store.Intent()
	err = d.store.Edit(func(in *intent.Intent) error {
		in.Identify(attachments, configured)
		return nil
	})
	if d.store.Intent() != before {
		d.loop.Wake()
	}

	return err
}

// lostListProblems reports the containers whose lists are in force only because they were saved, or not at all.
func lostListProblems(in *intent.Intent) (out []problem.Problem) {
	for _, e := range in.Endpoints {
		if saved, is := in.RestoredLists(e); is {
			out = append(out, problem.New(problem.PolicyLost, problem.Facts{Container: saved.Name, Subject: saved.NetworkName, Seen: saved.Lists.Text()}))
		}
	}

	for _, saved := range in.Saved {
		if saved.Unenforced {
			out = append(out, problem.New(problem.PolicyUnenforced, problem.Facts{Container: saved.Name, Subject: saved.NetworkName, Seen: saved.Lists.Text()}))
		}
	}

	slices.SortFunc(out, func(a, b problem.Problem) int { return strings.Compare(a.Key(), b.Key()) })

	return out
}
