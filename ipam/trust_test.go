package ipam

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

func signaled(ch <-chan struct{}) bool {
	select {
	case <-ch:
		return true
	default:
		return false
	}
}

// TestUntrustedDiskAllocatesNothing checks that, while the disk is not trusted, calls wait briefly for the cluster and
// then fail with the reason. Once the cluster confirms the blocks, allocation works again.
func TestUntrustedDiskAllocatesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLab(t, "h1", "h2")
		h := l.hosts[0]
		id := must[string](t)(h.network("10.0.0.0/24", "", ""))
		a := must[netip.Addr](t)(h.start(id, "", "web"))
		h.SetReachable(false)
		h.boot = func() cluster.Boot { return cluster.Boot{Settled: true, Suspect: "STRICT_BOOT is on"} }
		h.reboot()
		changed := h.IPAM.Subscribe()
		if why := h.UntrustedReason(); why != "STRICT_BOOT is on" {
			t.Errorf("suspect: %q", why)
		}
		const want = "the address blocks stored on this host are not trusted: STRICT_BOOT is on; the blocks are used again as soon as the cluster confirms them, so make sure that this host can reach the other hosts, and see isthmus status"
		for _, asked := range []string{"", "10.0.0.4"} {
			begin := time.Now()
			_, err := h.start(id, asked, "db")
			wantErr(t, err, want)
			if took := time.Since(begin); took != trustTimeout {
				t.Errorf("refused after %s", took)
			}
		}
		err := h.HandleRecall(t.Context(), keyOf(id), netip.Addr{})
		wantErr(t, err, want)
		if _, ok := asRefusal(err, cluster.Held); !ok {
			t.Errorf("not a refusal: %v", err)
		}
		h.runBackground()
		if signaled(changed) {
			t.Error("subscribers were notified although nothing changed")
		}
		h.free(id, a) // Freeing an address is always allowed.
		h.SetReachable(true)
		if err := h.Hello(); err != nil {
			t.Fatal(err)
		}
		must[netip.Addr](t)(h.start(id, "", "web")) // must work even if Run has not reconciled yet
		if why := h.UntrustedReason(); why != "" || !signaled(changed) {
			t.Errorf("after Hello: %q", why)
		}
	})
}

// TestCallsWaitForStartupCheck checks that a container start immediately after boot waits for the startup check, but
// not any longer, even if the cluster is unreachable.
func TestCallsWaitForStartupCheck(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLab(t, "h1")
		h := l.hosts[0]
		id := must[string](t)(h.network("10.0.0.0/24", "", ""))
		h.SetReachable(false)
		begin := time.Now()
		h.boot = func() cluster.Boot { return cluster.Boot{Settled: time.Since(begin) >= time.Second} }
		h.reboot()
		must[netip.Addr](t)(h.start(id, "", ""))
		if took := time.Since(begin); took < time.Second || took > 1200*time.Millisecond {
			t.Errorf("started after %s", took)
		}
		h.boot = func() cluster.Boot { return cluster.Boot{} }
		h.reboot()
		_, err := h.start(id, "", "")
		if !errors.As(err, new(*lease.UntrustedError)) || !strings.Contains(err.Error(), "has not yet checked with the other hosts") {
			t.Errorf("before anybody was asked: %v", err)
		}
	})
}

