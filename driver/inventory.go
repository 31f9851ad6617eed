package driver

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/driver/reconcile"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// inventory is what was found on this host: its links, and interfaces on our devices
// inside of sandboxes. An interface that the stored state does not know is an orphan: the
// state was lost or set back. Its address counts as used, and its network as held.
//
// A look into all sandboxes costs a thread and a socket for each, so it is done rarely.
type inventory struct {
	kernel    kernel.Kernel
	store     *store
	ledger    Ledger
	addresses Addresses
	log       logrus.FieldLogger
	intervals intervals
	registrar *registrar // is woken when an orphan came or went
	loop      *reconcile.Loop

	mu        sync.Mutex
	orphans   []plan.Found
	scanned   bool            // all sandboxes were seen once
	cutOff    map[string]bool // interfaces found cut off since they were asked for, by plan.Identity
	resetting bool            // nothing is kept for orphans
	links     []kernel.Device
	children  children

	schedule scanSchedule
}

func newInventory(cfg Config, s *store, i intervals) *inventory {
	return &inventory{
		kernel: cfg.Kernel, store: s, ledger: cfg.Ledger, addresses: cfg.Addresses, log: cfg.Log, intervals: i,
		cutOff: map[string]bool{}, schedule: scanSchedule{complete: make(chan struct{})},
	}
}

// addTo adds what was found to what a plan is made from.
func (i *inventory) addTo(w *plan.World) {
	i.mu.Lock()
	defer i.mu.Unlock()
	w.Links = i.links
	if !i.resetting {
		w.Orphans, w.Blind = i.orphans, !i.scanned
	}
}

// allLinks returns the links of this host, as of the last refresh.
func (i *inventory) allLinks() []kernel.Device {
	i.mu.Lock()
	defer i.mu.Unlock()
	return i.links
}

// reset gives up all orphans: nothing of isthmus stays in the kernel for them.
func (i *inventory) reset() {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.resetting = true
}

// takeCutOff returns the interfaces that were found cut off since the last call.
func (i *inventory) takeCutOff() map[string]bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	found := i.cutOff
	i.cutOff = map[string]bool{}
	return found
}

// mayHaveOrphans reports whether containers may be here whose networks intent does not know.
func (i *inventory) mayHaveOrphans() bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	return !i.resetting && (!i.scanned || len(i.orphans) > 0)
}

// holdsNetwork reports whether an orphan is in a network, or may be.
func (i *inventory) holdsNetwork(network uint32) bool {
	i.mu.Lock()
	resetting, scanned, orphans := i.resetting, i.scanned, i.orphans
	i.mu.Unlock()
	if resetting || !scanned {
		return !resetting
	}
	w, networks := plan.World{Cluster: plan.Cluster{Registry: i.ledger.Registry()}}, i.store.Intent().Merged()
	return slices.ContainsFunc(orphans, func(f plan.Found) bool {
		n, _ := w.NetworkOf(f, networks)
		return n.Cluster == network
	})
}

// hasAddress reports whether an orphan has the address.
func (i *inventory) hasAddress(pool cluster.PoolKey, addr netip.Addr) bool {
	i.mu.Lock()
	orphans := i.orphans
	if i.resetting {
		orphans = nil
	}
	i.mu.Unlock()
	if len(orphans) == 0 {
		return false
	}
	w, networks := plan.World{Cluster: plan.Cluster{Registry: i.ledger.Registry()}}, i.store.Intent().Merged()
	for _, f := range orphans {
		if !slices.ContainsFunc(f.Addrs, func(p netip.Prefix) bool { return p.Addr() == addr }) {
			continue
		}
		if n, _ := w.NetworkOf(f, networks); n.Cluster == 0 || slices.Contains(n.Pools, pool) {
			return true
		}
	}
	return false
}

