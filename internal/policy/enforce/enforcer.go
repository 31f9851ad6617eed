// Package enforce keeps the nftables tables of package policy in the network namespaces of containers.
//
// The tables belong to the namespaces, so they remain in force while the plugin is stopped. They also store the only
// state that must survive a restart: the addresses of other hosts, and the members of each name. Each member has its
// endpoint as a comment.
package enforce

import (
	"errors"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/policy"
)

// minResyncInterval limits how often Apply compares a table with the kernel. The next call can be ten seconds away, and a
// deleted table must return within 15 s.
const minResyncInterval = 4 * time.Second

// listlessResyncInterval replaces minResyncInterval for a container without lists, so that the start of one container
// enters no other. Only a program with NET_ADMIN can change the tables, and it can take any address anyway.
const listlessResyncInterval = 10 * time.Minute

// Enforcer enforces the lists of local endpoints. Its methods are safe for concurrent use.
type Enforcer struct {
	dir     string // see sandbox.Open
	log     logrus.FieldLogger
	resync  time.Duration // interval at which each table is compared with the kernel
	support support
	dropped map[policy.Reason]*atomic.Uint64 // packets that all tables have dropped; the keys never change

	mu      sync.Mutex
	filters map[string]*filter // by endpoint ID
	queues  map[string]*queues // by sandbox path
	lifted  map[string]error   // the result of removing the tables of each endpoint that no longer needs them
}

// New returns an Enforcer for the sandboxes in dir. The caller must close it.
func New(dir string, log logrus.FieldLogger) *Enforcer {
	dropped := map[policy.Reason]*atomic.Uint64{}
	for _, reason := range policy.Reasons {
		dropped[reason] = new(atomic.Uint64)
	}

	return &Enforcer{
		dir:     dir,
		log:     log,
		resync:  minResyncInterval,
		dropped: dropped,
		filters: map[string]*filter{},
		queues:  map[string]*queues{},
	}
}

// Apply enforces the lists of the given endpoints, which are keyed by ID. Status reports the result for each endpoint.
//
// An endpoint without a sandbox has left its container, but keeps its tables, because Docker has yet to remove its
// interfaces. The tables are removed when a later call omits the endpoint. If an endpoint disappears without having
// left, as it does in a reset, its tables remain in force, and the driver decides when they end. The tables of
// an endpoint that no longer needs them are removed at once.
func (e *Enforcer) Apply(want map[string]policy.Endpoint) {
	e.mu.Lock()
	defer e.mu.Unlock()

	lifted := map[string]error{}
	used := map[string]bool{}
	for id, f := range e.filters {
		w, exists := want[id]
		if exists && w.NeedsTables() && (w.Sandbox == "" || w.Sandbox == f.sandbox.Path) {
			f.left = w.Sandbox == ""
			used[f.sandbox.Path] = true
			continue
		}

		if err := f.close(f.left); err != nil {
			f.log.WithError(err).Warn("cannot remove the network policy from a container; retrying within a minute")
		}

		delete(e.filters, id)
	}
	for id, w := range want {
		if w.Sandbox == "" {
			continue
		}

		if !w.NeedsTables() {
			lifted[id] = e.lift(id, w.Sandbox)
			continue
		}

		used[w.Sandbox] = true

		if e.queues[w.Sandbox] == nil {
			e.queues[w.Sandbox] = &queues{}
		}
		if e.filters[id] == nil {
			e.filters[id] = newFilter(e, id, w.Sandbox)
		}

		e.filters[id].apply(w)
	}
	e.lifted = lifted

	for path, q := range e.queues {
		if !used[path] {
			q.close()
			delete(e.queues, path)
		}
	}
}

// lift removes the tables of an endpoint, which an earlier process may have written.
func (e *Enforcer) lift(id, sandbox string) error {
	if err, attempted := e.lifted[id]; attempted && err == nil {
		return nil
	}

	return newFilter(e, id, sandbox).close(true)
}

// Close releases the sandboxes, and leaves the tables in force.
func (e *Enforcer) Close() {
	e.mu.Lock()
	defer e.mu.Unlock()

	for _, f := range e.filters {
		_ = f.close(false) // only removing the tables can fail
	}

	for _, q := range e.queues {
		q.close()
	}

	clear(e.filters)
	clear(e.queues)
}

func (e *Enforcer) filter(id string) *filter {
	e.mu.Lock()
	defer e.mu.Unlock()

	return e.filters[id]
}

// Refresh adapts the tables of an endpoint to the interfaces that its container has now, instead of waiting for the
// notifications about them.
func (e *Enforcer) Refresh(id string) {
	if f := e.filter(id); f != nil {
		f.refresh()
	}
}

// Status returns the state of an endpoint's table without reading the kernel.
func (e *Enforcer) Status(id string) policy.Status {
	e.mu.Lock()
	f := e.filters[id]
	err, isLifted := e.lifted[id]
	e.mu.Unlock()

	if isLifted {
		return policy.Status{Err: err}
	}
	if f == nil {
		return policy.Status{Err: policy.ErrPending}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	return policy.Status{Table: f.table, Err: f.err, Unguarded: errors.Join(f.unguarded, f.queues.err())}
}

// Denials returns the connections that an endpoint's lists have denied recently, newest first.
func (e *Enforcer) Denials(id string) ([]policy.Denial, error) {
	f := e.filter(id)
	if f == nil {
		return nil, nil
	}

	denials, err := f.denials()
	if err != nil {
		return nil, fmt.Errorf("read denied connections: %w", err)
	}

	return denials, nil
}

// Dropped returns the number of packets that the tables have dropped, for each reason. The result never decreases.
func (e *Enforcer) Dropped() map[policy.Reason]uint64 {
	e.mu.Lock()
	filters := maps.Clone(e.filters)
	e.mu.Unlock() // entering many sandboxes takes long, and must not delay Apply

	for _, f := range filters {
		f.count()
	}

	total := map[policy.Reason]uint64{}
	for reason, n := range e.dropped {
		total[reason] = n.Load()
	}

	return total
}
