package enforce

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/google/nftables"
	"github.com/sirupsen/logrus"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/conntrack"
	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// filter maintains the tables of one endpoint.
type filter struct {
	enforcer *Enforcer
	name     string // of the tables
	queues   *queues
	log      logrus.FieldLogger
	left     bool // the endpoint has left the container; guarded by Enforcer.mu

	mu        sync.Mutex
	sandbox   nftconn.Sandbox
	want      policy.Endpoint
	events    *os.File     // notifications about the sandbox's interfaces; nil until the sandbox has been entered
	table     policy.Table // the table in the kernel, unless err is set
	err       error
	unguarded error
	isClosed  bool

	// mayLackHook is set after an interface was deleted. Some kernels delete its hook too, and its successor can look the same.
	mayLackHook bool

	interfaces []policy.Observed
	host       policy.Host

	// These addresses come from the table of an earlier process, and apply while want.HostsPending is set.
	earlierHosts    []netip.Addr
	earlierInternal []netip.Prefix

	counters map[counter]uint64 // the values of the current rules that are included in Enforcer.dropped
}

func newFilter(e *Enforcer, id, path string) *filter {
	id = id[:min(len(id), 12)]

	return &filter{
		enforcer: e,
		sandbox:  nftconn.Sandbox{Path: path, Dir: e.dir},
		name:     policy.TableName(id),
		queues:   e.queues[path],
		log:      e.log.WithField("endpoint", id),
		err:      policy.ErrPending,
		counters: map[counter]uint64{},
	}
}

// apply brings the tables up to date. It enters the sandbox only if something has changed or a resync is due.
func (f *filter) apply(want policy.Endpoint) {
	f.mu.Lock()
	defer f.mu.Unlock()

	isNew := !f.want.NeedsTables()
	gainsLists := f.want.IsZero() && !want.IsZero() // The host's addresses have not been read yet.
	f.want = want

	interval := f.enforcer.resync
	if want.IsZero() && !f.queues.lacksQueue() {
		interval = listlessResyncInterval
	}

	if gainsLists || f.sandbox.NeedsResync(interval) {
		f.update(true)
	} else if next := f.next(f.table.Members); !sameRules(next, f.table) || !maps.EqualFunc(next.Members, f.table.Members, slices.Equal) {
		f.update(false)
	}

	if isNew && want.IsZero() {
		f.awaitSandbox(time.Now())
	}
}

// awaitSandbox polls for a sandbox that does not exist yet. Docker Engine 27 and earlier create it after Join, and call no
// driver before they start the container. The caller must hold f.mu.
func (f *filter) awaitSandbox(since time.Time) {
	const minPause, limit = 2 * time.Millisecond, time.Minute

	waited := time.Since(since)
	if !errors.Is(f.err, policy.ErrNoSandbox) || waited > limit {
		return
	}

	time.AfterFunc(max(minPause, waited/50), func() {
		f.mu.Lock()
		defer f.mu.Unlock()

		if !f.isClosed && f.table.Members == nil {
			f.update(true)
			f.awaitSandbox(since)
		}
	})
}

func (f *filter) refresh() {
	f.mu.Lock()
	defer f.mu.Unlock()

	if !f.isClosed && f.want.NeedsTables() {
		f.update(true)
	}
}

// next returns the desired table. before contains the members that the kernel has.
func (f *filter) next(before map[string][]policy.Member) policy.Table {
	want := f.want
	if want.HostsPending {
		want.Hosts = slices.Concat(want.Hosts, f.earlierHosts)
		want.Internal = slices.Concat(want.Internal, f.earlierInternal)
	}

	t := want.Table(f.interfaces, f.host)
	t.Members = map[string][]policy.Member{}
	for _, name := range t.Names() {
		t.Members[name] = f.want.Directory.Members(name, before[name])
	}

	t.Direct = t.DirectNames(f.want.Directory)

	return t
}

func sameRules(a, b policy.Table) bool {
	a.Members = nil
	b.Members = nil
	return reflect.DeepEqual(a, b)
}

// update writes the tables and records the result. If resync is set, it first reads the interfaces again, and checks
// whether another program has changed nftables.
func (f *filter) update(resync bool) {
	attempt := func(c *nftconn.Conn, untouched bool) error {
		if resync {
			if err := f.observe(); err != nil {
				return err
			}
		}

		return f.write(f.kernel(c), resync, untouched)
	}

	err := f.sandbox.Update(resync, attempt)
	for n := 0; n < 3 && isTemporary(err); n++ {
		err = f.sandbox.Update(resync, attempt)
	}

	if errors.Is(err, sandbox.ErrNone) {
		f.err = policy.ErrNoSandbox
		f.stopWatching() // the sockets would keep the namespace alive
		f.queues.close()

		return
	}

	isNewError := err != nil && (f.err == nil || f.err.Error() != err.Error())
	if isNewError {
		f.log.WithError(err).Warn("cannot update the network policy of a container; retrying")
	}

	f.err = err
}

