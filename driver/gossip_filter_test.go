package driver

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestReconcilesPerGossipChange(t *testing.T) {
	started := remote(1, "web", "10.1.0.9", "02:00:00:00:00:09")
	elsewhere := remote(2, "db", "10.2.0.9", "02:00:00:00:01:09")
	block := cluster.Record{Claim: cluster.Claim{Lease: 7}}

	named := started
	named.Name = "web"
	named.Names = "web"
	named.Waiting = true

	synctest.Test(t, func(t *testing.T) {
		withoutResync := defaultIntervals
		withoutResync.Resync = time.Hour

		var reconciles atomic.Uint64
		h := newHost(t, t.TempDir())
		h.onReconcile = func([]Repair) { reconciles.Add(1) }
		h.driverKernel = unwatched{h.kernel}
		h.start(withoutResync)
		defer h.stop()

		h.app()

		expect := func(what string, want uint64, records ...cluster.Record) {
			time.Sleep(5 * time.Second)
			before := reconciles.Load()

			h.gossip.announce("host2", append(records, cluster.Record{Network: 1}, cluster.Record{Network: 2})...)
			time.Sleep(5 * time.Second)

			if got := reconciles.Load() - before; got != want {
				t.Errorf("%s caused %d reconciles, want %d", what, got, want)
			}
		}

		expect("a new host", 1)
		expect("a start in another network", 0, elsewhere, block)
		expect("a stop in another network", 0)
		expect("a start", 1, started)
		expect("a name", 0, named)
		expect("a stop", 1)
	})
}

// TestGossipChangesDuringPlanning checks changes that do not affect the previous plan, but the plan in progress.
func TestGossipChangesDuringPlanning(t *testing.T) {
	holds := cluster.Record{Network: 1}
	started := remote(1, "web", "10.1.0.9", "02:00:00:00:00:09")
	withNetwork := plan.Plan{Segments: []*plan.Segment{{Merged: intent.Merged{Network: intent.Network{Cluster: 1}}}}}

	for name, c := range map[string]struct {
		previous     plan.Plan
		read, latest []cluster.Record
	}{
		"new network":        {plan.Plan{}, []cluster.Record{holds}, []cluster.Record{holds, started}},
		"short-lived record": {withNetwork, []cluster.Record{holds, started}, []cluster.Record{holds}},
	} {
		synctest.Test(t, func(t *testing.T) {
			gossip := newFakeGossip()
			publish := func(records ...cluster.Record) plan.Input {
				gossip.announce("host2", records...)

				return plan.Input{Cluster: plan.Cluster{Members: gossip.Members()}, Streams: gossip.Streams()}
			}

			var requests atomic.Int32
			changed := make(chan struct{})
			f := newGossipFilter(gossip, func() { requests.Add(1) })
			go func() { _ = f.run(t.Context(), changed) }()

			f.planned(publish(holds), c.previous)
			synctest.Wait()

			input := publish(c.read...)
			publish(c.latest...)
			changed <- struct{}{}
			synctest.Wait()

			f.planned(input, withNetwork)
			synctest.Wait()

			if got := requests.Load(); got != 1 {
				t.Errorf("%s: %d reconciles were requested, want 1", name, got)
			}
		})
	}
}
