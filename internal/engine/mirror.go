package engine

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"reflect"
	"strings"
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
	errNotListed    = errors.New("the lists of containers and networks have not been received from Docker yet")
	errNotInspected = errors.New("no response from Docker yet")
)

// Mirror is the plugin's view of the engine. It follows one event stream, lists everything again whenever it renews that stream,
// and otherwise inspects only the containers that have changed. The endpoints of stopped or disconnected containers are removed
// without an inspection, which would block: the engine holds a container's lock while it starts the container or tears down
// its networks.
type Mirror struct {
	client         *Client
	db             *bbolt.DB
	log            logrus.FieldLogger
	changed        notify.List
	networksListed notify.List
	staleNetworks  chan struct{}  // the networks must be listed again
	staleVolumes   chan struct{}  // the volumes must be listed again
	slots          chan struct{}  // semaphore that limits concurrent inspections
	unsaved        chan struct{}  // signals must be stored
	work           sync.WaitGroup // goroutines started for the current event stream

	mu        sync.Mutex
	running   map[string]*trackedContainer // keyed by container ID; also has the stopped containers that await an inspection
	signals   map[string]signals           // keyed by container ID
	endpoints map[string]Endpoint          // endpoints of the running containers
	outdated  bool                         // endpoints must be rebuilt from running
	err       error                        // why running may be incomplete

	// The sources of the View.
	containers     map[string]Container // by ID
	networks       map[string]Network   // by ID; replaced, but never modified
	networksErr    error                // why networks may be outdated
	volumes        map[string]bool      // by name; nil while unknown
	volumeEvents   map[string]bool      // whether a volume exists, according to the events during the outstanding list; otherwise nil
	view           View
	isViewOutdated bool
}

type trackedContainer struct {
	id        string
	endpoints []Endpoint
	isStopped bool  // the inspection is only needed for the View
	stale     bool  // an event arrived after the last inspection started
	busy      bool  // a goroutine is inspecting the container until it is no longer stale
	err       error // why endpoints may be out of date
}

// NewMirror returns an empty Mirror. Call Run to populate it.
func NewMirror(client *Client, db *bbolt.DB, log logrus.FieldLogger) *Mirror {
	return &Mirror{
		client:        client,
		db:            db,
		log:           log,
		slots:         make(chan struct{}, maxInspections),
		unsaved:       make(chan struct{}, 1),
		staleNetworks: make(chan struct{}, 1),
		staleVolumes:  make(chan struct{}, 1),
		signals:       map[string]signals{},
		err:           errNotListed,
	}
}

// Endpoints returns the endpoints of all running containers, keyed by endpoint ID. The caller must not modify the
// result. While the engine is unreachable, and until all containers have been listed again, Endpoints returns the last
// known state.
func (m *Mirror) Endpoints() map[string]Endpoint {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.collect()
	return m.endpoints
}

// collect rebuilds m.endpoints, unless m.running may be incomplete. The caller must hold m.mu.
func (m *Mirror) collect() {
	if !m.outdated || m.err != nil {
		return
	}
	m.endpoints = make(map[string]Endpoint, len(m.endpoints))
	var guests []Endpoint
	for _, ctr := range m.running {
		for _, ep := range ctr.endpoints {
			ep.Signals = m.signals[ctr.id].since(ep.Started)
			if ep.owner != "" {
				guests = append(guests, ep)
			} else {
				m.endpoints[ep.ID] = ep
			}
		}
	}
	addGuests(m.endpoints, guests)
	m.outdated = false
}

// Subscribe returns a channel that is signaled when the result of Endpoints, View or Err changes.
func (m *Mirror) Subscribe() <-chan struct{} { return m.changed.Subscribe() }

// Err returns the reason why Endpoints may be out of date, or nil if it is current.
func (m *Mirror) Err() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.err != nil {
		return m.err
	}
	for _, ctr := range m.running {
		if ctr.err != nil {
			return fmt.Errorf("inspect container %s: %w", cluster.ShortID(ctr.id), ctr.err)
		}
	}
	return nil
}

// Run keeps the mirror up to date until ctx is canceled. It tolerates an engine that is stopped, restarting or slow.
func (m *Mirror) Run(ctx context.Context) error {
	if err := m.loadSignals(); err != nil {
		m.log.WithError(err).Warn("cannot read which containers were stopping before the restart")
	}

	var saving sync.WaitGroup
	defer saving.Wait()
	saving.Go(func() { m.keepSignalsSaved(ctx) })

	for all := true; m.client.detector.await(ctx); {
		err := m.follow(ctx, all)
		if all = err != nil; all && ctx.Err() == nil {
			m.streamFailed(err)
			notify.Wait(ctx, nil, reconnectDelay)
		}
	}
	return nil
}

