package paths

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/paths/probe"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// Problems returns the problems of the paths to hosts that are alive.
func (p *Monitor) Problems(now time.Time) []problem.Problem {
	return report.PathProblems(p.here(), p.Statuses(now))
}

// Statuses returns the status of all paths, sorted by host name.
func (p *Monitor) Statuses(now time.Time) (out []report.PathStatus) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, to := range p.paths {
		missed := func(t time.Time) bool { return to.missed(t, now) }
		for _, kind := range to.kinds() {
			r := report.PathStatus{
				Host: to.ID, Name: to.Info.Name, By: kind, Address: to.Address, MTUOut: to.mtuOut, MTUIn: to.mtuIn, Asked: to.probed,
				Silent: missed(to.answered),
			}
			r.Unheard = !r.Silent && missed(to.inSync)
			if w := to.routes[kind]; w != nil {
				r.Millis, r.LossOut, r.LossIn, r.Asked = float64(w.rtt.Microseconds())/1000, w.out.Rate(), w.in.Rate(), w.at
			}
			if r.Silent {
				r.Millis, r.MTUOut, r.MTUIn = 0, 0, 0
			}
			r.Fault = to.fault(kind, missed, now)
			if r.Fault == "detour" {
				r.From = to.replyAddr
			}
			out = append(out, r)
		}
	}
	slices.SortFunc(out, func(a, b report.PathStatus) int {
		return cmp.Or(strings.Compare(a.Name, b.Name), strings.Compare(string(a.Host), string(b.Host)), strings.Compare(a.By, b.By))
	})
	return out
}

// fault returns the most severe fault of a route, or "" if there is none.
func (to *path) fault(kind string, missed func(time.Time) bool, now time.Time) string {
	var t tunnel
	if i := slices.Index(probe.Tunnels[:], kind); i >= 0 {
		t = to.tunnels[i]
	} else {
		t.sent, t.received = now, now
	}
	w := to.routes[kind]
	switch {
	case missed(to.answered) && to.replyAddr.IsValid():
		return "detour"
	case missed(to.answered) && to.probedByPeer.Sub(to.answered) > healthyInterval+2*time.Second: // the host's own probes still arrive
		return "cut-out"
	case missed(to.answered), kind == "wireguard" && missed(to.encrypted), missed(t.sent) && missed(t.received):
		return "cut"
	case missed(t.sent) && (kind != "vxlan" || overdue(t.sent, to.answered)): // a reply can overtake a VXLAN probe, so wait for the next reply
		return "cut-out"
	case missed(t.received):
		return "cut-in"
	case to.mtuOut > 0 && to.mtuOut < to.size, to.mtuIn > 0 && to.mtuIn < to.size:
		return "narrow"
	case !to.offloadBrokenSince.IsZero() && overdue(to.offloadBrokenSince, to.offloadFailed): // require a repeated failure, because a plugin may be upgraded during a probe
		return "offload"
	case w != nil && (w.out.Persistent() || w.in.Persistent()):
		return "loss"
	}
	return ""
}

func (p *Monitor) here() report.LocalEnd {
	return report.LocalEnd{Addr: p.Addr, VXLAN: p.Port, Link: p.Underlay.Current().Name}
}

// Isolated reports whether there are several other hosts and none of them answers, which means that this host is the
// one that is partitioned. Gossip can take minutes to detect this, because a member whose suspicions are not confirmed
// trusts the other members more than itself (Lifeguard in memberlist).
func (p *Monitor) Isolated(others []cluster.Member, now time.Time) bool {
	return isolated(others, p.unresponsive(now))
}

func isolated(others []cluster.Member, silent map[cluster.HostID]bool) bool {
	return len(others) > 1 && !slices.ContainsFunc(others, func(m cluster.Member) bool { return m.State == cluster.Alive && !silent[m.ID] })
}

// unresponsive returns the hosts that do not answer probes although gossip considers them alive.
func (p *Monitor) unresponsive(now time.Time) map[cluster.HostID]bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	out := map[cluster.HostID]bool{}
	lately, answered := 0, 0
	for id, to := range p.paths {
		out[id] = to.missed(to.answered, now)
		if !to.next.IsZero() && now.Sub(to.probed) < isolatedWindow {
			lately++
			if !to.answered.Before(to.probed) {
				answered++
			}
		}
	}
	if lately > isolatedHosts && answered == 0 { // assume that the hosts that have not been probed yet would not answer either
		for id := range out {
			out[id] = true
		}
	}
	return out
}
