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
	measureBound = 5 * time.Second // time limit for one measurement over one route
	deafSeries   = 3               // series length for a host that has never answered one; its release may not support them

	// maxVXLANOverhead is the largest VXLAN overhead, which occurs over IPv6.
	tunnelMost = 70
)

// measurements contains the results of the loss and offload measurements on a path.
type measured struct {
	ways      map[string]*way // by kind; see path.kinds
	bulk      time.Time       // when the last offload probe was sent
	damaged   time.Time       // when offload probes started to fail; zero if they succeed
	lost      time.Time       // when an offload probe last failed
	elsewhere netip.Addr      // the unexpected address from which the host answers, if any
}

// routeStats contains the measurements for one route that container packets take to a host. A pair of hosts may use
// several routes, for different networks.
type way struct {
	out, in loss
	trip    time.Duration
	at      time.Time
	told    bool // the last measurement was reported by the other host
}

// suspect reports whether the measurements indicate a fault, so that the path should be probed again soon.
func (m *measured) doubt() bool {
	for _, w := range m.ways {
		if w.out.Doubt() || w.in.Doubt() {
			return true
		}
	}
	return !m.damaged.IsZero()
}

// kinds returns the kinds of routes that are in use. IPIP, GRE and direct routes are all measured outside any tunnel,
// because IPIP and GRE devices carry only container packets.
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

// measure sends a series of small packets to measure loss, and large TCP segments to detect NICs that corrupt them.
// fits is the size of the largest MTU probe that arrived, or 0 if none did.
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

// recentlyReported reports whether the other host has measured a route within the current probe interval. A series
// measures both directions, so only one of the two hosts needs to send one.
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
	if err != nil { // total loss is detected by the other probes
		if w := to.ways[kind]; w != nil && late(w.at, time.Now()) {
			delete(to.ways, kind) // the host may have been downgraded, and no new series would clear the old results
		}
		return
	}
	w := p.came(to, kind, c.Trip, false)
	w.out.Add(w.at, c.Sent, c.Arrived)
	w.in.Add(w.at, c.Arrived, c.Back)
}

// SeriesReported records the result of a series that another host sent to this host.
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

// recordRoundTrip records that packets have just made a round trip over a route.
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
			to.damaged = time.Time{} // see measureLoss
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

// findReplyAddr checks whether a host that seems unresponsive is answering from a different address.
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

// ReplyRoute returns the overlay route on which to send replies to a host.
func (p *Watch) AnswerBy(host cluster.HostID) probe.Way {
	p.mu.Lock()
	defer p.mu.Unlock()
	if to := p.paths[host]; to != nil && to.Info.VTEP.IsValid() {
		return p.wayOf(to, "vxlan")
	}
	return probe.Way{}
}
