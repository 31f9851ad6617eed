package everywhere

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"sync"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Engine is this host's. It calls the driver while it makes or removes a network, so nothing that the driver waits for may
// wait for it, but for a bounded time and about another network.
type Engine interface {
	// Given reports whether the user lets isthmus ask it at all.
	Given() bool
	Networks(ctx context.Context) ([]Network, error)
	Create(ctx context.Context, t cluster.Template) (id string, err error)
	// Used reports whether any container is to be in a network, running or not: one that knows it by its id, and one that
	// never started, and will take any network of the name.
	Used(ctx context.Context, id, name string) (byID, byName bool, err error)
	// Remove fails with ErrInUse while containers run in the network. One that is not there is removed.
	Remove(ctx context.Context, id string) error
	// WatchNetworks calls changed when it will miss nothing more, and whenever networks came or went. It returns nil to be
	// called again at once.
	WatchNetworks(ctx context.Context, changed func()) error
}

// ErrInUse is why an engine does not remove a network.
var ErrInUse = errors.New("the network is in use by containers")

// Ledger is what the cluster agreed about.
type Ledger interface {
	Propose(ctx context.Context, c cluster.Command) (cluster.Result, error)
	Registry() *cluster.Registry
	// Fresh reports whether Registry is newer than all that earlier runs of this host were told.
	Fresh() bool
	// Understood refuses what not all hosts understand.
	Understood(ctx context.Context, version uint64) error
	Subscribe() <-chan struct{}
}

// Gossip is what hosts say of themselves.
type Gossip interface {
	Streams() []cluster.Stream
	// Settled reports whether absence from Streams means absence.
	Settled() bool
	Subscribe() <-chan struct{}
}

// Config is what a Loop needs.
type Config struct {
	Host   cluster.HostID
	DB     *bbolt.DB
	Engine Engine
	Ledger Ledger
	Gossip Gossip
	Driver func(network string) bool  // whether the driver has a Docker network
	Holds  func(cluster.PoolKey) bool // whether the engine has requested a pool, and not released it
	Remedy string                     // how users give the plugin the engine's socket
	Log    logrus.FieldLogger
}

// Loop keeps the networks of this host as all hosts have them. Its methods may be called at the same time.
type Loop struct {
	Config
	kick  chan struct{}
	grace time.Duration // see graceTime

	mu       sync.Mutex
	memory   memory               // as stored
	kept     map[string]string    // see view
	index    uint64               // of this host's last change to the registry
	going    map[string]bool      // Docker networks that this loop removes
	paused   bool                 // this host leaves the cluster
	lately   map[string]time.Time // when the user removed a network here, by name
	problems []problem.Problem
	failures []problem.Problem // of the newest steps

	requested map[cluster.PoolKey]time.Time // when the engine requested pools last
	attempts  []*attempt
	contests  int // requests that wait for an attempt
}

// Open reads what earlier runs remembered.
func Open(c Config) (*Loop, error) {
	m, err := load(c.DB)
	return &Loop{
		Config: c, kick: make(chan struct{}, 1), grace: graceTime, memory: m, requested: map[cluster.PoolKey]time.Time{},
		kept: map[string]string{}, going: map[string]bool{}, lately: map[string]time.Time{},
	}, err
}

const (
	retryFirst = time.Second
	retryMost  = time.Minute
	// graceTime is how long a network that others use stays away after the user removed it. They may be stopping, too, or the
	// user is about to create it again.
	graceTime = 5 * time.Second
)

// Run follows the registry and the engine until ctx ends.
func (l *Loop) Run(ctx context.Context) error {
	agreed, heard := l.Ledger.Subscribe(), l.Gossip.Subscribe()
	var watching sync.WaitGroup
	defer watching.Wait()
	watching.Go(func() { l.watch(ctx) })
	retry, seen := retryFirst, ""
	for ctx.Err() == nil {
		waits, err := l.settle(ctx)
		var later <-chan time.Time
		if err == nil {
			retry = retryFirst
		} else if ctx.Err() == nil {
			l.Log.WithError(err).WithField("again", retry.String()).Info("failed to synchronize the networks with everywhere=on; retrying")
			later, retry = time.After(retry), min(2*retry, retryMost)
		}
		news := heard
		if !waits {
			news = nil
		}
		for asleep := true; asleep; {
			asleep = false
			select {
			case <-ctx.Done():
			case <-l.kick:
			case <-news:
			case <-later:
			case <-agreed: // most of what the cluster agrees about has nothing to do with this
				now := l.interest()
				asleep, seen = now == seen && !waits, now
			}
		}
	}
	return nil
}

