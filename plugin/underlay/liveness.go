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

// MissingHosts selects and probes the hosts for a LivenessMonitor. It is implemented in plugin/cluster_problems.go.
type MissingHosts interface {
	// Unresponsive returns the hosts to probe, with their addresses. suspected lists the hosts that were recently
	// passed to LivenessMonitor.Suspect.
	Missed(doubted []cluster.HostID) map[cluster.HostID]netip.AddrPort
	// Probe probes the hosts with a HostProber.
	Ask(context.Context, map[cluster.HostID]netip.AddrPort) Signs
	// Observe is called with new results before LivenessMonitor.Results returns them.
	Found(Signs)
}

// LivenessMonitor probes the hosts that gossip or Raft cannot reach, and stores the results. It is idle while all hosts
// respond.
type Lookout struct {
	Hosts MissingHosts

	suspicions notify.List

	mu        sync.Mutex
	results   Signs
	suspected map[cluster.HostID]time.Time
}

// Run probes hosts until ctx is canceled. The members and voters channels signal that the set of unresponsive hosts may
// have changed.
func (l *Lookout) Run(ctx context.Context, members, voters <-chan struct{}) error {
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
func (l *Lookout) check(ctx context.Context) bool {
	l.mu.Lock()
	maps.DeleteFunc(l.suspected, func(_ cluster.HostID, at time.Time) bool { return time.Since(at) > suspectDuration })
	suspected, was := slices.Collect(maps.Keys(l.suspected)), l.results
	l.mu.Unlock()
	missed := l.Hosts.Missed(suspected)
	if len(missed) == 0 && len(was.Hosts) == 0 {
		return false
	}
	now, due := Signs{Hosts: map[cluster.HostID]Sign{}}, map[cluster.HostID]netip.AddrPort{}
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
		found := l.Hosts.Ask(ctx, due)
		maps.DeleteFunc(now.Hosts, func(id cluster.HostID, _ Sign) bool { _, asked := due[id]; return asked })
		maps.Copy(now.Hosts, found.Hosts)
		now.Router = found.Router
	}
	l.Hosts.Found(now)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.results = now
	return len(missed) > 0
}

// Suspect causes a host to be probed for a while, even though gossip considers it alive.
func (l *Lookout) Suspect(host cluster.HostID) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.suspected == nil {
		l.suspected = map[cluster.HostID]time.Time{}
	}
	l.suspected[host] = time.Now()
	l.suspicions.Notify()
}

// Results returns the most recent probe results. The returned value is never modified.
func (l *Lookout) Signs() Signs {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.results
}

// probeTimeout is how long a host has to respond. It allows for three ARP requests.
const probeTimeout = 3500 * time.Millisecond

// Liveness is the strongest sign of life that a host has shown.
type Life int

// The Liveness values.
const (
	NoSign   Life = iota
	InLAN         // only ARP or neighbor discovery is answered; in a cloud, this is true for any address
	Pings         // the machine answers ping, but the isthmus port does not respond
	Shut          // the machine responds, but isthmus does not
	Refuses       // the service on the port rejects this host
	Answers       // the expected host responds
	Replaced      // a different host responds at the address
)

// ProbeResult is the result of probing one host.
type Sign struct {
	At   time.Time // when the host was probed
	Life Life
	// The following fields explain why the probes cannot have reached the host.
	Router  kernel.Nearby // the next-hop router to the host, if that router does not respond
	NoRoute bool
}

// Unroutable reports whether this host has no working route to the host.
func (s Sign) NoWay() bool { return s.NoRoute || s.Router.IP.IsValid() }

// ProbeResults contains the results of probing several hosts.
type Signs struct {
	Hosts  map[cluster.HostID]Sign
	Router kernel.Nearby // the default router, if neither it nor some host responds
}

// HostProber determines at which layer unresponsive hosts still answer, and whether this host is the one that has lost
// connectivity.
type Asker struct {
	Kernel kernel.Kernel
	Instance
	Log logrus.FieldLogger
}

