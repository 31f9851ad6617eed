package driver

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/problem"
)

const (
	attachmentsTimeout = 3 * time.Second
	// The pause between attempts to identify a new endpoint grows from firstIdentifyPause to longestIdentifyPause.
	firstIdentifyPause   = 50 * time.Millisecond
	longestIdentifyPause = 2 * time.Second
)

// savedLists keeps the allow lists of containers that Docker can lose. In the intent, it changes only what
// intent.Intent.Identify changes: the saved lists, and the lists of endpoints.
type savedLists struct {
	store      *store
	containers Containers
	names      *networkNames // Saved lists refer to networks by name, so run also refreshes the names.
	onChange   func()        // requests a reconcile
	log        logrus.FieldLogger

	kick        chan struct{}
	identifying sync.Mutex // keeps an older list of containers from removing the saved lists of a new container
}

// wake tells run that an endpoint or a network may need to be identified.
func (l *savedLists) wake() { notify.Send(l.kick) }

// assume returns the lists for a new endpoint whose container may have lost its own lists.
func (l *savedLists) assume(ctx context.Context, e intent.Endpoint) policy.Lists {
	in := l.store.Intent()
	if !e.Own.IsZero() || !in.MayLackLists() {
		return policy.Lists{}
	}

	ctx, cancel := context.WithTimeout(ctx, attachmentsTimeout)
	defer cancel()

	attachments, err := l.containers.Attachments(ctx)
	if err != nil && !l.containers.SocketMasked() { // Without the socket, the endpoint would never be identified.
		attachments = in.LastAttachments()
	}

	addr := e.IPs()[0]
	pool, _ := in.Networks[e.Network].PoolOf(addr)

	return in.AssumeLists(e.Network, l.containers.Name(pool, addr), attachments)
}

// run finds the container of each endpoint after its Join, and the name of each new network, until ctx is canceled.
func (l *savedLists) run(ctx context.Context) error {
	if l.containers.SocketMasked() {
		return nil
	}

	for pause := firstIdentifyPause; ; {
		var due <-chan time.Time
		if in := l.store.Intent(); in.NeedsIdentification() || in.Any(needsListing) {
			due = time.After(pause)
		}

		select {
		case <-ctx.Done():
			return nil
		case <-l.kick:
			pause = firstIdentifyPause
		case <-due:
			pause = min(pause*3/2, longestIdentifyPause)

			l.names.refresh(ctx)

			if !l.store.Intent().NeedsIdentification() {
				continue
			}
			if err := l.identify(ctx, nil); err != nil {
				l.log.WithError(err).Debug("cannot identify the containers of new endpoints")
			}
		}
	}
}

// followCompose saves the lists of each container that Compose creates, until ctx is canceled. Compose can drop the
// lists before the container's first start.
func (l *savedLists) followCompose(ctx context.Context) error {
	if l.containers.SocketMasked() {
		return nil
	}

	save := func(endpoints []container.EndpointOptions) error {
		configured := configuredLists(endpoints)
		if len(configured) == 0 && len(l.store.Intent().Saved) == 0 {
			return nil
		}

		return l.identify(ctx, configured)
	}

	for {
		err := l.containers.FollowComposeOptions(ctx, save)
		if !notify.Wait(ctx, nil, longestIdentifyPause) {
			return nil
		}

		l.log.WithError(err).Debug("cannot save the allow lists of new Compose containers; retrying")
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

func (l *savedLists) identify(ctx context.Context, configured map[string]policy.Lists) error {
	l.identifying.Lock()
	defer l.identifying.Unlock()

	attachments, err := l.containers.Attachments(ctx)
	if err != nil {
		return err
	}

	before := l.store.Intent()
	err = l.store.Edit(func(in *intent.Intent) error {
		in.Identify(attachments, configured)
		return nil
	})
	if l.store.Intent() != before {
		l.onChange()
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