// watch has Run look when the engine's networks change. An engine that does not answer may be starting.
func (l *Loop) watch(ctx context.Context) {
	for pause := retryFirst; ctx.Err() == nil; {
		err := l.Engine.WatchNetworks(ctx, func() { pause = retryFirst; notify.Send(l.kick) })
		if err != nil && notify.Wait(ctx, nil, pause) {
			l.Log.WithError(err).Debug("cannot watch Docker for network changes")
			pause = min(2*pause, retryMost)
		}
	}
}

// interest is the part of the registry that matters here.
func (l *Loop) interest() string {
	r := l.Ledger.Registry()
	out := fmt.Sprint(eraOf(r), l.Ledger.Fresh())
	for _, n := range r.Shared() {
		out += " " + n.Shared.ID
	}
	return out
}

// settle takes steps until none is left. It says whether any news may bring more.
func (l *Loop) settle(ctx context.Context) (waits bool, err error) {
	for ctx.Err() == nil && l.Engine.Given() {
		d, err := l.look(ctx)
		switch {
		case err != nil:
			return false, err
		case d == nil:
			return true, nil
		}
		if err := l.do(ctx, d); err != nil || d.empty() {
			return err == nil && d.waits, err
		}
	}
	return false, nil
}

// look decides what to do, and stores what must be known when it is done. It returns nil while the registry here is
// older than what this host knows of it.
func (l *Loop) look(ctx context.Context) (*decision, error) {
	v := view{host: l.Host, registry: l.Ledger.Registry(), driver: map[string]bool{}}
	l.mu.Lock()
	old := l.paused || !l.Ledger.Fresh() || v.registry.Index < l.index
	l.mu.Unlock()
	if old {
		return nil, nil
	}
	// The order counts: the engine lists no network that it removes, and then tells the driver, which tells Removed before
	// it drops the network.
	var err error
	if v.networks, err = l.Engine.Networks(ctx); err != nil {
		return nil, fmt.Errorf("list Docker networks: %w", err)
	}
	v.settled, v.inUse = l.Gossip.Settled(), map[uint32]bool{}
	for network := range l.users(v.registry) {
		v.inUse[network] = true
	}
	for _, n := range v.networks {
		v.driver[n.ID] = l.Driver(n.ID)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for id := range l.memory.Made {
		if _, listed := v.driver[id]; !listed {
			v.driver[id] = l.Driver(id)
		}
	}
	v.kept, v.justRemoved = l.kept, map[string]bool{}
	for name, when := range l.lately {
		v.justRemoved[name] = time.Since(when) < l.grace
	}
	d := decide(v, l.memory)
	for id, own := range d.memory.Made {
		if _, known := l.memory.Made[id]; !known {
			delete(l.lately, own.Template.Name) // the user has made it again
		}
	}
	l.problems = d.problems
	return &d, l.remember(d.memory)
}

// remember stores the memory if it changed. The caller holds mu.
func (l *Loop) remember(m memory) error {
	if reflect.DeepEqual(m, l.memory) {
		return nil
	}
	if err := save(l.DB, m); err != nil {
		return fmt.Errorf("store networks: %w", err)
	}
	l.memory = m
	return nil
}

// update changes the memory.
func (l *Loop) update(change func(m memory)) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	m := l.memory.clone()
	change(m)
	return l.remember(m)
}

