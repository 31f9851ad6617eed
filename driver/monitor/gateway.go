package monitor

import (
	"context"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// Gateways detects the failure of hosts that act as the gateway of a network. It detects a failure within 4 s, whereas
// gossip takes 5 to 11 s.
type Gateways struct {
	cfg Config

	mu    sync.Mutex
	watch map[cluster.HostID]netip.Addr // underlay addresses of the gateways in the latest plan
	dead  map[cluster.HostID]bool

	// The remaining fields are accessed only by the Run goroutine.
	health   map[cluster.HostID]health
	answered map[cluster.HostID]bool // hosts that have replied at least once
}

// NewGateways returns a monitor that does not watch any hosts yet.
func NewGateways(c Config) *Gateways {
	return &Gateways{cfg: c, health: map[cluster.HostID]health{}, answered: map[cluster.HostID]bool{}}
}

// Watch replaces the set of hosts to ping. The map values are their underlay addresses.
func (m *Gateways) Watch(gateways map[cluster.HostID]netip.Addr) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.watch = gateways
}

// Dead returns the gateways that have stopped replying. The returned map is immutable.
func (m *Gateways) Dead() map[cluster.HostID]bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.dead
}

// Run pings the gateways until ctx is canceled.
func (m *Gateways) Run(ctx context.Context) error { return every(ctx, m.cfg.Interval, m.probe) }

// probe tests each gateway once, and notifies the driver if the set of dead gateways has changed.
func (m *Gateways) probe(ctx context.Context) {
	m.mu.Lock()
	watch := m.watch
	m.mu.Unlock()

	if err := m.observe(ctx, watch); err != nil {
		m.cfg.Log.WithError(err).Warn("cannot ping the gateway hosts")
		return
	}

	dropUnwatched(m.health, watch)
	dropUnwatched(m.answered, watch)

	dead := map[cluster.HostID]bool{}
	for host, h := range m.health {
		if h.known && !h.direct {
			dead[host] = true
		}
	}

	m.mu.Lock()
	same := maps.Equal(m.dead, dead)
	m.dead = dead
	m.mu.Unlock()

	if !same {
		m.cfg.Driver.Changed()
	}
}

// observe pings the underlay address of each gateway, and records the results.
//
// A host that has never replied may be behind a firewall that drops pings, so gossip decides whether it has failed. Until
// gossip knows, the host is also probed at its control port.
func (m *Gateways) observe(ctx context.Context, watch map[cluster.HostID]netip.Addr) error {
	if len(watch) == 0 {
		return nil
	}

	input := m.cfg.Driver.PlanInput()
	isKnownToGossip := func(host cluster.HostID) bool { return !input.GossipPending || input.StateOf(host) == cluster.Alive }

	hosts := slices.Collect(maps.Keys(watch))
	probes := make([]plan.HostProbe, len(hosts))
	for i, host := range hosts {
		probes[i].Echo = kernel.Echo{Src: input.VTEP, Dst: watch[host]}
		if !m.answered[host] && !isKnownToGossip(host) {
			probes[i].Port = input.MachineProbe(host, nil).Port
		}
	}

	results, err := m.cfg.send(ctx, probes)
	if err != nil {
		return err
	}

	for i, host := range hosts {
		m.answered[host] = m.answered[host] || results[i].ping
		isLeftToGossip := !m.answered[host] && isKnownToGossip(host)

		m.health[host] = m.health[host].observe(watch[host], results[i].isMachineUp() || isLeftToGossip)
	}

	return nil
}

// dropUnwatched deletes the entries for hosts that are no longer watched.
func dropUnwatched[K comparable, V, W any](known map[K]V, watch map[K]W) {
	maps.DeleteFunc(known, func(key K, _ V) bool { _, ok := watch[key]; return !ok })
}

// Config holds the dependencies of the monitors. All fields are required.
type Config struct {
	Kernel  Kernel
	Members Members
	Driver  Driver
	Log     logrus.FieldLogger

	Interval time.Duration // time between two pings to the same host
	Resync   time.Duration // time between refreshes of healthy paths and third-party routes
}

// Driver supplies the monitors' input and is notified of their results.
type Driver interface {
	Intent() *intent.Intent
	PlanInput() plan.Input
	MayHaveOrphans() bool // reports whether local containers may be missing from the intent
	Changed()             // called when a monitor's result has changed
}

// Members provides the cluster membership from gossip. No method blocks.
type Members interface {
	Members() []cluster.Member
	Converged() bool // reports whether gossip has converged
}

// timeout returns how long a host may take to answer, which is less than the interval between two probes.
func (c Config) timeout() time.Duration { return c.Interval * 8 / 10 }

// ping sends the echo requests and reports which of them were answered.
func (c Config) ping(ctx context.Context, echoes []kernel.Echo) ([]bool, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout())
	defer cancel()
	return c.Kernel.Ping(ctx, echoes)
}

// every calls do at the given interval until ctx is canceled.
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
