package driver

import (
	"context"
	"maps"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/names/guard"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/returnpath"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// leftoverKernel lists and removes the nftables tables of containers.
type leftoverKernel interface {
	SandboxTables(ctx context.Context, dirs ...string) ([]kernel.SandboxTable, error)
	RemoveSandboxTable(ctx context.Context, t kernel.SandboxTable) error
}

// leftovers removes the nftables tables that a container keeps if it leaves a network while the plugin
// is stopped. The components that write those tables know only the ones that this process has written.
//
// An endpoint is also missing from the intent after the state was lost or reset, and its policy must then stay in force.
// A policy table or a VPN table is therefore removed only if Docker has confirmed the end of its endpoint.
type leftovers struct {
	driver *Driver
	wake   chan struct{}

	// Only run uses these fields.
	tables  []kernel.SandboxTable
	scanned time.Time

	lastIntent *intent.Intent // as of the last call of reconciled
	needsScan  atomic.Bool    // tables may be missing from the last scan

	mu       sync.Mutex
	left     map[string]time.Time // when endpoints were known to have left, by short ID
	failures []problem.Problem
}

func newLeftovers(d *Driver) *leftovers {
	return &leftovers{driver: d, lastIntent: d.store.Intent(), wake: make(chan struct{}, 1), left: map[string]time.Time{}}
}

// reconciled is called after each reconcile. If an endpoint with tables may have ended, it requests an early scan, which
// finds the tables that the enforcer or the balancer has failed to remove.
func (l *leftovers) reconciled() {
	before := l.lastIntent
	l.lastIntent = l.driver.store.Intent()

	if before != l.lastIntent && (before.HasPolicy() || before.HasServices() || before.HasVPN()) {
		l.needsScan.Store(true)
	}

	notify.Send(l.wake)
}

// run checks the tables after each reconcile, until ctx is canceled.
func (l *leftovers) run(ctx context.Context) error {
	intervals := l.driver.intervals

	for notify.Wait(ctx, l.wake, intervals.SandboxScan) {
		age := time.Since(l.scanned)
		isRequested := age >= intervals.SandboxScan && l.needsScan.Load()
		if isRequested || age >= intervals.orphanScan {
			l.scan(ctx)
		}

		l.sweep(ctx)
		notify.Wait(ctx, nil, intervals.Retry) // limits the rate of requests to the engine
	}

	return nil
}

// noteLeft records that Docker has removed an endpoint from its container.
func (l *leftovers) noteLeft(endpoint string) {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.left[cluster.ShortID(endpoint)] = time.Now()
}

// endpointOf returns the short ID of the endpoint that a policy table or a VPN table protects, or "" for any other table.
func (l *leftovers) endpointOf(t kernel.SandboxTable) string {
	_, id := l.driver.protectionOf(t)
	return id
}

// scan finds the tables in all sandboxes, including those that are in no isthmus network.
func (l *leftovers) scan(ctx context.Context) {
	l.scanned = time.Now()
	l.needsScan.Store(false)

	all, err := l.driver.cfg.Kernel.SandboxTables(ctx, sandboxDirs(l.driver.store.Intent())...)
	if err != nil && ctx.Err() == nil {
		l.needsScan.Store(true)
		l.driver.log.WithError(err).Warn("cannot check all containers for outdated nftables tables; retrying")
	}

	l.tables = slices.DeleteFunc(all, func(t kernel.SandboxTable) bool {
		return l.endpointOf(t) == "" && t.Name != vip.TableName && t.Name != returnpath.TableName && t.Name != guard.TableName
	})

	l.mu.Lock()
	defer l.mu.Unlock()

	maps.DeleteFunc(l.left, func(id string, at time.Time) bool {
		hasTable := slices.ContainsFunc(l.tables, func(t kernel.SandboxTable) bool { return l.endpointOf(t) == id })
		return !hasTable && at.Before(l.scanned)
	})
}

// sweep removes the tables that no longer apply.
func (l *leftovers) sweep(ctx context.Context) {
	attachments := sync.OnceValues(func() ([]container.Attachment, error) {
		ctx, cancel := context.WithTimeout(ctx, attachmentsTimeout)
		defer cancel()

		return l.driver.cfg.Containers.Attachments(ctx)
	})

	viewed := sync.OnceValues(func() ([]container.Attachment, error) {
		view := l.driver.cfg.Mirror.View()
		return view.Attachments(), view.Err
	})

	var failures []problem.Problem
	for _, t := range l.unused(l.tables...) {
		if id := l.endpointOf(t); id != "" && !l.hasEnded(id, viewed, attachments) {
			continue
		}

		if err := l.remove(ctx, t); err != nil {
			failures = append(failures, l.problemOf(t, err))
		}
	}

	l.mu.Lock()
	defer l.mu.Unlock()

	l.failures = failures
}

// unused returns the tables that no endpoint in a container needs. An orphan may need the tables of its sandbox.
// ReturnPaths decides about its own tables.
func (l *leftovers) unused(tables ...kernel.SandboxTable) (out []kernel.SandboxTable) {
	if len(tables) == 0 {
		return nil
	}

	joined := map[string]bool{}  // by short ID
	clients := map[string]bool{} // by the file name of the sandbox
	members := map[string]bool{} // likewise

	in := l.driver.store.Intent()
	for id, e := range in.Endpoints {
		joined[cluster.ShortID(id)] = e.Sandbox != ""
		members[filepath.Base(e.Sandbox)] = true

		if in.Networks[e.Network].Options.Services != "" {
			clients[filepath.Base(e.Sandbox)] = true
		}
	}

	var found plan.Input
	l.driver.inventory.addTo(&found)

	orphans := map[string]bool{} // by the file name of the sandbox
	for _, orphan := range found.Orphans {
		orphans[filepath.Base(orphan.Sandbox)] = true
	}

	for _, t := range tables {
		isUsed := joined[l.endpointOf(t)]
		if l.endpointOf(t) == "" {
			name := filepath.Base(t.Sandbox)
			isUsed = found.SandboxScanPending || orphans[name] || (clients[name] && t.Name == vip.TableName)

			if t.Name == guard.TableName {
				isUsed = l.driver.cfg.Names != nil && (isUsed || members[name])
			}
		}

		if !isUsed {
			out = append(out, t)
		}
	}

	return out
}

// hasEnded reports whether Docker has finished disconnecting the endpoint of an unused table.
func (l *leftovers) hasEnded(shortID string, viewed, listed func() ([]container.Attachment, error)) bool {
	canAsk := !l.driver.cfg.Containers.SocketMasked()

	isStored := false
	for id := range l.driver.store.Intent().Endpoints {
		if cluster.ShortID(id) != shortID {
			continue
		}

		isStored = true
		if !canAsk { // If DeleteEndpoint was lost, the table ends when the endpoint expires.
			l.noteLeft(id)
		}
	}

	l.mu.Lock()
	_, hasLeft := l.left[shortID]
	l.mu.Unlock()

	if hasLeft && !isStored {
		return true
	}
	if !canAsk {
		return false
	}

	lacksEndpoint := func(source func() ([]container.Attachment, error)) bool {
		all, err := source()
		return err == nil && !slices.ContainsFunc(all, func(a container.Attachment) bool { return cluster.ShortID(a.Endpoint) == shortID })
	}

	return lacksEndpoint(viewed) && lacksEndpoint(listed) // The view may lack a new endpoint.
}

// remove removes a table if it is still unused. It holds the kernel lock, so that a concurrent Join writes its tables
// afterwards.
func (l *leftovers) remove(ctx context.Context, t kernel.SandboxTable) error {
	if err := l.driver.loop.Lock(ctx); err != nil {
		return err
	}
	defer l.driver.loop.Unlock()

	if len(l.unused(t)) == 0 {
		return nil
	}

	var err error
	switch p, _ := l.driver.protectionOf(t); {
	case t.Name == returnpath.TableName:
		l.driver.cfg.ReturnPaths.Release(t.Sandbox)
	case p != nil:
		err = p.release(ctx, t)
	default:
		err = l.driver.cfg.Kernel.RemoveSandboxTable(ctx, t)
	}
	if err != nil {
		return err
	}

	l.tables = slices.DeleteFunc(l.tables, func(other kernel.SandboxTable) bool { return other == t })

	return nil
}

func (l *leftovers) problemOf(t kernel.SandboxTable, err error) problem.Problem {
	container := loopAdapter{l.driver}.ContainerName(intent.Endpoint{Sandbox: t.Sandbox, Discovered: true})
	if l.endpointOf(t) != "" {
		return problem.New(problem.PolicyStale, problem.Facts{Container: container, Seen: err.Error()})
	}

	return problem.New(problem.ServiceStale, problem.Facts{Seen: err.Error(), Words: problem.Words{"containers": container}})
}

// problems reports the tables that could not be removed.
func (l *leftovers) problems() []problem.Problem {
	l.mu.Lock()
	defer l.mu.Unlock()

	return l.failures
}
