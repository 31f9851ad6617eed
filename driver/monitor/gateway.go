package monitor

import (
	"context"
	"maps"
	"net/netip"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// Gateways finds out which hosts that are the gateway of a network are dead. It
// does so within 4 s; gossip needs 5 to 11.
type Gateways struct {
	cfg Config

	mu    sync.Mutex
	watch map[cluster.HostID]netip.Addr // VTEPs of the gateways of the newest plan
	dead  map[cluster.HostID]bool

	// Of the goroutine in Run alone:
	health   map[cluster.HostID]health
	answered map[cluster.HostID]bool // at least once
}

// NewGateways returns a monitor that watches no host yet.
func NewGateways(c Config) *Gateways {
	return &Gateways{cfg: c, health: map[cluster.HostID]health{}, answered: map[cluster.HostID]bool{}}
}

// Watch replaces the hosts to ask, with their VTEPs.
func (m *Gateways) Watch(gateways map[cluster.HostID]netip.Addr) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.watch = gateways
}

// Dead returns the gateways that stopped answering. The map is never changed.
func (m *Gateways) Dead() map[cluster.HostID]bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.dead
}

// Run asks until ctx ends.
func (m *Gateways) Run(ctx context.Context) error { return every(ctx, m.cfg.Interval, m.ask) }

// ask sends one echo from VTEP to VTEP to each gateway.
func (m *Gateways) ask(ctx context.Context) {
	m.mu.Lock()
	watch := m.watch
	m.mu.Unlock()
	dead := map[cluster.HostID]bool{}
	if len(watch) > 0 {
		hosts, echoes, own := []cluster.HostID{}, []kernel.Echo{}, m.cfg.Driver.World().VTEP
		for host, vtep := range watch {
			hosts, echoes = append(hosts, host), append(echoes, kernel.Echo{Src: own, Dst: vtep})
		}
		answers, err := m.cfg.echo(ctx, echoes)
		if err != nil {
			m.cfg.Log.WithError(err).Warn("cannot ping the gateway hosts")
			return
		}
		for i, host := range hosts {
			m.answered[host] = m.answered[host] || answers[i]
			h := m.health[host].observe(echoes[i].Dst, answers[i])
			m.health[host] = h
			// A host that never answered may be behind a firewall that drops echoes. It
			// counts as dead only as long as gossip has not heard all hosts.
			dead[host] = h.known && !h.native && (m.answered[host] || !m.cfg.Members.Settled())
		}
	}
	forget(m.health, watch)
	forget(m.answered, watch)
	maps.DeleteFunc(dead, func(_ cluster.HostID, is bool) bool { return !is })
	m.mu.Lock()
	same := maps.Equal(m.dead, dead)
	m.dead = dead
	m.mu.Unlock()
	if !same {
		m.cfg.Driver.Changed()
	}
}

// forget deletes what is known of hosts that are not watched any more.
func forget[V any](known map[cluster.HostID]V, watch map[cluster.HostID]netip.Addr) {
	maps.DeleteFunc(known, func(host cluster.HostID, _ V) bool { _, ok := watch[host]; return !ok })
}

// Config is what the monitors need. All fields are required.
type Config struct {
	Kernel  kernel.Kernel
	Members Members
	Driver  Driver
	Log     logrus.FieldLogger

	Interval time.Duration // between two echoes of one host
	Audit    time.Duration // between looks at hosts that are well, and at the routes of others
}

// Driver is whom the monitors work for.
type Driver interface {
	Intent() *intent.Intent
	World() plan.World
	MayHaveOrphans() bool // containers may be here whose networks intent does not know
	Changed()             // is called when a monitor found something new
}

// Members is what gossip says of the hosts. No method blocks.
type Members interface {
	Members() []cluster.Member
	Settled() bool // all hosts that live were heard
}

// echo sends one echo to each address and waits for the answers, for less than the interval.
func (c Config) echo(ctx context.Context, echoes []kernel.Echo) ([]bool, error) {
	ctx, cancel := context.WithTimeout(ctx, c.Interval*8/10)
	defer cancel()
	return c.Kernel.Ping(ctx, echoes)
}

// every calls do again and again until ctx ends.
func every(ctx context.Context, interval time.Duration, do func(context.Context)) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-notify.Tick(interval):
			do(ctx)
		}
	}
}