// TestDiskRollback starts a host with a disk from before it released an address that another host now holds.
func TestDiskRollback(t *testing.T) {
	l := newLab(t, "h1", "h2")
	h1, h2 := l.hosts[0], l.hosts[1]
	id := must[string](t)(h1.network("10.0.0.0/29", "", ""))
	must[string](t)(h2.network("10.0.0.0/29", "", ""))
	own := must[netip.Addr](t)(h1.start(id, "10.0.0.2", "web"))
	h1.snapshot()
	must[netip.Addr](t)(h2.start(id, "10.0.0.3", "db"))
	h1.SetReachable(false)
	h1.rollBack()
	h1.boot = func() cluster.Boot { return cluster.Boot{Settled: true, PeerReport: l.witness(h1)} }
	h1.reboot()
	if why := h1.UntrustedReason(); !strings.Contains(why, "10.0.0.3") {
		t.Fatalf("suspect: %q", why)
	}
	if a, err := h1.start(id, "10.0.0.3", "thief"); err == nil {
		t.Fatalf("%s handed out twice", a)
	}
	h1.SetReachable(true)
	if err := h1.Hello(); err != nil {
		t.Fatal(err)
	}
	_, err := h1.start(id, "10.0.0.3", "thief")
	wantErr(t, err, "address 10.0.0.3 of subnet 10.0.0.0/29 is in use by db on h2; choose another address or release this one first")
	if used := h1.Used(keyOf(id)); len(used) != 1 || used[0].Addr != own || used[0].Lease == 0 {
		t.Errorf("used %+v", used)
	}
}

// TestGrantIsReleasedBeforeUse lets a reconcile release a new block while the request for that block is in progress,
// because a host denies its outdated claim too late. The request must lease another block.
func TestGrantIsReleasedBeforeUse(t *testing.T) {
	l := newLab(t, "h1", "h2")
	h1, h2 := l.hosts[0], l.hosts[1]
	id := must[string](t)(h2.network("10.0.0.0/24", "", ""))

	next := prefix("10.0.0.16/28")
	h2.claims = map[netip.Prefix]remoteClaim{next: {h1.ID(), cluster.Claim{Lease: 999, Pool: keyOf(id), Block: next}}}

	wasGranted := false
	h2.beforeClaimCheck = func() {
		wasGranted = true

		h1.unresponsive = true
		h2.blocks.reconcile(t.Context(), h2.cfg.Ledger.State())
		h1.unresponsive = false
	}

	for range 10 {
		if a := must[netip.Addr](t)(h2.start(id, "", "")); next.Contains(a) {
			t.Errorf("%s is in the released block", a)
		}
	}

	if !wasGranted {
		t.Errorf("the cluster never granted %s", next)
	}
}