// follow lists all objects and then processes events. It inspects all running containers if all is true, and only new
// ones otherwise.
//
// follow returns nil if the engine closes the stream after its lifetime. Requesting an end time is the only way to
// distinguish a dead connection from an idle engine.
func (m *Mirror) follow(ctx context.Context, all bool) error {
	defer m.work.Wait()

	since, until := time.Now().Add(-eventOverlap), time.Now().Add(streamLifetime)
	if all {
		since = time.Unix(1, 0) // Only the engine's buffered events show the signals that were sent in the meantime.
	}

	ctx, cancel := context.WithDeadline(ctx, until.Add(streamGrace))
	defer cancel()

	body, err := m.client.events(ctx, since, until)
	if err != nil {
		return fmt.Errorf("subscribe to Docker events: %w", err)
	}
	defer body.Close()

	listed := time.Now()
	if err := m.list(ctx, all); err != nil {
		return fmt.Errorf("list containers: %w", err)
	}

	for events := json.NewDecoder(body); ; {
		var e event

		err := events.Decode(&e)
		if err == io.EOF && time.Until(until) < inspectDelay { // The clocks of the two processes may differ slightly.
			return nil
		}
		if err != nil {
			return fmt.Errorf("read Docker events: %w", err)
		}

		m.apply(ctx, e, e.TimeNano < listed.UnixNano())
	}
}

// streamFailed records that updates from the engine have stopped.
func (m *Mirror) streamFailed(err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.err == nil || m.err == errNotListed {
		m.log.WithError(err).Warn("cannot get container updates from Docker; retrying")
	}
	if m.err == nil || m.err.Error() != err.Error() {
		m.changed.Notify()
	}
	m.collect() // preserve the last known state, even if Endpoints was not called in time
	m.err = err
}

// list fetches all containers, and schedules the inspection of those that run or are paused.
func (m *Mirror) list(ctx context.Context, all bool) error {
	var listed []containerSummary
	limited, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	if err := m.client.do(limited, http.MethodGet, "/containers/json", url.Values{"all": {"1"}}, nil, &listed); err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	before, described := m.running, m.containers
	m.containers = make(map[string]Container, len(listed))
	m.running = make(map[string]*trackedContainer, len(listed))
	var inspections sync.WaitGroup
	for _, l := range listed {
		c := l.container()
		c.Options = described[l.ID].Options
		m.containers[l.ID] = c

		if !l.isRunning() {
			m.describe(ctx, l.ID, 0)
			continue
		}

		ctr := before[l.ID]
		if ctr == nil {
			ctr = &trackedContainer{id: l.ID, stale: true}
		}
		m.running[l.ID], ctr.isStopped = ctr, false
		if all {
			ctr.err = errNotInspected
		}
		if all || ctr.stale {
			inspections.Add(1)
			m.inspectSoon(ctx, ctr, inspections.Done)
		}
	}
	m.dropOldSignals()
	for id := range before {
		if m.running[id] == nil {
			m.markChanged()
		}
	}
	m.work.Go(func() {
		inspections.Wait()
		m.complete(ctx)
	})

	if all {
		m.volumes, m.networksErr = nil, errNotListed
	}
	m.work.Go(func() { m.keepListed(ctx, m.staleNetworks, m.listNetworks) })
	m.work.Go(func() { m.keepListed(ctx, m.staleVolumes, m.listVolumes) })
	m.markViewChanged()

	return nil
}

// complete records that all listed containers have been inspected, except for slow inspections.
func (m *Mirror) complete(ctx context.Context) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.err == nil || ctx.Err() != nil {
		return
	}
	if m.err != errNotListed {
		m.log.Info("receiving container updates from Docker again")
	}
	m.err = nil
	m.markChanged()
}

// markChanged records that the endpoints have changed. The caller must hold m.mu.
func (m *Mirror) markChanged() {
	m.outdated = true
	if m.err == nil {
		m.changed.Notify()
	}
}

