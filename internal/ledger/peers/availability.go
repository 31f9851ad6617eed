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

// Availability says whether a leader serves this host, and why not.
type Availability struct {
	leads   func() bool // this host leads, and serves itself
	changes *notify.Broadcast
	log     logrus.FieldLogger

	mu        sync.Mutex
	available bool
	reason    string    // "" when nothing is wrong
	since     time.Time // available changed
	warned    time.Time // last
}

// warnEvery is the pause between two warnings while no leader serves this host: each try to find one may fail in another way.
const warnEvery = 10 * time.Minute

// NewAvailability begins without a leader, for a reason.
func NewAvailability(reason string, leads func() bool, changes *notify.Broadcast, log logrus.FieldLogger) *Availability {
	return &Availability{leads: leads, changes: changes, log: log, reason: reason, since: time.Now()}
}

// Get returns what was set last.
func (a *Availability) Get() (available bool, reason string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.available, a.reason
}

// Away returns since when no leader serves this host; zero while one does.
func (a *Availability) Away() time.Time {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.available {
		return time.Time{}
	}
	return a.since
}

// Await waits until a leader serves this host. It fails with the reason why none did.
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

// Set notes why no leader serves this host; "" when one does.
func (a *Availability) Set(reason string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	available := reason == ""
	if a.reason == reason && a.available == available {
		return
	}
	// This host may have become the leader while it was still searching for one. The
	// lock is held, so that this cannot happen after the question.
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
	a.become(available)
	a.changes.Notify()
}

// Restart notes that the log of this host opened or closed, which is no fault. An
// empty reason keeps the one that there was.
func (a *Availability) Restart(reason string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.reason = cmp.Or(reason, a.reason)
	a.become(false)
}

func (a *Availability) become(available bool) {
	if a.available != available {
		a.available, a.since = available, time.Now()
	}
}

// Explain replaces the reason, unless a leader serves this host by now.
func (a *Availability) Explain(reason string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.available {
		a.reason = reason
	}
}
