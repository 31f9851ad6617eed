package ipam

import (
	"context"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// blocksOf returns the prefixes of the blocks that a host holds in a pool.
func blocksOf(h *host, id string) (out []netip.Prefix) {
	for _, s := range h.Status() {
		if s.Pool == keyOf(id) {
			for _, b := range s.Blocks {
				out = append(out, b.Block)
			}
		}
	}
	return out
}

func TestLeasesAheadAndReleasesSurplus(t *testing.T) {
	l := newLab(t, "h1")
	h := l.hosts[0]
	id := must[string](t)(h.network("10.0.0.0/16", "", ""))
	var got []netip.Addr
	for n := range 200 {
		h.runBackground()
		l.log.State()
		h.SetReachable(false) // No start needs the cluster as long as the background work keeps up.
		a, err := h.start(id, "", "")
		if err != nil {
			t.Fatalf("start %d: %v", n, err)
		}
		got = append(got, a)
		h.SetReachable(true)
	}
	if n := len(blocksOf(h, id)); n > 8 {
		t.Errorf("%d blocks for 200 addresses", n)
	}
	for _, a := range got {
		h.stop(id, a)
	}
	h.runBackground()
	if n := len(blocksOf(h, id)); n < 4 {
		t.Errorf("%d blocks left before the addresses cooled", n)
	}
	for range 3 {
		l.advance(30 * time.Minute)
		h.runBackground()
	}
	if n := len(blocksOf(h, id)); n != 1 {
		t.Errorf("%d blocks left without any use", n)
	}
	if n := l.log.State().Leases.Len(); n != 1 {
		t.Errorf("%d leases left without any use", n)
	}
	must[netip.Addr](t)(h.start(id, "", ""))
}

func TestStaticBlockIsKeptForADay(t *testing.T) {
	l := newLab(t, "h1")
	h := l.hosts[0]
	id := must[string](t)(h.network("10.0.0.0/16", "", ""))
	a := must[netip.Addr](t)(h.start(id, "10.0.9.9", ""))
	h.stop(id, a)
	l.advance(unusedPoolRetention - time.Minute)
	h.runBackground()
	if h.LeaseOf(keyOf(id), a) == 0 {
		t.Error("given back too early")
	}
	l.advance(time.Minute)
	h.runBackground()
	if h.LeaseOf(keyOf(id), a) != 0 {
		t.Error("not given back")
	}
}

func TestLostResponsesLeakNothing(t *testing.T) {
	l := newLab(t, "h1")
	h := l.hosts[0]
	id, _, err := h.requestPool("10.0.0.0/24", "", nil)
	if err != nil {
		t.Fatal(err)
	}
	h.LoseAnswers(1)
	if err := h.Prepare(t.Context(), []cluster.PoolKey{keyOf(id)}); err == nil {
		t.Fatal("the answer was not lost")
	}
	h.runBackground()
	if n := len(blocksOf(h, id)); n != 1 {
		t.Errorf("%d blocks after a lost answer", n)
	}
	h.LoseAnswers(1)
	if _, _, err := h.requestPool("10.1.0.0/24", "", nil); err == nil {
		t.Fatal("the answer was not lost")
	}
	h.runBackground()
	if st := h.Status(); len(st) != 1 {
		t.Errorf("the pool was adopted immediately, although it may still be in creation: %+v", st)
	}
	l.advance(orphanPoolDelay)
	h.runBackground()
	if st := h.Status(); len(st) != 2 || st[1].Uses != 0 {
		t.Errorf("status %+v", st)
	}
	l.advance(unusedPoolRetention)
	h.runBackground()
	if n := len(l.log.State().Pools); n != 1 {
		t.Errorf("%d pools after a day", n)
	}
}

func TestPoolOfAnotherIPAMIsLeftAlone(t *testing.T) {
	l := newLab(t, "h1")
	h := l.hosts[0]
	key := cluster.PoolKey{Prefix: prefix("10.5.0.0/24")}
	must[cluster.Result](t)(h.Host.Propose(t.Context(), cluster.Command{AttachPool: &cluster.AttachPool{Prefix: key.Prefix}}))
	h.runBackground()
	h.setNetworked(key, true) // The network driver attached the pool.
	for range 3 {
		l.advance(unusedPoolRetention)
		h.runBackground()
	}
	if err := h.HandleRecall(t.Context(), key, netip.Addr{}); err != nil {
		t.Error(err)
	}
	if st := h.Status(); len(st) != 0 {
		t.Errorf("status %+v", st)
	}
	if p := l.log.State().Pools[key]; len(p.Holders) != 1 {
		t.Errorf("pool %+v", p)
	}
}

func TestDrainingBlocksAreNeverUsedAgain(t *testing.T) {
	l := newLab(t, "h1")
	h := l.hosts[0]
	id := must[string](t)(h.network("10.0.0.0/24", "", ""))
	h.LoseAnswers(1)
	if err := h.HandleRecall(t.Context(), keyOf(id), netip.Addr{}); !isRefusal(err) { // A refusal shows the recalling host that this host responded.
		t.Fatal("the answer was not lost")
	}
	h.SetReachable(false)
	h.reboot()
	if st := h.Status(); !st[0].Blocks[0].Draining {
		t.Fatalf("status %+v", st)
	}
	if a, err := h.start(id, "", ""); err == nil {
		t.Errorf("%s handed out of a draining block", a)
	}
	if a, err := h.start(id, "10.0.0.3", ""); err == nil {
		t.Errorf("%s handed out of a draining block", a)
	}
	h.SetReachable(true)
	if err := h.Hello(); err != nil {
		t.Fatal(err)
	}
	must[netip.Addr](t)(h.start(id, "10.0.0.3", ""))
	h.runBackground()
	for _, s := range h.Status() {
		for _, b := range s.Blocks {
			if b.Draining {
				t.Errorf("still draining: %+v", b)
			}
		}
	}
}

func TestRecallKeepsAddressesInUse(t *testing.T) {
	l := newLab(t, "h1")
	h := l.hosts[0]
	id := must[string](t)(h.network("10.0.0.0/24", "", ""))
	a := must[netip.Addr](t)(h.start(id, "", "web"))
	must[netip.Addr](t)(h.start(id, "10.0.0.77", ""))
	h.stop(id, addr("10.0.0.77"))
	if err := h.HandleRecall(t.Context(), keyOf(id), netip.Addr{}); err != nil {
		t.Fatal(err)
	}
	if got := blocksOf(h, id); len(got) != 1 || !got[0].Contains(a) {
		t.Errorf("blocks left: %v", got)
	}
	for range 5 { // all but one of the block's 6 addresses
		if err := h.HandleRecall(t.Context(), keyOf(id), netip.Addr{}); err != nil {
			t.Fatal(err)
		}
	}
	wantErr(t, h.HandleRecall(t.Context(), keyOf(id), netip.Addr{}), "release pool 10.0.0.0/24: in use by a network on this host")
	if err := h.HandleRecall(t.Context(), cluster.PoolKey{Prefix: prefix("10.9.0.0/24")}, netip.Addr{}); err != nil {
		t.Errorf("of an unknown pool: %v", err)
	}
	if err := h.release(id); err != nil {
		t.Fatal(err)
	}
	wantErr(t, h.HandleRecall(t.Context(), keyOf(id), netip.Addr{}), "release pool 10.0.0.0/24: addresses are in use: 10.0.0.2 (web)")
}

func TestLostBlockIsReported(t *testing.T) {
	l := newLab(t, "h1")
	h := l.hosts[0]
	id := must[string](t)(h.network("10.0.0.0/24", "", ""))
	a := must[netip.Addr](t)(h.start(id, "", ""))
	// Simulate a cluster state that was rebuilt without this host's leases.
	if _, err := h.Host.Propose(t.Context(), cluster.Command{Release: &cluster.Release{Lease: h.LeaseOf(keyOf(id), a)}}); err != nil {
		t.Fatal(err)
	}
	h.blocks.reconcile(t.Context(), h.State())
	st := h.Status()[0]
	if st.Problem != "this host lost the lease on block 10.0.0.0/29" || len(st.Used) != 1 || st.Used[0].Lease != 0 || len(st.Blocks) != 0 {
		t.Errorf("status %+v", st)
	}
	h.stop(id, a)
	h.runBackground()
	must[netip.Addr](t)(h.start(id, "", ""))
}

func TestClusterLostThePool(t *testing.T) {
	l := newLab(t, "h1")
	h := l.hosts[0]
	id := must[string](t)(h.network("10.0.0.0/24", "", ""))
	for _, b := range h.Status()[0].Blocks {
		must[cluster.Result](t)(h.Host.Propose(t.Context(), cluster.Command{Release: &cluster.Release{Lease: b.Lease}}))
	}
	must[cluster.Result](t)(h.Host.Propose(t.Context(), cluster.Command{DetachPool: &cluster.DetachPool{Pool: keyOf(id)}}))
	h.runBackground()
	if p, ok := l.log.State().Pools[keyOf(id)]; !ok || len(p.Holders) != 1 {
		t.Errorf("pool %+v, %v", p, ok)
	}
	must[netip.Addr](t)(h.start(id, "", ""))
}

func TestOldCopyDoesNotReviveAPool(t *testing.T) {
	h := newLab(t, "h1").hosts[0]
	id := must[string](t)(h.network("10.0.0.0/24", "", ""))
	old := h.State()
	h.remove(id)
	if err := h.HandleRecall(t.Context(), keyOf(id), netip.Addr{}); err != nil {
		t.Fatal(err)
	}
	h.blocks.reconcile(t.Context(), old)
	if st := h.Status(); len(st) != 0 {
		t.Errorf("status %+v", st)
	}
}

// TestNewBlockWaitsForLocalCopy checks that a new block is not used until it is in the local copy of the cluster state,
// on which other hosts rely. Allocations from existing blocks do not wait.
func TestNewBlockWaitsForLocalCopy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLab(t, "h1", "h2")
		h1, h2 := l.hosts[0], l.hosts[1]
		id := must[string](t)(h1.network("10.0.0.0/24", "", ""))
		other, _, err := h1.requestPool("10.1.0.0/24", "", nil)
		if err != nil {
			t.Fatal(err)
		}
		h1.lag = func() bool { return true }
		h1.cfg.Ledger.State() // The local copy is frozen from here on.
		if _, _, err := h2.requestPool("10.1.0.0/24", "", nil); err != nil {
			t.Fatal(err)
		}
		must[netip.Addr](t)(h2.requestAddress(other, "10.1.0.2", forGateway))
		must[netip.Addr](t)(h2.requestAddress(other, "10.1.0.3", nil))
		begin := time.Now()
		err = h1.Prepare(t.Context(), []cluster.PoolKey{keyOf(other)})
		wantErr(t, err, "use newly leased block 10.1.0.0/29 of subnet 10.1.0.0/24: the local copy of the cluster state is behind (context deadline exceeded); try again")
		if took := time.Since(begin); took != localCopyTimeout {
			t.Errorf("refused after %s", took)
		}
		if got := h1.Claims(); len(got) != 1 {
			t.Errorf("claims %v", got)
		}
		begin = time.Now()
		must[netip.Addr](t)(h1.start(id, "", ""))
		if took := time.Since(begin); took > 0 {
			t.Errorf("an address at hand took %s", took)
		}
		h1.lag = nil
		h1.runBackground()
		if got := h1.Claims(); len(got) != 2 {
			t.Errorf("claims %v after the copy came", got)
		}
		for _, want := range []string{"10.1.0.1", "10.1.0.4"} {
			if a := must[netip.Addr](t)(h1.start(other, "", "")); a != addr(want) {
				t.Errorf("got %s, want %s", a, want)
			}
		}
	})
}

