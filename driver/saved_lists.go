package driver

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/problem"
)

const attachmentsTimeout = 3 * time.Second

// savedLists keeps the allow lists of containers that Docker can lose. In the intent, it changes only what
// intent.Intent.Identify changes: the saved lists, and the lists of endpoints.
type savedLists struct {
	store      *store
	containers Containers
	onChange   func() // requests a reconcile

	configured map[string]policy.Lists // the configured lists that follow has saved, by intent.SavedLists.Key
}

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

// follow finds the container of each endpoint after its Join, and saves the lists of each container that Compose creates. Compose
// can drop the lists before the container's first start.
//
// The view only decides whether there is work. The work uses a new list, because an outdated view must not remove saved lists.
func (l *savedLists) follow(ctx context.Context, view engine.View) error {
	configured := configuredLists(view)

	added := maps.Clone(configured)
	maps.DeleteFunc(added, func(key string, _ policy.Lists) bool { return !l.configured[key].IsZero() })

	before := l.store.Intent()
	if len(added) == 0 && !before.NeedsIdentification() && matchesSaved(*before, view) {
		return nil
	}

	attachments, err := l.containers.Attachments(ctx)
	if err != nil {
		return err
	}

	err = l.store.Edit(func(in *intent.Intent) error {
		in.Identify(attachments, added)
		return nil
	})
	if err != nil {
		return err
	}

	l.configured = configured
	if l.store.Intent() != before {
		l.onChange()
	}

	return nil
}

// matchesSaved reports whether a view would leave the saved lists unchanged. No endpoint may need identification, because
// Identify would modify it.
func matchesSaved(in intent.Intent, view engine.View) bool {
	saved := in.Saved
	if len(saved) > 0 {
		in.Identify(view.Attachments(), nil)
	}

	return maps.Equal(saved, in.Saved)
}

// configuredLists returns the lists of the Compose containers, by intent.SavedLists.Key. An invalid list allows nothing.
func configuredLists(view engine.View) map[string]policy.Lists {
	out := map[string]policy.Lists{}

	for id, c := range view.Containers {
		for network, options := range c.Options {
			parse := func(d policy.Direction) policy.List {
				text, exists := options[string(d)]
				if !exists {
					return ""
				}

				list, _ := policy.Parse(text)

				return cmp.Or(list, policy.None)
			}

			if lists := (policy.Lists{From: parse(policy.From), To: parse(policy.To)}); !lists.IsZero() {
				out[intent.SavedLists{Container: id, NetworkName: network}.Key()] = lists
			}
		}
	}

	return out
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
