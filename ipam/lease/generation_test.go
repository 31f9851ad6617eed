package lease

import (
	"errors"
	"reflect"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func ofGeneration(gen uint64, r *cluster.State) *cluster.State {
	r.Gen = gen
	return r
}

func TestRebuiltStateMustConfirmBlocks(t *testing.T) {
	k := trusted(t, leaseOf(7, "10.0.0.0/29", me), leaseOf(30, "10.0.0.8/29", me))
	done(t, k)(first(k.Reconcile(ofGeneration(1, clusterState(20, leaseOf(7, "10.0.0.0/29", me))), nil)))
	late := k.BeginRequest(cluster.Command{Grant: &cluster.Grant{Pool: pool}})
	wantUntrusted := func(when string) {
		t.Helper()
		if _, _, err := k.Allocate(pool, all, "", false, noon); !errors.As(err, new(*UntrustedError)) || !strings.Contains(err.Error(), "rebuilt (generation 2)") {
			t.Errorf("%s: %v", when, err)
		}
	}
	s := k.MarkRebuilt("", 2)
	k.Done(s, errors.New("no space left on device"))
	if err := k.CheckTrusted(); err != nil {
		t.Errorf("after a failed write: %v", err)
	}
	done(t, k)(k.MarkRebuilt("", 2), nil)
	wantUntrusted("told of it")
	if s := k.MarkRebuilt("", 2); len(s.Writes) > 0 {
		t.Errorf("told again: %+v", s)
	}
	if _, err := k.HandleResponse(late.Request, cluster.Result{Lease: leaseOf(31, "10.0.0.16/29", me)}, nil); !errors.Is(err, ErrStale) {
		t.Errorf("the lost log's answer: %v", err)
	}
	k = Load(me, k.Disk())
	k.ApplyBoot(cluster.Boot{Settled: true})
	wantUntrusted("after a crash")
	done(t, k)(first(k.Reconcile(ofGeneration(1, clusterState(40, leaseOf(7, "10.0.0.0/29", me), leaseOf(30, "10.0.0.8/29", me))), nil)))
	wantUntrusted("held against the lost registry")

	// The index of the rebuilt state is lower than the last lease that the lost log granted.
	s, errs := k.Reconcile(ofGeneration(2, clusterState(25, leaseOf(7, "10.0.0.0/29", me))), nil)
	if len(errs) > 0 || len(s.Dropped) != 1 || s.Dropped[0].Lease != 30 {
		t.Fatalf("reconciled: %+v %v", s, errs)
	}
	wantUntrusted("not on disk yet")
	before := k.Disk()
	k.Done(s, errors.New("no space left on device"))
	if !reflect.DeepEqual(k.Disk(), before) {
		t.Error("a failed write changed something")
	}
	wantUntrusted("the write failed")
	done(t, k)(first(k.Reconcile(ofGeneration(2, clusterState(25, leaseOf(7, "10.0.0.0/29", me))), nil)))
	allocate(t, k)
	k = Load(me, k.Disk())
	k.ApplyBoot(cluster.Boot{Settled: true})
	allocate(t, k)
	for _, old := range []uint64{0, 1, 2} {
		if s := k.MarkRebuilt("", old); len(s.Writes) > 0 {
			t.Errorf("known generation %d caused a write: %+v", old, s)
		}
	}
}

// TestRebuiltWhileReconciling checks that a pending reconcile with an older generation does not confirm the blocks.
func TestRebuiltWhileReconciling(t *testing.T) {
	k := trusted(t, leaseOf(7, "10.0.0.0/29", me))
	s, _ := k.Reconcile(ofGeneration(2, clusterState(20, leaseOf(7, "10.0.0.0/29", me))), nil)
	done(t, k)(k.MarkRebuilt("", 3), nil)
	k.Done(s, nil)
	if k.CheckTrusted() == nil || k.Confirmed {
		t.Error("confirmed by a registry that was rebuilt since")
	}
	done(t, k)(first(k.Reconcile(ofGeneration(3, clusterState(20, leaseOf(7, "10.0.0.0/29", me))), nil)))
	allocate(t, k)
}

// TestClaimsIncludePendingBlocks checks that a block is claimed while it is still being added. Otherwise, two hosts
// that were granted the same address by a truncated log could each be told that the other does not claim it.
func TestClaimsIncludePendingBlocks(t *testing.T) {
	k := trusted(t)
	claim := leaseOf(9, "10.0.0.0/30", other).Claim()
	s, err := k.HandleResponse(k.BeginRequest(cluster.Command{Grant: &cluster.Grant{Pool: pool}}).Request, cluster.Result{Lease: leaseOf(7, "10.0.0.0/29", me)}, nil)
	if err != nil || !k.OverlapsClaim(claim) || len(k.Claims()) != 1 {
		t.Errorf("decided: keeps %v, claims %v, %v", k.OverlapsClaim(claim), k.Claims(), err)
	}
	k.Done(s, nil)
	if !k.OverlapsClaim(claim) || len(k.Claims()) != 1 {
		t.Error("stored")
	}
	s, err = k.Drain(pool, 7)
	if err != nil || !k.OverlapsClaim(claim) {
		t.Errorf("decided to drain: keeps %v, %v", k.OverlapsClaim(claim), err)
	}
	k.Done(s, nil)
	if k.OverlapsClaim(claim) || len(k.Claims()) > 0 {
		t.Error("drained")
	}
	conflict := &ClaimConflict{Host: other, Claim: claim}
	if _, err = k.HandleResponse(k.BeginRequest(cluster.Command{Grant: &cluster.Grant{Pool: pool}}).Request, cluster.Result{Lease: leaseOf(8, "10.0.0.8/29", me)}, conflict); !errors.Is(err, conflict) {
		t.Error(err)
	}
	if k.OverlapsClaim(leaseOf(9, "10.0.0.8/29", other).Claim()) {
		t.Error("keeps what it gives back unused")
	}
}

// TestBlockLostDuringAllocation checks that an address is reported as lost if its block is dropped while the address is
// being allocated.
func TestBlockLostDuringAllocation(t *testing.T) {
	want := []Address{{pool, addr("10.0.0.4")}}
	for name, r := range map[string]*cluster.State{
		"block": clusterState(20),
		"hole":  clusterState(20, leaseOf(7, "10.0.0.0/29", me, "10.0.0.4")),
	} {
		k := trusted(t, leaseOf(7, "10.0.0.0/29", me))
		handed, err := k.AllocateExact(pool, addr("10.0.0.4"), "web", noon)
		if err != nil {
			t.Fatal(err)
		}
		s := done(t, k)(first(k.Reconcile(r, nil)))
		if !reflect.DeepEqual(s.Lost, want) {
			t.Errorf("%s: lost %v", name, s.Lost)
		}
		k.Done(handed, nil)
		if got := k.Pool(pool).Uncovered(); len(got) != 1 || got[0] != want[0].Addr {
			t.Errorf("%s: uncovered %v", name, got)
		}
	}
}

// TestGenerationsArePerCluster checks that the generations of a previous cluster are ignored after that cluster has
// merged into another one whose state was never rebuilt.
func TestGenerationsArePerCluster(t *testing.T) {
	k := New(me)
	done(t, k)(k.MarkRebuilt("a", 3), nil)
	r := clusterState(20, leaseOf(7, "10.0.0.0/29", me))
	r.Cluster = "a"
	if !k.Outdated(r) {
		t.Error("a state of an older generation is not outdated")
	}
	r.Cluster = "b"
	if k.Outdated(r) {
		t.Error("a state of another cluster is treated as outdated")
	}
	done(t, k)(first(k.Reconcile(r, nil)))
	allocate(t, k)
	done(t, k)(k.MarkRebuilt("b", 2), nil)
	if k = Load(me, k.Disk()); k.FenceReason() == "" {
		t.Error("the registry of the other cluster was rebuilt, and all is trusted")
	}
}