func TestSweep(t *testing.T) {
	l := newLab(t, "h1")
	h := l.hosts[0]
	id := must[string](t)(h.network("10.0.0.0/24", "", "", "10.0.0.9"))
	live := must[netip.Addr](t)(h.start(id, "", "live"))
	lost := must[netip.Addr](t)(h.requestAddress(id, "", nil))
	foreign, _, err := h.requestPool("10.1.0.0/24", "", nil) // used by another network driver
	if err != nil {
		t.Fatal(err)
	}
	kept := must[netip.Addr](t)(h.requestAddress(foreign, "", nil))
	h.sweep()
	l.advance(59 * time.Second)
	h.sweep()
	if n := len(h.Used(keyOf(id))); n != 2 {
		t.Fatalf("%d used after 59 s", n)
	}
	l.advance(time.Second)
	h.sweep()
	if used := h.Used(keyOf(id)); len(used) != 1 || used[0].Addr != live {
		t.Errorf("used %+v, lost %s", used, lost)
	}
	if used := h.Used(keyOf(foreign)); len(used) != 1 || used[0].Addr != kept {
		t.Errorf("of another driver: %+v", used)
	}
	// If the endpoint appears in time, the idle timer restarts.
	a := must[netip.Addr](t)(h.requestAddress(id, "", nil))
	h.sweep()
	l.advance(50 * time.Second)
	h.setLive(id, a, true)
	h.sweep()
	h.setLive(id, a, false)
	l.advance(50 * time.Second)
	h.sweep()
	if n := len(h.Used(keyOf(id))); n != 2 {
		t.Errorf("%d used; the minute must be without a break", n)
	}
	if g := must[netip.Addr](t)(h.requestAddress(id, "", forGateway)); g != addr("10.0.0.1") {
		t.Errorf("gateway %s", g)
	}
}

