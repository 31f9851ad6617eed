package networks

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/notify"
)

const (
	firstSweepDelay = 10 * time.Second // the engine does not respond yet during boot
	sweepInterval   = time.Minute
)

// Sweeper removes networks that Docker deleted while it could not notify the plugin. It needs access to the
// Docker socket. It never runs inside a driver call, because at boot the engine responds only after its containers have
// started.
type Sweeper struct {
	List   func(ctx context.Context) ([]engine.Network, error) // lists all networks of the engine
	Known  func() []string                                     // returns the Docker IDs of the driver's networks
	Forget func(ctx context.Context, id string) error
	Log    logrus.FieldLogger

	missing map[string]bool // networks that were missing from the previous list
}

// Run sweeps periodically until ctx is canceled. It keeps trying after errors, because an engine that does not respond
// may be starting.
func (s *Sweeper) Run(ctx context.Context) error {
	wait := firstSweepDelay
	for {
		if !notify.Wait(ctx, nil, wait) {
			return nil
		}

		wait = sweepInterval

		if err := s.sweep(ctx); err != nil && !errors.Is(err, engine.ErrStopped) {
			s.Log.WithError(err).Warn("cannot clean up networks that were removed from Docker")
		}
	}
}

// sweep removes the networks that were missing from two consecutive lists. One list is not enough, because the driver
// learns of a new network before the engine lists it.
func (s *Sweeper) sweep(ctx context.Context) error {
	networks, err := s.List(ctx)
	if err != nil {
		return fmt.Errorf("list Docker networks: %w", err)
	}

	listed := map[string]bool{}
	missing := map[string]bool{}

	for _, n := range networks {
		listed[n.ID] = true
	}

	var errs []error
	for _, id := range s.Known() {
		if listed[id] {
			continue
		}

		if !s.missing[id] {
			missing[id] = true
			continue
		}

		s.Log.WithField("network", id).Info("network no longer exists in Docker; removing it from isthmus")

		if err := s.Forget(ctx, id); err != nil {
			missing[id] = true
			errs = append(errs, err)
		}
	}

	s.missing = missing

	return errors.Join(errs...)
}
