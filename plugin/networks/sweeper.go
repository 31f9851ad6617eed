package networks

import (
	"context"
	"errors"
	"fmt"
	"slices"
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
	View   func() engine.View
	List   func(ctx context.Context) ([]engine.Network, error) // lists all networks of the engine
	Known  func() []string                                     // returns the Docker IDs of the driver's networks
	Forget func(ctx context.Context, id string) error
	Log    logrus.FieldLogger

	missing []string // the networks that the view lacked at the previous sweep
}

// Run sweeps periodically until ctx is canceled.
func (s *Sweeper) Run(ctx context.Context) error {
	for wait := firstSweepDelay; notify.Wait(ctx, nil, wait); wait = sweepInterval {
		if err := s.sweep(ctx); err != nil && !errors.Is(err, engine.ErrStopped) {
			s.Log.WithError(err).Warn("cannot clean up networks that were removed from Docker")
		}
	}

	return nil
}

// sweep removes the networks that the view has lacked twice, and that the engine does not list either. Once is not enough,
// because the driver learns of a new network before the engine lists it.
func (s *Sweeper) sweep(ctx context.Context) error {
	view := s.View()
	if !view.IsCurrent {
		return nil
	}

	before := s.missing
	s.missing = slices.DeleteFunc(s.Known(), func(id string) bool { return view.Networks[id].ID != "" })

	gone := slices.DeleteFunc(before, func(id string) bool { return !slices.Contains(s.missing, id) })
	if len(gone) == 0 {
		return nil
	}

	listed, err := s.List(ctx)
	if err != nil {
		return fmt.Errorf("list Docker networks: %w", err)
	}

	for _, id := range gone {
		if !slices.ContainsFunc(listed, func(n engine.Network) bool { return n.ID == id }) {
			s.Log.WithField("network", id).Info("network no longer exists in Docker; removing it from isthmus")
			err = errors.Join(err, s.Forget(ctx, id))
		}
	}

	return err
}
