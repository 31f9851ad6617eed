package lease

import (
	"errors"
	"reflect"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func ofGeneration(gen uint64, r *cluster.Registry) *cluster.Registry {
	r.Gen = gen
	return r
}

func TestARebuiltRegistryIsTrustedAfterItConfirmed(t *testing.T) {
	m := trusted(t, leaseOf(7, "10.0.0.0/29", me), leaseOf(30, "10.0.0.8/29", me))
	done(t, m)(first(m.Reconcile(ofGeneration(1, registry(20, leaseOf(7, "10.0.0.0/29", me))), nil)))
	late := m.BeginRequest(cluster.Command{Grant: &cluster.Grant{Pool: pool}})
	doubted := func(when string) {
		t.Helper()
		if _, _, err := m.Allocate(pool, all, "", false, noon); !errors.As(err, new(*UntrustedError)) || !strings.Contains(err.Error(), "rebuilt (generation 2)") {
			t.Errorf("%s: %v", when, err)
		}
	}
	s := m.MarkRebuilt("", 2)
	m.Done(s, errors.New("no space left on device"))
	if err := m.CheckTrusted(); err != nil {
		t.Errorf("after a failed write: %v", err)
	}
	done(t, m)(m.MarkRebuilt("", 2), nil)
	doubted("told of it")
	if s := m.MarkRebuilt("", 2); len(s.Writes) > 0 {
		t.Errorf("told again: %+v", s)
	}
	if _, err := m.HandleResponse(late.Request, cluster.Result{Lease: leaseOf(31, "10.0.0.16/29", me)}, nil); !errors.Is(err, ErrStale) {
		t.Errorf("the lost log's answer: %v", err)
	}
	m = Load(me, m.Disk())
	m.ApplyBoot(cluster.Boot{Settled: true})
	doubted("after a crash")
	done(t, m)(first(m.Reconcile(ofGeneration(1, registry(40, leaseOf(7, "10.0.0.0/29", me), leaseOf(30, "10.0.0.8/29", me))), nil)))
	doubted("held against the lost registry")

	// The index of the rebuilt state is lower than the last lease that the lost log granted.
	s, errs := m.Reconcile(ofGeneration(2, registry(25, leaseOf(7, "10.0.0.0/29", me))), nil)
	if len(errs) > 0 || len(s.Dropped) != 1 || s.Dropped[0].Lease != 30 {
		t.Fatalf("reconciled: %+v %v", s, errs)
	}
	doubted("not on disk yet")
	before := m.Disk()
	m.Done(s, errors.New("no space left on device"))
	if !reflect.DeepEqual(m.Disk(), before) {
		t.Error("a failed write changed something")
	}
	doubted("the write failed")
	done(t, m)(first(m.Reconcile(ofGeneration(2, registry(25, leaseOf(7, "10.0.0.0/29", me))), nil)))
	allocate(t, m)
	m = Load(me, m.Disk())
	m.ApplyBoot(cluster.Boot{Settled: true})
	allocate(t, m)
	for _, old := range []uint64{0, 1, 2} {
		if s := m.MarkRebuilt("", old); len(s.Writes) > 0 {
			t.Errorf("generation %d is no news: %+v", old, s)
		}
	}
}

// TestRebuiltWhileReconciling checks that a pending reconcile with an older generation does not confirm the blocks.
func TestRebuiltWhileReconciling(t *testing.T) {
	m := trusted(t, leaseOf(7, "10.0.0.0/29", me))
	s, _ := m.Reconcile(ofGeneration(2, registry(20, leaseOf(7, "10.0.0.0/29", me))), nil)
	done(t, m)(m.MarkRebuilt("", 3), nil)
	m.Done(s, nil)
	if m.CheckTrusted() == nil || m.Confirmed {
		t.Error("confirmed by a registry that was rebuilt since")
	}
	done(t, m)(first(m.Reconcile(ofGeneration(3, registry(20, leaseOf(7, "10.0.0.0/29", me))), nil)))
	allocate(t, m)
}

// TestClaimsIncludePendingBlocks checks that a block is claimed while it is still being added. Otherwise, two hosts
// that were granted the same address by a truncated log could each be told that the other does not claim it.
func TestKeepsWhatIsBeingTakenUp(t *testing.T) {
	m := trusted(t)
	claim := leaseOf(9, "10.0.0.0/30", other).Claim()
	s, err := m.HandleResponse(m.BeginRequest(cluster.Command{Grant: &cluster.Grant{Pool: pool}}).Request, cluster.Result{Lease: leaseOf(7, "10.0.0.0/29", me)}, nil)
	if err != nil || !m.OverlapsClaim(claim) || len(m.Claims()) != 1 {
		t.Errorf("decided: keeps %v, claims %v, %v", m.OverlapsClaim(claim), m.Claims(), err)
	}
	m.Done(s, nil)
	if !m.OverlapsClaim(claim) || len(m.Claims()) != 1 {
		t.Error("stored")
	}
	s, err = m.Drain(pool, 7)
	if err != nil || !m.OverlapsClaim(claim) {
		t.Errorf("decided to drain: keeps %v, %v", m.OverlapsClaim(claim), err)
	}
	m.Done(s, nil)
	if m.OverlapsClaim(claim) || len(m.Claims()) > 0 {
		t.Error("drained")
	}
	conflict := &ClaimConflict{Host: other, Claim: claim}
	if _, err = m.HandleResponse(m.BeginRequest(cluster.Command{Grant: &cluster.Grant{Pool: pool}}).Request, cluster.Result{Lease: leaseOf(8, "10.0.0.8/29", me)}, conflict); !errors.Is(err, conflict) {
		t.Error(err)
	}
	if m.OverlapsClaim(leaseOf(9, "10.0.0.8/29", other).Claim()) {
		t.Error("keeps what it gives back unused")
	}
}

// TestBlockLostDuringAllocation checks that an address is reported as lost if its block is dropped while the address is
// being allocated.
func TestLostWhileHandedOut(t *testing.T) {
	want := []Address{{pool, addr("10.0.0.4")}}
	for name, r := range map[string]*cluster.Registry{
		"block": registry(20),
		"hole":  registry(20, leaseOf(7, "10.0.0.0/29", me, "10.0.0.4")),
	} {
		m := trusted(t, leaseOf(7, "10.0.0.0/29", me))
		handed, err := m.AllocateExact(pool, addr("10.0.0.4"), "web", noon)
		if err != nil {
			t.Fatal(err)
		}
		s := done(t, m)(first(m.Reconcile(r, nil)))
		if !reflect.DeepEqual(s.Lost, want) {
			t.Errorf("%s: lost %v", name, s.Lost)
		}
		m.Done(handed, nil)
		if got := m.Pool(pool).Uncovered(); len(got) != 1 || got[0] != want[0].Addr {
			t.Errorf("%s: uncovered %v", name, got)
		}
	}
}

// TestGenerationsArePerCluster checks that the generations of a previous cluster are ignored after that cluster has
// merged into another one whose state was never rebuilt.
func TestAnotherClusterBeginsAnew(t *testing.T) {
	m := New(me)
	done(t, m)(m.MarkRebuilt("a", 3), nil)
	r := registry(20, leaseOf(7, "10.0.0.0/29", me))
	r.Cluster = "a"
	if !m.Outdated(r) {
		t.Error("a registry of a generation before the newest is taken")
	}
	r.Cluster = "b"
	if m.Outdated(r) {
		t.Error("a registry of another cluster is held for an old one")
	}
	done(t, m)(first(m.Reconcile(r, nil)))
	allocate(t, m)
	done(t, m)(m.MarkRebuilt("b", 2), nil)
	if m = Load(me, m.Disk()); m.FenceReason() == "" {
		t.Error("the registry of the other cluster was rebuilt, and all is trusted")
	}
}
