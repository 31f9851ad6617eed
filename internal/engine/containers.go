package engine

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"reflect"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/notify"
)

const (
	renewal    = 5 * time.Minute        // after which the engine ends a stream of events, and the next one begins
	grace      = 10 * time.Second       // after which a stream that did not end counts as dead
	reconnect  = 500 * time.Millisecond // between a stream that failed and the next one
	listTime   = 30 * time.Second       // of a listing
	settle     = 50 * time.Millisecond  // between an event and the inspection, which covers what else happens meanwhile
	inspectors = 8                      // inspections at a time, those apart that are slow
	slow       = time.Second            // after which nothing waits for an inspection
	patience   = time.Minute            // after which an inspection is given up, and begun again
	retryMax   = 5 * time.Second        // between attempts to inspect a container
)

var (
	errNotListed    = errors.New("the container list has not been received from Docker yet")
	errNotInspected = errors.New("no response from Docker yet")
)

// Containers knows the endpoints of all running containers of an engine. Events say which containers changed, and only
// these are inspected. What is gone is removed without an inspection, which would wait: the engine holds the lock of a
// container while it starts it or takes its networks down.
type Containers struct {
	client  *Client
	log     logrus.FieldLogger
	renewal time.Duration
	changed notify.List
	slots   chan struct{}  // of inspections
	work    sync.WaitGroup // has the goroutines of a stream

	mu        sync.Mutex
	running   map[string]*container // by id
	endpoints map[string]Endpoint   // of those that run
	outdated  bool                  // endpoints is older than running
	err       error                 // why running may be incomplete
}

type container struct {
	id        string
	endpoints []Endpoint
	stale     bool  // something happened since the last inspection began
	busy      bool  // a goroutine inspects it until it is not stale
	err       error // why endpoints may be out of date
}

// NewContainers returns an empty list, which Run fills.
func NewContainers(client *Client, log logrus.FieldLogger) *Containers {
	return &Containers{client: client, log: log, renewal: renewal, slots: make(chan struct{}, inspectors), err: errNotListed}
}

// Endpoints returns the endpoints of all running containers by id, not to be changed. While the engine is away, and
// until it has told of all containers again, they are as they were before.
func (c *Containers) Endpoints() map[string]Endpoint {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.collect()
	return c.endpoints
}

// collect brings endpoints up to date, under the lock, unless running may be incomplete.
func (c *Containers) collect() {
	if !c.outdated || c.err != nil {
		return
	}
	c.endpoints = make(map[string]Endpoint, len(c.endpoints))
	for _, ctr := range c.running {
		for _, ep := range ctr.endpoints {
			c.endpoints[ep.ID] = ep
		}
	}
	c.outdated = false
}

// Subscribe returns a channel that receives a value after Endpoints or Err changed.
func (c *Containers) Subscribe() <-chan struct{} { return c.changed.Subscribe() }

// Err says why Endpoints may be out of date. It is nil while they are current.
func (c *Containers) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err != nil {
		return c.err
	}
	for _, ctr := range c.running {
		if ctr.err != nil {
			return fmt.Errorf("inspect container %s: %w", short(ctr.id), ctr.err)
		}
	}
	return nil
}

// Run keeps the list until ctx ends. An engine may be off, restart or answer late meanwhile.
func (c *Containers) Run(ctx context.Context) error {
	for all := true; c.client.presence.await(ctx); {
		err := c.follow(ctx, all)
		if all = err != nil; all && ctx.Err() == nil {
			c.lost(err)
			notify.Wait(ctx, nil, reconnect)
		}
	}
	return nil
}

// follow lists the containers, inspects all or only those it did not know, and then does what the events say. It
// returns nil if the stream of events ended when the engine was asked to end it. Nothing else would tell a stream with
// nobody at its other end from a quiet engine.
func (c *Containers) follow(ctx context.Context, all bool) error {
	until := time.Now().Add(c.renewal)
	ctx, cancel := context.WithDeadline(ctx, until.Add(grace))
	defer c.work.Wait()
	defer cancel()
	stream, err := c.client.events(ctx, containerEvents, until)
	if err != nil {
		return fmt.Errorf("subscribe to Docker events: %w", err)
	}
	defer stream.Close()
	listed := time.Now()
	if err := c.list(ctx, all); err != nil {
		return fmt.Errorf("list containers: %w", err)
	}
	for events := json.NewDecoder(stream); ; {
		var e event
		if err := events.Decode(&e); err == io.EOF && time.Until(until) < settle { // two processes, two clocks
			return nil
		} else if err != nil {
			return fmt.Errorf("read Docker events: %w", err)
		}
		c.apply(ctx, e, e.TimeNano < listed.UnixNano())
	}
}

