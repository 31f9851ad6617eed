package peers

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/notify"
)

// Availability tracks whether a leader serves this host, and the reason if none does.
type Availability struct {
	leads   func() bool // reports whether this host is the serving leader
	changes *notify.Broadcast
	log     logrus.FieldLogger

	mu        sync.Mutex
	available bool
	reason    string    // "" if there is no problem
	since     time.Time // when available last changed
	warned    time.Time // when the last warning was logged
}

// warnEvery is the minimum interval between warnings while no leader is available. It is needed because each attempt to
// find a leader can fail with a different error.
const warnEvery = 10 * time.Minute

// NewAvailability returns an Availability that is initially unavailable for the given reason.
func NewAvailability(reason string, leads func() bool, changes *notify.Broadcast, log logrus.FieldLogger) *Availability {
	return &Availability{leads: leads, changes: changes, log: log, reason: reason, since: time.Now()}
}

// Get reports whether a leader serves this host, and the reason if none does.
func (a *Availability) Get() (available bool, reason string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.available, a.reason
}

// UnavailableSince returns the time since which no leader has served this host, or zero if a leader is available.
func (a *Availability) UnavailableSince() time.Time {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.available {
		return time.Time{}
	}
	return a.since
}

// Await waits until a leader serves this host. If ctx is done first, it returns the current reason as an error.
func (a *Availability) Await(ctx context.Context) error {
	for {
		changed := a.changes.Changed()
		available, reason := a.Get()
		if available {
			return nil
		}
		if !notify.Wait(ctx, changed, time.Minute) {
			return errors.New(reason)
		}
	}
}

// Set records the reason why no leader serves this host. An empty reason marks a leader as available.
func (a *Availability) Set(reason string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	available := reason == ""
	if a.reason == reason && a.available == available {
		return
	}
	// This host may have become the leader while it was still searching for one. Checking under the lock ensures that
	// this stale reason cannot overwrite the update that follows the election.
	if !available && a.leads() {
		return
	}
	switch log := a.log.WithField("cause", reason); {
	case a.reason == reason:
	case available:
		a.log.Info("the cluster leader is available")
	case a.available || time.Since(a.warned) > warnEvery:
		a.warned = time.Now()
		log.Warn("the cluster leader is unavailable")
	default:
		log.Debug("the cluster leader is still unavailable")
	}
	a.reason = reason
	a.setAvailable(available)
	a.changes.Notify()
}

// Reset marks the leader as unavailable because the local Raft log was opened or closed. This is not a fault, so
// nothing is logged. An empty reason keeps the previous reason.
func (a *Availability) Reset(reason string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.reason = cmp.Or(reason, a.reason)
	a.setAvailable(false)
}

func (a *Availability) setAvailable(available bool) {
	if a.available != available {
		a.available, a.since = available, time.Now()
	}
}

// SetReason replaces the reason, unless a leader has become available in the meantime.
func (a *Availability) SetReason(reason string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.available {
		a.reason = reason
	}
}
