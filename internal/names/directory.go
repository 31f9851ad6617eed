package names

import (
	"net/netip"
	"slices"
	"strings"
	"sync"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/names/claim"
)

// Directory indexes the containers of a set of networks by name and by address. The zero Directory contains no
// networks.
type Directory struct {
	mu       sync.RWMutex
	networks map[uint32]*network
	hosts    map[cluster.HostID]records
	stopped  map[cluster.HostID]bool       // hosts whose plugins do not respond
	failed   map[cluster.HostID]failedHost // only Service.syncDirectory replaces it

	unreachable map[cluster.HostInNetwork]bool

	claims     claim.Table // of all hosts and networks
	self       cluster.HostID
	unreported map[uint32]bool // the networks in which the engine has not reported some local container
}

type records = map[cluster.RecordKey]cluster.Record

// network is the index of one network's containers.
type network struct {
	byName map[string][]entry     // keyed by lowercase name
	tasks  map[string][]entry     // Swarm tasks, by the lowercase names of their services
	byAddr map[netip.Addr][]entry // several entries only while the records of two hosts conflict
	below  map[string]int         // the number of entries in byName and tasks below each domain

	hostAddrs map[netip.Addr]cluster.HostID // the hosts' own addresses in the network
}

// entry is a container in the indexes.
type entry struct {
	endpoint  cluster.EndpointID
	ipv4      netip.Addr
	ipv6      netip.Addr
	name      string // the container's first name; empty if its host has published none
	host      cluster.HostID
	readiness container.Readiness // as published by the host
	localData bool
	network   uint32

	isUnreported bool // localData and some names are unknown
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
			added[id] = &network{
				byName: map[string][]entry{},
				tasks:  map[string][]entry{},
				byAddr: map[netip.Addr][]entry{},
				below:  map[string]int{},

				hostAddrs: map[netip.Addr]cluster.HostID{},
			}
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

// find returns the containers with the given name in a network. If the name has only copies or is withheld, it returns one entry without
// addresses, because neither another network nor Docker's resolver may answer instead.
func (d *Directory) find(id uint32, name string) []entry {
	d.mu.RLock()
	defer d.mu.RUnlock()

	n := d.networks[id]
	if n == nil {
		return nil
	}

	found, copies := d.splitCopies(id, name, n.byName[name])
	if len(found) == 0 && (len(copies) > 0 || d.withholds(claim.Key{Network: id, Name: name})) {
		return []entry{{}}
	}

	return found
}

// hasNamesBelow reports whether a name in a network ends with a dot and the domain.
func (d *Directory) hasNamesBelow(id uint32, domain string) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()

	n := d.networks[id]

	return n != nil && n.below[domain] > 0
}

// ownersOf returns the containers with the given address in a network.
func (d *Directory) ownersOf(id uint32, addr netip.Addr) []entry {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if n := d.networks[id]; n != nil {
		return slices.Clone(n.byAddr[addr])
	}
	return nil
}

// add adds a record to the index. It does nothing if n is nil.
func (n *network) add(host cluster.HostID, r cluster.Record) {
	if n == nil {
		return
	}
	if r.Endpoint == (cluster.EndpointID{}) {
		n.hostAddrs[r.IPv4] = host
		n.hostAddrs[r.IPv6] = host

		return
	}

	names := r.Names.List()
	c := entry{endpoint: r.Endpoint, ipv4: r.IPv4, ipv6: r.IPv6, host: host, readiness: container.ReadinessOf(r), localData: r.LocalData}
	c.network = r.Network
	c.isUnreported = !r.HasAllNames()
	if len(names) > 0 {
		c.name = names[0]
	}

	for _, name := range container.DNSNames(r) {
		addEntry(n.byName, name, c)
		n.countDomains(name, 1)
	}
	for _, name := range container.TaskNames(r) {
		addEntry(n.tasks, name, c)
		n.countDomains(name, 1)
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
	if r.Endpoint == (cluster.EndpointID{}) {
		delete(n.hostAddrs, r.IPv4)
		delete(n.hostAddrs, r.IPv6)

		return
	}

	for _, name := range container.DNSNames(r) {
		removeEntry(n.byName, name, r.Endpoint)
		n.countDomains(name, -1)
	}
	for _, name := range container.TaskNames(r) {
		removeEntry(n.tasks, name, r.Endpoint)
		n.countDomains(name, -1)
	}

	removeEntry(n.byAddr, r.IPv4, r.Endpoint)
	removeEntry(n.byAddr, r.IPv6, r.Endpoint)
}

// countDomains changes the counts of all domains above a name.
func (n *network) countDomains(name string, change int) {
	for strings.Contains(name, ".") {
		_, name, _ = strings.Cut(name, ".")

		n.below[name] += change
		if n.below[name] == 0 {
			delete(n.below, name)
		}
	}
}

func addEntry[K comparable](index map[K][]entry, key K, c entry) {
	index[key] = append(index[key], c)
}

func removeEntry[K comparable](index map[K][]entry, key K, endpoint cluster.EndpointID) {
	index[key] = slices.DeleteFunc(index[key], func(c entry) bool { return c.endpoint == endpoint })
	if len(index[key]) == 0 {
		delete(index, key)
	}
}
