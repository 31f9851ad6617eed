package engine

import (
	"math"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

const (
	defaultStopTimeout = 10 * time.Second
	killMargin         = 2 * time.Second // the time that the engine may need to send SIGKILL after the stop timeout
)

// stopConfig describes how docker stop ends a container.
type stopConfig struct {
	StopSignal  string
	StopTimeout *int // in seconds; a negative value means no limit
}

// stops reports whether the signal of a kill event is meant to end the container. Other signals, such as a request to
// reload, cause the same event.
func (s stopConfig) stops(signal string) bool {
	number, err := strconv.Atoi(signal)

	return err == nil && (number == int(unix.SIGKILL) || number == signalNumber(s.StopSignal))
}

// drainTime returns the time after which a container that still runs has ignored its stop signal.
func (s stopConfig) drainTime() time.Duration {
	switch {
	case s.StopTimeout == nil:
		return defaultStopTimeout + killMargin
	case *s.StopTimeout < 0:
		return math.MaxInt64
	}

	return time.Duration(*s.StopTimeout)*time.Second + killMargin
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

// signaled marks a container as stopping if the signal is meant to end it. The caller must hold c.mu.
func (c *Containers) signaled(ctr *container, signal string) {
	if len(ctr.endpoints) == 0 || !ctr.endpoints[0].stop.stops(signal) {
		return
	}

	ctr.clearStopping()
	ctr.stopping = ctr.endpoints[0].Sandbox
	c.markChanged()

	var timer *time.Timer
	timer = time.AfterFunc(ctr.endpoints[0].stop.drainTime(), func() {
		c.mu.Lock()
		defer c.mu.Unlock()

		if ctr.stopTimer == timer {
			ctr.clearStopping()
			c.markChanged()
		}
	})
	ctr.stopTimer = timer
}

func (ctr *container) clearStopping() {
	if ctr.stopTimer != nil {
		ctr.stopTimer.Stop()
	}

	ctr.stopTimer = nil
	ctr.stopping = ""
}
