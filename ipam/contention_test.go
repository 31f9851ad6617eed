package ipam

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// smallSubnet is a test case with a small subnet that many hosts share.
type smallSubnet struct {
	subnet string
	hosts  int
}

var smallSubnets = []smallSubnet{{"10.0.0.0/26", 20}, {"10.0.0.0/29", 5}, {"10.0.0.0/28", 7}, {"10.0.0.0/30", 3}, {"10.0.0.0/31", 2}, {"fd00:1::/123", 10}}

func (c smallSubnet) String() string { return fmt.Sprintf("%s on %d hosts", c.subnet, c.hosts) }

// open creates the network on all hosts. The size result is the number of addresses that containers can use.
func (c smallSubnet) open(t testing.TB) (l *lab, ids map[*host]string, size int) {
	var names []string
	for n := range c.hosts {
		names = append(names, fmt.Sprint("h", n))
	}
	l = newLab(t, names...)
	ids = map[*host]string{}
	for _, h := range l.hosts {
		ids[h] = must[string](t)(h.network(c.subnet, "", "")) // succeeds even with more hosts than addresses
	}
	s := lease.Scope{Pool: prefix(c.subnet), Within: prefix(c.subnet), Gateway: l.log.State().Pools[keyOf(ids[l.hosts[0]])].Gateway}
	return l, ids, s.Size(s.Pool)
}

func TestEveryLastAddressIsServed(t *testing.T) {
	for _, c := range smallSubnets {
		t.Run(c.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				rng := rand.New(rand.NewPCG(3, 9))
				l, ids, size := c.open(t)
				any := func() *host { return l.hosts[rng.IntN(len(l.hosts))] }
				owner := map[netip.Addr]*host{}
				var order []netip.Addr
				start := func(h *host) {
					t.Helper()
					a, err := h.start(ids[h], "", "")
					if err != nil {
						t.Fatalf("%d of %d addresses are in use, and %s gets none: %v", len(owner), size, h.name, err)
					}
					if other := owner[a]; other != nil {
						t.Fatalf("%s given to %s and %s", a, other.name, h.name)
					}
					owner[a], order = h, append(order, a)
				}
				for len(owner) < size {
					start(any())
					any().runBackground() // leases ahead where possible
				}
				for range 3 {
					h := any()
					_, err := h.start(ids[h], "", "")
					if full := (*poolFullError)(nil); !errors.As(err, &full) {
						t.Errorf("one more than there are: %v", err)
					}
				}
				// An address that is freed on any host can be allocated on any other host.
				for range 2 * size {
					n := rng.IntN(len(order))
					a := order[n]
					owner[a].stop(ids[owner[a]], a)
					delete(owner, a)
					order = append(order[:n], order[n+1:]...)
					any().runBackground()
					start(any())
				}
				// A container moves to another host and keeps its address.
				for range 2 * size {
					a := order[rng.IntN(len(order))]
					from, to := owner[a], any()
					from.stop(ids[from], a)
					if _, err := to.start(ids[to], a.String(), ""); err != nil {
						t.Fatalf("%s moves from %s to %s: %v", a, from.name, to.name, err)
					}
					owner[a] = to
				}
				for a, h := range owner {
					h.stop(ids[h], a)
				}
				for _, h := range l.hosts {
					h.remove(ids[h])
				}
				for range 2 {
					l.advance(unusedPoolRetention)
					for _, h := range l.hosts {
						h.runBackground()
					}
				}
				if r := l.log.State(); r.Leases.Len()+len(r.Pools) > 0 {
					t.Errorf("left at the end: %v %v", r.Leases, r.Pools)
				}
			})
		})
	}
}