// isTemporary reports whether an update is worth repeating at once. After ENOENT, Docker has just renamed or removed an
// interface. After ENOBUFS, only the kernel's replies are lost, so the next attempt usually finds the tables written.
func isTemporary(err error) bool { return errors.Is(err, unix.ENOENT) || errors.Is(err, unix.ENOBUFS) }

// kernel returns the tables of the endpoint on a connection.
func (f *filter) kernel(c *nftconn.Conn) *kernel {
	return &kernel{name: f.name, support: &f.enforcer.support, conn: c}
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
	if f.want.IsZero() {
		return nil
	}
	if f.host, err = readHost(); err != nil {
		return fmt.Errorf("list the host's addresses: %w", err)
	}

	return nil
}

// watch updates the tables whenever an interface or an address in the sandbox changes, until events is closed.
func (f *filter) watch(events *os.File) {
	for {
		mayHaveDeleted, isOpen := awaitEvents(events)
		if !isOpen {
			return
		}

		f.mu.Lock()
		if f.events == events {
			f.mayLackHook = f.mayLackHook || mayHaveDeleted
			f.update(true)
		}
		f.mu.Unlock()
	}
}

// write makes the kernel's tables equal to the desired ones. It must run in the sandbox. It reads the tables only if
// nftables or the lists have changed since the last call.
func (f *filter) write(k *kernel, resync, untouched bool) (err error) {
	have := f.table.Members
	if !untouched || f.want.Lists != f.table.Lists { // A set is named by its position, so it can pass to another name.
		if have, err = k.members(f.want.Lists); err != nil {
			return err
		}
	}

	before := f.table.Members
	if before == nil { // the kernel's members count only at startup, because another program may have added some later
		before = have

		if f.earlierHosts, f.earlierInternal, err = k.excluded(); err != nil {
			return err
		}
	}

	next := f.next(before)

	if resync {
		f.queues.reserve()
	}

	intact := untouched && !f.mayLackHook && sameRules(next, f.table)
	if !intact {
		f.readCounters(k)
		if err := f.writeGuard(k, next); err != nil {
			return err
		}
		if err := k.writeDNSGuard(next); err != nil {
			return fmt.Errorf("write nftables table ip %s: %w", f.name, err)
		}
		intact = k.conn.Has(k.table(inet), next.Render())
	}

	if intact {
		err = k.updateMembers(next, have)
	} else if err = f.replace(k, next); err == nil {
		f.resetCounters(inet)
	}

	if err != nil {
		return fmt.Errorf("write nftables table %s: %w", f.name, err)
	}

	if f.startsTracking(next) { // The sysctls exist once a table uses connection tracking.
		if err := extendHalfClosed(); err != nil {
			f.log.WithError(err).Warn("the network policy of a container drops half-closed connections after a minute without packets")
		}
	}

	f.table = next
	f.mayLackHook = false

	return nil
}

// startsTracking reports whether a table is the first with lists, and may therefore enable connection tracking.
func (f *filter) startsTracking(t policy.Table) bool { return f.table.IsZero() && !t.IsZero() }

// replace writes the whole inet table.
func (f *filter) replace(k *kernel, t policy.Table) error {
	if !f.startsTracking(t) {
		return k.replace(t)
	}

	finish := conntrack.TrackSockets()
	if err := k.replace(t); err != nil {
		return err
	}

	if err := finish(); err != nil {
		f.log.WithError(err).Warn("the network policy of a container may mistake the direction of its existing connections")
	}

	return nil
}

// writeGuard writes the table that restricts packet sockets, unless the kernel does not support it.
func (f *filter) writeGuard(k *kernel, t policy.Table) error {
	written, err := k.writeGuard(t)
	if written {
		f.resetCounters(netdev)
	}

	f.unguarded = nil
	if errors.Is(err, errNoEgress) {
		f.unguarded = err
		err = nil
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

	// Status reports a sandbox that cannot be entered.
	_ = f.sandbox.Enter(func(c *nftconn.Conn) error {
		f.readCounters(f.kernel(c))
		return nil
	})
}

func (f *filter) denials() (out []policy.Denial, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if f.err != nil {
		return nil, nil
	}

	err = f.sandbox.Enter(func(c *nftconn.Conn) (err error) {
		out, err = f.kernel(c).denials(f.table.Lists)
		return err
	})

	slices.SortFunc(out, func(a, b policy.Denial) int { return b.Last.Compare(a.Last) })

	return out, err
}

// close releases the sandbox, and deletes the tables if remove is set.
func (f *filter) close(remove bool) error {
	if remove {
		f.count()
	}

	f.mu.Lock()
	defer f.mu.Unlock()

	f.isClosed = true
	f.stopWatching()
	if !remove {
		return nil
	}

	tables := []*nftables.Table{{Name: f.name, Family: inet}, {Name: f.name, Family: ipv4}}
	if !f.enforcer.support.noEgress.Load() {
		tables = append(tables, &nftables.Table{Name: f.name, Family: netdev})
	}

	return f.sandbox.Remove(tables...)
}

func (f *filter) stopWatching() {
	if f.events != nil {
		_ = f.events.Close() // nothing was written to the socket
		f.events = nil
	}
}
