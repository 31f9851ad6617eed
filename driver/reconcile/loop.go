package reconcile

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Config is what the loop needs. All fields are required.
type Config struct {
	Kernel kernel.Kernel
	Store  Store
	Driver Driver
	Log    logrus.FieldLogger
	Intervals
}

// Driver is whom the loop works for: it knows what a pass plans from, and hears what came of it. That is forLoop in
// driver/world.go.
type Driver interface {
	// Gather returns what a pass plans from. No lock is held while it is called, but
	// that of the kernel.
	Gather(context.Context) (Input, error)
	// Planned is called with each plan before it is applied, and adds problems to it.
	Planned(context.Context, plan.World, plan.Plan) []problem.Problem
	// Publish tells the other hosts what this one has.
	Publish([]cluster.Record)
	// Passed is called after each pass.
	Passed([]Repair)
	// LeaseOf names the lease that covers an address of this host, 0 if none.
	LeaseOf(cluster.PoolKey, netip.Addr) uint64
	// ContainerName names the container of an endpoint, for problems.
	ContainerName(intent.Endpoint) string
}

// Store holds what Docker asked for.
type Store interface {
	Intent() *intent.Intent
	// EditEndpoint changes an endpoint, or deletes it if change is nil, unless a call
	// has changed it since it was seen.
	EditEndpoint(seen intent.Endpoint, change func(*intent.Endpoint)) (changed bool, err error)
}

// Input is what a pass plans from.
type Input struct {
	Intent   *intent.Intent
	World    plan.World
	Problems []problem.Problem // found while it was gathered
	CutOff   map[string]bool   // interfaces found cut off in sandboxes since the last pass, by plan.Identity
}

// Intervals say how often things are done.
type Intervals struct {
	Audit    time.Duration   // between passes that nothing asked for, where those are quick
	Sandbox  time.Duration   // between looks into all sandboxes
	Unseen   time.Duration   // between looks for an interface that Docker is taking
	Forget   time.Duration   // after which an endpoint without a container is dropped
	Retry    time.Duration   // after the first failed pass; doubles up to Audit
	Announce []time.Duration // when to announce a changed address, after the change
}

// Loop runs the passes. But for Join and the fast path, nothing else in the driver changes the kernel.
type Loop struct {
	cfg    Config
	kick   chan struct{} // somebody waits for a pass
	notice chan struct{} // something changed
	kernel chan struct{} // the kernel lock, one slot

	mu     sync.Mutex
	asked  uint64 // newest ticket, see Sync
	last   result
	work   Work
	passed chan struct{} // closed when last changes

	// Of the goroutine in Run alone:
	failures      int               // passes in a row
	logged        string            // newest error that was logged
	networks      map[string]uint32 // cluster network by link, of this pass and the one before
	planner       plan.Planner
	restorer      restorer
	cutter        cutter
	announcements announcements
	damage        damage
}

// result is what a pass came to.
type result struct {
	upTo     uint64 // tickets that it served
	err      error
	general  error            // what failed all networks
	errs     map[uint32]error // by cluster network: its links, and its share of the firewall
	problems []problem.Problem
	planned  []problem.Problem // of the plan itself

	planning, applying time.Duration
	repairs            []Repair
	whole              bool // no network rested
	objects            int  // that were planned
}

// New returns a loop that does nothing before Run.
func New(cfg Config) *Loop {
	l := &Loop{
		cfg: cfg, kick: make(chan struct{}, 1), notice: make(chan struct{}, 1), kernel: make(chan struct{}, 1),
		passed: make(chan struct{}), networks: map[string]uint32{},
		work: Work{Repairs: noRepairs()},
	}
	l.restorer, l.cutter, l.announcements = newRestorer(l), newCutter(&l.cfg), newAnnouncements(cfg.Announce)
	return l
}

// Wake asks for a pass now.
func (l *Loop) Wake() { notify.Send(l.kick) }

// Notice asks for a pass soon: news wait while the loop rests.
func (l *Loop) Notice() { notify.Send(l.notice) }

// Sync waits for a pass that began after the call, and so includes every edit made
// before. It returns what that pass could not make of the network's links and of its
// share of the firewall; network 0 means every error of every network. Entries for other
// hosts' endpoints do not count: no container's start should fail for them.
func (l *Loop) Sync(ctx context.Context, network uint32) error {
	l.mu.Lock()
	l.asked++
	ticket := l.asked
	l.mu.Unlock()
	l.Wake()
	for {
		l.mu.Lock()
		r, passed := l.last, l.passed
		l.mu.Unlock()
		if r.upTo >= ticket {
			if network == 0 {
				return r.err
			}
			return errors.Join(r.general, r.errs[network])
		}
		select {
		case <-passed:
		case <-ctx.Done():
			return fmt.Errorf("apply network: timed out waiting for the kernel to be updated: %w", ctx.Err())
		}
	}
}

// Last returns the error and the problems of the newest pass.
func (l *Loop) Last() ([]problem.Problem, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.last.problems, l.last.err
}

// Problems returns all problems of the newest pass, those of its plan included.
func (l *Loop) Problems() []problem.Problem {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Concat(l.last.planned, l.last.problems)
}

// Lock keeps passes away from the kernel until Unlock.
func (l *Loop) Lock(ctx context.Context) error {
	select {
	case l.kernel <- struct{}{}:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("acquire the kernel lock: %w", ctx.Err())
	}
}