// TestConcurrentRecalls makes all hosts of a full pool recall from each other at the same time. No address may be
// allocated twice, no call may hang, and afterward every address must still be allocatable.
func TestConcurrentRecalls(t *testing.T) {
	c := smallSubnet{"10.0.0.0/27", 6}
	synctest.Test(t, func(t *testing.T) {
		l, ids, size := c.open(t)
		var mu sync.Mutex
		owner := map[netip.Addr]string{}
		start := func(h *host) bool {
			a, err := h.start(ids[h], "", "")
			if err != nil {
				return false
			}
			mu.Lock()
			defer mu.Unlock()
			if other := owner[a]; other != "" {
				t.Errorf("%s given to %s and %s", a, other, h.name)
			}
			owner[a] = h.name
			return true
		}
		for range 3 {
			var wg sync.WaitGroup
			for _, h := range l.hosts {
				for range 2 {
					wg.Go(func() {
						for range 4 {
							start(h)
						}
					})
				}
			}
			wg.Wait()
			for n, h := range l.hosts {
				for _, u := range h.Used(keyOf(ids[h])) {
					if n%2 == 0 {
						mu.Lock()
						delete(owner, u.Addr)
						mu.Unlock()
						h.stop(ids[h], u.Addr)
					}
				}
			}
		}
		// Grants whose callers timed out are in the cluster state, and the background work adds them.
		for _, h := range l.hosts {
			h.runBackground()
		}
		for len(owner) < size {
			if h := l.hosts[len(owner)%len(l.hosts)]; !start(h) {
				_, err := h.start(ids[h], "", "")
				t.Fatalf("%d of %d addresses are in use, and %s gets none: %v", len(owner), size, h.name, err)
			}
		}
	})
}

// onDisk reopens a host with a database that calls fsync on each commit.
func (h *host) onDisk(b *testing.B) {
	b.Helper()
	h.db.Close()
	db, err := bbolt.Open(filepath.Join(b.TempDir(), "sync.db"), 0o600, nil)
	if err != nil {
		b.Fatal(err)
	}
	cfg := *h.cfg
	cfg.DB = db
	if h.IPAM, err = Open(cfg); err != nil {
		b.Fatal(err)
	}
	h.db = db
	b.Cleanup(func() { db.Close() })
}

// latencies collects the durations of calls.
type latencies struct {
	mu  sync.Mutex
	all []time.Duration
}

func (l *latencies) add(d time.Duration) {
	l.mu.Lock()
	l.all = append(l.all, d)
	l.mu.Unlock()
}

func (l *latencies) report(b *testing.B) {
	slices.Sort(l.all)
	at := func(part float64) float64 {
		return float64(l.all[int(part*float64(len(l.all)-1))].Microseconds()) / 1000
	}
	b.ReportMetric(at(0.5), "p50-ms")
	b.ReportMetric(at(0.99), "p99-ms")
}

// BenchmarkStart allocates one address, including the disk write, and frees it again. The p50 and p99 metrics cover
// only the allocation. Parallel callers share fsyncs.
func BenchmarkStart(b *testing.B) {
	run := func(b *testing.B, starts func(b *testing.B, one func())) {
		h := newLab(b, "h1").hosts[0]
		h.onDisk(b)
		id, err := h.network("10.0.0.0/16", "", "")
		if err != nil {
			b.Fatal(err)
		}
		var took latencies
		b.ResetTimer()
		starts(b, func() {
			begin := time.Now()
			a, err := h.start(id, "", "")
			if err != nil {
				b.Error(err)
				return
			}
			took.add(time.Since(begin))
			h.stop(id, a)
		})
		took.report(b)
	}
	b.Run("alone", func(b *testing.B) {
		run(b, func(b *testing.B, one func()) {
			for b.Loop() {
				one()
			}
		})
	})
	b.Run("parallel", func(b *testing.B) {
		run(b, func(b *testing.B, one func()) {
			b.SetParallelism(25)
			b.RunParallel(func(pb *testing.PB) {
				for pb.Next() {
					one()
				}
			})
		})
	})
}