// do takes all steps, whatever becomes of each.
func (l *Loop) do(ctx context.Context, d *decision) error {
	var failures []problem.Problem
	var errs []error
	note := func(err error, do, name, where string) {
		if err == nil {
			return
		}
		errs = append(errs, fmt.Errorf("%s network %s %s: %w", do, text(name), where, err))
		if p, known := errors.AsType[problem.Problem](err); known {
			failures = append(failures, p)
		} else if !errors.Is(err, errUser) {
			failures = append(failures, problem.New(problem.NetworkFails, problem.Facts{Subject: name, Seen: err.Error(), Words: problem.Words{"do": do, "where": where}}))
		}
	}
	for _, id := range d.unshare {
		note(l.unshare(ctx, id), "remove", d.memory.Removed[id].Name, "from all hosts")
	}
	for _, c := range d.share {
		note(l.share(ctx, c), "create", c.Template.Name, "on all hosts")
	}
	for _, n := range d.remove {
		note(l.remove(ctx, n, false), "remove", n.Template.Name, "as all hosts did")
	}
	for _, n := range d.doubles {
		note(l.remove(ctx, n, true), "remove", n.Template.Name, "of which it has two")
	}
	for _, s := range d.create {
		note(l.create(ctx, s), "create", s.Name, "as all hosts have it")
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.failures = failures
	return errors.Join(errs...)
}

func (l *Loop) propose(ctx context.Context, c cluster.Command) (cluster.Result, error) {
	c.Version = cluster.ShareVersion
	res, err := l.Ledger.Propose(ctx, c)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.index = max(l.index, res.Index)
	return res, err
}

func (l *Loop) share(ctx context.Context, c cluster.Share) error {
	_, err := l.propose(ctx, cluster.Command{Share: &c})
	return err
}

func (l *Loop) unshare(ctx context.Context, id string) error {
	if _, err := l.propose(ctx, cluster.Command{Unshare: &cluster.Unshare{ID: id}}); err != nil {
		return err
	}
	return l.update(func(m memory) {
		if r, ok := m.Removed[id]; ok {
			r.Agreed = true
			m.Removed[id] = r
		}
	})
}

func (l *Loop) create(ctx context.Context, s cluster.Shared) error {
	end, err := l.attempt(s.Template)
	if err != nil {
		return err
	}
	id, err := l.Engine.Create(ctx, s.Template)
	defer end(id)
	if err != nil {
		return err
	}
	l.Log.WithField("network", s.Name).Info("created a network with everywhere=on on this host")
	era := eraOf(l.Ledger.Registry())
	return l.update(func(m memory) { m.Made[id] = made{Shared: s.ID, Template: s.Template, Agreed: true, Era: era} })
}

// remove removes a Docker network here, and keeps it if containers use it. double says that another one has its name.
func (l *Loop) remove(ctx context.Context, n Network, double bool) error {
	err := l.removeUnused(ctx, n, double)
	if errors.Is(err, ErrInUse) {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.kept[n.ID] = l.memory.Made[n.ID].Shared // what to do about it is another decision
		return nil
	}
	if err == nil {
		l.Log.WithField("network", n.Template.Name).Info("removed a network with everywhere=on that was removed from the cluster or duplicated on this host")
	}
	return err
}

// removeUnused speaks for stopped containers. The engine does not, and they could never start again: they know a network by its
// id. One that the driver does not have is lost to them anyway.
func (l *Loop) removeUnused(ctx context.Context, n Network, double bool) error {
	l.setGoing(n.ID, true)
	defer l.setGoing(n.ID, false)
	if l.Driver(n.ID) {
		byID, byName, err := l.Engine.Used(ctx, n.ID, n.Template.Name)
		if err != nil {
			return err
		}
		if byID || byName && !double {
			return ErrInUse
		}
	}
	return l.Engine.Remove(ctx, n.ID)
}

func (l *Loop) setGoing(id string, is bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if delete(l.going, id); is {
		l.going[id] = true
	}
}

// Removed takes down that a Docker network is being removed. If the user does that, all hosts will.
func (l *Loop) Removed(network string) error {
	defer notify.Send(l.kick)
	return l.update(func(m memory) {
		own, ok := m.Made[network]
		if !ok {
			return
		}
		delete(m.Made, network)
		if !l.going[network] {
			m.Removed[own.Shared] = removed{Name: own.Template.Name, Docker: network, Agreed: own.Agreed}
			l.lately[own.Template.Name] = time.Now()
			time.AfterFunc(l.grace, func() { notify.Send(l.kick) })
		}
	})
}

// Withdraw removes the shared networks from this host alone, which is about to leave the cluster. If it stays, resume
// makes them again.
func (l *Loop) Withdraw(ctx context.Context) (resume func(), err error) {
	for id, own := range l.pause(true) {
		l.setGoing(id, true)
		if failed := l.Engine.Remove(ctx, id); failed != nil {
			err = errors.Join(err, fmt.Errorf("remove network %s: %w", text(own.Template.Name), failed))
		}
		l.setGoing(id, false)
	}
	return func() { l.pause(false); notify.Send(l.kick) }, err
}

func (l *Loop) pause(is bool) map[string]made {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.paused = is
	return l.memory.clone().Made
}

// Check says why a network cannot be created with everywhere=on.
func (l *Loop) Check(ctx context.Context) error {
	if !l.Engine.Given() {
		return errors.New(notGiven + "; " + l.Remedy)
	}
	return l.Ledger.Understood(ctx, cluster.ShareVersion)
}