// TestGrantConflictsWithClaim makes the log lose a lease of h1 and grant the same block to h2, which must check the
// grant against h1's claim.
func TestGrantConflictsWithClaim(t *testing.T) {
	for _, c := range []struct {
		name   string
		mutate func(l *lab, h1, h2 *host)
		used   bool // whether h2 may use the block
	}{
		{"the holder still claims it", func(*lab, *host, *host) {}, false},
		{"the holder does not answer", func(_ *lab, h1, _ *host) { h1.unresponsive = true }, false},
		{"the claim check fails", func(_ *lab, _, h2 *host) { h2.claimCheckFails = true }, false},
		{"a reconcile finds the conflict first", func(l *lab, _, h2 *host) {
			h2.beforeClaimCheck = func() { h2.blocks.reconcile(l.t.Context(), h2.cfg.Ledger.State()) }
		}, false},
		{"the claim is out of date", func(l *lab, h1, _ *host) {
			h1.remove(h1.id)
			if err := h1.HandleRecall(l.t.Context(), keyOf(h1.id), netip.Addr{}); err != nil {
				l.t.Fatal(err)
			}
		}, true},
		{"the claim was not received", func(_ *lab, _, h2 *host) { h2.claims = nil }, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			l := newLab(t, "h1", "h2")
			h1, h2 := l.hosts[0], l.hosts[1]
			for _, h := range l.hosts {
				h.id = must[string](t)(h.network("10.0.0.0/28", "", ""))
			}
			h2.remove(h2.id)
			if err := h2.HandleRecall(t.Context(), keyOf(h2.id), netip.Addr{}); err != nil {
				t.Fatal(err)
			}
			base := *l.log.State()
			base.Leases = cluster.Leases{}
			kept := h1.Claims()
			h2.claims = map[netip.Prefix]remoteClaim{kept[0].Block: {h1.ID(), kept[0]}}
			c.mutate(l, h1, h2)
			l.log.Rebuild(&base)
			if err := h2.Hello(); err != nil {
				t.Fatal(err)
			}
			must[string](t)(h2.network("10.0.0.0/28", "", ""))
			got := map[netip.Addr]bool{}
			for range 16 {
				a, err := h2.start(h2.id, "", "")
				if err != nil {
					break
				}
				got[a] = kept[0].Covers(a)
			}
			_, exact := h2.start(h2.id, kept[0].Block.Addr().Next().Next().String(), "exact")
			taken := slices.Contains(slices.Collect(maps.Values(got)), true)
			alarms := strings.Join(h2.Status()[0].Alarms, "\n")
			if c.used {
				if !taken || alarms != "" {
					t.Errorf("addresses %v, alarms %q", got, alarms)
				}
				return
			}
			if taken || len(got) == 0 {
				t.Errorf("addresses %v: h1 keeps %s", got, kept[0].Block)
			}
			wantErr(t, exact, "address 10.0.0.2: host h1 still claims block 10.0.0.0/29 of subnet 10.0.0.0/28, so this host does not use the overlapping block that the cluster granted to it; see the alarm in isthmus status")
			if !strings.Contains(alarms, "it was leased to this host, but h1 still claims addresses in it") {
				t.Errorf("alarms %q", alarms)
			}
			h2.blocks.checkClaims(t.Context())
			if n := len(h2.Status()[0].Alarms); n != len(strings.Split(alarms, "\n")) {
				t.Errorf("%d alarms, before %s", n, alarms)
			}
			h1.claims = map[netip.Prefix]remoteClaim{kept[0].Block: {h2.ID(), cluster.Claim{Lease: 999, Pool: keyOf(h1.id), Block: kept[0].Block}}}
			h1.blocks.checkClaims(t.Context()) // h2 replies that it claims none of the block.
			h2.unresponsive = true
			for range 2 {
				h1.blocks.checkClaims(t.Context())
			}
			h2.unresponsive, h1.claims = false, nil
			if got := strings.Join(h1.Status()[0].Alarms, "\n"); !strings.Contains(got, "on this host and on h2 may have duplicate addresses: both hosts claim addresses in block 10.0.0.0/29") {
				t.Errorf("alarms of h1: %q", got)
			}
			l.advance(alarmRetention)
			if got := h1.Status()[0].Alarms; len(got) > 0 {
				t.Errorf("alarms after an hour: %q", got)
			}
			// The original holder returns and gets its block back.
			if err := h1.Hello(); err != nil {
				t.Fatal(err)
			}
			h2.runBackground()
			h1.runBackground()
			if !slices.Contains(h1.Claims(), kept[0]) {
				t.Errorf("h1 claims %v", h1.Claims())
			}
			must[netip.Addr](t)(h1.start(h1.id, "", ""))
		})
	}
}

