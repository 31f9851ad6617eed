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
	"github.com/isthmus-net/isthmus/internal/notify"
)

// inventoryKernel lists the interfaces of the host and of its containers.
type inventoryKernel interface {
	Links(ctx context.Context) ([]kernel.Device, error)
	SandboxChildren(ctx context.Context) (map[int][]kernel.Child, error)
	SandboxInterfaces(ctx context.Context, dirs ...string) ([]kernel.SandboxInterface, error)
}

// inventory tracks what exists on this host: its interfaces, and the interfaces inside sandboxes that are attached to
// isthmus devices. An interface that is missing from the stored state, because the state was lost or rolled back, is
// called an orphan. An orphan's address counts as in use, and its network counts as held by this host.
//
// Scanning the sandboxes costs one thread and one socket per sandbox, so scans are infrequent.
type inventory struct {
	kernel    inventoryKernel
	store     *store
	ledger    Ledger
	addresses Addresses
	log       logrus.FieldLogger
	intervals intervals
	registrar *registrar // woken when an orphan appears or disappears
	loop      *reconcile.Loop

	mu        sync.Mutex
	orphans   []plan.FoundInterface
	scanned   bool            // at least one scan of all sandboxes has succeeded
	fenced    map[string]bool // interfaces found fenced since the last takeFenced, keyed by plan.Identity
	resetting bool            // orphans are ignored; see reset
	links     []kernel.Device
	children  sandboxChildren
	expired   time.Time // children that were scanned before this time are outdated

	schedule scanSchedule
}

func newInventory(cfg Config, s *store, i intervals) *inventory {
	return &inventory{
		kernel: cfg.Kernel, store: s, ledger: cfg.Ledger, addresses: cfg.Addresses, log: cfg.Log, intervals: i,
		fenced: map[string]bool{}, schedule: scanSchedule{complete: make(chan struct{})},
	}
}

// addTo adds the inventory to the plan input.
func (i *inventory) addTo(input *plan.Input) {
	i.mu.Lock()
	defer i.mu.Unlock()
	input.Links = i.links
	if !i.resetting {
		input.Orphans, input.SandboxScanPending = i.orphans, !i.scanned
	}
}

// allLinks returns this host's interfaces as of the last refresh.
func (i *inventory) allLinks() []kernel.Device {
	i.mu.Lock()
	defer i.mu.Unlock()
	return i.links
}

// reset stops tracking orphans, so that no kernel objects are retained for them.
func (i *inventory) reset() {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.resetting = true
}

// takeFenced returns the interfaces that were found fenced since the previous call.
func (i *inventory) takeFenced() map[string]bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	found := i.fenced
	i.fenced = map[string]bool{}
	return found
}

// mayHaveOrphans reports whether there may be local containers that are missing from the intent.
func (i *inventory) mayHaveOrphans() bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	return !i.resetting && (!i.scanned || len(i.orphans) > 0)
}

