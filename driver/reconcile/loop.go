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
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Config holds the dependencies of a Loop. All fields are required.
type Config struct {
	Kernel Kernel
	Store  Store
	Driver Driver
	Log    logrus.FieldLogger
	Intervals
}

// Driver supplies the input for each reconcile and receives its results. It is implemented by loopAdapter in
// driver/input.go.
type Driver interface {
	// Gather returns the input for a reconcile. The loop holds only the kernel lock during the call.
	Gather(context.Context) (Input, error)
	// Planned is called with each plan before the plan is applied. It returns additional problems to report.
	Planned(context.Context, plan.Input, plan.Plan) []problem.Problem
	// Publish announces this host's records to the other hosts.
	Publish([]cluster.Record)
	// Reconciled is called after each reconcile with the repairs that it made, and the interfaces that have changed since
	// the previous call. changed is nil if every interface is due for a check, which happens at least once per Resync.
	Reconciled(repairs []Repair, changed map[string]bool)
	// LeaseOf returns the ID of the lease that covers a local address, or 0 if there is none.
	LeaseOf(cluster.PoolKey, netip.Addr) uint64
	// ContainerName returns the name of an endpoint's container for use in problem reports.
	ContainerName(intent.Endpoint) string
}

// Store provides access to the stored intent.
type Store interface {
	Intent() *intent.Intent
	// EditEndpoint applies change to an endpoint, or deletes the endpoint if change is nil. It does nothing if the
	// stored endpoint no longer equals seen, which means that a Docker call has modified it.
	EditEndpoint(seen intent.Endpoint, change func(*intent.Endpoint)) (changed bool, err error)
}

// Input is the data from which a reconcile computes its plan.
type Input struct {
	Intent    *intent.Intent
	PlanInput plan.Input
	Problems  []problem.Problem // problems found while gathering the input
	Fenced    map[string]bool   // interfaces found fenced since the last reconcile, keyed by plan.Identity
}

// Intervals holds the timing parameters of a Loop.
type Intervals struct {
	Resync         time.Duration   // time between periodic reconciles
	Batch          time.Duration   // minimum time from one reconcile to the next that a kernel notification causes
	SandboxScan    time.Duration   // time between scans of all sandboxes
	InterfacePoll  time.Duration   // polling interval while Docker moves an interface into a sandbox
	EndpointExpiry time.Duration   // time after which an endpoint without a container is removed
	Retry          time.Duration   // delay after the first failed reconcile; doubles up to Resync
	Announce       []time.Duration // delays after an address change at which it is announced
}

// Loop reconciles the kernel state. Join, the fast path, the policy enforcer, the service balancer and the DNS interception
// also modify the kernel. The enforcer runs at the start of each reconcile, and on its own when the interfaces of a
// container change.
type Loop struct {
	cfg        Config
	kick       chan struct{} // requests an immediate reconcile
	changed    chan struct{} // requests a rate-limited reconcile
	notified   chan struct{} // signals kernel notifications
	kernelLock chan struct{} // semaphore with one slot; see Lock

	mu         sync.Mutex
	lastTicket uint64 // most recent ticket issued by Sync
	last       result
	stats      Stats
	done       chan struct{} // closed and replaced when last changes

	// The remaining fields are accessed only by the Run goroutine.
	failures      int               // number of consecutive failed reconciles
	lastLogged    string            // most recently logged error
	networks      map[string]uint32 // cluster network by interface name, for the current and previous plan
	planner       plan.Planner
	restorer      restorer
	fencer        fencer
	announcements announcements
	drift         driftDetector
	foreign       foreignAddresses
}

// result is the outcome of one reconcile.
type result struct {
	ticket       uint64 // highest Sync ticket that the reconcile covers
	err          error
	globalErr    error            // error that affects all networks
	networkErrs  map[uint32]error // interface and firewall errors, by cluster network
	problems     []problem.Problem
	planProblems []problem.Problem // problems reported by the plan itself

	planned            bool // false if the reconcile failed before planning
	planning, applying time.Duration
	repairs            []Repair
	changedLinks       map[string]bool // nil if unknown
	full               bool            // no network was skipped as unchanged
	objects            int             // number of objects in the plan
}

