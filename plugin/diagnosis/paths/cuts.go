package paths

import (
	"context"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/paths/probe"
)

// cutAfter is the number of consecutive series without any reply after which a tunnel counts as cut.
const cutAfter = 2

// Tunnel identifies the tunnel of one kind to a host.
type Tunnel struct {
	Host cluster.HostID
	Kind string // vxlan, ipip, gre or wireguard
}

// Cuts returns the tunnels in use that deliver nothing in at least one direction. Unlike Problems, it counts only the probes
// that were sent through the tunnel. A blocked control port, a low path MTU or a long gap between two probes is therefore no cut.
//
// A tunnel stays cut until a probe passes. While the other plugin is stopped, its tunnels are omitted but not forgotten.
func (p *Monitor) Cuts() (out []Tunnel) {
	p.mu.Lock()
	defer p.mu.Unlock()

	for t, misses := range p.misses {
		switch to := p.paths[t.Host]; {
		case to == nil || to.Info.Stopped:
		case !slices.Contains(to.kinds(), t.Kind):
			delete(p.misses, t)
		case misses >= cutAfter:
			out = append(out, t)
		}
	}

	return out
}

// carriesSeries reports whether the series for a kind of route travel through its tunnel; see path.kinds.
func carriesSeries(kind string) bool { return kind == "vxlan" || kind == "wireguard" }

// noteSeries records the result of a series. The caller must hold p.mu.
func (p *Monitor) noteSeries(t Tunnel, isAnswered bool) {
	switch {
	case !carriesSeries(t.Kind):
	case isAnswered:
		delete(p.misses, t)
	default:
		p.misses[t]++
	}
}

// awaitsConfirmation reports whether the next series decides if a tunnel is cut. The caller must hold p.mu.
func (p *Monitor) awaitsConfirmation(to *path) bool {
	return slices.ContainsFunc(to.kinds(), func(kind string) bool { return p.misses[Tunnel{to.ID, kind}] == cutAfter-1 })
}

// checkTunnels sends short series to a host that does not answer at its control port. It leaves gossip enough time to
// recognize a stopped plugin first.
func (p *Monitor) checkTunnels(ctx context.Context, to path) {
	if !overdue(to.answered, time.Now()) {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, measureTimeout)
	defer cancel()

	for _, kind := range to.kinds() {
		if !carriesSeries(kind) {
			continue
		}

		_, err := p.Prober.MeasureLoss(ctx, p.routeOf(&to, kind), seriesFirst)

		p.mu.Lock()
		p.noteSeries(Tunnel{to.ID, kind}, err == nil)
		p.mu.Unlock()
	}
}

// judgeCounters evaluates the IPIP and GRE tunnels at the end of a probe. Only the host's answer says what has arrived there.
// The caller must hold p.mu.
func (p *Monitor) judgeCounters(to *path, isAnswered bool) {
	now := time.Now()

	for i, kind := range probe.Tunnels {
		if carriesSeries(kind) || !to.Tunnels[kind] {
			continue
		}

		if t := to.tunnels[i]; overdue(t.received, now) || (isAnswered && overdue(t.sent, now)) {
			p.misses[Tunnel{to.ID, kind}] = cutAfter
		} else {
			delete(p.misses, Tunnel{to.ID, kind})
		}
	}
}
