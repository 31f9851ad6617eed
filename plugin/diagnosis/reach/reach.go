// Package reach decides which containers this host cannot reach, so that new connections prefer other containers. It sends no
// packets, but combines the results of the packages paths and traffic.
package reach

import (
	"context"
	"maps"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/paths"
)

// A path is used again as soon as it works. If it fails again within relapseWindow, it must then work for holdTime.
const (
	relapseWindow = 5 * time.Minute
	holdTime      = time.Minute
)

// Traffic has the results of the traffic check. See traffic.Checker for its methods.
type Traffic interface {
	Outages() []cluster.HostInNetwork
	HasPassed(to cluster.HostInNetwork, since time.Time) bool
}

// Watcher follows the measurements.
type Watcher struct {
	Paths       interface{ Cuts() []paths.Tunnel }
	Traffic     Traffic
	NetworksVia func(host cluster.HostID, tunnel string) []uint32
	OnChange    func(ctx context.Context, unreachable map[cluster.HostInNetwork]bool) // may retain the map

	cutSince map[paths.Tunnel]time.Time
	outages  map[cluster.HostInNetwork]outage // of the last relapseWindow
}

type outage struct {
	seen      time.Time // when the path was last known to fail
	hasEnded  bool
	isRelapse bool
}

// Run evaluates the measurements once per second, until ctx is canceled.
func (w *Watcher) Run(ctx context.Context) error {
	var last map[cluster.HostInNetwork]bool

	for {
		select {
		case <-ctx.Done():
			return nil
		case <-notify.Tick(time.Second):
		}

		if now := w.unreachable(time.Now()); !maps.Equal(now, last) {
			last = now
			w.OnChange(ctx, now)
		}
	}
}

// unreachable returns the paths that fail, and those that have not been stable for long enough.
func (w *Watcher) unreachable(now time.Time) map[cluster.HostInNetwork]bool {
	out := w.failing(now)
	outages := map[cluster.HostInNetwork]outage{}

	for to := range out {
		before := w.outages[to]
		outages[to] = outage{seen: now, isRelapse: before.isRelapse || before.hasEnded}
	}

	for to, o := range w.outages {
		if out[to] || now.Sub(o.seen) >= relapseWindow {
			continue
		}

		o.hasEnded = true
		outages[to] = o

		if o.isRelapse && now.Sub(o.seen) < holdTime {
			out[to] = true
		}
	}

	w.outages = outages

	return out
}

// failing returns the paths that fail now. A firewall may drop only the probes of a tunnel, so a later test between
// containers overrules them.
func (w *Watcher) failing(now time.Time) map[cluster.HostInNetwork]bool {
	out := map[cluster.HostInNetwork]bool{}
	for _, to := range w.Traffic.Outages() {
		out[to] = true
	}

	cutSince := map[paths.Tunnel]time.Time{}

	for _, t := range w.Paths.Cuts() {
		since, isKnown := w.cutSince[t]
		if !isKnown {
			since = now
		}
		cutSince[t] = since

		for _, network := range w.NetworksVia(t.Host, t.Kind) {
			if to := (cluster.HostInNetwork{Host: t.Host, Network: network}); !w.Traffic.HasPassed(to, since) {
				out[to] = true
			}
		}
	}

	w.cutSince = cutSince

	return out
}
