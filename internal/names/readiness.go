package names

import (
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

// preferReady divides containers into those that receive new connections and the others. The results have their current
// readiness.
func (d *Directory) preferReady(found []entry) (preferred, omitted []entry) {
	d.mu.RLock()
	defer d.mu.RUnlock()

	return d.rank(found)
}

// rank implements preferReady. The caller must hold d.mu.
func (d *Directory) rank(found []entry) (preferred, omitted []entry) {
	var ranked [container.Unready + 1][]entry
	best := container.Unready

	for _, c := range found {
		if d.stopped[c.host] {
			c.readiness = c.readiness.WithoutPlugin()
		}

		ranked[c.readiness] = append(ranked[c.readiness], c)
		best = min(best, c.readiness)
	}

	return ranked[best], slices.Concat(ranked[best+1:]...)
}
