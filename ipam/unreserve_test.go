package ipam

import (
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TestUnreserve recreates a network between the two steps of a release.
func TestUnreserve(t *testing.T) {
	l := newLab(t, "h1", "h2")
	h1, h2 := l.hosts[0], l.hosts[1]
	a := addr("10.0.0.5")

	id := must[string](t)(h1.network("10.0.0.0/24", "", "", a.String()))
	must[string](t)(h2.network("10.0.0.0/24", "", ""))
	unmarked := l.log.State()

	unreserve := func(mark uint64) (uint64, error) {
		res, err := h1.Propose(t.Context(), cluster.Command{Unreserve: &cluster.Unreserve{Pool: keyOf(id), Addr: a, Mark: mark}})
		return res.Index, err
	}

	mark := must[uint64](t)(unreserve(0))
	if h1.PrepareUnreserve(t.Context(), keyOf(id), a, mark) == nil {
		t.Error("a host agrees although Docker may not list its new network yet")
	}

	l.advance(listingDelay)
	for _, h := range l.hosts {
		if err := h.PrepareUnreserve(t.Context(), keyOf(id), a, mark); err != nil {
			t.Fatal(err)
		}
	}

	if _, err := h1.start(id, a.String(), "early"); err == nil {
		t.Error("a container got the marked address")
	}

	// The crash loses the latest changes of the local copy.
	h2.SetReachable(false)
	h2.seen = unmarked
	h2.lag = func() bool { return true }
	h2.reboot()

	if reserveServices(h2, id, a) == nil {
		t.Error("a service got the marked address without a quorum")
	}
	if _, err := h2.network("10.0.0.0/24", "", "", a.String()); err == nil {
		t.Error("the marked address became an auxiliary address without a quorum")
	}

	h2.lag = nil
	h2.SetReachable(true)
	h2.reboot()

	if err := reserveServices(h2, id, a); err != nil {
		t.Fatal(err)
	}
	if _, err := unreserve(mark); err == nil {
		t.Fatal("the address of a new service was released")
	}

	mark = must[uint64](t)(unreserve(0))
	must[uint64](t)(unreserve(mark))

	if _, err := h2.start(id, a.String(), "db"); err != nil {
		t.Fatal(err)
	}
	if reserveServices(h1, id, a) == nil {
		t.Error("a service got the address of a container")
	}
}