func TestRun(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newLab(t, "h1").hosts[0]
		h.cfg.Now = time.Now
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error)
		go func() { done <- h.Run(ctx) }()
		synctest.Wait()
		id := must[string](t)(h.network("10.0.0.0/16", "", ""))
		for range 3 {
			must[netip.Addr](t)(h.start(id, "", ""))
			synctest.Wait()
		}
		if n := len(blocksOf(h, id)); n != 2 {
			t.Errorf("%d blocks after 3 of 6 addresses went", n)
		}
		h.SetReachable(false)
		for range 16 {
			must[netip.Addr](t)(h.start(id, "", ""))
		}
		synctest.Wait()
		h.SetReachable(true)
		time.Sleep(time.Minute) // virtual time, until the backoff has elapsed
		synctest.Wait()
		if n := len(blocksOf(h, id)); n != 3 {
			t.Errorf("%d blocks after the cluster came back", n)
		}
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

func TestRunConcurrently(t *testing.T) {
	h := newLab(t, "h1").hosts[0]
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error)
	go func() { done <- h.Run(ctx) }()
	id := must[string](t)(h.network("10.0.0.0/16", "", ""))
	for range 100 {
		h.stop(id, must[netip.Addr](t)(h.start(id, "", "")))
		h.Status()
	}
	cancel()
	if err := <-done; err != nil {
		t.Error(err)
	}
}

