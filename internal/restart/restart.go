// Package restart retries the start of containers that failed to start because of a temporary error in isthmus.
//
// Docker applies a restart policy when a container exits, but does not retry a failed start (moby, daemon/daemon.go,
// restore, and daemon/monitor.go). After a power failure, a parent interface, a DHCP server or the cluster's quorum may
// become available later than the engine.
//
// The package keeps no persistent state. The plugin appends Marker to temporary errors, and the engine stores the error
// of each container's last start.
//
// Containers that failed while the plugin was unavailable are reported, but not started. The user may have stopped them
// since, and docker stop does not clear the stored error.
package restart

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Marker is the suffix of temporary errors. The engine stores these errors, so future releases must continue to
// recognize it.
const Marker = " [isthmus: temporary]"

// The pause between rounds doubles from firstPause to longestPause.
const (
	firstPause   = time.Second
	longestPause = 16 * time.Second
)

// Engine is the local Docker Engine.
type Engine interface {
	FailedContainers(ctx context.Context, matches func(networkID string) bool) ([]engine.FailedContainer, error)
	Start(ctx context.Context, id string) error
}

// Restarter retries the failed container starts on one host.
type Restarter struct {
	engine Engine
	ours   func(networkID string) bool
	log    logrus.FieldLogger
	wake   chan struct{}

	mu       sync.Mutex
	waiting  []engine.FailedContainer
	down     []problem.Problem // see downProblems
	starting string
}

// New returns a Restarter for the containers on the networks for which ours returns true.
func New(e Engine, ours func(networkID string) bool, log logrus.FieldLogger) *Restarter {
	return &Restarter{engine: e, ours: ours, log: log, wake: make(chan struct{}, 1)}
}

// Wake notifies the Restarter that a container start has failed with Marker.
func (r *Restarter) Wake() { notify.Send(r.wake) }

// Starting returns the name of the container that Run is starting, or "". Run starts one container at a time.
func (r *Restarter) Starting() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.starting
}

// Problems returns a problem for each container that is waiting for a retry, or that the user has to start.
func (r *Restarter) Problems() (out []problem.Problem) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, c := range r.waiting {
		cause, _, _ := strings.Cut(c.Error, Marker)
		if _, own, found := strings.Cut(cause, "Driver."); found { // Strip the engine's prefix, which ends with the name of the call.
			_, cause, _ = strings.Cut(own, ": ")
		}
		out = append(out, problem.New(problem.ContainerWaiting, problem.Facts{Container: c.Name, Seen: cause}))
	}
	return append(out, r.down...)
}

// Run checks for failed starts at startup and after each Wake, and retries them until none remain. It returns when ctx
// is canceled.
func (r *Restarter) Run(ctx context.Context) error {
	for pause := firstPause; notify.Wait(ctx, nil, pause); {
		if !r.round(ctx) {
			pause = min(2*pause, longestPause)
			continue
		}
		pause = firstPause
		select {
		case <-r.wake:
		case <-r.nextDownCheck():
		case <-ctx.Done():
		}
	}
	return nil
}

// round tries to start each waiting container once. It reports whether no containers were waiting.
func (r *Restarter) round(ctx context.Context) (idle bool) {
	failed, err := r.engine.FailedContainers(ctx, r.ours)
	if err != nil {
		r.log.WithError(err).Debug("cannot list stopped containers")
		return false
	}
	waiting := slices.DeleteFunc(slices.Clone(failed), func(c engine.FailedContainer) bool { return !strings.Contains(c.Error, Marker) })
	r.mu.Lock()
	r.waiting = slices.Clone(waiting)
	r.down = downProblems(failed)
	r.mu.Unlock()
	for _, c := range waiting {
		if !r.start(ctx, c) {
			continue
		}
		// Containers with --network container:NAME failed because that container was not running.
		for _, other := range failed {
			if usesNetworkOf(other, c) {
				r.start(ctx, other)
			}
		}
	}
	return len(waiting) == 0
}

// usesNetworkOf reports whether c shares the network namespace of owner.
func usesNetworkOf(c, owner engine.FailedContainer) bool {
	return c.NetworkContainer != "" && (c.NetworkContainer == owner.Name || strings.HasPrefix(owner.ID, c.NetworkContainer))
}

// start starts one container and reports whether it succeeded.
func (r *Restarter) start(ctx context.Context, c engine.FailedContainer) bool {
	r.mu.Lock()
	r.starting = c.Name
	r.mu.Unlock()
	err := r.engine.Start(ctx, c.ID)
	log := r.log.WithField("container", c.Name)
	r.mu.Lock()
	r.starting = ""
	if err == nil {
		r.waiting = slices.DeleteFunc(r.waiting, func(w engine.FailedContainer) bool { return w.ID == c.ID })
	}
	r.mu.Unlock()
	switch {
	case err == nil:
		log.Info("started a container whose previous start had failed")
	case ctx.Err() == nil && !strings.Contains(err.Error(), Marker):
		log.WithError(err).Warn("failed to start a container")
	}
	return err == nil
}
