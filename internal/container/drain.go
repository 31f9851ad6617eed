package container

import (
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

const (
	defaultStopTimeout = 10 * time.Second

	// drainMargin is how long a drain at least outlasts the container's stop timeout. The engine reports neither the timeout of
	// docker stop -t, nor whether a signal comes from docker stop at all.
	drainMargin = 5 * time.Minute
)

// Drain is the period in which a container is expected to exit. A container that still listens afterward has survived
// its signal, for example because its entry point has restarted the server.
type Drain struct {
	Since time.Time // the latest signal that is meant to end the container
	Until time.Time // zero if the drain ends only with the container
}

// DrainAt returns the drain that is in progress at a time.
func (c *Report) DrainAt(now time.Time) (d Drain, isDraining bool) {
	for signal, sent := range c.Signals {
		if c.isStoppedBy(signal) && sent.After(d.Since) {
			d.Since = sent
		}
	}
	if d.Since.IsZero() {
		return Drain{}, false
	}

	timeout := defaultStopTimeout
	if c.StopTimeout != nil {
		timeout = time.Duration(*c.StopTimeout) * time.Second
	}

	if _, isKilled := c.Signals[int(unix.SIGKILL)]; isKilled || timeout < 0 {
		return d, true
	}

	d.Until = d.Since.Add(timeout + drainMargin)

	return d, now.Before(d.Until)
}

// IsOverdue reports whether a container still runs after the period in which it was expected to exit.
func (c *Report) IsOverdue(now time.Time) bool {
	d, isDraining := c.DrainAt(now)

	return !isDraining && !d.Since.IsZero()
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