// New returns a Loop. The loop does nothing until Run is called.
func New(cfg Config) *Loop {
	l := &Loop{
		cfg:        cfg,
		kick:       make(chan struct{}, 1),
		changed:    make(chan struct{}, 1),
		notified:   make(chan struct{}, 1),
		kernelLock: make(chan struct{}, 1),
		done:       make(chan struct{}),
		networks:   map[string]uint32{},
		foreign:    foreignAddresses{},
		stats:      Stats{Repairs: zeroRepairCounts()},
	}

	l.restorer = newRestorer(l)
	l.fencer = newFencer(&l.cfg)
	l.announcements = newAnnouncements(cfg.Announce)

	return l
}

// Wake requests an immediate reconcile.
func (l *Loop) Wake() { notify.Send(l.kick) }

// NotifyChange requests a reconcile that is subject to the rate limit. Changes are batched until the limit allows the
// next reconcile.
func (l *Loop) NotifyChange() { notify.Send(l.changed) }

// Sync waits for a reconcile that starts after the call and therefore includes all earlier edits. It returns the errors
// that this reconcile encountered for the interfaces and firewall rules of the given network. If network is 0, it
// returns all errors of all networks. Errors in the entries for remote endpoints are not attributed to a network,
// because they should not prevent a container from starting.
func (l *Loop) Sync(ctx context.Context, network uint32) error {
	l.mu.Lock()
	l.lastTicket++
	ticket := l.lastTicket
	l.mu.Unlock()

	l.Wake()

	for {
		l.mu.Lock()
		r := l.last
		done := l.done
		l.mu.Unlock()

		if r.ticket >= ticket {
			if network == 0 {
				return r.err
			}
			return errors.Join(r.globalErr, r.networkErrs[network])
		}

		select {
		case <-done:
		case <-ctx.Done():
			return fmt.Errorf("apply network: timed out waiting for the kernel to be updated: %w", ctx.Err())
		}
	}
}

// Last returns the problems and the error of the most recent reconcile. Unlike Problems, it omits the problems of the
// plan itself.
func (l *Loop) Last() ([]problem.Problem, error) {
	l.mu.Lock()
	defer l.mu.Unlock()

	return l.last.problems, l.last.err
}

// Problems returns all problems of the most recent reconcile, including the problems of its plan.
func (l *Loop) Problems() []problem.Problem {
	l.mu.Lock()
	defer l.mu.Unlock()

	return slices.Concat(l.last.planProblems, l.last.problems)
}

// Lock acquires the kernel lock, which blocks reconciles until Unlock is called.
func (l *Loop) Lock(ctx context.Context) error {
	select {
	case l.kernelLock <- struct{}{}:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("acquire the kernel lock: %w", ctx.Err())
	}
}

// Unlock releases the kernel lock.
func (l *Loop) Unlock() { <-l.kernelLock }

// Watch triggers reconciles on kernel change notifications until ctx is canceled.
func (l *Loop) Watch(ctx context.Context) error {
	for {
		err := l.cfg.Kernel.Watch(ctx, l.notified)

		if ctx.Err() != nil {
			return nil
		}

		l.cfg.Log.WithError(err).Warn("failed to watch the kernel for changes; falling back to polling")

		if !notify.Wait(ctx, nil, l.cfg.Resync) {
			return nil
		}
	}
}

// Run reconciles repeatedly until ctx is canceled.
func (l *Loop) Run(ctx context.Context) error {
	timer := time.NewTimer(0) // the first reconcile runs immediately
	defer timer.Stop()

	s := schedule{Intervals: l.cfg.Intervals}
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-l.kick:
			s.due = time.Time{}
		case <-l.changed:
			s.noteChange()
		case <-l.notified:
			s.noteNotification(time.Now(), l.restorer.awaitingSetup)
		case <-timer.C:
		}

		if now := time.Now(); !now.Before(s.due) {
			l.runOnce(ctx, &s, now)
		}
		if ctx.Err() != nil {
			return nil
		}

		next := s.due
		if at := l.announce(ctx, time.Now()); !at.IsZero() {
			next = earlier(next, at)
		}

		if at := l.restorer.pollNames(ctx, time.Now()); !at.IsZero() {
			next = earlier(next, at)
		}

		timer.Reset(time.Until(next))
	}
}

