package lease

import (
	"errors"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

const me, other = cluster.HostID("me"), cluster.HostID("other")

var (
	pool = cluster.PoolKey{Prefix: prefix("10.0.0.0/24")}
	all  = Scope{Pool: pool.Prefix, Within: pool.Prefix, Gateway: addr("10.0.0.1")}
	noon = time.Unix(1.7e9, 0)
)

func leaseOf(id uint64, block string, holder cluster.HostID, without ...string) cluster.Lease {
	l := cluster.Lease{ID: id, Pool: pool, Block: prefix(block), Holder: holder}
	for _, a := range without {
		l.Without = append(l.Without, addr(a))
	}
	return l
}

func clusterState(index uint64, leases ...cluster.Lease) *cluster.State {
	r := &cluster.State{Index: index}
	for _, l := range leases {
		r.Leases = r.Leases.With(l)
	}
	return r
}

// trusted returns a Keeper that holds the given leases and trusts its disk.
func trusted(t testing.TB, leases ...cluster.Lease) *Keeper {
	t.Helper()
	k := New(me)
	k.ApplyBoot(cluster.Boot{Settled: true})
	for _, l := range leases {
		done(t, k)(k.HandleResponse(k.BeginRequest(cluster.Command{Grant: &cluster.Grant{Pool: pool}}).Request, cluster.Result{Lease: l}, nil))
	}
	return k
}

// done returns a function that completes a step, or fails the test if the step returned an error.
func done(t testing.TB, k *Keeper) func(Step, error) Step {
	return func(s Step, err error) Step {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		k.Done(s, nil)
		return s
	}
}

func allocate(t testing.TB, k *Keeper) netip.Addr {
	t.Helper()
	s, a, err := k.Allocate(pool, all, "", false, noon)
	done(t, k)(s, err)
	return a
}

func TestOnlyOutstandingResponsesAreAccepted(t *testing.T) {
	k := trusted(t)
	grant := cluster.Command{Grant: &cluster.Grant{Pool: pool}}
	late := k.BeginRequest(grant)
	k.Abandon(late.Request)
	asked := k.BeginRequest(grant)
	for _, request := range []uint64{late.Request, asked.Request + 1, 0} {
		if _, err := k.HandleResponse(request, cluster.Result{Lease: leaseOf(7, "10.0.0.0/29", me)}, nil); !errors.Is(err, ErrStale) {
			t.Errorf("answer to request %d: %v", request, err)
		}
	}
	done(t, k)(k.HandleResponse(asked.Request, cluster.Result{Lease: leaseOf(7, "10.0.0.0/29", me)}, nil))
	if _, err := k.HandleResponse(asked.Request, cluster.Result{Lease: leaseOf(8, "10.0.0.8/29", me)}, nil); !errors.Is(err, ErrStale) {
		t.Errorf("second answer: %v", err)
	}
	if len(k.Claims()) != 1 {
		t.Errorf("claims %v", k.Claims())
	}
}

func TestReleasedLeaseIsNotRestored(t *testing.T) {
	l := leaseOf(7, "10.0.0.0/29", me)
	k := trusted(t, l)
	open := k.BeginRequest(cluster.Command{Grant: &cluster.Grant{Pool: pool}}) // The response, lease 7, is still in flight.
	s := done(t, k)(k.Drain(pool, 7))
	if !reflect.DeepEqual(s.Send, []cluster.Command{{Release: &cluster.Release{Lease: 7}}}) {
		t.Errorf("sends %+v", s.Send)
	}
	done(t, k)(k.HandleResponse(k.BeginRequest(s.Send[0]).Request, cluster.Result{Index: 9}, nil))
	if _, err := k.HandleResponse(open.Request, cluster.Result{Lease: l}, nil); err == nil {
		t.Error("a late answer revived it")
	}
	s, errs := k.Reconcile(clusterState(8, l), nil)
	if len(s.Writes)+len(errs) > 0 {
		t.Errorf("an old copy revived it: %+v %v", s, errs)
	}
}

func TestDrainingIsNeverUsed(t *testing.T) {
	k := trusted(t, leaseOf(7, "10.0.0.0/29", me), leaseOf(8, "10.0.0.8/29", me))
	a := allocate(t, k)
	if _, err := k.Drain(pool, 8, 7); !errors.Is(err, ErrInUse) {
		t.Fatalf("drained a block in use: %v", err)
	}
	if b := k.Pool(pool).Blocks[8]; b.Draining || !k.Pool(pool).Usable(b) {
		t.Fatal("a refused drain changed something")
	}
	s, ok := k.Free(pool, a, noon)
	if !ok {
		t.Fatal("not in use")
	}
	k.Done(s, nil)
	s, err := k.Drain(pool, 7)
	if err != nil {
		t.Fatal(err)
	}
	used := func(when string, want error) {
		t.Helper()
		for range 10 {
			if got := allocate(t, k); prefix("10.0.0.0/29").Contains(got) {
				t.Fatalf("%s: handed out %s", when, got)
			}
			if s, a, _ := k.Allocate(pool, all, "", false, noon); a.IsValid() {
				k.Done(s, errors.New("disk full"))
			} else {
				break
			}
		}
		if _, err := k.AllocateExact(pool, addr("10.0.0.3"), "", noon); !errors.Is(err, want) {
			t.Fatalf("%s: take: %v", when, err)
		}
		for a := range k.Pool(pool).Used {
			s, _ := k.Free(pool, a, noon)
			k.Done(s, nil)
		}
	}
	used("before it is stored", ErrBusy)
	if _, err := k.Drain(pool, 7); !errors.Is(err, ErrBusy) {
		t.Errorf("drained twice at once: %v", err)
	}
	k.Done(s, nil)
	used("stored", ErrUncovered)
	k = Load(me, k.Disk())
	k.ApplyBoot(cluster.Boot{Settled: true})
	used("after a crash", ErrUncovered)
	done(t, k)(first(k.Reconcile(clusterState(20, leaseOf(7, "10.0.0.0/29", me), leaseOf(8, "10.0.0.8/29", me)), nil)))
	used("after a registry that lists it", ErrUncovered)
	if due := k.Releases(pool); len(due) != 1 || due[0].Release.Lease != 7 {
		t.Errorf("to be sent: %+v", due)
	}
}

func first(s Step, errs []error) (Step, error) { return s, errors.Join(errs...) }

func TestAFullDiskChangesNothing(t *testing.T) {
	k := trusted(t, leaseOf(7, "10.0.0.0/29", me), leaseOf(8, "10.0.0.8/29", me))
	a := allocate(t, k)
	before := k.Disk()
	full := errors.New("no space left on device")
	fail := func(s Step, err error) {
		t.Helper()
		if err != nil || len(s.Writes) == 0 {
			t.Errorf("step %+v, %v", s, err)
		}
		k.Done(s, full)
		if got := k.Disk(); !reflect.DeepEqual(got, before) {
			t.Errorf("after a failed write: %+v, before %+v", got, before)
		}
	}
	s, _, err := k.Allocate(pool, all, "web", false, noon)
	fail(s, err)
	fail(k.AllocateExact(pool, addr("10.0.0.5"), "", noon))
	fail(k.Reassign(pool, a, k.Pool(pool).Used[a].Seq, "web", noon))
	s, _ = k.Free(pool, a, noon)
	fail(s, nil)
	fail(k.Drain(pool, 8))
	fail(k.DrainAddress(pool, all, addr("10.0.0.6")))
	fail(first(k.Reconcile(clusterState(20, leaseOf(9, "10.0.0.16/29", me)), nil)))
	if k.Confirmed {
		t.Error("trusted by what is not on disk")
	}
}

func TestHoles(t *testing.T) {
	k := trusted(t, leaseOf(7, "10.0.0.0/29", me))
	a := allocate(t, k)
	if _, err := k.DrainAddress(pool, all, a); !errors.Is(err, ErrInUse) {
		t.Errorf("carved %s, in use: %v", a, err)
	}
	s := done(t, k)(k.DrainAddress(pool, all, addr("10.0.0.5")))
	if !reflect.DeepEqual(s.Send, []cluster.Command{{Release: &cluster.Release{Lease: 7, Addr: addr("10.0.0.5")}}}) {
		t.Errorf("sends %+v", s.Send)
	}
	if got := k.Claims(); len(got) != 1 || got[0].Without != 1<<5 {
		t.Errorf("claims %+v", got)
	}
	if s, err := k.DrainAddress(pool, all, addr("10.0.0.5")); err != nil || len(s.Writes) > 0 {
		t.Errorf("carved again: %+v %v", s, err)
	}
	k = Load(me, k.Disk())
	k.ApplyBoot(cluster.Boot{Settled: true})
	if due := k.Releases(pool); !reflect.DeepEqual(due, s.Send) {
		t.Errorf("after a crash %+v is sent, want %+v", due, s.Send)
	}
	done(t, k)(first(k.Reconcile(clusterState(20, leaseOf(7, "10.0.0.0/29", me, "10.0.0.5")), nil)))
	if due := k.Releases(pool); len(due) > 0 {
		t.Errorf("sent again although the cluster has it: %+v", due)
	}
	if _, err := k.AllocateExact(pool, addr("10.0.0.5"), "", noon); !errors.Is(err, ErrUncovered) {
		t.Errorf("take a hole: %v", err)
	}
	// The same address can come back as a separate lease.
	done(t, k)(k.HandleResponse(k.BeginRequest(cluster.Command{GrantExact: &cluster.GrantExact{Pool: pool, Addr: addr("10.0.0.5")}}).Request,
		cluster.Result{Lease: leaseOf(21, "10.0.0.5/32", me)}, nil))
	done(t, k)(k.AllocateExact(pool, addr("10.0.0.5"), "", noon))
	// Releasing the last usable address releases the whole block.
	s, ok := k.Free(pool, a, noon)
	if !ok {
		t.Fatal("not in use")
	}
	k.Done(s, nil)
	for _, x := range []string{"10.0.0.2", "10.0.0.3", "10.0.0.4", "10.0.0.6"} {
		done(t, k)(k.DrainAddress(pool, all, addr(x)))
	}
	if s := done(t, k)(k.DrainAddress(pool, all, addr("10.0.0.7"))); s.Send[0].Release.Addr.IsValid() || !k.Pool(pool).Blocks[7].Draining {
		t.Errorf("the last one: %+v", s.Send)
	}
}

func TestReconcileRestoresMissingHoles(t *testing.T) {
	k := trusted(t, leaseOf(7, "10.0.0.0/29", me))
	done(t, k)(k.AllocateExact(pool, addr("10.0.0.5"), "web", noon))
	s := done(t, k)(first(k.Reconcile(clusterState(20, leaseOf(7, "10.0.0.0/29", me, "10.0.0.5", "10.0.0.6")), nil)))
	if !slices.Equal(s.Lost, []Address{{pool, addr("10.0.0.5")}}) {
		t.Errorf("lost %v", s.Lost)
	}
	if got := k.Pool(pool).Uncovered(); !slices.Equal(got, []netip.Addr{addr("10.0.0.5")}) {
		t.Errorf("uncovered %v", got)
	}
	if due := k.Releases(pool); len(due) > 0 {
		t.Errorf("sends %+v", due)
	}
}

func TestAClaimedBlockIsNotUsed(t *testing.T) {
	conflict := ClaimConflict{other, leaseOf(5, "10.0.0.0/28", other).Claim()}
	l := leaseOf(7, "10.0.0.0/29", me)
	t.Run("granted", func(t *testing.T) {
		k := trusted(t)
		s, err := k.HandleResponse(k.BeginRequest(cluster.Command{Grant: &cluster.Grant{Pool: pool}}).Request, cluster.Result{Lease: l}, &conflict)
		if got := (*ClaimConflict)(nil); !errors.As(err, &got) || *got != conflict {
			t.Errorf("error %v", err)
		}
		k.Done(s, nil)
		if len(k.Claims()) > 0 || len(s.Send) != 1 || s.Send[0].Release.Lease != 7 {
			t.Errorf("claims %v, sends %+v", k.Claims(), s.Send)
		}
		if _, _, err := k.Allocate(pool, all, "", true, noon); !errors.Is(err, ErrNoFreeAddress) {
			t.Errorf("allocate: %v", err)
		}
	})
	t.Run("found in the registry", func(t *testing.T) {
		k := trusted(t)
		s, errs := k.Reconcile(clusterState(9, l), map[uint64]ClaimConflict{7: conflict})
		k.Done(s, nil)
		if len(errs) != 1 || len(k.Claims()) > 0 || len(k.Releases(pool)) != 1 {
			t.Errorf("errors %v, claims %v, sends %+v", errs, k.Claims(), s.Send)
		}
	})
	t.Run("the other side", func(t *testing.T) {
		k := trusted(t, leaseOf(5, "10.0.0.0/28", me, "10.0.0.5"))
		for block, want := range map[string]bool{"10.0.0.0/29": true, "10.0.0.16/29": false, "10.0.0.5/32": false, "10.0.0.4/31": true} {
			if got := k.OverlapsClaim(leaseOf(9, block, other).Claim()); got != want {
				t.Errorf("keeps %s: %v", block, got)
			}
		}
		done(t, k)(k.Drain(pool, 5))
		if k.OverlapsClaim(leaseOf(9, "10.0.0.0/29", other).Claim()) {
			t.Error("keeps what it gives back")
		}
	})
}

func TestTrust(t *testing.T) {
	disk := func() Disk {
		k := trusted(t, leaseOf(7, "10.0.0.0/29", me), leaseOf(8, "10.0.0.8/29", me))
		done(t, k)(k.Drain(pool, 8))
		return k.Disk()
	}
	witness := func(index uint64, leases ...cluster.Lease) cluster.PeerReport {
		return cluster.PeerReport{Cluster: "c", Index: index, Leases: leases}
	}
	held := leaseOf(7, "10.0.0.0/29", me)
	for _, c := range []struct {
		name string
		boot cluster.Boot
		want string
	}{
		{"nobody asked yet", cluster.Boot{}, "this host has not yet checked with the other hosts whether its disk is up to date"},
		{"nobody knows anything", cluster.Boot{Settled: true}, ""},
		{"strict", cluster.Boot{Settled: true, Suspect: "STRICT_BOOT is on"}, "STRICT_BOOT is on"},
		{"strict, and nobody asked yet", cluster.Boot{Suspect: "STRICT_BOOT is on"}, "STRICT_BOOT is on"},
		{"refused", cluster.Boot{Settled: true, Suspect: "run `isthmus reset`", Refused: true}, "run `isthmus reset`"},
		{"a witness that agrees", cluster.Boot{Settled: true, PeerReport: witness(9, held)}, ""},
		{"a witness with a block more", cluster.Boot{Settled: true, PeerReport: witness(12, held, leaseOf(11, "10.0.0.64/29", me))}, ""},
		{"a witness that is older", cluster.Boot{Settled: true, PeerReport: witness(6)}, ""},
		{"a witness without the block", cluster.Boot{Settled: true, PeerReport: witness(9)},
			"the disk was rolled back: block 10.0.0.0/29 of subnet 10.0.0.0/24 is stored on this host, but another host reports that it was released"},
		{"a witness of a rebuilt registry", cluster.Boot{Settled: true, PeerReport: cluster.PeerReport{Cluster: "c", Gen: 2, Index: 9}},
			"block 10.0.0.0/29 of subnet 10.0.0.0/24 is stored on this host, but the cluster state has no such lease; either the disk was rolled back or the cluster state was rebuilt while this host was offline"},
		{"a witness of a hole", cluster.Boot{Settled: true, PeerReport: witness(9, leaseOf(7, "10.0.0.0/29", me, "10.0.0.4"))},
			"the disk was rolled back: address 10.0.0.4 of subnet 10.0.0.0/24 is stored as leased to this host, but another host reports that it was released"},
	} {
		t.Run(c.name, func(t *testing.T) {
			k := Load(me, disk())
			k.ApplyBoot(c.boot)
			if got := k.UntrustedReason(); got != c.want {
				t.Fatalf("suspect: %q, want %q", got, c.want)
			}
			_, _, alloc := k.Allocate(pool, all, "", false, noon)
			_, take := k.AllocateExact(pool, addr("10.0.0.3"), "", noon)
			_, drain := k.Drain(pool, 7)
			_, carve := k.DrainAddress(pool, all, addr("10.0.0.6"))
			for _, err := range []error{alloc, take, drain, carve} {
				if got := errors.As(err, new(*UntrustedError)); got != (c.want != "") {
					t.Errorf("error %v", err)
				}
				if got := errors.As(err, new(*UntrustedError)); got && strings.Contains(err.Error(), "can reach the other hosts") == c.boot.Refused {
					t.Errorf("the last remedy does not help: %v", err)
				}
			}
			k = Load(me, disk())
			k.ApplyBoot(c.boot)
			k.ApplyBoot(cluster.Boot{Settled: true}) // A later result without a reason does not restore trust.
			if got := k.UntrustedReason(); got != c.want && c.boot.Settled {
				t.Errorf("doubt is gone: %q", got)
			}
			done(t, k)(first(k.Reconcile(clusterState(30, held), nil)))
			k.ApplyBoot(cluster.Boot{Settled: true, Suspect: "late"})
			if got := k.UntrustedReason(); got != "" {
				t.Errorf("after the cluster confirmed: %q", got)
			}
			allocate(t, k)
		})
	}
}

func TestLeaseOfEarlierRunMustBeInFreshState(t *testing.T) {
	k := trusted(t, leaseOf(700, "10.0.0.0/29", me))
	done(t, k)(k.AllocateExact(pool, addr("10.0.0.3"), "", noon))
	if s, _ := k.Reconcile(clusterState(5), nil); len(s.Dropped) > 0 {
		t.Errorf("a copy of before the grant drops it: %+v", s)
	}
	k = Load(me, k.Disk())
	s := done(t, k)(first(k.Reconcile(clusterState(5), nil))) // state of another cluster
	if len(s.Dropped) != 1 || !slices.Equal(s.Lost, []Address{{pool, addr("10.0.0.3")}}) || len(k.Claims()) > 0 {
		t.Errorf("step %+v, claims %v", s, k.Claims())
	}
}

func TestReconcileAddsReplacementForDroppedBlock(t *testing.T) {
	k := trusted(t, leaseOf(7, "10.0.0.0/29", me))
	s := done(t, k)(first(k.Reconcile(clusterState(20, leaseOf(12, "10.0.0.0/28", me)), nil)))
	if len(s.Dropped) != 1 || len(s.Added) != 1 || len(k.Claims()) != 1 {
		t.Errorf("step %+v, claims %v", s, k.Claims())
	}
}

// TestReconcileWithStaleCopy generates a history of grants and releases for one host, and then reconciles with a copy
// of the cluster state from any point in that history.
func TestReconcileWithStaleCopy(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		k := New(me)
		k.ApplyBoot(cluster.Boot{Settled: true})
		now := clusterState(0)
		copies := []*cluster.State{now}
		for index := range uint64(rapid.IntRange(0, 30).Draw(t, "steps")) {
			next := clusterState(index + 1)
			for _, l := range now.Leases.All() {
				next.Leases = next.Leases.With(l)
			}
			l := cluster.Lease{ID: next.Index, Pool: pool, Block: netip.PrefixFrom(offset(pool.Prefix, int(next.Index)), 32)}
			switch l.Holder = rapid.SampledFrom([]cluster.HostID{me, other}).Draw(t, "holder"); rapid.IntRange(0, 2).Draw(t, "step") {
			case 0:
				next.Leases = next.Leases.With(l)
				if msg := k.BeginRequest(cluster.Command{Grant: &cluster.Grant{Pool: pool}}); l.Holder == me && rapid.Bool().Draw(t, "answered") {
					s, err := k.HandleResponse(msg.Request, cluster.Result{Lease: l}, nil)
					if err != nil {
						t.Fatal(err)
					}
					k.Done(s, nil)
				}
			case 1:
				for _, b := range k.Pool(pool).Sorted() {
					s, err := k.Drain(pool, b.Lease)
					if err != nil {
						t.Fatal(err)
					}
					k.Done(s, nil)
					next.Leases = next.Leases.Without(b.Lease)
					if s, err = k.HandleResponse(k.BeginRequest(s.Send[0]).Request, cluster.Result{Index: next.Index}, nil); err != nil {
						t.Fatal(err)
					}
					k.Done(s, nil)
					break
				}
			}
			now = next
			copies = append(copies, now)
		}
		held := func() map[uint64]bool {
			out := map[uint64]bool{}
			for id := range k.Pool(pool).Blocks {
				out[id] = true
			}
			return out
		}
		before := held()
		old := rapid.SampledFrom(copies).Draw(t, "copy")
		s, errs := k.Reconcile(old, nil)
		k.Done(s, nil)
		for id := range held() {
			if now.Leases.Get(id).Holder != me {
				t.Fatalf("lease %d taken up from the copy at %d, but it is not held", id, old.Index)
			}
		}
		for id := range before {
			if !held()[id] || len(errs) > 0 {
				t.Fatalf("lease %d dropped by the copy at %d (%v), although it is held", id, old.Index, errs)
			}
		}
		s, _ = k.Reconcile(now, nil)
		k.Done(s, nil)
		for id, l := range now.Leases.All() {
			if held()[id] != (l.Holder == me) {
				t.Fatalf("lease %d of %s after the newest copy: held %v", id, l.Holder, held()[id])
			}
		}
		s, _ = k.Reconcile(clusterState(now.Index+1), nil)
		k.Done(s, nil)
		if n := len(held()); n > 0 {
			t.Fatalf("%d blocks left when all were taken away", n)
		}
	})
}

