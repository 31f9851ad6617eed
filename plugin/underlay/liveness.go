package underlay

import (
	"context"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

const (
	probeInterval       = 12 * time.Second // interval between probes of one host
	roundDelay          = time.Second      // minimum delay between two rounds
	maxConcurrentProbes = 64
	suspectDuration     = 20 * time.Second
)

// MissingHosts selects and probes the hosts for a LivenessMonitor. It is implemented in plugin/diagnosis.
type MissingHosts interface {
	// Unresponsive returns the hosts to probe, with their addresses. suspected lists the hosts that were recently
	// passed to LivenessMonitor.Suspect.
	Unresponsive(doubted []cluster.HostID) map[cluster.HostID]netip.AddrPort
	// Probe probes the hosts with a HostProber.
	Probe(context.Context, map[cluster.HostID]netip.AddrPort) ProbeResults
	// Observe is called with new results before LivenessMonitor.Results returns them.
	Observe(ProbeResults)
}

// LivenessMonitor probes the hosts that gossip or Raft cannot reach, and stores the results. It is idle while all hosts
// respond.
type LivenessMonitor struct {
	Hosts MissingHosts

	suspicions notify.List

	mu        sync.Mutex
	results   ProbeResults
	suspected map[cluster.HostID]time.Time
}

// Run probes hosts until ctx is canceled. The members and voters channels signal that the set of unresponsive hosts may
// have changed.
func (l *LivenessMonitor) Run(ctx context.Context, members, voters <-chan struct{}) error {
	doubts := l.suspicions.Subscribe()
	for {
		var again <-chan time.Time
		if l.check(ctx) {
			again = notify.Tick(probeInterval / 4)
		}
		notify.Wait(ctx, nil, roundDelay)
		select {
		case <-ctx.Done():
			return nil
		case <-members:
		case <-voters:
		case <-doubts:
		case <-again:
		}
	}
}

// check probes the hosts that are due, and reports whether any host is unresponsive.
func (l *LivenessMonitor) check(ctx context.Context) bool {
	l.mu.Lock()
	maps.DeleteFunc(l.suspected, func(_ cluster.HostID, at time.Time) bool { return time.Since(at) > suspectDuration })
	suspected, was := slices.Collect(maps.Keys(l.suspected)), l.results
	l.mu.Unlock()
	missed := l.Hosts.Unresponsive(suspected)
	if len(missed) == 0 && len(was.Hosts) == 0 {
		return false
	}
	now, due := ProbeResults{Hosts: map[cluster.HostID]ProbeResult{}}, map[cluster.HostID]netip.AddrPort{}
	for _, id := range slices.SortedFunc(maps.Keys(missed), func(a, b cluster.HostID) int { return was.Hosts[a].At.Compare(was.Hosts[b].At) }) {
		s, known := was.Hosts[id]
		if known {
			now.Hosts[id], now.Router = s, was.Router
		}
		// Once one host is due, probe all the others again, because a network fault that affects it may also affect
		// them.
		if len(due) < maxConcurrentProbes && (len(due) > 0 || time.Since(s.At) > probeInterval) {
			due[id] = missed[id]
		}
	}
	if len(due) > 0 {
		found := l.Hosts.Probe(ctx, due)
		maps.DeleteFunc(now.Hosts, func(id cluster.HostID, _ ProbeResult) bool { _, asked := due[id]; return asked })
		maps.Copy(now.Hosts, found.Hosts)
		now.Router = found.Router
	}
	l.Hosts.Observe(now)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.results = now
	return len(missed) > 0
}

// Suspect causes a host to be probed for a while, even though gossip considers it alive.
func (l *LivenessMonitor) Suspect(host cluster.HostID) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.suspected == nil {
		l.suspected = map[cluster.HostID]time.Time{}
	}
	l.suspected[host] = time.Now()
	l.suspicions.Notify()
}

// Results returns the most recent probe results. The returned value is never modified.
func (l *LivenessMonitor) Results() ProbeResults {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.results
}

// probeTimeout is how long a host has to respond. It allows for three ARP requests.
const probeTimeout = 3500 * time.Millisecond

// Liveness is the strongest sign of life that a host has shown.
type Liveness int

// The Liveness values.
const (
	NoResponse  Liveness = iota
	AnswersARP           // only ARP or neighbor discovery is answered; in a cloud, this is true for any address
	AnswersPing          // the machine answers ping, but the isthmus port does not respond
	PortClosed           // the machine responds, but isthmus does not
	Rejected             // the service on the port rejects this host
	Responding           // the expected host responds
	Replaced             // a different host responds at the address
)

// ProbeResult is the result of probing one host.
type ProbeResult struct {
	At       time.Time // when the host was probed
	Liveness Liveness
	// The following fields explain why the probes cannot have reached the host.
	Router  kernel.NeighborAddr // the next-hop router to the host, if that router does not respond
	NoRoute bool
}

// Unroutable reports whether this host has no working route to the host.
func (s ProbeResult) Unroutable() bool { return s.NoRoute || s.Router.IP.IsValid() }

// ProbeResults contains the results of probing several hosts.
type ProbeResults struct {
	Hosts  map[cluster.HostID]ProbeResult
	Router kernel.NeighborAddr // the default router, if neither it nor some host responds
}

