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
	signsEvery  = 12 * time.Second // of one host
	signsRest   = time.Second      // between two rounds
	signsAtOnce = 64
	doubtFor    = 20 * time.Second
)

// Sought are the hosts that a Lookout asks: forLookout in plugin/cluster_problems.go.
type Sought interface {
	// Missed lists them. doubted are those that Doubt was lately told of.
	Missed(doubted []cluster.HostID) map[cluster.HostID]netip.AddrPort
	// Ask has an Asker try them.
	Ask(context.Context, map[cluster.HostID]netip.AddrPort) Signs
	// Found is told of signs before Signs has them.
	Found(Signs)
}

// Lookout keeps the signs of hosts that gossip or the ledger miss. While none is missed, it asks nobody and sleeps.
type Lookout struct {
	Hosts Sought

	doubts notify.List

	mu      sync.Mutex
	signs   Signs
	doubted map[cluster.HostID]time.Time
}

// Run asks until ctx ends. members and voters signal that others may be missed.
func (l *Lookout) Run(ctx context.Context, members, voters <-chan struct{}) error {
	doubts := l.doubts.Subscribe()
	for {
		var again <-chan time.Time
		if l.look(ctx) {
			again = notify.Tick(signsEvery / 4)
		}
		notify.Wait(ctx, nil, signsRest)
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

// look asks those whose turn it is, and reports whether any is missed.
func (l *Lookout) look(ctx context.Context) bool {
	l.mu.Lock()
	maps.DeleteFunc(l.doubted, func(_ cluster.HostID, at time.Time) bool { return time.Since(at) > doubtFor })
	doubted, was := slices.Collect(maps.Keys(l.doubted)), l.signs
	l.mu.Unlock()
	missed := l.Hosts.Missed(doubted)
	if len(missed) == 0 && len(was.Hosts) == 0 {
		return false
	}
	now, due := Signs{Hosts: map[cluster.HostID]Sign{}}, map[cluster.HostID]netip.AddrPort{}
	for _, id := range slices.SortedFunc(maps.Keys(missed), func(a, b cluster.HostID) int { return was.Hosts[a].At.Compare(was.Hosts[b].At) }) {
		s, known := was.Hosts[id]
		if known {
			now.Hosts[id], now.Router = s, was.Router
		}
		// All are asked anew with one that is missed since a moment ago: what it shows of the way may hold for them.
		if len(due) < signsAtOnce && (len(due) > 0 || time.Since(s.At) > signsEvery) {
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
	l.signs = now
	return len(missed) > 0
}

// Doubt has a host asked for a while that gossip takes for alive.
func (l *Lookout) Doubt(host cluster.HostID) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.doubted == nil {
		l.doubted = map[cluster.HostID]time.Time{}
	}
	l.doubted[host] = time.Now()
	l.doubts.Notify()
}

// Signs are the newest ones. They are never changed.
func (l *Lookout) Signs() Signs {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.signs
}

// signsBound is how long a host has to show that it lives. ARP asks three times meanwhile.
const signsBound = 3500 * time.Millisecond

// Life is the best sign that a host gave.
type Life int

// The signs.
const (
	NoSign   Life = iota
	InLAN         // its address answers ARP or neighbour discovery, and nothing else. In a cloud, all do
	Pings         // it answers ping, and its port is silent
	Shut          // the machine answers, and isthmus does not
	Refuses       // what listens there turns this host away
	Answers       // the host itself does
	Replaced      // another host answers at its address
)

// Sign is what is known of one host.
type Sign struct {
	At   time.Time // when it was asked
	Life Life
	// Why a silent host cannot have heard this one.
	Router  kernel.Nearby // the way there leads by it, and it is silent
	NoRoute bool
}

// NoWay reports whether this host has no way there.
func (s Sign) NoWay() bool { return s.NoRoute || s.Router.IP.IsValid() }

// Signs are what asking found out.
type Signs struct {
	Hosts  map[cluster.HostID]Sign
	Router kernel.Nearby // that of the default route, if it is as silent as some host
}

// Asker finds out what is left of hosts that do not answer, and whether it is this one that is cut off.
type Asker struct {
	Kernel kernel.Kernel
	Instance
	Log logrus.FieldLogger
}

// Ask asks hosts afresh, by all means at once, for signsBound at most.
func (a Asker) Ask(ctx context.Context, hosts map[cluster.HostID]netip.AddrPort) Signs {
	began := time.Now()
	ctx, cancel := context.WithTimeout(ctx, signsBound)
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
	asking.Go(func() { machines, router = a.askMachines(ctx, addrs) })
	lives := a.knockAll(ctx, hosts)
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

// knockAll leaves out the hosts whose port is silent.
func (a Asker) knockAll(ctx context.Context, hosts map[cluster.HostID]netip.AddrPort) map[cluster.HostID]Life {
	out := map[cluster.HostID]Life{}
	var mu sync.Mutex
	var knocking sync.WaitGroup
	for id, at := range hosts {
		if !at.IsValid() {
			continue
		}
		knocking.Go(func() {
			door, who := a.Knock(ctx, at)
			mu.Lock()
			defer mu.Unlock()
			switch {
			case door == transport.Shut:
				out[id] = Shut
			case door == transport.Refuses:
				out[id] = Refuses
			case door == transport.Opens && who == id:
				out[id] = Answers
			case door == transport.Opens:
				out[id] = Replaced
			}
		})
	}
	knocking.Wait()
	return out
}

// askMachines asks addresses, and the routers on the way. It also returns that of the default route, if it is silent.
func (a Asker) askMachines(ctx context.Context, addrs []netip.Addr) (map[netip.Addr]Sign, kernel.Nearby) {
	var echoes []kernel.Echo
	var nearby []kernel.Nearby
	first := map[netip.Addr]kernel.Nearby{} // where packets go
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

	silent := func(router kernel.Nearby) bool { // one that is among the hosts is told of as that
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