// holdsNetwork reports whether the network has an orphan, or may have one because the sandboxes have not been scanned
// yet.
func (i *inventory) holdsNetwork(network uint32) bool {
	i.mu.Lock()
	resetting, scanned, orphans := i.resetting, i.scanned, i.orphans
	i.mu.Unlock()
	if resetting || !scanned {
		return !resetting
	}
	w, networks := plan.Input{ClusterState: i.ledger.State()}, i.store.Intent().Merged()
	return slices.ContainsFunc(orphans, func(f plan.FoundInterface) bool {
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
	w, networks := plan.Input{ClusterState: i.ledger.State()}, i.store.Intent().Merged()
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

// checkFree returns an error if an orphan has one of the endpoint's addresses. It first waits for the sandbox scan that
// follows the first reconcile.
func (i *inventory) checkFree(ctx context.Context, n intent.Network, e intent.Endpoint) error {
	notify.Wait(ctx, i.schedule.complete, scanTimeout)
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
	if err := i.scan(ctx); err != nil { // the container may have exited since the last scan
		return err
	}
	if a, is := taken(); is {
		return fmt.Errorf("address %s is in use by a local container that is unknown to the plugin because the plugin's state was lost or rolled back; start the container again to get a new address", a)
	}
	return nil
}

// sandboxChildren caches the interfaces inside sandboxes whose parents are host interfaces, keyed by the parent's
// kernel.Device.Index.
type sandboxChildren struct {
	byParent map[int][]kernel.Child
	scanned  time.Time
}

// expireChildren makes the next refresh scan the sandboxes, so that a container that has stopped no longer blocks its
// parent.
func (i *inventory) expireChildren() {
	i.mu.Lock()
	defer i.mu.Unlock()

	i.expired = time.Now()
}

// refreshLinks lists this host's interfaces if the host has any network. Cached data about sandboxes is used if it is
// younger than age. Stale data never applies to a recreated interface, because that interface has a new index.
func (i *inventory) refreshLinks(ctx context.Context, age time.Duration) error {
	i.mu.Lock()
	needed, cached := slices.ContainsFunc(i.orphans, plan.FoundInterface.InLAN), i.children
	if cached.scanned.Before(i.expired) {
		age = 0
	}
	i.mu.Unlock()
	var links []kernel.Device
	var err error
	switch in := i.store.Intent(); {
	case needed || in.HasKind(intent.LAN):
		links, cached, err = i.linksWithChildren(ctx, cached, age)
	case len(in.Networks) > 0 || i.mayHaveOrphans(): // needed to determine the uplinks
		links, err = i.kernel.Links(ctx)
	}
	if err != nil {
		return err
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	i.links, i.children = links, cached
	return nil
}

// linksWithChildren returns this host's interfaces with their child interfaces. cached is the result of an earlier
// sandbox scan. If it is older than age, the sandboxes are scanned again.
func (i *inventory) linksWithChildren(ctx context.Context, cached sandboxChildren, age time.Duration) ([]kernel.Device, sandboxChildren, error) {
	if now := time.Now(); cached.scanned.IsZero() || now.Sub(cached.scanned) >= age {
		of, err := i.kernel.SandboxChildren(ctx)
		if err != nil {
			return nil, cached, err
		}
		cached = sandboxChildren{of, now}
	}
	links, err := i.kernel.Links(ctx)
	if err != nil {
		return nil, cached, err
	}
	for n := range links {
		links[n].Children = slices.Concat(links[n].Children, cached.byParent[links[n].Index])
	}
	return links, cached, nil
}

const (
	firstScanTimeout = 3 * time.Second  // limits the sandbox scan at startup
	scanTimeout      = 10 * time.Second // how long a new endpoint waits for the scan after the first reconcile
)

// ScanSandboxes scans the sandboxes for addresses that are in use. Call it before allocating any address, because the
// stored state may have been rolled back to a time before some container got its address.
func (d *Driver) ScanSandboxes(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, firstScanTimeout)
	defer cancel()
	if err := d.inventory.scan(ctx); err != nil {
		d.log.WithError(err).Warn("cannot scan all container network namespaces yet; addresses that are missing from the stored state may go undetected")
	}
}

// scanSchedule determines when the sandboxes are scanned again. All fields except complete are accessed only by the
// reconcile loop.
type scanSchedule struct {
	last           time.Time
	firstReconcile time.Time     // when the first reconcile finished
	logged         string        // error of the last scan, to avoid logging it twice
	complete       chan struct{} // closed after a full scan that follows the first reconcile
	once           sync.Once
}

// rescan scans the sandboxes if a scan is due.
func (i *inventory) rescan(ctx context.Context) {
	now, s := time.Now(), &i.schedule
	i.mu.Lock()
	interval := i.intervals.orphanScan
	if s.logged != "" {
		interval = i.intervals.SandboxScan
	}
	if len(i.orphans) > 0 || !i.scanned {
		interval = min(interval, i.intervals.Resync/2) // so that no periodic reconcile is slightly too early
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
	if s.firstReconcile.IsZero() {
		return
	}
	if i.hasOrphanWithoutAddress() && now.Sub(s.firstReconcile) < scanTimeout {
		s.last = time.Time{}
		i.loop.Wake()
		return
	}
	s.once.Do(func() { close(s.complete) })
}

// reconciled schedules another sandbox scan after the first reconcile. When the previous process exited, Docker may
// have been about to move an interface into a sandbox. The first reconcile removes such interfaces if they are still on
// the host. The second scan finds those that Docker moved after the first scan.
func (i *inventory) reconciled() {
	if s := &i.schedule; s.firstReconcile.IsZero() {
		s.firstReconcile, s.last = time.Now(), time.Time{}
		i.loop.Wake()
	}
}

// hasOrphanWithoutAddress reports whether an orphan has no address yet. Docker assigns the address shortly after it
// moves the interface into the sandbox.
func (i *inventory) hasOrphanWithoutAddress() bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	return slices.ContainsFunc(i.orphans, func(f plan.FoundInterface) bool { return len(f.Addrs) == 0 })
}

// scan searches the sandboxes for interfaces on isthmus devices, records the orphans among them, and marks their
// addresses as in use. If the scan fails, the orphans from the last complete scan are kept.
func (i *inventory) scan(ctx context.Context) error {
	before := i.store.Intent()
	interfaces, err := i.kernel.SandboxInterfaces(ctx, sandboxDirs(before)...)
	now := i.store.Intent() // endpoints may have been added or removed during the scan
	w, networks := plan.Input{ClusterState: i.ledger.State()}, now.Merged()
	found, fenced := make([]plan.FoundInterface, 0, len(interfaces)), map[string]bool{}
	for _, t := range interfaces {
		found = append(found, i.withLeases(plan.FoundInterface{SandboxInterface: t}, w, networks))
		if t.Fenced {
			fenced[plan.Identity(t.MAC, t.Link)] = true
		}
	}
	slices.SortFunc(found, func(a, b plan.FoundInterface) int {
		return cmp.Or(strings.Compare(a.Sandbox, b.Sandbox), strings.Compare(a.Name, b.Name))
	})
	orphans := slices.DeleteFunc(slices.Clone(found), func(f plan.FoundInterface) bool { return f.In(before) || f.In(now) })
	i.mu.Lock()
	toCount := orphans // interfaces whose addresses IPAM does not know to be in use
	if !i.scanned {    // the stored IPAM state may be older than the stored endpoints
		toCount = slices.DeleteFunc(slices.Clone(found), func(f plan.FoundInterface) bool { return f.In(before) && !f.In(now) })
	}
	i.mu.Unlock()
	i.adoptAddresses(toCount, w, networks) // called without the lock, because IPAM may call back into the driver
	i.mu.Lock()
	defer i.mu.Unlock()
	maps.Copy(i.fenced, fenced)
	if err != nil && i.scanned {
		return err
	}
	if len(orphans) != len(i.orphans) || !i.scanned {
		i.registrar.wake()
	}
	i.orphans, i.scanned = orphans, err == nil
	return err
}

// sandboxDirs returns the directories that contain the sandboxes of the endpoints.
func sandboxDirs(in *intent.Intent) []string {
	dirs := map[string]bool{}
	for _, e := range in.Endpoints {
		if e.Sandbox != "" {
			dirs[filepath.Dir(e.Sandbox)] = true
		}
	}

	return slices.Sorted(maps.Keys(dirs))
}

// withLeases returns f with the IDs of the leases that cover its addresses.
func (i *inventory) withLeases(f plan.FoundInterface, input plan.Input, networks []intent.Merged) plan.FoundInterface {
	n, _ := input.NetworkOf(f, networks)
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

// adoptAddresses marks the addresses of the given interfaces as in use in IPAM.
func (i *inventory) adoptAddresses(found []plan.FoundInterface, input plan.Input, networks []intent.Merged) {
	for _, f := range found {
		n, _ := input.NetworkOf(f, networks)
		for _, p := range assignedAddrs(f, i.store.Intent()) {
			pool, ok := n.PoolOf(p.Addr())
			if !ok { // the network is unknown
				pool = cluster.PoolKey{Prefix: f.Subnet(p)}
			}
			if i.store.Intent().UsesPool(pool) && !i.addresses.Holds(pool) {
				continue // a third-party IPAM driver manages the pool
			}
			if err := i.addresses.Adopt(pool, p.Addr(), ""); err != nil {
				i.log.WithError(err).WithField("sandbox", f.Sandbox).Warn("failed to mark the address of a running container as in use")
			}
		}
	}
}

// assignedAddrs returns the addresses of an interface that IPAM may have assigned. If the endpoint is known, the container
// has added the other addresses itself, as keepalived does.
func assignedAddrs(f plan.FoundInterface, in *intent.Intent) []netip.Prefix {
	for _, e := range in.Endpoints {
		isOther := func(p netip.Prefix) bool { return !slices.Contains(e.IPs(), p.Addr()) }
		own := slices.DeleteFunc(slices.Clone(f.Addrs), isOther)

		if f.Is(e) && len(own) > 0 {
			return own
		}
	}

	return f.Addrs
}