// A full pool is reported as a problem only as long as an address is needed.
func TestFullPoolProblemClears(t *testing.T) {
	for _, removed := range []bool{false, true} {
		l := newLab(t, "h1", "h2")
		h := l.hosts[0]
		id := must[string](t)(h.network("10.0.0.0/29", "", ""))
		must[string](t)(l.hosts[1].network("10.0.0.0/29", "", ""))
		var used []netip.Addr
		for {
			a, err := h.start(id, "", "")
			if err != nil {
				break
			}
			used = append(used, a)
		}
		h.runBackground()
		if _, err := h.start(id, "", ""); err == nil || h.Status()[0].Problem == "" {
			t.Errorf("a full pool is not reported as a problem: %v", err)
		}
		for _, a := range used {
			h.stop(id, a)
		}
		if removed {
			h.remove(id)
		}
		h.runBackground()
		if got := h.Status()[0].Problem; got != "" {
			t.Errorf("removed %t: still says %s", removed, got)
		}
	}
}

func TestNetworksOfOtherHostsCauseNoWork(t *testing.T) {
	l := newLab(t, "h1", "h2")
	h1, h2 := l.hosts[0], l.hosts[1]
	must[string](t)(h1.network("10.0.0.0/24", "", ""))

	for subnet, want := range map[string]bool{"10.0.0.0/24": false, "10.1.0.0/24": true} {
		before := h1.cfg.Ledger.State()

		pool := keyOf(must[string](t)(h2.network(subnet, "", "")))
		attach := cluster.Command{AttachNetwork: &cluster.AttachNetwork{Pools: []cluster.PoolKey{pool}}}
		must[cluster.Result](t)(h2.Propose(t.Context(), attach))

		if got := h1.canIgnore(before, h1.cfg.Ledger.State()); got != want {
			t.Errorf("a network on %s is ignored: %t, want %t", subnet, got, want)
		}
	}
}
