package restart

import (
	"context"
	"errors"
	"maps"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// The pause between rounds doubles from firstPause to longestPause.
const (
	firstPause   = time.Second
	longestPause = 16 * time.Second
)

// idlePause is the time between scans without a known failure. A call that never reaches the plugin causes no Wake.
const idlePause = 5 * time.Minute

// Engine is the local Docker Engine. See engine.Client for its methods.
type Engine interface {
	Booting(ctx context.Context) bool
	Restarting(ctx context.Context) ([]string, error)
	Stopped(ctx context.Context) ([]string, error)
	Failure(ctx context.Context, id string) (*engine.FailedContainer, error)
	Start(ctx context.Context, id string) error
}

// Restarter retries the failed container starts on one host.
type Restarter struct {
	db     *bbolt.DB
	engine Engine
	ours   func(networkID string) bool
	log    logrus.FieldLogger
	wake   chan struct{}

	mu        sync.Mutex // Only Run changes retries and failed, so it reads them without the lock.
	retries   retries
	failed    []engine.FailedContainer
	starting  engine.FailedContainer // the container that Run is starting, if any
	unclaimed []string               // its networks for which ClaimName has not returned its name
}

// Open returns a Restarter for the containers on the networks for which ours returns true.
func Open(db *bbolt.DB, e Engine, ours func(networkID string) bool, log logrus.FieldLogger) (*Restarter, error) {
	stored, err := load(db)
	return &Restarter{db: db, engine: e, ours: ours, log: log, wake: make(chan struct{}, 1), retries: stored}, err
}

// Wake notifies the Restarter that a container start has failed.
func (r *Restarter) Wake() { notify.Send(r.wake) }

// IsStartingIn reports whether Run is starting a container in a network whose ID satisfies matches. Run starts one
// container at a time.
func (r *Restarter) IsStartingIn(matches func(networkID string) bool) bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	return slices.ContainsFunc(r.starting.Networks, matches)
}

// ClaimName returns the name of the container that Run is starting in a network whose ID satisfies matches, or "". It
// returns the name once per network, because further requests during that start come from other containers.
func (r *Restarter) ClaimName(matches func(networkID string) bool) string {
	r.mu.Lock()
	defer r.mu.Unlock()

	i := slices.IndexFunc(r.unclaimed, matches)
	if i < 0 {
		return ""
	}

	r.unclaimed = slices.Delete(r.unclaimed, i, i+1)

	return r.starting.Name
}

// Run checks for failed starts at startup, after each Wake, and periodically. It returns when ctx is canceled.
func (r *Restarter) Run(ctx context.Context) error {
	for pause := firstPause; notify.Wait(ctx, nil, pause); {
		if err := r.round(ctx); err != nil {
			r.log.WithError(err).Debug("cannot examine all stopped containers")
		} else if !slices.ContainsFunc(r.failed, r.retries.allows) {
			r.awaitChange(ctx)
			pause = firstPause
			continue
		}

		pause = min(2*pause, longestPause)
		if r.engine.Booting(ctx) { // Find the failed containers as soon as the engine responds.
			pause = firstPause
		}
	}

	return nil
}

// awaitChange waits until another scan is due. Meanwhile, it checks whether the user has started or removed a reported
// container. It inspects only the failed containers for that, because a host can have thousands of stopped containers.
func (r *Restarter) awaitChange(ctx context.Context) {
	idle := time.After(idlePause)

	for !slices.ContainsFunc(r.failed, r.retries.allows) {
		var recheck <-chan time.Time
		if len(r.Problems()) > 0 {
			recheck = time.After(longestPause / 2)
		}

		select {
		case <-r.wake:
			return
		case <-idle:
			return
		case <-ctx.Done():
			return
		case <-recheck:
		}

		var ids []string
		for _, c := range r.failed {
			ids = append(ids, c.ID)
		}

		if err := r.inspect(ctx, ids); err != nil {
			r.log.WithError(err).Debug("cannot examine all failed containers")
		}
	}
}

