package monitor

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// Hosts distinguishes a stopped plugin from a failed host, which gossip cannot do. It sends probes that the kernel of the
// other host answers, and is idle while all plugins respond.
//
// A host that has failed is not probed again until its plugin has returned. A machine that answers again without its
// plugin has probably rebooted, and has neither containers nor a gateway.
type Hosts struct {
	cfg     Config
	added   chan struct{}
	changed notify.List

	mu         sync.Mutex
	checks     map[plan.HostCheck]*hostCheck
	forwarding map[plan.HostCheck]bool
}

// hostCheck is the state of one check since the host's plugin stopped responding.
type hostCheck struct {
	probe       plan.HostProbe
	hasAnswered bool
	answersPing bool // the last ping was answered
	// isTunnelClosed stays set, because the rate limit for ICMP errors hides the closed port from some probes.
	isTunnelClosed bool
	misses         int // consecutive probes without an answer
}

// observe records the answers to one probe. A closed tunnel port suggests a reboot, after which the machine answers without
// its containers. Only an answer from inside its networks counts from then on.
func (c *hostCheck) observe(a answers) {
	c.answersPing = a.ping
	c.isTunnelClosed = c.isTunnelClosed || a.tunnel == kernel.PortClosed

	isUp := a.inside || (a.isMachineUp() && !c.isTunnelClosed)

	switch {
	case c.isTunnelClosed && len(c.probe.Inside) == 0:
		c.misses = missesToLeave
	case isUp:
		c.hasAnswered = true
		c.misses = 0
	default:
		c.misses++
	}
}

// NewHosts returns a monitor that does not watch any hosts yet.
func NewHosts(c Config) *Hosts {
	return &Hosts{cfg: c, added: make(chan struct{}, 1), checks: map[plan.HostCheck]*hostCheck{}}
}

// Watch replaces the set of probes to send. New probes are sent immediately.
func (m *Hosts) Watch(probes map[plan.HostCheck]plan.HostProbe) {
	m.mu.Lock()
	defer m.mu.Unlock()

	dropUnwatched(m.checks, probes)

	for key, probe := range probes {
		if m.checks[key] == nil {
			m.checks[key] = &hostCheck{}
			notify.Send(m.added)
		}

		m.checks[key].probe = probe
	}

	m.publish()
}

// Forwarding returns the value of plan.Input.Forwarding. The returned map is immutable.
func (m *Hosts) Forwarding() map[plan.HostCheck]bool {
	m.mu.Lock()
	defer m.mu.Unlock()

	return m.forwarding
}

// Subscribe returns a new channel that is signaled when the result of Forwarding changes.
func (m *Hosts) Subscribe() <-chan struct{} { return m.changed.Subscribe() }

// Run probes the hosts until ctx is canceled.
func (m *Hosts) Run(ctx context.Context) error {
	for {
		var next <-chan time.Time
		if checks, probes := m.due(); len(checks) > 0 {
			next = time.After(m.cfg.Interval)
			m.probe(ctx, checks, probes)
		}

		select {
		case <-ctx.Done():
			return nil
		case <-m.added:
		case <-next:
		}
	}
}

// due returns the checks that have not failed, with their probes.
func (m *Hosts) due() (checks []*hostCheck, probes []plan.HostProbe) {
	m.mu.Lock()
	defer m.mu.Unlock()

	for _, c := range m.checks {
		if c.misses >= missesToLeave {
			continue
		}

		probe := c.probe
		if c.answersPing {
			probe.Port = kernel.PortProbe{} // Each connection would stay in the backlog of a stalled plugin.
		}

		checks = append(checks, c)
		probes = append(probes, probe)
	}

	return checks, probes
}

func (m *Hosts) probe(ctx context.Context, checks []*hostCheck, probes []plan.HostProbe) {
	results, err := m.cfg.send(ctx, probes)
	if ctx.Err() != nil {
		return
	}
	if err != nil {
		m.cfg.Log.WithError(err).Warn("cannot probe the hosts whose plugins do not respond")
	}

	m.mu.Lock()
	defer m.mu.Unlock()

	for i, c := range checks {
		c.observe(results[i])
	}

	m.publish()
}

// publish updates the result of Forwarding. A host that has never answered counts as failed after its first probe,
// because gossip has already waited for it. The caller must hold m.mu.
func (m *Hosts) publish() {
	forwarding := map[plan.HostCheck]bool{}
	for key, c := range m.checks {
		if c.hasAnswered || c.misses > 0 {
			forwarding[key] = c.hasAnswered && c.misses < missesToLeave
		}
	}

	if !maps.Equal(m.forwarding, forwarding) {
		m.forwarding = forwarding
		m.changed.Notify()
	}
}