// Unlock lets passes go on.
func (l *Loop) Unlock() { <-l.kernel }

// Watch lets the kernel's own notifications wake the loop, until ctx ends.
func (l *Loop) Watch(ctx context.Context) error {
	for {
		err := l.cfg.Kernel.Watch(ctx, l.notice)
		if ctx.Err() != nil {
			return nil
		}
		l.cfg.Log.WithError(err).Warn("failed to watch the kernel for changes; falling back to polling")
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(l.cfg.Audit):
		}
	}
}

// Run makes passes until ctx ends.
func (l *Loop) Run(ctx context.Context) error {
	timer := time.NewTimer(0) // the first pass needs no reason
	defer timer.Stop()
	var due, rested, audit time.Time // of the next pass; of the earliest one that nobody waits for; of the next audit
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-l.kick:
			due = time.Time{}
		case <-l.notice:
			due = earlier(due, rested)
		case <-timer.C:
		}
		if now := time.Now(); !now.Before(due) {
			r := l.pass(ctx, !now.Before(audit))
			if ctx.Err() != nil {
				return nil
			}
			l.logError(r.err)
			end := time.Now()
			unasked := l.between(end.Sub(now), r.objects)
			if r.whole || r.planning == 0 {
				audit = end.Add(unasked)
			}
			rested, due = end.Add(l.rest(end.Sub(now))), earlier(audit, end.Add(l.pause(end, unasked)))
			l.finish(r)
			l.cfg.Driver.Passed(r.repairs)
		}
		next := due
		if at := l.announce(ctx, time.Now()); !at.IsZero() {
			next = earlier(next, at)
		}
		timer.Reset(time.Until(next))
	}
}

// rest is how long news wait after a pass that took so long. Passes for news take no more
// than half of a processor, and less when they fail.
func (l *Loop) rest(took time.Duration) time.Duration {
	return min(max(took, 5*time.Millisecond, l.backoff()), time.Second)
}

// between is how long after a pass one like it may come that nothing asked for. Audits and the passes between them take half a
// percent of a processor each. A small pass that took long only met a busy machine.
func (l *Loop) between(took time.Duration, objects int) time.Duration {
	return max(l.cfg.Audit, min(200*took, time.Duration(objects)*5*time.Millisecond))
}

// pause is how long the next pass may wait if nothing happens.
func (l *Loop) pause(now time.Time, wait time.Duration) time.Duration {
	if l.failures > 0 {
		wait = min(l.cfg.Audit, l.backoff())
	}
	if l.restorer.waiting(now) {
		wait = min(wait, l.cfg.Unseen)
	}
	return wait
}

// backoff doubles with every failure; 0 without one.
func (l *Loop) backoff() time.Duration {
	if l.failures == 0 {
		return 0
	}
	return l.cfg.Retry << min(l.failures-1, 16)
}

// logError logs what is new about the errors of passes.
func (l *Loop) logError(err error) {
	if err == nil {
		if l.failures > 0 {
			l.cfg.Log.WithField("attempts", l.failures+1).Info("reconciled the kernel state after earlier failures")
		}
		l.failures, l.logged = 0, ""
		return
	}
	l.failures++
	if text := err.Error(); text != l.logged {
		l.logged = text
		l.cfg.Log.WithError(err).Warn("failed to reconcile the kernel state; retrying")
	}
}

func (l *Loop) finish(r result) {
	r.problems = append(r.problems, problemsOf(r.err)...)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.last = r
	l.work.add(r)
	close(l.passed)
	l.passed = make(chan struct{})
}

func earlier(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}
	return a
}

// Work counts what the loop did since it began.
type Work struct {
	Passes   uint64
	Planning time.Duration // of all passes: to gather what is known, and to plan
	Applying time.Duration // to read the kernel, and to change it
	Repairs  map[RepairKind]uint64
}

// RepairKind tells repairs apart. A pass that makes some of a kind counts once.
type RepairKind struct {
	Object string // container interface, firewall, link, address, peer (of WireGuard) or route
	Cause  string // deleted or changed
}

// noRepairs has all kinds, so that metrics show the first one, too.
func noRepairs() map[RepairKind]uint64 {
	all := map[RepairKind]uint64{repairedInterface: 0}
	for _, object := range []string{"address", "firewall", "link", "peer", "route"} {
		all[RepairKind{object, "changed"}], all[RepairKind{object, "deleted"}] = 0, 0
	}
	return all
}

// repairedInterface is what Docker or a user took from a running container, often with the device below it.
var repairedInterface = RepairKind{"container interface", "deleted"}

// add counts a pass.
func (w *Work) add(r result) {
	if r.planning == 0 {
		return // it failed before there was a plan
	}
	w.Passes++
	w.Planning += r.planning
	w.Applying += r.applying
	kinds := map[RepairKind]bool{}
	for _, repair := range r.repairs {
		if kind := repair.Kind; kind.Object != "" && !kinds[kind] {
			kinds[kind] = true
			w.Repairs[kind]++
		}
	}
}

// Work returns the counts so far.
func (l *Loop) Work() Work {
	l.mu.Lock()
	defer l.mu.Unlock()
	w := l.work
	w.Repairs = maps.Clone(w.Repairs)
	return w
}
