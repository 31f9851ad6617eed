package identity

import (
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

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
	Unready  // starting, unhealthy, paused or not reported yet
)

// String returns the value of the JSON field "state" of a backend.
func (r Readiness) String() string {
	return [...]string{vip.StateReady, "unmonitored", "draining", "unready"}[r]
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

func (c *Report) readiness() Readiness {
	isHealthy := c.Health == "" || c.Health == "none" || c.Health == "healthy"

	switch {
	case !isHealthy || c.Paused:
		return Unready
	case slices.ContainsFunc(c.Signals, c.isStoppedBy):
		return Draining
	}

	return Ready
}

// isStoppedBy reports whether a signal is meant to end the container. Other signals can also request a reload or a thread
// dump, and the engine reports them in the same way.
func (c *Report) isStoppedBy(signal int) bool {
	return signal == int(unix.SIGTERM) || signal == int(unix.SIGKILL) || signal == signalNumber(c.StopSignal)
}

// signalNumber parses the forms that Docker accepts for a stop signal, such as 3, quit and SIGRTMIN+3.
func signalNumber(name string) int {
	if name == "" {
		return int(unix.SIGTERM)
	}
	if number, err := strconv.Atoi(name); err == nil {
		return number
	}

	name = strings.TrimPrefix(strings.ToUpper(name), "SIG")
	for prefix, base := range map[string]int{"RTMIN": 34, "RTMAX": 64} {
		if rest, ok := strings.CutPrefix(name, prefix); ok {
			offset, _ := strconv.Atoi(rest)
			return base + offset
		}
	}

	return int(unix.SignalNum("SIG" + name))
}
