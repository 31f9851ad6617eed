package enforce

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// filter maintains the tables of one endpoint.
type filter struct {
	enforcer *Enforcer
	path     string // of the sandbox
	name     string // of the tables
	queues   *queues
	log      logrus.FieldLogger
	left     bool // the endpoint has left the container; guarded by Enforcer.mu

	mu        sync.Mutex
	want      policy.Endpoint
	events    *os.File     // notifications about the sandbox's interfaces; nil until the sandbox has been entered
	table     policy.Table // the table in the kernel, unless err is set
	err       error
	unguarded error

	interfaces []policy.Observed
	host       policy.Host
	verified   time.Time // when the kernel was last compared with table
	generation uint32    // of nftables in the sandbox at that time

	counters map[counter]uint64 // the values of the current rules that are included in Enforcer.dropped
}

// tablePrefix is the start of the name of each table. The start of the endpoint ID follows it.
const tablePrefix = "isthmus_allow_"

func newFilter(e *Enforcer, id, path string) *filter {
	id = id[:min(len(id), 12)]
	return &filter{
		enforcer: e, path: path, name: tablePrefix + id, queues: e.queues[path], log: e.log.WithField("endpoint", id),
		err: policy.ErrPending, counters: map[counter]uint64{},
	}
}

// apply brings the tables up to date. It enters the sandbox only if something has changed or a resync is due.
func (f *filter) apply(want policy.Endpoint) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.want = want
	if f.err != nil || time.Since(f.verified) >= f.enforcer.resync {
		f.update(true)
	} else if next := f.next(f.table.Members); !sameRules(next, f.table) || !maps.EqualFunc(next.Members, f.table.Members, slices.Equal) {
		f.update(false)
	}
}

// next returns the desired table. before contains the members that the kernel has.
func (f *filter) next(before map[string][]policy.Member) policy.Table {
	t := f.want.Table(f.interfaces, f.host)
	t.Members = map[string][]policy.Member{}
	for _, name := range t.Names() {
		t.Members[name] = f.want.Directory.Members(name, before[name])
	}
	return t
}

func sameRules(a, b policy.Table) bool {
	a.Members, b.Members = nil, nil
	return reflect.DeepEqual(a, b)
}

// update writes the tables and records the result. If resync is set, it first reads the interfaces again, and checks
// whether another program has changed nftables.
func (f *filter) update(resync bool) {
	attempt := func(k *kernel) error {
		if resync {
			if err := f.observe(); err != nil {
				return err
			}
		}
		return f.write(k, resync)
	}
	err := f.enter(attempt)
	for n := 0; n < 3 && errors.Is(err, unix.ENOENT); n++ { // Docker has just renamed or removed an interface
		err = f.enter(attempt)
	}
	if err != nil && !errors.Is(err, policy.ErrNoSandbox) && (f.err == nil || f.err.Error() != err.Error()) {
		f.log.WithError(err).Warn("cannot update the network policy of a container; retrying")
	}
	if f.err = err; errors.Is(err, policy.ErrNoSandbox) {
		f.stopWatching() // the sockets would keep the namespace alive
		f.queues.close()
	}
}

// enter runs fn on a thread in the sandbox.
func (f *filter) enter(fn func(*kernel) error) error {
	ns, err := sandbox.Open(f.path, f.enforcer.dir)
	if errors.Is(err, sandbox.ErrNone) {
		return policy.ErrNoSandbox
	} else if err != nil {
		return err
	}
	defer ns.Close()
	return sandbox.Enter(int(ns.Fd()), func() error {
		k := &kernel{name: f.name, support: &f.enforcer.support}
		if err := k.open(); err != nil {
			return err
		}
		defer k.close()
		return fn(k)
	})
}

// observe reads the interfaces of the sandbox and then those of the host. In this order, the host always has the bridge
// that an interface is attached to. It must run in the sandbox.
func (f *filter) observe() (err error) {
	if f.events == nil { // subscribe first, so that no change is missed
		if f.events, err = subscribe(); err != nil {
			return fmt.Errorf("watch the container's interfaces: %w", err)
		}
		go f.watch(f.events)
	}
	if f.interfaces, err = readInterfaces(); err != nil {
		return fmt.Errorf("list the container's interfaces: %w", err)
	}
	if f.host, err = readHost(); err != nil {
		return fmt.Errorf("list the host's addresses: %w", err)
	}
	return nil
}