// lost notes that the engine tells no news.
func (c *Containers) lost(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err == nil || c.err == errNotListed {
		c.log.WithError(err).Warn("cannot get container updates from Docker; retrying")
	}
	if c.err == nil || c.err.Error() != err.Error() {
		c.changed.Notify()
	}
	c.collect() // the last that is known, whether or not somebody asked in time
	c.err = err
}

// list learns which containers run, paused ones included.
func (c *Containers) list(ctx context.Context, all bool) error {
	var listed []struct {
		ID string `json:"Id"`
	}
	limited, cancel := context.WithTimeout(ctx, listTime)
	defer cancel()
	if err := c.client.exchange(limited, http.MethodGet, "/containers/json", nil, nil, &listed); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	before := c.running
	c.running = make(map[string]*container, len(listed))
	var inspected sync.WaitGroup
	for _, l := range listed {
		ctr := before[l.ID]
		if ctr == nil {
			ctr = &container{id: l.ID, stale: true}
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
	for id := range before {
		if c.running[id] == nil {
			c.touch()
		}
	}
	c.work.Go(func() {
		inspected.Wait()
		c.complete(ctx)
	})
	return nil
}

// complete notes that all containers of a listing are inspected, but for slow ones.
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
	c.touch()
}

// touch notes, under the lock, that there is another list.
func (c *Containers) touch() {
	c.outdated = true
	if c.err == nil {
		c.changed.Notify()
	}
}

// apply does, for one event, what is to do. What happened before the listing may have been followed by its contrary, so
// nothing is removed for it.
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
		ctr = &container{id: id}
		c.running[id] = ctr
	case ctr == nil: // its start will come
		return
	case e.Action == "die" && !old:
		delete(c.running, id)
		if len(ctr.endpoints) > 0 {
			c.touch()
		}
		return
	case e.Action == "disconnect" && !old:
		c.set(ctr, without(ctr.endpoints, e.Actor.ID))
		ctr.stale = ctr.busy
		return
	}
	c.inspectSoon(ctx, ctr, func() {})
}

// set stores, under the lock, what endpoints a container has.
func (c *Containers) set(ctr *container, endpoints []Endpoint) {
	if !reflect.DeepEqual(ctr.endpoints, endpoints) {
		ctr.endpoints = endpoints
		c.touch()
	}
}

// inspectSoon has a container inspected, under the lock. It calls answered once: when that is done, or takes long.
func (c *Containers) inspectSoon(ctx context.Context, ctr *container, answered func()) {
	ctr.stale = true
	if ctr.busy {
		answered()
		return
	}
	ctr.busy = true
	c.work.Go(func() { c.refresh(ctx, ctr, sync.OnceFunc(answered)) })
}

// refresh inspects a container until it succeeds and nothing happened meanwhile.
func (c *Containers) refresh(ctx context.Context, ctr *container, answered func()) {
	defer answered()
	for pause := settle; c.begin(ctx, ctr, pause); {
		free := sync.OnceFunc(func() { <-c.slots })
		late := time.AfterFunc(slow, func() {
			free()
			answered()
		})
		limited, cancel := context.WithTimeout(ctx, patience)
		endpoints, running, err := c.client.inspect(limited, ctr.id)
		cancel()
		late.Stop()
		free()
		if err != nil {
			c.failed(ctx, ctr, err)
			answered()
			pause = min(4*pause, retryMax)
		} else if c.finish(ctr, endpoints, running) {
			return
		} else {
			pause = settle
		}
	}
}

// begin waits for a slot to inspect a container. It returns false if there is no need any more.
func (c *Containers) begin(ctx context.Context, ctr *container, pause time.Duration) bool {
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

// finish stores what an inspection found. It returns false if something happened since that began, which the answer may
// not know.
func (c *Containers) finish(ctr *container, endpoints []Endpoint, running bool) bool {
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
		c.touch()
	}
	c.set(ctr, endpoints)
	return true
}

// failed notes that a container is to be inspected again.
func (c *Containers) failed(ctx context.Context, ctr *container, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	ctr.stale = true
	if ctx.Err() != nil || c.running[ctr.id] != ctr {
		return
	}
	if ctr.err == nil || ctr.err == errNotInspected {
		c.log.WithError(err).WithField("container", short(ctr.id)).Warn("cannot inspect a container; retrying")
		c.touch()
	}
	ctr.err = err
}
