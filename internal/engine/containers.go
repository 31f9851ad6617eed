package engine

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"reflect"
	"sync"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
)

const (
	streamLifetime = 5 * time.Minute        // after this time, the event stream ends and is reopened
	streamGrace    = 10 * time.Second       // a stream that stays open this much longer is considered dead
	reconnectDelay = 500 * time.Millisecond // delay before reopening a failed stream
	listTimeout    = 30 * time.Second       // timeout for listing containers
	inspectDelay   = 50 * time.Millisecond  // delay between an event and the inspection, to batch events
	maxInspections = 8                      // limit on concurrent inspections, not counting slow ones
	slowInspection = time.Second            // after this time, an inspection no longer blocks other work
	inspectTimeout = time.Minute            // after this time, an inspection is canceled and retried
	retryMax       = 5 * time.Second        // maximum delay between attempts to inspect a container
)

var (
	errNotListed    = errors.New("the container list has not been received from Docker yet")
	errNotInspected = errors.New("no response from Docker yet")
)

// Containers tracks the endpoints of all running containers. It watches engine events and inspects only the containers
// that have changed. Stopped containers and disconnected endpoints are removed without an inspection. An inspection
// would block, because the engine holds a container's lock while it starts the container or tears down its networks.
type Containers struct {
	client         *Client
	db             *bbolt.DB
	log            logrus.FieldLogger
	streamLifetime time.Duration
	changed        notify.List
	slots          chan struct{}  // semaphore that limits concurrent inspections
	unsaved        chan struct{}  // signals must be stored
	work           sync.WaitGroup // goroutines started for the current event stream

	mu        sync.Mutex
	running   map[string]*trackedContainer // keyed by container ID
	signals   map[string]signals           // keyed by container ID
	endpoints map[string]Endpoint          // endpoints of the running containers
	outdated  bool                         // endpoints must be rebuilt from running
	err       error                        // why running may be incomplete
}

type trackedContainer struct {
	id        string
	endpoints []Endpoint
	stale     bool  // an event arrived after the last inspection started
	busy      bool  // a goroutine is inspecting the container until it is no longer stale
	err       error // why endpoints may be out of date
}

// NewContainers returns an empty Containers. Call Run to populate it.
func NewContainers(client *Client, db *bbolt.DB, log logrus.FieldLogger) *Containers {
	return &Containers{
		client:         client,
		db:             db,
		log:            log,
		streamLifetime: streamLifetime,
		slots:          make(chan struct{}, maxInspections),
		unsaved:        make(chan struct{}, 1),
		signals:        map[string]signals{},
		err:            errNotListed,
	}
}

// Endpoints returns the endpoints of all running containers, keyed by endpoint ID. The caller must not modify the
// result. While the engine is unreachable, and until all containers have been listed again, Endpoints returns the last
// known state.
func (c *Containers) Endpoints() map[string]Endpoint {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.collect()
	return c.endpoints
}

// collect rebuilds c.endpoints, unless c.running may be incomplete. The caller must hold c.mu.
func (c *Containers) collect() {
	if !c.outdated || c.err != nil {
		return
	}
	c.endpoints = make(map[string]Endpoint, len(c.endpoints))
	var guests []Endpoint
	for _, ctr := range c.running {
		for _, ep := range ctr.endpoints {
			ep.Signals = c.signals[ctr.id].since(ep.Started)
			if ep.owner != "" {
				guests = append(guests, ep)
			} else {
				c.endpoints[ep.ID] = ep
			}
		}
	}
	addGuests(c.endpoints, guests)
	c.outdated = false
}

// Subscribe returns a channel that is signaled when the result of Endpoints or Err changes.
func (c *Containers) Subscribe() <-chan struct{} { return c.changed.Subscribe() }

// Err returns the reason why Endpoints may be out of date, or nil if it is current.
func (c *Containers) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err != nil {
		return c.err
	}
	for _, ctr := range c.running {
		if ctr.err != nil {
			return fmt.Errorf("inspect container %s: %w", cluster.ShortID(ctr.id), ctr.err)
		}
	}
	return nil
}