// watch updates the tables whenever an interface or an address in the sandbox changes, until events is closed.
func (f *filter) watch(events *os.File) {
	for awaitEvents(events) {
		f.mu.Lock()
		if f.events == events {
			f.update(true)
		}
		f.mu.Unlock()
	}
}

// write makes the kernel's tables equal to the desired ones. It must run in the sandbox. It reads the tables only if
// nftables has changed since the last call, which its generation number reveals.
func (f *filter) write(k *kernel, resync bool) error {
	generation, err := k.generation()
	if err != nil {
		return err
	}
	have, known := f.table.Members, f.err == nil && generation == f.generation
	if !known {
		if have, err = k.members(f.want.Lists); err != nil {
			return err
		}
	}
	before := f.table.Members
	if before == nil { // the kernel's members count only at startup, because another program may have added some later
		before = have
	}
	next := f.next(before)
	if resync {
		f.queues.reserve()
	}
	intact := known && sameRules(next, f.table)
	if !intact {
		f.readCounters(k)
		if err := f.writeGuard(k, next); err != nil {
			return err
		}
		intact = k.has(inet, next.Render())
	}
	if intact {
		err = k.updateMembers(next, have)
	} else if err = k.replace(next); err == nil {
		f.resetCounters(inet)
	}
	if err != nil {
		return fmt.Errorf("write nftables table %s: %w", f.name, err)
	}
	if f.verified.IsZero() { // The sysctls exist once a table uses connection tracking.
		if err := extendHalfClosed(); err != nil {
			f.log.WithError(err).Warn("the network policy of a container drops half-closed connections after a minute without packets")
		}
	}
	f.table, f.generation = next, generation+k.commits
	if resync {
		f.verified = time.Now()
	}
	return nil
}

// writeGuard writes the table that restricts packet sockets, unless the kernel does not support it.
func (f *filter) writeGuard(k *kernel, t policy.Table) error {
	written, err := k.writeGuard(t)
	if written {
		f.resetCounters(netdev)
	}
	if f.unguarded = nil; errors.Is(err, errNoEgress) {
		f.unguarded, err = err, nil
	}
	if err != nil {
		return fmt.Errorf("write nftables table netdev %s: %w", f.name, err)
	}
	return nil
}

// readCounters adds the packets that the rules have counted since the last call to Enforcer.dropped. A table that
// cannot be read counts nothing.
func (f *filter) readCounters(k *kernel) {
	for c, n := range k.counters() {
		if n >= f.counters[c] {
			f.enforcer.dropped[c.reason].Add(n - f.counters[c])
		}
		f.counters[c] = n
	}
}

func (f *filter) resetCounters(family family) {
	maps.DeleteFunc(f.counters, func(c counter, _ uint64) bool { return c.family == family })
}

// count enters the sandbox and calls readCounters.
func (f *filter) count() {
	f.mu.Lock()
	defer f.mu.Unlock()
	_ = f.enter(func(k *kernel) error { f.readCounters(k); return nil }) // Status reports a sandbox that cannot be entered
}

func (f *filter) denials() (out []policy.Denial, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.err != nil {
		return nil, nil
	}
	err = f.enter(func(k *kernel) (err error) { out, err = k.denials(f.table.Lists); return err })
	slices.SortFunc(out, func(a, b policy.Denial) int { return b.Last.Compare(a.Last) })
	return out, err
}

// close releases the sandbox, and deletes the tables if remove is set.
func (f *filter) close(remove bool) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.stopWatching(); !remove {
		return nil
	}
	err := f.enter(func(k *kernel) error { f.readCounters(k); return k.remove() })
	if errors.Is(err, policy.ErrNoSandbox) {
		return nil
	}
	return err
}

func (f *filter) stopWatching() {
	if f.events != nil {
		_ = f.events.Close() // nothing was written to the socket
		f.events = nil
	}
}
