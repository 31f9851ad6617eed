package names

import "github.com/isthmus-net/isthmus/internal/cluster"

// readiness ranks the containers that share a name. New connections go only to those with the lowest value.
type readiness uint8

const (
	healthy readiness = iota
	// An unmonitored container was healthy when its plugin stopped. Its health may have changed since, and its host cannot
	// reply to clients that started later.
	unmonitored
	draining
	unready // starting, unhealthy or paused
)

func readinessOf(r cluster.Record) readiness {
	switch {
	case r.Draining:
		return draining
	case r.Waiting:
		return unready
	}

	return healthy
}

// SetStopped sets the hosts whose plugins do not respond. The directory retains the map.
func (d *Directory) SetStopped(hosts map[cluster.HostID]bool) {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.stopped = hosts
}

// preferReady selects the containers that receive new connections. It also returns the containers that are omitted only
// because their plugins are stopped.
func (d *Directory) preferReady(found []container) (preferred, retained []container) {
	d.mu.RLock()
	defer d.mu.RUnlock()

	var ranked [unready + 1][]container
	best := unready

	for _, c := range found {
		rank := c.readiness
		if rank == healthy && d.stopped[c.host] {
			rank = unmonitored
		}

		ranked[rank] = append(ranked[rank], c)
		best = min(best, rank)
	}

	if best == healthy {
		retained = ranked[unmonitored]
	}

	return ranked[best], retained
}