// TestAdopt checks that the addresses of running containers count as allocated, regardless of what is stored on disk.
func TestAdopt(t *testing.T) {
	l := newLab(t, "h1", "h2")
	h1, h2 := l.hosts[0], l.hosts[1]
	id := must[string](t)(h1.network("10.0.0.0/24", "", ""))
	must[string](t)(h2.network("10.0.0.0/24", "", ""))
	key := keyOf(id)
	adopt := func(a string) {
		t.Helper()
		for range 2 {
			if err := h1.Adopt(key, addr(a), "found in a running container"); err != nil {
				t.Fatal(err)
			}
		}
		h1.setLive(id, addr(a), true)
	}
	other := must[netip.Addr](t)(h2.start(id, "", "db"))
	h1.boot = func() cluster.Boot { return cluster.Boot{Settled: true, Suspect: "the disk was rolled back"} }
	h1.SetReachable(false)
	h1.reboot()
	adopt("10.0.0.3")
	adopt("10.0.0.99")
	adopt(other.String())
	if err := h1.Adopt(key, addr("10.1.0.1"), ""); err == nil {
		t.Error("adopted an address of another subnet")
	}
	h1.SetReachable(true)
	if err := h1.Hello(); err != nil {
		t.Fatal(err)
	}
	h1.blocks.reconcile(t.Context(), h1.State())
	for range 5 {
		if a := must[netip.Addr](t)(h1.start(id, "", "")); a == addr("10.0.0.3") {
			t.Errorf("%s given to another container", a)
		}
	}
	if h1.LeaseOf(key, addr("10.0.0.99")) != 0 {
		t.Error("leased before anybody could ask")
	}
	h1.runBackground()
	if h1.LeaseOf(key, addr("10.0.0.99")) == 0 {
		t.Error("not leased")
	}
	if _, err := h2.start(id, "10.0.0.99", ""); err == nil {
		t.Error("given to another host")
	}
	if h1.LeaseOf(key, other) != 0 {
		t.Error("leased although h2 has it")
	}
	alarms := strings.Join(h1.Status()[0].Alarms, "\n")
	for _, want := range []string{
		"A running container uses 10.0.0.3, but this host had no record of that address",
		other.String() + " cannot reach other hosts because this host could not lease that address: address " + other.String() + " of pool 10.0.0.0/24 is in the block",
	} {
		if !strings.Contains(alarms, want) {
			t.Errorf("alarms\n%s\nlack\n%s", alarms, want)
		}
	}
	for _, a := range []string{"10.0.0.3", "10.0.0.99", other.String()} {
		h1.stop(id, addr(a))
	}
	if alarms := h1.Status()[0].Alarms; len(alarms) > 0 {
		t.Errorf("alarms %q about addresses that nobody uses any more", alarms)
	}
}

