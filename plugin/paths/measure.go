package paths

import (
	"context"
	"net/netip"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/paths/probe"
)

const (
	measureBound = 5 * time.Second // by one way
	deafSeries   = 3               // packets to a host that did not answer any yet: its release may not know them

	// tunnelMost is what VXLAN takes at most from a packet, over IPv6.
	tunnelMost = 70
)

// measured is what series of packets showed of a path.
type measured struct {
	ways      map[string]*way // by kind
	bulk      time.Time       // when long segments were sent last
	damaged   time.Time       // since when they do not arrive; zero: they do
	lost      time.Time       // when they last did not
	elsewhere netip.Addr      // from which it answers
}

// way is how packets of containers get to a host. A pair of hosts may have several, for different networks.
type way struct {
	out, in loss
	trip    time.Duration
	at      time.Time
	told    bool // by the other host
}

// doubt reports that another look is due soon.
func (m *measured) doubt() bool {
	for _, w := range m.ways {
		if w.out.Doubt() || w.in.Doubt() {
			return true
		}
	}
	return !m.damaged.IsZero()
}

// kinds are those of the ways in use. What goes by IPIP, GRE or no tunnel is measured beside the tunnel: their devices are for
// packets of containers alone.
func (to *path) kinds() (out []string) {
	for _, kind := range probe.Tunnels {
		if to.Tunnels[kind] {
			out = append(out, kind)
		}
	}
	if to.WireGuard != 0 {
		out = append(out, "wireguard")
	}
	if len(out) == 0 {
		out = append(out, "direct")
	}
	return out
}

func (p *Watch) wayOf(to *path, kind string) probe.Way {
	switch kind {
	case "vxlan":
		return probe.Way{To: netip.AddrPortFrom(to.Info.VTEP, p.Port), VNI: to.VNI}
	case "wireguard":
		return probe.Way{To: netip.AddrPortFrom(cluster.WireGuardAddr(to.ID), to.Address.Port())}
	}
	return probe.Way{To: to.Address}
}

// measure sends small packets, of which the path may lose some, and long segments of TCP, which a NIC may damage. fits is the
// largest packet that arrived; 0: none did.
func (p *Watch) measure(ctx context.Context, to path, visit turn, fits int) {
	if fits == 0 {
		p.findElsewhere(ctx, to)
		return
	}
	for _, kind := range to.kinds() {
		if !p.toldLately(&to, kind) {
			p.countLost(ctx, &to, kind, visit.Packets)
		}
		if kind == "vxlan" && visit.Bulk && fits == to.size {
			p.sendBulk(ctx, to, p.wayOf(&to, kind))
		}
	}
}

// toldLately reports whether the other host measured a way since this one would have: a series shows both directions, so one of
// them is enough.
func (p *Watch) toldLately(to *path, kind string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	every := tryGood
	if to.doubt() {
		every = tryAgain
	}
	w := to.ways[kind]
	return w != nil && w.told && time.Since(w.at) < every-time.Second
}

func (p *Watch) countLost(ctx context.Context, to *path, kind string, n int) {
	p.mu.Lock()
	if to.ways[kind] == nil {
		n = deafSeries
	}
	p.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, measureBound)
	defer cancel()
	c, err := p.Prober.CountLost(ctx, p.wayOf(to, kind), n)
	p.mu.Lock()
	defer p.mu.Unlock()
	if err != nil { // whether nothing arrives is known otherwise
		if w := to.ways[kind]; w != nil && late(w.at, time.Now()) {
			delete(to.ways, kind) // the host may run an earlier release now, and no series will end what the last ones showed
		}
		return
	}
	w := p.came(to, kind, c.Trip, false)
	w.out.Add(w.at, c.Sent, c.Arrived)
	w.in.Add(w.at, c.Arrived, c.Back)
}

// Counted takes in what another host found out about a way between both.
func (p *Watch) Counted(from cluster.HostID, by string, c probe.Count) {
	p.mu.Lock()
	defer p.mu.Unlock()
	to := p.paths[from]
	if to == nil {
		return
	}
	for _, kind := range to.kinds() {
		if by == kind || by == "direct" && kind != "vxlan" && kind != "wireguard" {
			w := p.came(to, kind, c.Trip, true)
			w.out.Add(w.at, c.Arrived, c.Back)
			w.in.Add(w.at, c.Sent, c.Arrived)
		}
	}
}

// came notes that packets went by a way, and back, just now.
func (p *Watch) came(to *path, kind string, trip time.Duration, told bool) *way {
	if to.ways == nil {
		to.ways = map[string]*way{}
	}
	w := to.ways[kind]
	if w == nil {
		w = &way{}
		to.ways[kind] = w
	}
	w.at, w.trip, w.told = time.Now(), trip, told
	to.elsewhere = netip.Addr{}
	if have := p.paths[to.ID]; have != nil && kind == "vxlan" {
		have.tunnels[slices.Index(probe.Tunnels[:], kind)] = tunnel{sent: w.at, came: w.at}
	}
	return w
}

func (p *Watch) sendBulk(ctx context.Context, to path, by probe.Way) {
	ctx, cancel := context.WithTimeout(ctx, measureBound)
	defer cancel()
	arrived, err := p.Prober.SendSegments(ctx, by, driver.OverlayDevice(by.VNI), to.size-tunnelMost)
	p.mu.Lock()
	defer p.mu.Unlock()
	to.bulk = time.Now()
	switch {
	case err != nil:
		if late(to.lost, to.bulk) {
			to.damaged = time.Time{} // see countLost
		}
		p.Log.WithField("host", to.Info.Name).WithError(err).Debug("cannot determine whether large TCP segments arrive")
	case arrived:
		to.damaged = time.Time{}
	default:
		if to.lost = to.bulk; to.damaged.IsZero() {
			to.damaged = to.bulk
		}
	}
}

// findElsewhere learns whether a host that seems silent answers from another address.
func (p *Watch) findElsewhere(ctx context.Context, to path) {
	if cluster.Relayed(to.Address.Addr()) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, measureBound)
	defer cancel()
	count, err := p.Prober.CountLost(ctx, probe.Way{To: to.Address}, deafSeries)
	p.mu.Lock()
	defer p.mu.Unlock()
	if to.elsewhere = count.From.Unmap(); err != nil || to.elsewhere == to.Address.Addr().Unmap() {
		to.elsewhere = netip.Addr{}
	}
}

// AnswerBy is the overlay by which a host gets answers.
func (p *Watch) AnswerBy(host cluster.HostID) probe.Way {
	p.mu.Lock()
	defer p.mu.Unlock()
	if to := p.paths[host]; to != nil && to.Info.VTEP.IsValid() {
		return p.wayOf(to, "vxlan")
	}
	return probe.Way{}
}
