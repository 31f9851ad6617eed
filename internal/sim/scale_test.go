package sim

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// largeCluster simulates a large cluster without any faults.
type largeCluster struct {
	tb    testing.TB
	log   *cluster.State
	pool  cluster.PoolKey
	hosts []*largeClusterHost
	now   time.Time

	starts, waited, grants, releases int
}

type largeClusterHost struct {
	*largeCluster
	identity
	keeper  *lease.Keeper
	session uint64
	used    []netip.Addr
}

func newLargeCluster(tb testing.TB, hosts int, pool string) *largeCluster {
	w := &largeCluster{tb: tb, log: rules.New(), pool: cluster.PoolKey{Prefix: netip.MustParsePrefix(pool)}, now: time.Unix(1e9, 0)}
	w.apply(cluster.Command{Bootstrap: &cluster.Bootstrap{Cluster: "00000000c0ffee00"}})
	for i := range hosts {
		h := &largeClusterHost{largeCluster: w, identity: identityOf(fmt.Sprint("house ", i))}
		vtep := netip.AddrFrom4([4]byte{192, 0, byte(i >> 8), byte(i)})
		h.session = w.apply(cluster.Command{Host: h.id, Hello: &cluster.Hello{
			PublicKey: h.key, Nonce: 1, Name: fmt.Sprint("house-", i), VTEP: vtep, Address: netip.AddrPortFrom(vtep, 7950), Machine: cluster.Machine{ID: fmt.Sprint(i)},
		}}).Index
		h.keeper = lease.New(h.id)
		h.keeper.ApplyBoot(cluster.Boot{Settled: true})
		w.hosts = append(w.hosts, h)
		h.propose(cluster.Command{AttachPool: &cluster.AttachPool{Prefix: w.pool.Prefix}})
	}
	return w
}

func (w *largeCluster) apply(c cluster.Command) cluster.Result {
	next, res := rules.Apply(w.log, c, w.log.Index+1)
	if res.Refused != nil {
		w.tb.Fatalf("%+v: %s", c, res.Refused.Text)
	}
	w.log = next
	return res
}

// propose applies a command and processes its response synchronously.
func (h *largeClusterHost) propose(c cluster.Command) {
	m := h.keeper.BeginRequest(c)
	c.Host, c.Session, c.Request = h.id, h.session, m.Request
	s, err := h.keeper.HandleResponse(m.Request, h.apply(c), nil)
	if err != nil {
		h.tb.Fatal(err)
	}
	h.done(s)
}

func (h *largeClusterHost) done(s lease.Step) {
	h.keeper.Done(s, nil)
	for _, c := range s.Send {
		h.releases++
		h.propose(c)
	}
}

func (h *largeClusterHost) scope() lease.Scope {
	return lease.Scope{Pool: h.pool.Prefix, Within: h.pool.Prefix}
}

// maintain performs the background work of a host. It leases blocks ahead of demand and releases surplus blocks.
func (h *largeClusterHost) maintain() {
	key := h.pool
	p, holders := h.keeper.Pool(key), len(h.log.Pools[key].Holders)
	p.Peak = p.Peak.Observe(h.now, len(p.Used))
	for p.Low(h.scope(), holders, h.now) {
		h.grants++
		h.propose(cluster.Command{Grant: &cluster.Grant{Pool: key, Want: p.NextBlockSize()}})
	}
	s, err := h.keeper.Drain(key, p.Surplus([]lease.Scope{h.scope()}, holders, h.now)...)
	if err != nil {
		h.tb.Fatal(err)
	}
	h.done(s)
}

func (h *largeClusterHost) start() {
	h.starts++
	s, a, err := h.keeper.Allocate(h.pool, h.scope(), "", true, h.now)
	if err != nil { // No address is free, so this start waits for the cluster.
		h.waited++
		h.maintain()
		if s, a, err = h.keeper.Allocate(h.pool, h.scope(), "", true, h.now); err != nil {
			h.tb.Fatal(err)
		}
	}
	h.done(s)
	h.used = append(h.used, a)
}

func (h *largeClusterHost) stop(i int) {
	s, ok := h.keeper.Free(h.pool, h.used[i], h.now)
	if !ok {
		h.tb.Fatalf("cannot free %s", h.used[i])
	}
	h.done(s)
	h.used[i] = h.used[len(h.used)-1]
	h.used = h.used[:len(h.used)-1]
}

