package names

import (
	"context"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
)

// SetStopped sets the hosts whose plugins do not respond. The directory retains the map.
func (d *Directory) SetStopped(hosts map[cluster.HostID]bool) {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.stopped = hosts
}

// SetUnreachable sets the containers to which the path is cut, and waits until Run has applied the change. The Service retains
// the map.
func (s *Service) SetUnreachable(ctx context.Context, cut map[cluster.HostInNetwork]bool) {
	s.directory.mu.Lock()
	s.directory.unreachable = cut
	s.directory.mu.Unlock()

	_ = s.Sync(ctx) // It fails only during a shutdown.
}

// isUnreachable reports whether the path to a container is cut. A stopped plugin answers no probes, so nothing is known about
// the path to its host. The caller must hold d.mu.
func (d *Directory) isUnreachable(c entry) bool {
	return d.unreachable[cluster.HostInNetwork{Host: c.host, Network: c.network}] && !d.stopped[c.host]
}

// preferReady divides containers into those that receive new connections and the others. The results have their current
// readiness.
func (d *Directory) preferReady(found []entry) (preferred, omitted []entry) {
	d.mu.RLock()
	defer d.mu.RUnlock()

	return d.rank(found)
}

// rank implements preferReady. The caller must hold d.mu.
func (d *Directory) rank(found []entry) (preferred, omitted []entry) {
	var ranked [container.UnreachableUnready + 1][]entry
	best := container.UnreachableUnready

	for _, c := range found {
		if d.stopped[c.host] {
			c.readiness = c.readiness.WithoutPlugin()
		}
		if d.isUnreachable(c) {
			c.readiness = c.readiness.WithoutPath()
		}

		ranked[c.readiness] = append(ranked[c.readiness], c)
		best = min(best, c.readiness)
	}

	return ranked[best], slices.Concat(ranked[best+1:]...)
}