func TestLeave(t *testing.T) {
	l := newLab(t, "h1", "h2")
	h := l.hosts[0]
	four, six := must[string](t)(h.network("10.0.0.0/24", "", "")), must[string](t)(h.network("fd00:1::/64", "", ""))
	a := must[netip.Addr](t)(h.start(four, "", "web"))
	wantErr(t, h.Leave(t.Context()), "release the addresses of this host: in use (subnet 10.0.0.0/24 is used by a Docker network on this host; subnet fd00:1::/64 is used by a Docker network on this host); remove those containers and networks first")
	h.remove(six)
	if err := h.release(four); err != nil {
		t.Fatal(err)
	}
	wantErr(t, h.Leave(t.Context()), "release the addresses of this host: in use (subnet 10.0.0.0/24 has 10.0.0.2 (web) in use); remove those containers and networks first")
	if n := len(h.Claims()); n != 2 {
		t.Errorf("%d blocks after a refusal", n)
	}
	h.stop(four, a)
	h.SetReachable(false)
	if err := h.Leave(t.Context()); err == nil {
		t.Error("left without a cluster in reach")
	}
	h.SetReachable(true)
	for range 2 {
		if err := h.Leave(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	if r := l.log.State(); r.Leases.Len()+len(r.Pools) > 0 {
		t.Errorf("left behind: %v %v", r.Leases, r.Pools)
	}
	if st := h.Status(); len(st) > 0 {
		t.Errorf("status %+v", st)
	}
	must[cluster.Result](t)(h.Propose(t.Context(), cluster.Command{Leave: &cluster.Leave{}}))
}

func TestShares(t *testing.T) {
	l := newLab(t, "h1", "h2")
	for _, h := range l.hosts {
		h.id = must[string](t)(h.network("10.0.0.0/24", "", ""))
	}
	must[netip.Addr](t)(l.hosts[1].start(l.hosts[1].id, "10.0.0.5", ""))
	st := l.hosts[0].Status()[0]
	want := []Share{{Host: l.hosts[0].ID(), Name: "h1", Blocks: 1, Addresses: 5}, {Host: l.hosts[1].ID(), Name: "h2", Blocks: 2, Addresses: 9}}
	if !slices.Equal(st.Shares, want) || st.Size != 253 || st.Free != 5 {
		t.Errorf("status %+v", st)
	}
}

// TestDrain checks that a host that crashes while leaving the cluster does not use any of its blocks again.
func TestDrain(t *testing.T) {
	h := newLab(t, "h1").hosts[0]
	id := must[string](t)(h.network("10.0.0.0/24", "", ""))
	h.refuse = func(context.Context) error { return errDown }
	if err := h.Drain(); err != nil {
		t.Fatal(err)
	}
	h.reboot()
	if a, err := h.start(id, "", "web"); err == nil || len(h.Claims()) > 0 {
		t.Errorf("it hands out %s, and claims %v", a, h.Claims())
	}
}

// TestUnleasedAddresses checks that Unleased lists an address for exactly as long as the host is known to have no lease
// on it.
func TestUnleasedAddresses(t *testing.T) {
	l := newLab(t, "h1", "h2")
	h1, h2 := l.hosts[0], l.hosts[1]
	id := must[string](t)(h1.network("10.0.0.0/24", "", ""))
	key := keyOf(id)
	lost := func(when, want string) {
		t.Helper()
		if got := fmt.Sprint(h1.Unleased()[key]); got != want {
			t.Errorf("%s: lost %s, want %s", when, got, want)
		}
	}
	web := must[netip.Addr](t)(h1.start(id, "", "web"))
	lost("all is well", "map[]")

	// Roll the disk back to before h1 released a block that h2 now uses. The container that existed at that time is
	// restored as well.
	h1.snapshot()
	h1.stop(id, web)
	h1.remove(id)
	if err := h1.HandleRecall(t.Context(), key, netip.Addr{}); err != nil {
		t.Fatal(err)
	}
	must[string](t)(h2.network("10.0.0.0/24", "", ""))
	db := must[netip.Addr](t)(h2.start(id, web.String(), "db"))
	h1.SetReachable(false)
	h1.rollBack()
	h1.boot = func() cluster.Boot { return cluster.Boot{Settled: true, Suspect: "STRICT_BOOT is on"} }
	h1.reboot()
	h1.setLive(id, web, true)
	h1.setNetworked(key, true)
	lost("nobody said so yet", "map[]")
	if err := h1.Adopt(key, addr("10.0.0.200"), "found"); err != nil {
		t.Fatal(err)
	}
	lost("found, and leased perhaps", "map[]")
	changed := h1.IPAM.Subscribe()
	h1.SetReachable(true)
	if err := h1.Hello(); err != nil {
		t.Fatal(err)
	}
	h1.blocks.reconcile(t.Context(), h1.State())
	lost("reconciled", "map[10.0.0.2:web 10.0.0.200:found]")
	if !signaled(changed) {
		t.Error("subscribers were not notified of the lost addresses")
	}
	h1.runBackground()
	lost("leased if nobody has it", "map[10.0.0.2:web]")
	if !signaled(changed) {
		t.Error("subscribers were not notified of the new lease")
	}

	h1.SetReachable(false)
	h1.boot = nil
	h1.reboot()
	lost("stored", "map[10.0.0.2:web]")
	h1.SetReachable(true)
	if err := h1.Hello(); err != nil {
		t.Fatal(err)
	}
	h1.runBackground()
	h2.stop(id, db)
	h2.remove(id)
	if err := h2.HandleRecall(t.Context(), key, netip.Addr{}); err != nil {
		t.Fatal(err)
	}
	l.advance(leaseAheadPause)
	h1.runBackground()
	lost("leased again", "map[]")
}

// TestBlockLostDuringAllocation checks that an allocation fails if its block is lost before the allocation is stored.
func TestBlockLostDuringAllocation(t *testing.T) {
	l := newLab(t, "h1")
	h := l.hosts[0]
	id := must[string](t)(h.network("10.0.0.0/24", "", ""))
	h.blocks.reconcile(t.Context(), h.State())
	p, _ := h.find(keyOf(id))
	h.IPAM.mu.Lock()
	s, a, err := h.keeper.Allocate(p.key, p.scope(h.State(), netip.Prefix{}), "web", false, h.cfg.Now())
	if err != nil {
		t.Fatal(err)
	}
	gone := *h.State()
	gone.Leases = cluster.Leases{}
	taken, errs := h.keeper.Reconcile(&gone, nil)
	if err := errors.Join(append(errs, h.commit(taken))...); err != nil {
		t.Fatal(err)
	}
	h.reportReconcile(&gone, taken, nil)
	err = p.commitAllocation(a, s) // releases the lock
	wantErr(t, err, "address 10.0.0.2: this host lost the lease on the block during the allocation; try again")
	if used, lost := h.Used(p.key), h.Unleased(); len(used)+len(lost) > 0 {
		t.Errorf("used %v, lost %v", used, lost)
	}
	if alarms := h.Status()[0].Alarms; len(alarms) > 0 {
		t.Errorf("alarms %q", alarms)
	}
}

// TestMarkRebuilt checks that, after the cluster state was rebuilt, no block is trusted until it has been reconciled
// with the new state, even across crashes.
func TestMarkRebuilt(t *testing.T) {
	l := newLab(t, "h1", "h2")
	h := l.hosts[0]
	id := must[string](t)(h.network("10.0.0.0/24", "", ""))
	must[netip.Addr](t)(h.start(id, "", "web"))
	h.runBackground()
	changed := h.IPAM.Subscribe()
	wantUntrusted := func(when string) {
		t.Helper()
		if why := h.UntrustedReason(); !strings.Contains(why, "rebuilt (generation 2)") {
			t.Errorf("%s: suspect %q", when, why)
		}
		if _, err := h.pools[keyOf(id)].allocate(netip.Prefix{}, "", false, netip.Addr{}); !errors.As(err, new(*lease.UntrustedError)) {
			t.Errorf("%s: handed out: %v", when, err)
		}
	}
	if err := h.MarkRebuilt(h.cfg.Ledger.State().Cluster, 2); err != nil {
		t.Fatal(err)
	}
	wantUntrusted("told")
	if !signaled(changed) {
		t.Error("subscribers were not notified")
	}
	h.blocks.reconcile(t.Context(), h.State()) // a copy from before the rebuild
	wantUntrusted("reconciled with the lost registry")
	base := l.log.State()
	l.log.Rebuild(base, h.HostClaims())
	h.crash()
	h.open()
	wantUntrusted("after a crash")
	if err := h.Hello(); err != nil {
		t.Fatal(err)
	}
	h.runBackground()
	if why := h.UntrustedReason(); why != "" {
		t.Errorf("reconciled: suspect %q", why)
	}
	must[netip.Addr](t)(h.start(id, "", ""))
	h.SetReachable(false)
	h.reboot()
	if why := h.UntrustedReason(); why != "" {
		t.Errorf("started again: suspect %q", why)
	}

	// A host may also receive the rebuilt cluster state before it has sent its Hello.
	if err := l.hosts[1].Hello(); err != nil {
		t.Fatal(err)
	}
	l.hosts[1].id = must[string](t)(l.hosts[1].network("10.0.0.0/24", "", ""))
	l.log.Rebuild(l.log.State(), l.hosts[1].HostClaims())
	l.hosts[1].recordRebuild()
	if why := l.hosts[1].UntrustedReason(); !strings.Contains(why, "generation 3") {
		t.Errorf("by its copy: suspect %q", why)
	}
}