// check verifies the cluster state and that no address is used twice. It returns the numbers of used and leased
// addresses.
func (w *largeCluster) check() (used, leased int) {
	if err := rules.Check(w.log); err != nil {
		w.tb.Fatal(err)
	}
	seen := map[netip.Addr]bool{}
	for _, h := range w.hosts {
		for _, a := range h.used {
			if seen[a] {
				w.tb.Fatalf("%s is used twice", a)
			}
			seen[a] = true
		}
	}
	for _, l := range w.log.Leases.All() {
		leased += 1<<(32-l.Block.Bits()) - len(l.Without)
	}
	return len(seen), leased
}

func (w *largeCluster) report(what string) (unused float64) {
	used, leased := w.check()
	unused = 1 - float64(used)/float64(leased)
	w.tb.Logf("%s: %d starts, %.4f grants a start, %d starts waited, %d blocks given back; %d in use, %d leased in %d blocks, %.1f %% of that unused",
		what, w.starts, float64(w.grants)/float64(max(1, w.starts)), w.waited, w.releases, used, leased, w.log.Leases.Len(), 100*unused)
	return unused
}

// TestTwoHundredHosts runs 200 hosts with 200 endpoints each in one /16. It checks how many grants they need and how
// many leased addresses stay unused. The limits are only slightly above the measured values.
func TestTwoHundredHosts(t *testing.T) {
	hosts, endpoints, pool := 200, 200, "10.0.0.0/16"
	w := newLargeCluster(t, hosts, pool)
	rng := rand.New(rand.NewPCG(1, 7))
	for _, h := range w.hosts {
		h.maintain() // The first block is leased when the network is created.
	}
	for range endpoints {
		for _, i := range rng.Perm(hosts) {
			w.hosts[i].start()
			w.hosts[i].maintain()
		}
		w.now = w.now.Add(time.Second)
	}
	filled := w.report("filled")
	if w.waited > 0 {
		t.Errorf("%d starts waited for the cluster", w.waited)
	}
	if perStart := float64(w.grants) / float64(w.starts); perStart > 0.04 || filled > 0.4 {
		t.Errorf("%.4f grants a start, %.3f unused", perStart, filled)
	}

	// Replace a tenth of the containers every twenty minutes, for an hour.
	w.starts, w.grants, w.releases = 0, 0, 0
	for range 3 {
		for _, h := range w.hosts {
			for range endpoints / 10 {
				h.stop(rng.IntN(len(h.used)))
			}
			h.maintain()
			for range endpoints / 10 {
				h.start()
				h.maintain()
			}
		}
		w.now = w.now.Add(20 * time.Minute)
	}
	w.report("an hour later")
	if perStart := float64(w.grants) / float64(w.starts); perStart > 0.05 || w.waited > 0 {
		t.Errorf("%.4f grants a start, %d waited", perStart, w.waited)
	}

	// Stop 90% of the containers permanently.
	for _, h := range w.hosts {
		for len(h.used) > endpoints/10 {
			h.stop(rng.IntN(len(h.used)))
		}
	}
	for range 25 {
		w.now = w.now.Add(5 * time.Minute)
		for _, h := range w.hosts {
			h.maintain()
		}
	}
	w.report("nine in ten ended")
	for _, h := range w.hosts {
		for len(h.used) > 0 {
			h.stop(0)
		}
	}
	w.now = w.now.Add(2 * time.Hour)
	for range 5 {
		w.now = w.now.Add(time.Hour)
		for _, h := range w.hosts {
			h.maintain()
		}
	}
	if used, leased := w.check(); used != 0 || leased > hosts*20 {
		t.Errorf("%d used and %d leased when all ended", used, leased)
	}
}

// BenchmarkTwoHundredHosts measures one container start in the cluster of TestTwoHundredHosts, including the background
// work and the application of commands to the cluster state.
func BenchmarkTwoHundredHosts(b *testing.B) {
	w := newLargeCluster(b, 200, "10.0.0.0/16")
	i := 0
	for b.Loop() {
		h := w.hosts[i%len(w.hosts)]
		if len(h.used) >= 200 {
			h.stop(i % 200)
		}
		h.start()
		h.maintain()
		i++
	}
	b.ReportMetric(float64(w.grants)/float64(w.starts), "grants/op")
}