// TestDiskIsTheFoldOfWrites checks that applying the writes of all steps to an empty disk produces the state that
// Keeper.Disk returns.
func TestDiskIsTheFoldOfWrites(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		k := New(me)
		k.ApplyBoot(cluster.Boot{Settled: true})
		var disk Disk
		do := func(s Step, err error) {
			if err == nil {
				disk.Apply(s.Writes)
				k.Done(s, nil)
			}
		}
		for n := range uint64(rapid.IntRange(1, 40).Draw(t, "steps")) {
			a := offset(pool.Prefix, rapid.IntRange(0, 31).Draw(t, "address"))
			switch rapid.IntRange(0, 6).Draw(t, "step") {
			case 0:
				l := cluster.Lease{ID: n + 1, Pool: pool, Block: netip.PrefixFrom(a, 29).Masked(), Holder: me}
				do(k.HandleResponse(k.BeginRequest(cluster.Command{Grant: &cluster.Grant{Pool: pool}}).Request, cluster.Result{Lease: l}, nil))
			case 1:
				s, _, err := k.Allocate(pool, all, "", true, noon)
				do(s, err)
			case 2:
				do(k.AllocateExact(pool, a, "web", noon))
			case 3:
				if s, ok := k.Free(pool, a, noon); ok {
					do(s, nil)
				}
			case 4:
				do(k.DrainAddress(pool, all, a))
			case 5:
				if b, ok := k.Pool(pool).Covering(a); ok {
					do(k.Drain(pool, b.Lease))
				}
			case 6:
				for _, c := range k.Releases(pool) {
					do(k.HandleResponse(k.BeginRequest(c).Request, cluster.Result{Index: n + 1}, nil))
				}
			}
		}
		disk.Pool(pool)
		k.Pool(pool)
		if got := k.Disk(); !reflect.DeepEqual(got.Pools[pool], disk.Pools[pool]) {
			t.Fatalf("machine says\n%+v\ndisk has\n%+v", got.Pools[pool], disk.Pools[pool])
		}
	})
}