// checkFree refuses an address that an orphan has. It waits until the sandboxes were looked
// into after the first pass.
func (i *inventory) checkFree(ctx context.Context, n intent.Network, e intent.Endpoint) error {
	select {
	case <-i.schedule.complete:
	case <-ctx.Done():
	case <-time.After(scanTime):
	}
	taken := func() (netip.Addr, bool) {
		for a, pool := range n.PoolsOf(e) {
			if pool.Prefix.IsValid() && i.hasAddress(pool, a) {
				return a, true
			}
		}
		return netip.Addr{}, false
	}
	if _, is := taken(); !is {
		return nil
	}
	if err := i.scan(ctx); err != nil { // the container may have ended since
		return err
	}
	if a, is := taken(); is {
		return fmt.Errorf("address %s is in use by a local container that is unknown to the plugin because the plugin's state was lost or rolled back; start the container again to get a new address", a)
	}
	return nil
}

// children are the links that stand on those of this host from inside the sandboxes, by
// kernel.Device.Index.
type children struct {
	of   map[int][]kernel.Child
	seen time.Time
}

// refreshLinks lists the links of this host, if it has a network. What is known of sandboxes may be as old as age. Nothing old is
// believed of a link that was made anew: it has another index.
func (i *inventory) refreshLinks(ctx context.Context, age time.Duration) error {
	i.mu.Lock()
	needed, inside := slices.ContainsFunc(i.orphans, plan.Found.InLAN), i.children
	i.mu.Unlock()
	var links []kernel.Device
	var err error
	switch in := i.store.Intent(); {
	case needed || in.HasKind(intent.LAN):
		links, inside, err = i.linksWithChildren(ctx, inside, age)
	case len(in.Networks) > 0 || i.mayHaveOrphans(): // by which of them the world is reached
		links, err = i.kernel.Links(ctx)
	}
	if err != nil {
		return err
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	i.links, i.children = links, inside
	return nil
}

// linksWithChildren lists the links of this host with all that stands on them. inside is what
// was seen in the sandboxes; if it is older than age, they are looked into again.
func (i *inventory) linksWithChildren(ctx context.Context, inside children, age time.Duration) ([]kernel.Device, children, error) {
	if now := time.Now(); inside.seen.IsZero() || now.Sub(inside.seen) >= age {
		of, err := i.kernel.SandboxChildren(ctx)
		if err != nil {
			return nil, inside, err
		}
		inside = children{of, now}
	}
	links, err := i.kernel.Links(ctx)
	if err != nil {
		return nil, inside, err
	}
	for n := range links {
		links[n].Children = slices.Concat(links[n].Children, inside.of[links[n].Index])
	}
	return links, inside, nil
}

const (
	firstScanTime = 3 * time.Second  // bounds the look into the sandboxes at the start
	scanTime      = 10 * time.Second // for which a new endpoint waits for the look after the first pass
)

// Find looks into the sandboxes before any address is given out: the stored state may have
// been set back to before some container had its address.
func (d *Driver) Find(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, firstScanTime)
	defer cancel()
	if err := d.inventory.scan(ctx); err != nil {
		d.log.WithError(err).Warn("cannot scan all container network namespaces yet; addresses that are missing from the stored state may go undetected")
	}
}

// scanSchedule says when the sandboxes are looked into again. But for complete, it belongs to
// the passes.
type scanSchedule struct {
	last      time.Time
	firstPass time.Time     // its end
	logged    string        // why the last look was incomplete
	complete  chan struct{} // closed when there was a whole look after the first pass
	once      sync.Once
}

// rescan looks into the sandboxes when it is time to.
func (i *inventory) rescan(ctx context.Context) {
	now, s := time.Now(), &i.schedule
	i.mu.Lock()
	interval := i.intervals.Sandbox
	if len(i.orphans) > 0 || !i.scanned {
		interval = min(interval, i.intervals.Audit)
	}
	i.mu.Unlock()
	if now.Sub(s.last) < interval {
		return
	}
	s.last = now
	if err := i.scan(ctx); err != nil && ctx.Err() == nil {
		if s.logged != err.Error() {
			i.log.WithError(err).Warn("cannot scan all container network namespaces; containers that are unknown to the plugin may go undetected")
		}
		s.logged = err.Error()
	} else {
		s.logged = ""
	}
	if s.firstPass.IsZero() {
		return
	}
	if i.unaddressed() && now.Sub(s.firstPass) < scanTime {
		s.last = time.Time{}
		i.loop.Wake()
		return
	}
	s.once.Do(func() { close(s.complete) })
}