// Run keeps the endpoints up to date until ctx is canceled. It tolerates an engine that is stopped, restarting or slow.
func (c *Containers) Run(ctx context.Context) error {
	if err := c.loadSignals(); err != nil {
		c.log.WithError(err).Warn("cannot read which containers were stopping before the restart")
	}

	var saving sync.WaitGroup
	defer saving.Wait()
	saving.Go(func() { c.keepSignalsSaved(ctx) })

	for all := true; c.client.detector.await(ctx); {
		err := c.follow(ctx, all)
		if all = err != nil; all && ctx.Err() == nil {
			c.streamFailed(err)
			notify.Wait(ctx, nil, reconnectDelay)
		}
	}
	return nil
}

// follow lists the containers and then processes events. It inspects all listed containers if all is true, and only new
// ones otherwise. It returns nil when the event stream has reached its end time.
func (c *Containers) follow(ctx context.Context, all bool) error {
	defer c.work.Wait()

	since := time.Now().Add(-eventOverlap)
	if all {
		since = time.Unix(1, 0) // Only the engine's buffered events show the signals that were sent in the meantime.
	}

	var listed time.Time

	return c.client.stream(ctx, containerEvents, since, c.streamLifetime, func(ctx context.Context, e event) error {
		if !listed.IsZero() {
			c.apply(ctx, e, e.TimeNano < listed.UnixNano())
			return nil
		}

		listed = time.Now()
		if err := c.list(ctx, all); err != nil {
			return fmt.Errorf("list containers: %w", err)
		}

		return nil
	})
}

// streamFailed records that updates from the engine have stopped.
func (c *Containers) streamFailed(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err == nil || c.err == errNotListed {
		c.log.WithError(err).Warn("cannot get container updates from Docker; retrying")
	}
	if c.err == nil || c.err.Error() != err.Error() {
		c.changed.Notify()
	}
	c.collect() // preserve the last known state, even if Endpoints was not called in time
	c.err = err
}

// list fetches the running containers, including paused ones, and schedules their inspection.
func (c *Containers) list(ctx context.Context, all bool) error {
	var listed []struct {
		ID string `json:"Id"`
	}
	limited, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	if err := c.client.do(limited, http.MethodGet, "/containers/json", nil, nil, &listed); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	before := c.running
	c.running = make(map[string]*trackedContainer, len(listed))
	var inspected sync.WaitGroup
	for _, l := range listed {
		ctr := before[l.ID]
		if ctr == nil {
			ctr = &trackedContainer{id: l.ID, stale: true}
		}
		c.running[l.ID] = ctr
		if all {
			ctr.err = errNotInspected
		}
		if all || ctr.stale {
			inspected.Add(1)
			c.inspectSoon(ctx, ctr, inspected.Done)
		}
	}
	c.dropOldSignals()
	for id := range before {
		if c.running[id] == nil {
			c.markChanged()
		}
	}
	c.work.Go(func() {
		inspected.Wait()
		c.complete(ctx)
	})
	return nil
}

// complete records that all listed containers have been inspected, except for slow inspections.
func (c *Containers) complete(ctx context.Context) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err == nil || ctx.Err() != nil {
		return
	}
	if c.err != errNotListed {
		c.log.Info("receiving container updates from Docker again")
	}
	c.err = nil
	c.markChanged()
}

// markChanged records that the endpoints have changed. The caller must hold c.mu.
func (c *Containers) markChanged() {
	c.outdated = true
	if c.err == nil {
		c.changed.Notify()
	}
}