// NeighborProber probes other hosts and the routers toward them.
type NeighborProber interface {
	NextHop(ctx context.Context, to netip.Addr) (kernel.NextHop, error)
	DefaultRouter(ctx context.Context, link string, like netip.Addr) (netip.Addr, error)
	Solicit(ctx context.Context, who []kernel.NeighborAddr) (map[kernel.NeighborAddr]bool, error)
	Ping(ctx context.Context, echoes []kernel.Echo) ([]bool, error)
}

// HostProber determines at which layer unresponsive hosts still answer, and whether this host is the one that has lost
// connectivity.
type HostProber struct {
	Kernel NeighborProber
	Instance
	Log logrus.FieldLogger
}

// Probe probes the hosts with all methods in parallel, for at most probeTimeout.
func (a HostProber) Probe(ctx context.Context, hosts map[cluster.HostID]netip.AddrPort) ProbeResults {
	began := time.Now()
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	var addrs []netip.Addr
	for _, at := range hosts {
		if at.IsValid() && !cluster.Relayed(at.Addr()) {
			addrs = append(addrs, at.Addr())
		}
	}
	var router kernel.NeighborAddr
	var machines map[netip.Addr]ProbeResult
	var asking sync.WaitGroup
	asking.Go(func() { machines, router = a.probeMachines(ctx, addrs) })
	lives := a.checkPorts(ctx, hosts)
	silent := len(lives) < len(hosts)
	if !silent {
		cancel()
	}
	asking.Wait()

	out := ProbeResults{Hosts: map[cluster.HostID]ProbeResult{}}
	if silent {
		out.Router = router
	}
	for id, at := range hosts {
		s := machines[at.Addr()]
		if life, ok := lives[id]; ok {
			s = ProbeResult{Liveness: life}
		}
		s.At = began
		out.Hosts[id] = s
	}
	return out
}

// checkPorts connects to the isthmus port of each host. The result omits hosts whose port does not respond.
func (a HostProber) checkPorts(ctx context.Context, hosts map[cluster.HostID]netip.AddrPort) map[cluster.HostID]Liveness {
	out := map[cluster.HostID]Liveness{}
	var mu sync.Mutex
	var knocking sync.WaitGroup
	for id, at := range hosts {
		if !at.IsValid() {
			continue
		}
		knocking.Go(func() {
			state, who := a.CheckPort(ctx, at)
			mu.Lock()
			defer mu.Unlock()
			switch {
			case state == transport.PortClosed:
				out[id] = PortClosed
			case state == transport.PortRejected:
				out[id] = Rejected
			case state == transport.PortOpen && who == id:
				out[id] = Responding
			case state == transport.PortOpen:
				out[id] = Replaced
			}
		})
	}
	knocking.Wait()
	return out
}

// probeMachines probes addresses with ping, and their next hops with ARP or neighbor discovery. It also returns the
// default router if that does not respond.
func (a HostProber) probeMachines(ctx context.Context, addrs []netip.Addr) (map[netip.Addr]ProbeResult, kernel.NeighborAddr) {
	var echoes []kernel.Echo
	var nearby []kernel.NeighborAddr
	first := map[netip.Addr]kernel.NeighborAddr{} // the next hop to each address
	for _, to := range addrs {
		hop, err := a.Kernel.NextHop(ctx, to)
		if err != nil {
			continue
		}
		if !hop.Via.IsValid() {
			hop.Via = to
		}
		first[to] = kernel.NeighborAddr{Dev: hop.Dev, IP: hop.Via}
		echoes, nearby = append(echoes, kernel.Echo{Dst: to}), append(nearby, first[to])
	}
	router := a.defaultRouter(ctx)
	if router.IP.IsValid() {
		nearby = append(nearby, router)
	}
	var answered map[kernel.NeighborAddr]bool
	var soliciting sync.WaitGroup
	soliciting.Go(func() {
		var err error
		if answered, err = a.Kernel.Solicit(ctx, nearby); err != nil {
			a.Log.WithError(err).Debug("cannot probe neighbors with ARP or neighbor discovery")
		}
	})
	pinged, err := a.Kernel.Ping(ctx, echoes)
	if err != nil {
		a.Log.WithError(err).Debug("cannot ping other hosts")
	}
	soliciting.Wait()

	silent := func(router kernel.NeighborAddr) bool { // a router that is itself a probed host is reported as a host
		yes, asked := answered[router]
		return asked && !yes && !slices.Contains(addrs, router.IP)
	}
	out := map[netip.Addr]ProbeResult{}
	for _, to := range addrs {
		switch step, routed := first[to]; {
		case !routed:
			out[to] = ProbeResult{NoRoute: true}
		case step.IP == to && answered[step]:
			out[to] = ProbeResult{Liveness: AnswersARP}
		case silent(step):
			out[to] = ProbeResult{Router: step}
		}
	}
	for i, yes := range pinged {
		if yes {
			out[echoes[i].Dst] = ProbeResult{Liveness: AnswersPing}
		}
	}
	if !silent(router) {
		router = kernel.NeighborAddr{}
	}
	return out, router
}

func (a HostProber) defaultRouter(ctx context.Context) kernel.NeighborAddr {
	u := a.Now()
	if u.Relayed() {
		u.Addr = u.Inside
	}
	router, err := a.Kernel.DefaultRouter(ctx, u.Name, u.Addr)
	if err != nil {
		a.Log.WithError(err).Debug("cannot determine the default router")
		return kernel.NeighborAddr{}
	}
	return kernel.NeighborAddr{Dev: u.Name, IP: router}
}