// runOnce reconciles, publishes the result, and schedules the next reconcile.
func (l *Loop) runOnce(ctx context.Context, s *schedule, start time.Time) {
	l.dropRequests()

	isPeriodic, isFull := s.begin(start)

	r := l.reconcile(ctx, isFull)
	if ctx.Err() != nil {
		return
	}

	l.logError(r.err)

	end := time.Now()
	s.finish(end, r, l.backoff(), l.restorer.waiting(end))

	if isPeriodic {
		r.changedLinks = nil
	}

	l.finish(r)
	l.cfg.Driver.Reconciled(r.repairs, r.changedLinks)
}

// dropRequests discards the pending requests for a reconcile, which the reconcile that is about to start satisfies.
func (l *Loop) dropRequests() {
	for _, requests := range []chan struct{}{l.kick, l.changed, l.notified} {
		select {
		case <-requests:
		default:
		}
	}
}

// backoff returns the retry delay, which doubles with each consecutive failure. It returns 0 if the last reconcile
// succeeded.
func (l *Loop) backoff() time.Duration {
	if l.failures == 0 {
		return 0
	}
	return l.cfg.Retry << min(l.failures-1, 16)
}

// logError counts consecutive failures. It logs an error only if it differs from the previous one, and it logs the
// recovery.
func (l *Loop) logError(err error) {
	if err == nil {
		if l.failures > 0 {
			l.cfg.Log.WithField("attempts", l.failures+1).Info("reconciled the kernel state after earlier failures")
		}

		l.failures = 0
		l.lastLogged = ""

		return
	}

	l.failures++

	if text := err.Error(); text != l.lastLogged {
		l.lastLogged = text
		l.cfg.Log.WithError(err).Warn("failed to reconcile the kernel state; retrying")
	}
}

func (l *Loop) finish(r result) {
	r.problems = append(r.problems, problemsOf(r.err)...)

	l.mu.Lock()
	defer l.mu.Unlock()

	l.last = r
	l.stats.add(r)
	close(l.done)
	l.done = make(chan struct{})
}

// Stats holds the cumulative counters of a Loop.
type Stats struct {
	Reconciles uint64
	Planning   time.Duration // total time spent gathering input and planning
	Applying   time.Duration // total time spent reading and changing the kernel state
	Repairs    map[RepairKind]uint64
}

// RepairKind classifies repairs for metrics. Each kind is counted at most once per reconcile.
type RepairKind struct {
	Object string // container interface, firewall, link, address, peer (WireGuard) or route
	Cause  string // deleted or changed
}

// zeroRepairCounts returns a zero counter for every kind of repair, so that the first repair of a kind shows up as an
// increase in the metrics.
func zeroRepairCounts() map[RepairKind]uint64 {
	all := map[RepairKind]uint64{repairedInterface: 0}
	for _, object := range []string{"address", "firewall", "link", "peer", "route"} {
		all[RepairKind{object, "changed"}] = 0
		all[RepairKind{object, "deleted"}] = 0
	}

	return all
}

// repairedInterface is the kind of repair for an interface that Docker or a user removed from a running container,
// often by deleting its underlying device.
var repairedInterface = RepairKind{"container interface", "deleted"}

// add adds the result of one reconcile to the counters.
func (w *Stats) add(r result) {
	if !r.planned {
		return
	}

	w.Reconciles++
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

// Stats returns a snapshot of the loop's counters.
func (l *Loop) Stats() Stats {
	l.mu.Lock()
	defer l.mu.Unlock()

	w := l.stats
	w.Repairs = maps.Clone(w.Repairs)

	return w
}
