package container

import (
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// Readiness ranks the containers that share a name. New connections go only to those with the lowest value.
type Readiness uint8

// The levels of readiness.
const (
	Ready Readiness = iota
	// An Unmonitored container was ready when its plugin stopped. Its health may have changed since, and its host cannot
	// reply to clients that started later.
	Unmonitored
	Draining // told to stop, but otherwise ready
	// An Unreachable container is ready, but the path to its host seems to be cut. It precedes the unready containers, because
	// a false alarm must not send connections to them. A health check may pass only on the primary of a database.
	Unreachable
	Unready            // starting, unhealthy, paused or not reported yet
	UnreachableUnready // unreachable, and draining or unready
)

// Member is a container in a network, as another host knows it.
type Member struct {
	cluster.Record
	Host cluster.HostID

	IsUnreachable bool
	IsFailed      bool // this is the last record from a host that has failed

	// IsOutranked is set if the container is not ready, and shares a name with a container that is more ready. Unless the
	// container drains, only the containers of the same Compose project count.
	IsOutranked bool
}

// Readiness returns the readiness for the readers of labels, who cannot see whether a plugin is stopped.
func (m Member) Readiness() Readiness {
	if m.IsUnreachable {
		return ReadinessOf(m.Record).WithoutPath()
	}

	return ReadinessOf(m.Record)
}

// String returns the value of the JSON field "state" of a backend.
func (r Readiness) String() string {
	return [...]string{vip.StateReady, "unmonitored", "draining", "unreachable", "unready", "unreachable-unready"}[r]
}

// ReadinessOf returns the readiness that a host has published.
func ReadinessOf(r cluster.Record) Readiness {
	switch {
	case r.Draining:
		return Draining
	case r.Waiting:
		return Unready
	}

	return Ready
}

// WithoutPlugin returns the readiness while the plugin of the container's host does not respond.
func (r Readiness) WithoutPlugin() Readiness { return max(r, Unmonitored) }

// WithoutPath returns the readiness while this host cannot reach the container.
func (r Readiness) WithoutPath() Readiness {
	if r == Ready {
		return Unreachable
	}

	return UnreachableUnready
}

func (c *Report) readiness(f Facts) Readiness {
	isHealthy := c.Health == "" || c.Health == "none" || c.Health == "healthy"
	_, isDraining := c.DrainAt(f.Now)

	switch {
	case !isHealthy || c.Paused:
		return Unready
	case isDraining, f.IsStillStopping:
		return Draining
	}

	return Ready
}