// apply processes one event. old is true if the event predates the container listing. Such an event never removes
// anything, because a later event may have reversed it.
func (c *Containers) apply(ctx context.Context, e event, old bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	id := e.Actor.ID
	if e.Type == "network" {
		id = e.Actor.Attributes.Container
	}
	ctr := c.running[id]
	switch {
	case e.Action == "start" && ctr == nil:
		ctr = &trackedContainer{id: id}
		c.running[id] = ctr
	case ctr == nil: // the container's start event will follow
		return
	case e.Action == "kill":
		c.signaled(id, e)
		return
	case e.Action == "die" && !old:
		delete(c.signals, id)
		delete(c.running, id)
		if len(ctr.endpoints) > 0 {
			c.markChanged()
		}
		return
	case e.Action == "disconnect" && !old:
		c.set(ctr, without(ctr.endpoints, e.Actor.ID))
		ctr.stale = ctr.busy

		// Another network may now publish the ports.
		if hasPorts := len(ctr.endpoints) > 0 && ctr.endpoints[0].Publication.IsRequested; !hasPorts {
			return
		}
	}
	c.inspectSoon(ctx, ctr, func() {})
}

// set stores the endpoints of a container. The caller must hold c.mu.
func (c *Containers) set(ctr *trackedContainer, endpoints []Endpoint) {
	if !reflect.DeepEqual(ctr.endpoints, endpoints) {
		ctr.endpoints = endpoints
		c.markChanged()
	}
}

// inspectSoon schedules the inspection of a container. It calls done once, when the inspection has finished or has
// become slow. The caller must hold c.mu.
func (c *Containers) inspectSoon(ctx context.Context, ctr *trackedContainer, done func()) {
	ctr.stale = true
	if ctr.busy {
		done()
		return
	}
	ctr.busy = true
	c.work.Go(func() { c.refresh(ctx, ctr, sync.OnceFunc(done)) })
}

// refresh inspects a container repeatedly until an inspection succeeds without a concurrent event.
func (c *Containers) refresh(ctx context.Context, ctr *trackedContainer, done func()) {
	defer done()
	for pause := inspectDelay; c.begin(ctx, ctr, pause); {
		free := sync.OnceFunc(func() { <-c.slots })
		late := time.AfterFunc(slowInspection, func() {
			free()
			done()
		})
		limited, cancel := context.WithTimeout(ctx, inspectTimeout)
		endpoints, running, err := c.client.inspect(limited, ctr.id)
		cancel()
		late.Stop()
		free()
		if err != nil {
			c.failed(ctx, ctr, err)
			done()
			pause = min(4*pause, retryMax)
		} else if c.finish(ctr, endpoints, running) {
			return
		} else {
			pause = inspectDelay
		}
	}
}

// begin waits for pause and then for a free inspection slot. It returns false if the inspection is no longer needed.
func (c *Containers) begin(ctx context.Context, ctr *trackedContainer, pause time.Duration) bool {
	ready := notify.Wait(ctx, nil, pause)
	if ready {
		select {
		case c.slots <- struct{}{}:
		case <-ctx.Done():
			ready = false
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if ready && c.running[ctr.id] == ctr {
		ctr.stale = false
		return true
	}
	if ready {
		<-c.slots
	}
	ctr.busy = false
	return false
}

// finish stores the result of an inspection. It returns false if an event arrived during the inspection, because the
// result may not reflect that event.
func (c *Containers) finish(ctr *trackedContainer, endpoints []Endpoint, running bool) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if ctr.stale {
		return false
	}
	ctr.busy = false
	if c.running[ctr.id] != ctr {
		return true
	}
	if !running {
		delete(c.running, ctr.id)
	}
	if ctr.err != nil {
		ctr.err = nil
		c.markChanged()
	}
	c.set(ctr, endpoints)
	return true
}

// failed records an inspection error and marks the container for another inspection.
func (c *Containers) failed(ctx context.Context, ctr *trackedContainer, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	ctr.stale = true
	if ctx.Err() != nil || c.running[ctr.id] != ctr {
		return
	}
	if ctr.err == nil || ctr.err == errNotInspected {
		c.log.WithError(err).WithField("container", cluster.ShortID(ctr.id)).Warn("cannot inspect a container; retrying")
		c.markChanged()
	}
	ctr.err = err
}