// BenchmarkCommit measures the baseline cost of the disk by writing one key per transaction.
func BenchmarkCommit(b *testing.B) {
	h := newLab(b, "h1").hosts[0]
	h.onDisk(b)
	var took latencies
	for b.Loop() {
		begin := time.Now()
		if err := h.store.commit(put(poolBucket, []byte("k"), 1)); err != nil {
			b.Fatal(err)
		}
		took.add(time.Since(begin))
	}
	took.report(b)
}

// BenchmarkRefill leases a block of 64 addresses, including the disk write of the block and the pool's record, and
// releases it again. The log is in memory; the cost of Raft and the network is left to the benchmarks of package
// ledger.
func BenchmarkRefill(b *testing.B) {
	h := newLab(b, "h1", "h2", "h3").hosts[0]
	h.onDisk(b)
	id, err := h.network("10.0.0.0/16", "", "")
	if err != nil {
		b.Fatal(err)
	}
	p, _ := h.find(keyOf(id))
	var took latencies
	for b.Loop() {
		begin := time.Now()
		if err := h.blocks.lease(b.Context(), p, keyOf(id).Prefix, 64); err != nil {
			b.Fatal(err)
		}
		took.add(time.Since(begin))
		if err := h.HandleRecall(b.Context(), keyOf(id), netip.Addr{}); err != nil {
			b.Fatal(err)
		}
	}
	took.report(b)
}

// BenchmarkRecall starts a container in a full subnet that 20 hosts share, so that another host must release an address
// first.
func BenchmarkRecall(b *testing.B) {
	c := smallSubnet{"10.0.0.0/26", 20}
	l, ids, size := c.open(b)
	for n := range size {
		h := l.hosts[n%len(l.hosts)]
		if _, err := h.start(ids[h], "", ""); err != nil {
			b.Fatal(err)
		}
	}
	var took latencies
	n := 0
	for b.Loop() {
		from, to := l.hosts[n%20], l.hosts[(n+7)%20]
		n++
		used := from.Used(keyOf(ids[from]))
		if len(used) == 0 {
			continue
		}
		from.stop(ids[from], used[0].Addr)
		begin := time.Now()
		if _, err := to.start(ids[to], "", ""); err != nil {
			b.Fatal(err)
		}
		took.add(time.Since(begin))
	}
	took.report(b)
}

// TestRecallInSmallSubnet checks that --ip gets a free address from a host that is short of addresses itself.
func TestRecallInSmallSubnet(t *testing.T) {
	for _, grantInFlight := range []bool{false, true} {
		l := newLab(t, "h1", "h2")
		holder, h := l.hosts[0], l.hosts[1]
		id := must[string](t)(holder.network("10.0.0.0/29", "", ""))

		var last netip.Addr
		for range 5 {
			last = must[netip.Addr](t)(holder.start(id, "", ""))
		}

		must[string](t)(h.network("10.0.0.0/29", "", ""))
		l.advance(leaseAheadPause)
		holder.stop(id, last)

		holder.afterRecall = func() {
			if grantInFlight {
				grantInFlight = false
				_ = holder.blocks.lease(t.Context(), holder.get(keyOf(id)), netip.Prefix{}, 1)
			}

			holder.runBackground()
		}

		if _, err := h.start(id, last.String(), "web"); err != nil {
			t.Error(err)
		}
	}
}

// TestUnresponsiveHolder checks that a start is retried if it needs an address from a host that is still booting.
func TestUnresponsiveHolder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLab(t, "h1", "h2")
		holder, h := l.hosts[0], l.hosts[1]

		id := must[string](t)(holder.network("10.0.0.0/30", "", ""))
		only := must[netip.Addr](t)(holder.start(id, "", ""))
		id = must[string](t)(h.network("10.0.0.0/30", "", ""))

		for _, down := range []bool{false, true} {
			holder.down = down

			for _, address := range []string{"", only.String()} {
				if _, err := h.start(id, address, "web"); err == nil || problem.IsTemporary(err) != down {
					t.Errorf("holder down: %t; temporary: %t: %v", down, problem.IsTemporary(err), err)
				}
			}
		}
	})
}