// apply processes one event. old is true if the event predates the container listing. Such an event never removes
// anything, because a later event may have reversed it.
func (m *Mirror) apply(ctx context.Context, e event, old bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if e.Action == "create" || e.Action == "destroy" || e.Action == "prune" {
		if !old {
			m.applyLifecycle(ctx, e)
		}
		return
	}

	id := e.Actor.ID
	if e.Type == "network" {
		id = e.Actor.Attributes["container"]
	}
	ctr := m.running[id]
	switch {
	case e.Action == "start":
		ctr = cmp.Or(ctr, &trackedContainer{id: id})
		m.running[id], ctr.isStopped = ctr, false
		if _, isKnown := m.containers[id]; !isKnown && !old { // The engine drops events for a slow reader.
			m.containers[id] = Container{}
		}
	case e.Action == "rename" && ctr == nil && !old:
		c := m.containers[id]
		c.Name = strings.TrimPrefix(e.Actor.Attributes["name"], "/")
		m.update(id, c)
		return
	case ctr == nil: // the container's start event will follow
		return
	case e.Action == "kill":
		m.signaled(id, e)
		return
	case e.Action == "die" && !old:
		delete(m.signals, id)
		delete(m.running, id)
		m.update(id, m.containers[id].disconnected(""))
		m.describe(ctx, id, createDelay)
		if len(ctr.endpoints) > 0 {
			m.markChanged()
		}
		return
	case e.Action == "disconnect" && !old:
		m.set(ctr, without(ctr.endpoints, e.Actor.ID))
		m.update(id, m.containers[id].disconnected(e.Actor.ID))
		ctr.stale = ctr.busy

		// Another network may now publish the ports.
		if hasPorts := len(ctr.endpoints) > 0 && ctr.endpoints[0].Publication.IsRequested; !hasPorts {
			return
		}
	}
	m.inspectSoon(ctx, ctr, func() {})
}

// set stores the endpoints of a container. The caller must hold m.mu.
func (m *Mirror) set(ctr *trackedContainer, endpoints []Endpoint) {
	if !reflect.DeepEqual(ctr.endpoints, endpoints) {
		ctr.endpoints = endpoints
		m.markChanged()
	}
}

// inspectSoon schedules the inspection of a container. It calls done once, when the inspection has finished or has
// become slow. The caller must hold m.mu.
func (m *Mirror) inspectSoon(ctx context.Context, ctr *trackedContainer, done func()) {
	ctr.stale = true
	if ctr.busy {
		done()
		return
	}
	ctr.busy = true
	m.work.Go(func() { m.refresh(ctx, ctr, sync.OnceFunc(done)) })
}

// refresh inspects a container repeatedly until an inspection succeeds without a concurrent event.
func (m *Mirror) refresh(ctx context.Context, ctr *trackedContainer, done func()) {
	defer done()
	for pause := inspectDelay; m.begin(ctx, ctr, pause); {
		free := sync.OnceFunc(func() { <-m.slots })
		late := time.AfterFunc(slowInspection, func() {
			free()
			done()
		})
		limited, cancel := context.WithTimeout(ctx, inspectTimeout)
		found, err := m.client.inspect(limited, ctr.id)
		cancel()
		late.Stop()
		free()
		if err != nil {
			m.failed(ctx, ctr, err)
			done()
			pause = min(4*pause, retryMax)
		} else if m.finish(ctr, found) {
			return
		} else {
			pause = inspectDelay
		}
	}
}

// begin waits for pause and then for a free inspection slot. It returns false if the inspection is no longer needed.
func (m *Mirror) begin(ctx context.Context, ctr *trackedContainer, pause time.Duration) bool {
	ready := notify.Wait(ctx, nil, pause)
	if ready {
		select {
		case m.slots <- struct{}{}:
		case <-ctx.Done():
			ready = false
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if ready && m.running[ctr.id] == ctr {
		ctr.stale = false
		return true
	}
	if ready {
		<-m.slots
	}
	ctr.busy = false
	return false
}

// finish stores the result of an inspection. It returns false if an event arrived during the inspection, because the
// result may not reflect that event.
func (m *Mirror) finish(ctr *trackedContainer, found inspected) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if ctr.stale {
		return false
	}
	ctr.busy = false
	if m.running[ctr.id] != ctr {
		return true
	}
	if found.container.isDescribed() {
		m.update(ctr.id, found.container)
	}
	if !found.isRunning {
		delete(m.running, ctr.id)
	}
	if ctr.err != nil {
		ctr.err = nil
		m.markChanged()
	}
	m.set(ctr, found.endpoints)
	return true
}

// failed records an inspection error and marks the container for another inspection.
func (m *Mirror) failed(ctx context.Context, ctr *trackedContainer, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	ctr.stale = true
	if ctx.Err() != nil || m.running[ctr.id] != ctr || ctr.isStopped {
		return
	}
	if ctr.err == nil || ctr.err == errNotInspected {
		m.log.WithError(err).WithField("container", cluster.ShortID(ctr.id)).Warn("cannot inspect a container; retrying")
		m.markChanged()
	}
	ctr.err = err
}
