package driver

import (
	"context"
	"sync/atomic"

	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// gossipFilter requests a reconcile when gossip changes, unless the change cannot affect the plan.
//
// It compares gossip with the input of the latest plan, and not with the previous signal. Signals are coalesced, so a
// plan can contain a record that has appeared and disappeared between two signals.
type gossipFilter struct {
	gossip    Gossip
	reconcile func()
	baseline  atomic.Pointer[gossipBaseline] // nil before the first plan
	replanned chan struct{}
}

// gossipBaseline is a state of gossip for which the latest plan is correct.
type gossipBaseline struct {
	gossip plan.Gossip
	scope  plan.GossipScope
}

func newGossipFilter(gossip Gossip, reconcile func()) *gossipFilter {
	return &gossipFilter{gossip: gossip, reconcile: reconcile, replanned: make(chan struct{}, 1)}
}

// planned must be called with each plan. It causes another comparison, because the plan may have a new network or list,
// and depend on a change that was ignored after its input was read.
func (f *gossipFilter) planned(input plan.Input, p plan.Plan) {
	f.baseline.Store(&gossipBaseline{input.Gossip(), p.GossipScope()})
	notify.Send(f.replanned)
}

// run filters the signals of gossip until ctx is canceled.
func (f *gossipFilter) run(ctx context.Context, changed <-chan struct{}) error {
	var outdated *gossipBaseline // needs no comparison, because the next plan has been requested

	for {
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		case <-f.replanned:
		}

		baseline := f.baseline.Load()
		if baseline == outdated {
			continue
		}

		now := plan.Gossip{Pending: !f.gossip.Converged(), Members: f.gossip.Members(), Streams: f.gossip.Streams()}
		if baseline.scope.Differs(baseline.gossip, now) {
			outdated = baseline
			f.reconcile()

			continue
		}

		// The next comparison can then skip the streams that have changed so far.
		f.baseline.CompareAndSwap(baseline, &gossipBaseline{now, baseline.scope})
	}
}
