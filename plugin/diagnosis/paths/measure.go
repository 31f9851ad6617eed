package paths

import (
	"context"
	"net/netip"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/paths/probe"
)

const (
	measureTimeout = 5 * time.Second // time limit for one measurement over one route
	seriesFirst    = 3               // series length for a host that has never answered one; its release may not support them

	// maxVXLANOverhead is the largest VXLAN overhead, which occurs over IPv6.
	maxVXLANOverhead = 70
)

// measurements contains the results of the loss and offload measurements on a path.
type measurements struct {
	routes             map[string]*routeStats // by kind; see path.kinds
	offloadProbed      time.Time              // when the last offload probe was sent
	offloadBrokenSince time.Time              // when offload probes started to fail; zero if they succeed
	offloadFailed      time.Time              // when an offload probe last failed
	replyAddr          netip.Addr             // the unexpected address from which the host answers, if any
}

// routeStats contains the measurements for one route that container packets take to a host. A pair of hosts may use
// several routes, for different networks.
type routeStats struct {
	out, in  loss
	rtt      time.Duration
	at       time.Time
	reported bool // the last measurement was reported by the other host
}

// suspect reports whether the measurements indicate a fault, so that the path should be probed again soon.
func (m *measurements) suspect() bool {
	for _, w := range m.routes {
		if w.out.Recent() || w.in.Recent() {
			return true
		}
	}
	return !m.offloadBrokenSince.IsZero()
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

func (p *Monitor) routeOf(to *path, kind string) probe.Route {
	switch kind {
	case "vxlan":
		return probe.Route{To: netip.AddrPortFrom(to.Info.VTEP, p.Port), VNI: to.VNI}
	case "wireguard":
		return probe.Route{To: netip.AddrPortFrom(cluster.WireGuardAddr(to.ID), to.Address.Port())}
	}
	return probe.Route{To: to.Address}
}

// measure sends a series of small packets to measure loss, and large TCP segments to detect NICs that corrupt them.
// fits is the size of the largest MTU probe that arrived, or 0 if none did.
func (p *Monitor) measure(ctx context.Context, to path, spec probeSpec, fits int) {
	if fits == 0 {
		p.findReplyAddr(ctx, to)
		p.checkTunnels(ctx, to)
		return
	}
	for _, kind := range to.kinds() {
		if !p.recentlyReported(&to, kind) {
			p.measureLoss(ctx, &to, kind, spec.Packets)
		}
		if kind == "vxlan" && spec.Offload && fits == to.size {
			p.probeOffload(ctx, to, p.routeOf(&to, kind))
		}
	}
}

// recentlyReported reports whether the other host has measured a route within the current probe interval. A series
// measures both directions, so only one of the two hosts needs to send one.
func (p *Monitor) recentlyReported(to *path, kind string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	every := healthyInterval
	if to.suspect() {
		every = suspectInterval
	}
	w := to.routes[kind]
	return w != nil && w.reported && time.Since(w.at) < every-time.Second
}

func (p *Monitor) measureLoss(ctx context.Context, to *path, kind string, n int) {
	p.mu.Lock()
	if to.routes[kind] == nil {
		n = seriesFirst
	}
	p.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, measureTimeout)
	defer cancel()
	c, err := p.Prober.MeasureLoss(ctx, p.routeOf(to, kind), n)
	p.mu.Lock()
	defer p.mu.Unlock()
	if err != nil { // total loss is reported from the other probes
		p.noteSeries(Tunnel{to.ID, kind}, false)
		if w := to.routes[kind]; w != nil && overdue(w.at, time.Now()) {
			delete(to.routes, kind) // no new series would clear the old results
		}
		return
	}
	w := p.recordRoundTrip(to, kind, c.RTT, false)
	w.out.Add(w.at, c.Sent, c.Arrived)
	w.in.Add(w.at, c.Arrived, c.Returned)
}

// SeriesReported records the result of a series that another host sent to this host.
func (p *Monitor) SeriesReported(from cluster.HostID, by string, c probe.Count) {
	p.mu.Lock()
	defer p.mu.Unlock()
	to := p.paths[from]
	if to == nil {
		return
	}
	for _, kind := range to.kinds() {
		isOutsideTunnel := kind != "vxlan" && kind != "wireguard"
		if by == kind || (by == "direct" && isOutsideTunnel) {
			w := p.recordRoundTrip(to, kind, c.RTT, true)
			w.out.Add(w.at, c.Arrived, c.Returned)
			w.in.Add(w.at, c.Sent, c.Arrived)
		}
	}
}

// recordRoundTrip records that packets have just made a round trip over a route.
func (p *Monitor) recordRoundTrip(to *path, kind string, trip time.Duration, told bool) *routeStats {
	if to.routes == nil {
		to.routes = map[string]*routeStats{}
	}
	w := to.routes[kind]
	if w == nil {
		w = &routeStats{}
		to.routes[kind] = w
	}
	w.at, w.rtt, w.reported = time.Now(), trip, told
	to.replyAddr = netip.Addr{}
	p.noteSeries(Tunnel{to.ID, kind}, true)
	if have := p.paths[to.ID]; have != nil && kind == "vxlan" {
		have.tunnels[slices.Index(probe.Tunnels[:], kind)] = tunnel{sent: w.at, received: w.at}
	}
	return w
}

func (p *Monitor) probeOffload(ctx context.Context, to path, by probe.Route) {
	ctx, cancel := context.WithTimeout(ctx, measureTimeout)
	defer cancel()
	arrived, err := p.Prober.ProbeOffload(ctx, by, driver.OverlayDevice(by.VNI), to.size-maxVXLANOverhead)
	p.mu.Lock()
	defer p.mu.Unlock()
	to.offloadProbed = time.Now()
	switch {
	case err != nil:
		if overdue(to.offloadFailed, to.offloadProbed) {
			to.offloadBrokenSince = time.Time{} // see measureLoss
		}
		p.Log.WithField("host", to.Info.Name).WithError(err).Debug("cannot determine whether large TCP segments arrive")
	case arrived:
		to.offloadBrokenSince = time.Time{}
	default:
		if to.offloadFailed = to.offloadProbed; to.offloadBrokenSince.IsZero() {
			to.offloadBrokenSince = to.offloadProbed
		}
	}
}

// findReplyAddr checks whether a host that seems unresponsive is answering from a different address.
func (p *Monitor) findReplyAddr(ctx context.Context, to path) {
	if cluster.Relayed(to.Address.Addr()) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, measureTimeout)
	defer cancel()
	count, err := p.Prober.MeasureLoss(ctx, probe.Route{To: to.Address}, seriesFirst)
	p.mu.Lock()
	defer p.mu.Unlock()
	if to.replyAddr = count.From.Unmap(); err != nil || to.replyAddr == to.Address.Addr().Unmap() {
		to.replyAddr = netip.Addr{}
	}
}

// ReplyRoute returns the overlay route on which to send replies to a host.
func (p *Monitor) ReplyRoute(host cluster.HostID) probe.Route {
	p.mu.Lock()
	defer p.mu.Unlock()
	if to := p.paths[host]; to != nil && to.Info.VTEP.IsValid() {
		return p.routeOf(to, "vxlan")
	}
	return probe.Route{}
}
