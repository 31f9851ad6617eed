package ipam

import (
	"fmt"
	"iter"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// sim simulates a cluster whose hosts start and stop containers. Hosts crash between any two commits, lose responses,
// lose their connection to the log, and have their disks rolled back. The containers and Docker's own state survive the
// crashes.
type sim struct {
	*lab
	t         *testing.T
	rngMu     sync.Mutex
	rng       *rand.Rand
	owner     map[string]string // maps "pool address" to the host and container that use it
	docker    map[*host]*engine
	starts    int
	rollbacks int // number of disk rollbacks
}

type engine struct {
	networks []*simNetwork
	serial   int
	saved    bool // a snapshot of the disk exists
}

type simNetwork struct {
	id         string
	containers map[netip.Addr]string
}

func (s *sim) chance(percent int) bool {
	s.rngMu.Lock() // Several hosts may be handling recalls concurrently.
	defer s.rngMu.Unlock()
	return s.rng.IntN(100) < percent
}

// revive restarts all crashed hosts, including those that crashed while handling a recall.
func (s *sim) revive() {
	for _, h := range s.hosts {
		if h.down {
			s.boot(h)
		}
	}
}

// boot starts a host from the current contents of its disk. Like the plugin, it adopts the addresses of running
// containers.
func (s *sim) boot(h *host) {
	h.open()
	for _, n := range s.docker[h].networks {
		for a := range n.containers {
			if err := h.Adopt(keyOf(n.id), a, "found in a running container"); err != nil {
				s.t.Fatal(err)
			}
		}
	}
	_ = h.Hello() // The log may be unreachable.
}

// claimed returns the claims of the other hosts, as gossip would deliver them without any delay.
func (s *sim) claimed(me *host) iter.Seq2[cluster.HostID, cluster.Claim] {
	return func(yield func(cluster.HostID, cluster.Claim) bool) {
		for _, h := range s.hosts {
			if h == me || h.down {
				continue
			}
			for _, c := range h.Claims() {
				if !yield(h.ID(), c) {
					return
				}
			}
		}
	}
}

func (s *sim) step() {
	h := s.hosts[s.rng.IntN(len(s.hosts))]
	e := s.docker[h]
	switch n := s.rng.IntN(100); {
	case n < 12 && len(e.networks) < 4:
		s.create(h, e)
	case n < 16 && len(e.networks) > 0:
		s.destroy(h, e, s.rng.IntN(len(e.networks)))
	case n < 55 && len(e.networks) > 0:
		s.run(h, e, e.networks[s.rng.IntN(len(e.networks))])
	case n < 80 && len(e.networks) > 0:
		s.end(h, e.networks[s.rng.IntN(len(e.networks))])
	case n < 82:
		h.crash()
		s.boot(h)
	case n == 82 && !e.saved:
		h.snapshot()
		e.saved = true
	case n == 82:
		h.rollBack()
		e.saved = false
		s.rollbacks++
		s.boot(h)
	case n < 86:
		h.SetReachable(false)
	case n < 90:
		h.SetReachable(true)
		if !h.Fresh() {
			if err := h.Hello(); err != nil {
				s.t.Fatal(err)
			}
		}
	case n < 92:
		h.LoseAnswers(1)
	case n < 94:
		s.advance(time.Duration(s.rng.IntN(100)) * time.Second)
	case n < 95:
		s.advance(unusedPoolRetention)
	default:
		if h.cfg.Ledger.Fresh() {
			h.blocks.reconcile(s.t.Context(), h.cfg.Ledger.State())
			_ = h.maintain(s.t.Context()) // Refusals, an unreachable log and crashes are retried later.
		}
		if !h.down {
			h.sweep()
		}
	}
}

var simPools = []string{"10.0.0.0/27", "10.0.0.0/28", "10.1.0.0/24", "fd00:1::/120", "fd00:2::/64", ""}

func (s *sim) create(h *host, e *engine) {
	subnet, ipRange, gateway := simPools[s.rng.IntN(len(simPools))], "", ""
	if subnet == "10.1.0.0/24" && s.chance(50) {
		ipRange = "10.1.0.64/26"
	}
	if subnet == "10.0.0.0/27" && s.chance(50) {
		gateway = []string{"10.0.0.1", "10.0.0.30"}[s.rng.IntN(2)]
	}
	var aux []string
	if subnet == "10.1.0.0/24" && s.chance(30) {
		aux = []string{"10.1.0.70"}
	}
	id, err := h.network(subnet, ipRange, gateway, aux...)
	if h.down || err != nil {
		return
	}
	e.networks = append(e.networks, &simNetwork{id: id, containers: map[netip.Addr]string{}})
}

func (s *sim) destroy(h *host, e *engine, at int) {
	n := e.networks[at]
	for a := range n.containers {
		s.stopOne(h, n, a)
	}
	e.networks = slices.Delete(e.networks, at, at+1)
	h.remove(n.id)
	h.setNetworked(keyOf(n.id), slices.ContainsFunc(e.networks, func(m *simNetwork) bool { return keyOf(m.id) == keyOf(n.id) }))
}

func (s *sim) run(h *host, e *engine, n *simNetwork) {
	asked, name := "", ""
	if s.chance(25) {
		asked = offset(keyOf(n.id).Prefix, s.rng.IntN(34)).String()
	}
	if s.chance(50) {
		name = fmt.Sprint("c", s.rng.IntN(6))
	}
	var o options
	if name != "" {
		o = options{endpointName: name}
	}
	a, err := h.requestAddress(n.id, asked, o)
	if h.down || err != nil {
		return
	}
	if s.chance(5) {
		h.crash() // The response does not reach Docker.
		s.boot(h)
		return
	}
	key := keyOf(n.id).String() + " " + a.String()
	e.serial++
	who := fmt.Sprintf("%s container %d", h.name, e.serial)
	if other, used := s.owner[key]; used {
		s.t.Fatalf("%s given to %s, while %s has it", key, who, other)
	}
	r := s.log.State()
	p := r.Pools[keyOf(n.id)]
	isSubnetAddress := lease.IsSubnetAddress(p.Key.Prefix, a) && p.Key.Prefix.IsValid()
	if a == p.Gateway || slices.Contains(p.Reserved, a) || isSubnetAddress {
		s.t.Fatalf("%s given to %s is not for endpoints: %+v", a, who, p)
	}
	s.owner[key] = who
	n.containers[a] = who
	h.setLive(n.id, a, true)
	s.starts++
}

func (s *sim) end(h *host, n *simNetwork) {
	addrs := make([]netip.Addr, 0, len(n.containers))
	for a := range n.containers {
		addrs = append(addrs, a)
	}
	if len(addrs) == 0 {
		return
	}
	slices.SortFunc(addrs, netip.Addr.Compare)
	s.stopOne(h, n, addrs[s.rng.IntN(len(addrs))])
}

func (s *sim) stopOne(h *host, n *simNetwork, a netip.Addr) {
	delete(s.owner, keyOf(n.id).String()+" "+a.String())
	delete(n.containers, a)
	h.setLive(n.id, a, false)
	if s.chance(90) { // In an unclean shutdown, Docker fails to release some addresses.
		h.free(n.id, a)
	}
}

// check verifies the blocks that each host claims against the log.
func (s *sim) check() {
	r := s.log.State()
	for _, h := range s.hosts {
		if h.UntrustedReason() != "" {
			continue // the host uses none of its stored blocks
		}
		for _, c := range h.Claims() {
			l, ok := r.Leases.Get(c.Lease), r.Leases.Has(c.Lease)
			if !ok || l.Holder != h.ID() || l.Block != c.Block {
				s.t.Fatalf("%s uses block %s of lease %d, which the log has as %+v", h.name, c.Block, c.Lease, l)
			}
			for _, a := range l.Without {
				if c.Covers(a) {
					s.t.Fatalf("%s uses address %s of lease %d, which it had given back", h.name, a, c.Lease)
				}
			}
		}
	}
}

func TestSimulation(t *testing.T) {
	seeds, steps := 12, 600
	if testing.Short() {
		seeds = 4
	}
	total, rollbacks := 0, 0
	for seed := range seeds {
		t.Run(fmt.Sprint("seed", seed), func(t *testing.T) {
			rng := rand.New(rand.NewPCG(uint64(seed), 7))
			var names []string
			for n := range 3 + rng.IntN(5) {
				names = append(names, fmt.Sprint("h", n))
			}
			s := &sim{lab: newLab(t, names...), t: t, rng: rng, owner: map[string]string{}, docker: map[*host]*engine{}}
			for _, h := range s.hosts {
				s.docker[h] = &engine{}
				h.crashAt = func(cluster.Command) (bool, bool) { return s.chance(2), s.chance(2) }
				h.lag = func() bool { return s.chance(80) }
				h.boot = func() cluster.Boot { return cluster.Boot{Settled: true, PeerReport: s.witness(h)} }
				h.claimSource = s.claimed(h)
			}
			for range steps {
				s.step()
				s.revive()
				s.check()
			}
			s.settle()
			total, rollbacks = total+s.starts, rollbacks+s.rollbacks
		})
	}
	t.Logf("%d starts, %d disks set back", total, rollbacks)
	if total < seeds*steps/20 || rollbacks < seeds/4 {
		t.Errorf("only %d starts and %d disks set back: the simulation tries too little", total, rollbacks)
	}
}

// settle stops all faults and containers, and checks that no pool or lease remains.
func (s *sim) settle() {
	for _, h := range s.hosts {
		h.crashAt, h.lag = nil, nil
		h.LoseAnswers(0)
		h.SetReachable(true)
		if !h.Fresh() {
			if err := h.Hello(); err != nil {
				s.t.Fatal(err)
			}
		}
		for len(s.docker[h].networks) > 0 {
			s.destroy(h, s.docker[h], 0)
		}
		for _, p := range h.Status() {
			if p.Uses > 0 { // The response to Docker was lost in a crash, so simulate `networks forget`.
				h.setNetworked(p.Pool, false)
				if err := h.Forget(s.t.Context(), p.Pool); err != nil {
					s.t.Fatal(err)
				}
			}
		}
	}
	for range 4 {
		for _, h := range s.hosts {
			h.sweep()
			h.runBackground()
		}
		s.advance(unusedPoolRetention)
	}
	s.check()
	if r := s.log.State(); r.Leases.Len()+len(r.Pools) != 0 {
		s.t.Errorf("left at the end: pools %v, leases %v", r.Pools, r.Leases)
	}
	for _, h := range s.hosts {
		for _, p := range h.Status() {
			s.t.Errorf("left on %s: %+v", h.name, p)
		}
	}
}