// Probe probes the hosts with all methods in parallel, for at most probeTimeout.
func (a Asker) Ask(ctx context.Context, hosts map[cluster.HostID]netip.AddrPort) Signs {
	began := time.Now()
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	var addrs []netip.Addr
	for _, at := range hosts {
		if at.IsValid() && !cluster.Relayed(at.Addr()) {
			addrs = append(addrs, at.Addr())
		}
	}
	var router kernel.Nearby
	var machines map[netip.Addr]Sign
	var asking sync.WaitGroup
	asking.Go(func() { machines, router = a.probeMachines(ctx, addrs) })
	lives := a.checkPorts(ctx, hosts)
	silent := len(lives) < len(hosts)
	if !silent {
		cancel()
	}
	asking.Wait()

	out := Signs{Hosts: map[cluster.HostID]Sign{}}
	if silent {
		out.Router = router
	}
	for id, at := range hosts {
		s := machines[at.Addr()]
		if life, ok := lives[id]; ok {
			s = Sign{Life: life}
		}
		s.At = began
		out.Hosts[id] = s
	}
	return out
}

// checkPorts connects to the isthmus port of each host. The result omits hosts whose port does not respond.
func (a Asker) checkPorts(ctx context.Context, hosts map[cluster.HostID]netip.AddrPort) map[cluster.HostID]Life {
	out := map[cluster.HostID]Life{}
	var mu sync.Mutex
	var knocking sync.WaitGroup
	for id, at := range hosts {
		if !at.IsValid() {
			continue
		}
		knocking.Go(func() {
			state, who := a.Knock(ctx, at)
			mu.Lock()
			defer mu.Unlock()
			switch {
			case state == transport.PortClosed:
				out[id] = Shut
			case state == transport.PortRejected:
				out[id] = Refuses
			case state == transport.PortOpen && who == id:
				out[id] = Answers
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
func (a Asker) probeMachines(ctx context.Context, addrs []netip.Addr) (map[netip.Addr]Sign, kernel.Nearby) {
	var echoes []kernel.Echo
	var nearby []kernel.Nearby
	first := map[netip.Addr]kernel.Nearby{} // the next hop to each address
	for _, to := range addrs {
		hop, err := a.Kernel.NextHop(ctx, to)
		if err != nil {
			continue
		}
		if !hop.Via.IsValid() {
			hop.Via = to
		}
		first[to] = kernel.Nearby{Dev: hop.Dev, IP: hop.Via}
		echoes, nearby = append(echoes, kernel.Echo{Dst: to}), append(nearby, first[to])
	}
	router := a.defaultRouter(ctx)
	if router.IP.IsValid() {
		nearby = append(nearby, router)
	}
	var answered map[kernel.Nearby]bool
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

	silent := func(router kernel.Nearby) bool { // a router that is itself a probed host is reported as a host
		yes, asked := answered[router]
		return asked && !yes && !slices.Contains(addrs, router.IP)
	}
	out := map[netip.Addr]Sign{}
	for _, to := range addrs {
		switch step, routed := first[to]; {
		case !routed:
			out[to] = Sign{NoRoute: true}
		case step.IP == to && answered[step]:
			out[to] = Sign{Life: InLAN}
		case silent(step):
			out[to] = Sign{Router: step}
		}
	}
	for i, yes := range pinged {
		if yes {
			out[echoes[i].Dst] = Sign{Life: Pings}
		}
	}
	if !silent(router) {
		router = kernel.Nearby{}
	}
	return out, router
}

func (a Asker) defaultRouter(ctx context.Context) kernel.Nearby {
	u := a.Now()
	if u.Relayed() {
		u.Addr = u.Inside
	}
	router, err := a.Kernel.DefaultRouter(ctx, u.Name, u.Addr)
	if err != nil {
		a.Log.WithError(err).Debug("cannot determine the default router")
		return kernel.Nearby{}
	}
	return kernel.Nearby{Dev: u.Name, IP: router}
}
