// Package balancer keeps the nftables table of package vip in the network namespaces of containers.
//
// The tables belong to the namespaces, so service addresses work with the last known backends while the plugin is stopped.
package balancer

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/sandbox"
	"github.com/isthmus-net/isthmus/internal/vip"
)

const (
	maxConcurrentWrites = 4 // each write occupies a thread

	// scanDelay is the time between a write and the deletion of stale flows. It lets the tables of other clients be written
	// first, and handshakes complete. It is shorter than the second after which TCP retransmits a SYN.
	scanDelay = 300 * time.Millisecond
)

// Balancer maintains the tables of all local clients, with one goroutine per client. It is safe for concurrent use.
type Balancer struct {
	dir    string // see sandbox.Open
	log    logrus.FieldLogger
	resync time.Duration

	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup
	writes  chan struct{} // semaphore
	scans   chan struct{} // A scan reads the conntrack table of the whole machine, so only one runs at a time.

	mu         sync.Mutex
	clients    map[string]*client // by sandbox path
	isComplete bool
}

// client is a sandbox in a network with service addresses.
type client struct {
	path string
	wake chan struct{}

	// These fields are guarded by Balancer.mu.
	want     vip.Table
	retained vip.Table
	err      error

	mu    sync.Mutex
	table table
}

// New returns a Balancer for the sandboxes in dir. The caller must close it.
func New(dir string, log logrus.FieldLogger) *Balancer {
	b := &Balancer{
		dir:     dir,
		log:     log,
		resync:  nftconn.ResyncInterval,
		writes:  make(chan struct{}, maxConcurrentWrites),
		scans:   make(chan struct{}, 1),
		clients: map[string]*client{},
	}
	b.ctx, b.cancel = context.WithCancel(context.Background())

	return b
}

// Close stops all updates, and leaves the tables in place.
func (b *Balancer) Close() {
	b.mu.Lock()
	b.cancel()
	b.mu.Unlock()

	b.running.Wait()
}

// Apply sets the desired tables by sandbox path, and returns without waiting. Until the backends are complete, each service
// keeps the backends that an earlier process has written. The retained backends get no new connections, but keep their flows.
func (b *Balancer) Apply(want, retained map[string]vip.Table, isComplete bool) {
	b.mu.Lock()
	defer b.mu.Unlock()

	for path, t := range want {
		if b.clients[path] == nil && b.ctx.Err() == nil {
			c := &client{path: path, want: t, wake: make(chan struct{}, 1), table: newTable(path, b.dir)}
			b.clients[path] = c
			b.running.Go(func() { b.maintain(c) })
		}
	}

	for path, c := range b.clients {
		isSame := maps.EqualFunc(c.want, want[path], slices.Equal) && maps.EqualFunc(c.retained, retained[path], slices.Equal)

		if isComplete != b.isComplete || !isSame {
			c.want = want[path]
			c.retained = retained[path]
			notify.Send(c.wake)
		}
	}

	b.isComplete = isComplete
}

// Sync writes the table of a sandbox, and waits until the write ends or ctx is done.
func (b *Balancer) Sync(ctx context.Context, path string) error {
	b.mu.Lock()
	c := b.clients[path]
	b.mu.Unlock()

	if c == nil {
		return nil
	}

	written := make(chan error, 1)
	go func() { written <- b.write(c) }()

	select {
	case err := <-written:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Errors returns the reasons why tables are outdated, by sandbox path.
func (b *Balancer) Errors() map[string]error {
	b.mu.Lock()
	defer b.mu.Unlock()

	out := map[string]error{}
	for path, c := range b.clients {
		if c.err != nil {
			out[path] = c.err
		}
	}

	return out
}

// maintain updates the table of a client until the client needs no table.
func (b *Balancer) maintain(c *client) {
	for start := time.Now(); b.ctx.Err() == nil; {
		err := b.write(c)
		if err == nil {
			err = b.scan(c)
		}

		pause := b.resync
		if age := time.Since(start); errors.Is(err, sandbox.ErrNone) && age < sandboxTimeout {
			pause = max(2*time.Millisecond, age/100)
			err = nil
		}

		if isDone := b.record(c, err); isDone {
			return
		}

		notify.Wait(b.ctx, c.wake, pause)
	}
}

// sandboxTimeout is how long a new sandbox may be missing. Engines before 28 create it after Join.
const sandboxTimeout = time.Minute

func (b *Balancer) write(c *client) error {
	c.mu.Lock()
	defer c.mu.Unlock()

	b.writes <- struct{}{}
	defer func() { <-b.writes }()

	b.mu.Lock()
	want := c.want
	retained := c.retained
	isComplete := b.isComplete
	b.mu.Unlock()

	c.table.retain(retained)

	return c.table.write(want, isComplete)
}

// scan deletes the flows that the last writes have made stale. It writes further changes while it waits for its turn.
func (b *Balancer) scan(c *client) error {
	c.mu.Lock()
	isNeeded := len(c.table.stale) > 0
	c.mu.Unlock()

	if !isNeeded {
		return nil
	}

	var turn chan struct{}
	for delay := time.After(scanDelay); ; {
		select {
		case <-b.ctx.Done():
			return nil
		case <-c.wake:
			if err := b.write(c); err != nil {
				return err
			}
		case <-delay:
			turn = b.scans
		case turn <- struct{}{}:
			c.mu.Lock()
			err := c.table.deleteStaleFlows()
			c.mu.Unlock()
			<-b.scans

			return err
		}
	}
}

// record stores the result of an update, and forgets a client whose table has been removed.
func (b *Balancer) record(c *client, err error) (isDone bool) {
	b.mu.Lock()
	defer b.mu.Unlock()

	if err != nil && c.err == nil {
		b.log.WithError(err).WithField("sandbox", c.path).Warn("cannot update the service addresses of a container; retrying")
	}
	c.err = err

	isDone = err == nil && len(c.want) == 0 && len(c.wake) == 0
	if isDone {
		delete(b.clients, c.path)
	}

	return isDone
}
