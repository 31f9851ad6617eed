package names

import (
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// Directory indexes the containers of a set of networks by name and by address. The zero Directory contains no
// networks.
type Directory struct {
	mu       sync.RWMutex
	networks map[uint32]*network
	hosts    map[cluster.HostID]records
	stopped  map[cluster.HostID]bool // hosts whose plugins do not respond
}

type records = map[cluster.RecordKey]cluster.Record

// network is the index of one network's containers.
type network struct {
	byName map[string][]container     // keyed by lowercase name
	tasks  map[string][]container     // Swarm tasks, by the lowercase names of their services
	byAddr map[netip.Addr][]container // several entries only while the records of two hosts conflict
}

// container is an entry in the indexes.
type container struct {
	endpoint  cluster.EndpointID
	ipv4      netip.Addr
	ipv6      netip.Addr
	name      string // the container's first name; empty if its host has published none
	host      cluster.HostID
	readiness readiness // as published by the host
}

// SetNetworks sets the networks that the directory indexes.
func (d *Directory) SetNetworks(networks []uint32) {
	d.mu.Lock()
	defer d.mu.Unlock()

	kept := map[uint32]*network{}
	for _, id := range networks {
		kept[id] = d.networks[id]
	}

	d.networks = kept
	d.index(networks...)
}

// index builds the indexes of the networks that have none. The caller must hold d.mu.
func (d *Directory) index(networks ...uint32) {
	if d.networks == nil {
		d.networks = map[uint32]*network{}
	}

	added := map[uint32]*network{}
	for _, id := range networks {
		if d.networks[id] == nil {
			added[id] = &network{byName: map[string][]container{}, tasks: map[string][]container{}, byAddr: map[netip.Addr][]container{}}
			d.networks[id] = added[id]
		}
	}

	if len(added) == 0 {
		return
	}

	for host, published := range d.hosts {
		for _, r := range published {
			added[r.Network].add(host, r)
		}
	}
}

// Set replaces the records of a host, in time proportional to their number. The directory retains the map, so the
// caller must not modify it afterward.
func (d *Directory) Set(host cluster.HostID, published records) {
	d.mu.Lock()
	defer d.mu.Unlock()
	before := d.hosts[host]
	for key, r := range before {
		if now, ok := published[key]; !ok || now != r {
			d.networks[r.Network].remove(r)
		}
	}
	for key, r := range published {
		if old, ok := before[key]; !ok || old != r {
			d.networks[r.Network].add(host, r)
		}
	}
	if d.hosts == nil {
		d.hosts = map[cluster.HostID]records{}
	}
	d.hosts[host] = published
	if len(published) == 0 {
		delete(d.hosts, host)
	}
}

// find returns the containers with the given name in a network.
func (d *Directory) find(id uint32, name string) []container {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if n := d.networks[id]; n != nil {
		return slices.Clone(n.byName[name])
	}
	return nil
}

// ownersOf returns the containers with the given address in a network.
func (d *Directory) ownersOf(id uint32, addr netip.Addr) []container {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if n := d.networks[id]; n != nil {
		return slices.Clone(n.byAddr[addr])
	}
	return nil
}

// add adds a container to the index. It does nothing if n is nil.
func (n *network) add(host cluster.HostID, r cluster.Record) {
	if n == nil || r.Endpoint == (cluster.EndpointID{}) {
		return
	}

	names := r.Names.List()
	c := container{endpoint: r.Endpoint, ipv4: r.IPv4, ipv6: r.IPv6, host: host, readiness: readinessOf(r)}
	if len(names) > 0 {
		c.name = names[0]
	}

	for _, name := range names {
		addEntry(n.byName, strings.ToLower(name), c)
	}
	for _, name := range taskNames(r) {
		addEntry(n.tasks, name, c)
	}
	for _, a := range []netip.Addr{r.IPv4, r.IPv6} {
		if a.IsValid() {
			addEntry(n.byAddr, a, c)
		}
	}
}

func (n *network) remove(r cluster.Record) {
	if n == nil {
		return
	}

	for _, name := range r.Names.List() {
		removeEntry(n.byName, strings.ToLower(name), r.Endpoint)
	}
	for _, name := range taskNames(r) {
		removeEntry(n.tasks, name, r.Endpoint)
	}

	removeEntry(n.byAddr, r.IPv4, r.Endpoint)
	removeEntry(n.byAddr, r.IPv6, r.Endpoint)
}

func addEntry[K comparable](index map[K][]container, key K, c container) {
	index[key] = append(index[key], c)
}

func removeEntry[K comparable](index map[K][]container, key K, endpoint cluster.EndpointID) {
	index[key] = slices.DeleteFunc(index[key], func(c container) bool { return c.endpoint == endpoint })
	if len(index[key]) == 0 {
		delete(index, key)
	}
}

// Network is a network that a sandbox is connected to.
type Network struct {
	ID   uint32 // ID of the cluster network
	Name string // name of the network in the local Docker Engine
	// Subnets is empty for a network that isthmus does not manage.
	Subnets []netip.Prefix
	// Docker contains the lowercase names in a network that isthmus does not manage. Docker's resolver answers queries
	// for them.
	Docker map[string]bool
	// Links maps the aliases that the container defined for other containers (docker run --link) to the names of those
	// containers.
	Links map[string]string
	// Services are the names that resolve to service addresses.
	Services []vip.Service
}

// View is the part of a directory that is visible to the containers in one sandbox.
type View struct {
	Directory *Directory
	Networks  []Network // in the order in which Docker searches them
	Partial   bool      // the engine has not reported the container yet, so Networks may be incomplete or out of order
}

// Lookup resolves NAME or NAME.NETWORK to the IPv4 or IPv6 addresses of the matching containers in the first network
// that has a match. Only the containers with the best readiness are included. known is true if the name exists,
// even without an address of the requested family. If it is false, Docker's resolver must answer.
func (v View) Lookup(name string, v6 bool) (addrs []netip.Addr, known bool) {
	found, _ := v.Directory.preferReady(v.find(name))
	for _, b := range found {
		a := b.ipv4
		if v6 {
			a = b.ipv6
		}
		if a.IsValid() {
			addrs = append(addrs, a)
		}
	}
	return addrs, len(found) > 0
}

// find resolves a name in the same way as Docker's resolver (moby, daemon/libnetwork/sandbox.go, ResolveName). Both
// container names and network names may contain dots, so it first tries the whole name, and then each split into a
// container name and a network name. A link alias takes precedence over container names, and hides them in its network.
// Container names are case-insensitive, but link aliases and network names are not.
func (v View) find(name string) []container {
	if found := v.findByAddress(name); found != nil {
		return found
	}
	for end := len(name); end > 0; end = strings.LastIndexByte(name[:end], '.') {
		name, network := name[:end], strings.TrimPrefix(name[end:], ".")
		for _, linked := range []bool{true, false} {
			for _, n := range v.Networks {
				called, link := n.Links[name]
				if link != linked || network != "" && network != n.Name {
					continue
				}
				if !link {
					called = name
				}
				called = strings.ToLower(called)
				if n.Docker[called] {
					return nil
				}
				if found := v.findIn(n, called); len(found) > 0 {
					return found
				}
			}
		}
	}
	return nil
}

// Covers reports whether an address is in the subnet of one of the isthmus networks.
func (v View) Covers(addr netip.Addr) bool {
	return slices.ContainsFunc(v.Networks, func(n Network) bool {
		return slices.ContainsFunc(n.Subnets, func(p netip.Prefix) bool { return p.Contains(addr) })
	})
}

// partialViewTimeout is how long the first query from a new container waits for the engine to report the container's
// networks.
const partialViewTimeout = time.Second

// liveView holds the current View of a sandbox. It implements resolver.Names.
type liveView struct {
	view         atomic.Pointer[View]
	complete     chan struct{} // closed when the view is complete or the timeout has expired
	startTimeout func()        // starts the timer that closes complete
	close        func()
}

func newLiveView() *liveView {
	s := &liveView{complete: make(chan struct{})}
	s.close = sync.OnceFunc(func() { close(s.complete) })
	s.startTimeout = sync.OnceFunc(func() { time.AfterFunc(partialViewTimeout, s.close) })
	return s
}

func (s *liveView) set(v View) {
	s.view.Store(&v)
	if !v.Partial {
		s.close()
	}
}

// current returns the view. If the view is partial and has a match, current first waits for the complete view, because
// a match in another network may take precedence.
func (s *liveView) current(known func(*View) bool) *View {
	if v := s.view.Load(); !v.Partial || !known(v) {
		return v
	}
	s.startTimeout()
	<-s.complete
	return s.view.Load()
}

// Lookup, Reverse and Covers use the current view.
func (s *liveView) Lookup(name string, v6 bool) ([]netip.Addr, bool) {
	return s.current(func(v *View) bool { return v.find(name) != nil }).Lookup(name, v6)
}

func (s *liveView) Reverse(addr netip.Addr) string {
	return s.current(func(v *View) bool { return v.Reverse(addr) != "" }).Reverse(addr)
}

func (s *liveView) Covers(addr netip.Addr) bool { return s.view.Load().Covers(addr) }