// round tries to start each waiting container once. An error does not affect the other containers.
func (r *Restarter) round(ctx context.Context) error {
	errs := []error{r.scan(ctx)}

	for _, sidecars := range []bool{false, true} {
		for _, c := range slices.Clone(r.failed) {
			isSidecar := c.NetworkContainer != ""
			if isSidecar == sidecars && r.retries.allows(c) && !r.waitsForOwner(c) {
				errs = append(errs, r.start(ctx, c.ID))
			}
		}
	}

	return errors.Join(errs...)
}

// scan finds the failed containers among all stopped containers.
func (r *Restarter) scan(ctx context.Context) error {
	ids, err := r.engine.Stopped(ctx)
	if err != nil {
		return err
	}

	return r.inspect(ctx, ids)
}

// inspect replaces the failed containers with those among ids and the stored retries. A container that cannot be inspected
// keeps its previous state.
func (r *Restarter) inspect(ctx context.Context, ids []string) error {
	ids = slices.AppendSeq(ids, maps.Keys(r.retries))
	slices.Sort(ids)

	var failed []engine.FailedContainer
	var errs []error
	unknown := retries{}

	for _, id := range slices.Compact(ids) {
		c, err := r.engine.Failure(ctx, id)
		if c != nil && r.isRelevant(*c) {
			failed = append(failed, *c)
		}
		if err == nil {
			continue
		}

		errs = append(errs, err)
		if i := slices.IndexFunc(r.failed, hasID(id)); i >= 0 {
			failed = append(failed, r.failed[i])
		} else if stored, exists := r.retries[id]; exists {
			unknown[id] = stored
		}
	}

	next := r.retries.update(failed)
	maps.Copy(next, unknown)
	r.set(failed, next)

	return errors.Join(errs...)
}

// isRelevant reports whether a container may depend on a network of isthmus.
func (r *Restarter) isRelevant(c engine.FailedContainer) bool {
	_, wasRetried := r.retries[c.ID]
	return wasRetried || c.Disconnected || c.NetworkContainer != "" || slices.ContainsFunc(c.Networks, r.ours)
}

func hasID(id string) func(engine.FailedContainer) bool {
	return func(c engine.FailedContainer) bool { return c.ID == id }
}

func (r *Restarter) set(failed []engine.FailedContainer, next retries) {
	if !maps.Equal(next, r.retries) {
		if err := next.save(r.db); err != nil {
			r.log.WithError(err).Warn("cannot store which containers are waiting to start")
		}
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	r.failed = failed
	r.retries = next
}

// start starts one container, unless the user has changed the container since the scan.
func (r *Restarter) start(ctx context.Context, id string) error {
	c, err := r.engine.Failure(ctx, id)
	if c == nil || !r.retries.allows(*c) {
		return err
	}

	r.setStarting(*c)
	err = r.engine.Start(ctx, id)
	r.setStarting(engine.FailedContainer{})

	log := r.log.WithField("container", c.Name)
	failed := slices.DeleteFunc(slices.Clone(r.failed), hasID(id))
	next := maps.Clone(r.retries)

	switch refusal, refused := errors.AsType[*engine.Error](err); {
	case err == nil:
		log.Info("started a container whose previous start had failed")
		delete(next, id)
	case !refused || ctx.Err() != nil || isTemporary(refusal.Message):
		return nil
	default:
		log.WithError(err).Warn("failed to start a container")
		c.Error = refusal.Message
		failed = append(failed, *c)
		next[id] = retry{Started: next[id].Started, Abandoned: true}
	}

	r.set(failed, next)

	return nil
}

// interruptedCall matches the temporary errors that have no Marker.
var interruptedCall = regexp.MustCompile(strings.Join([]string{
	`Post "\S+(Driver\.\w+|Plugin\.Activate)": `,  // The plugin stopped, or Docker stopped waiting for it.
	`failed to add interface is-.*Link not found`, // The interface disappeared after Join.
}, "|"))

func isTemporary(text string) bool {
	return strings.Contains(text, Marker) || interruptedCall.MatchString(text) || pluginUnavailable.MatchString(text)
}

func (r *Restarter) setStarting(c engine.FailedContainer) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.starting = c
	r.unclaimed = slices.Clone(c.Networks)
}