// passed has the pass after the first one look into the sandboxes again. When the previous
// process ended, Docker may have been about to move an interface into a sandbox. The first
// pass removes interfaces that are not there by then; the others came after the first look.
func (i *inventory) passed() {
	if s := &i.schedule; s.firstPass.IsZero() {
		s.firstPass, s.last = time.Now(), time.Time{}
		i.loop.Wake()
	}
}

// unaddressed reports whether an orphan has no address yet. Docker gives it one a moment
// after it moved the interface into the sandbox.
func (i *inventory) unaddressed() bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	return slices.ContainsFunc(i.orphans, func(f plan.Found) bool { return len(f.Addrs) == 0 })
}

// scan looks into the sandboxes for interfaces on our devices, and remembers the orphans
// among them. Their addresses count as used from then on. After an error, the orphans of
// the last complete look stay.
func (i *inventory) scan(ctx context.Context) error {
	before := i.store.Intent()
	dirs := map[string]bool{}
	for _, e := range before.Endpoints {
		if e.Sandbox != "" {
			dirs[filepath.Dir(e.Sandbox)] = true
		}
	}
	interfaces, err := i.kernel.SandboxInterfaces(ctx, slices.Sorted(maps.Keys(dirs))...)
	now := i.store.Intent() // an endpoint may have come, or gone, meanwhile
	w, networks := plan.World{Cluster: plan.Cluster{Registry: i.ledger.Registry()}}, now.Merged()
	found, cutOff := make([]plan.Found, 0, len(interfaces)), map[string]bool{}
	for _, t := range interfaces {
		found = append(found, i.withLeases(plan.Found{SandboxInterface: t}, w, networks))
		if t.CutOff {
			cutOff[plan.Identity(t.MAC, t.Link)] = true
		}
	}
	slices.SortFunc(found, func(a, b plan.Found) int {
		return cmp.Or(strings.Compare(a.Sandbox, b.Sandbox), strings.Compare(a.Name, b.Name))
	})
	orphans := slices.DeleteFunc(slices.Clone(found), func(f plan.Found) bool { return f.In(before) || f.In(now) })
	i.mu.Lock()
	toCount := orphans // addresses that nobody counts as used
	if !i.scanned {    // the stored addresses may be older than the stored endpoints
		toCount = slices.DeleteFunc(slices.Clone(found), func(f plan.Found) bool { return f.In(before) && !f.In(now) })
	}
	i.mu.Unlock()
	i.countAddresses(toCount, w, networks) // asks address management, which may ask the driver: no lock is held
	i.mu.Lock()
	defer i.mu.Unlock()
	maps.Copy(i.cutOff, cutOff)
	if err != nil && i.scanned {
		return err
	}
	if len(orphans) != len(i.orphans) || !i.scanned {
		i.registrar.wake()
	}
	i.orphans, i.scanned = orphans, err == nil
	return err
}

// withLeases adds the leases that cover the addresses of an interface.
func (i *inventory) withLeases(f plan.Found, w plan.World, networks []intent.Merged) plan.Found {
	n, _ := w.NetworkOf(f, networks)
	for _, p := range f.Addrs {
		pool, ok := n.PoolOf(p.Addr())
		if !ok {
			continue
		}
		if lease := i.addresses.LeaseOf(pool, p.Addr()); p.Addr().Is4() {
			f.Lease4 = cmp.Or(f.Lease4, lease)
		} else {
			f.Lease6 = cmp.Or(f.Lease6, lease)
		}
	}
	return f
}

// countAddresses has the addresses of interfaces counted as used.
func (i *inventory) countAddresses(found []plan.Found, w plan.World, networks []intent.Merged) {
	for _, f := range found {
		n, _ := w.NetworkOf(f, networks)
		for _, p := range f.Addrs {
			pool, ok := n.PoolOf(p.Addr())
			if !ok { // nobody knows the network
				pool = cluster.PoolKey{Prefix: f.Subnet(p)}
			}
			if i.store.Intent().UsesPool(pool) && !i.addresses.Holds(pool) {
				continue // another IPAM driver counts it
			}
			if err := i.addresses.Adopt(pool, p.Addr(), ""); err != nil {
				i.log.WithError(err).WithField("sandbox", f.Sandbox).Warn("failed to mark the address of a running container as in use")
			}
		}
	}
}
