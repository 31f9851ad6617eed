package names

import (
	"net/netip"
	"slices"
	"strings"
	"sync"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Directory knows the containers of some networks by their names. The zero Directory has no network.
type Directory struct {
	mu       sync.RWMutex
	networks map[uint32]*network
	hosts    map[cluster.HostID]records
}

type records = map[cluster.RecordKey]cluster.Record

// network has the containers of one network.
type network struct {
	byName map[string][]bearer // in lower case
	byAddr map[netip.Addr]string
}

// bearer is a container that has a name.
type bearer struct {
	endpoint cluster.EndpointID
	ipv4     netip.Addr
	ipv6     netip.Addr
	waiting  bool // its health check has not passed
}

// SetNetworks makes these networks the ones that the directory knows.
func (d *Directory) SetNetworks(networks []uint32) {
	d.mu.Lock()
	defer d.mu.Unlock()
	kept := map[uint32]*network{}
	added := map[uint32]*network{}
	for _, id := range networks {
		if kept[id] = d.networks[id]; kept[id] == nil {
			kept[id] = &network{byName: map[string][]bearer{}, byAddr: map[netip.Addr]string{}}
			added[id] = kept[id]
		}
	}
	d.networks = kept
	if len(added) == 0 {
		return
	}
	for _, told := range d.hosts {
		for _, r := range told {
			added[r.Network].add(r)
		}
	}
}

// Set replaces what a host tells of its containers. It takes as long as there are records, and keeps them: they are not
// to be changed any more.
func (d *Directory) Set(host cluster.HostID, told records) {
	d.mu.Lock()
	defer d.mu.Unlock()
	before := d.hosts[host]
	for key, r := range before {
		if now, ok := told[key]; !ok || now != r {
			d.networks[r.Network].remove(r)
		}
	}
	for key, r := range told {
		if old, ok := before[key]; !ok || old != r {
			d.networks[r.Network].add(r)
		}
	}
	if d.hosts == nil {
		d.hosts = map[cluster.HostID]records{}
	}
	d.hosts[host] = told
	if len(told) == 0 {
		delete(d.hosts, host)
	}
}

// find returns the containers that have a name in a network.
func (d *Directory) find(id uint32, name string) []bearer {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if n := d.networks[id]; n != nil {
		return slices.Clone(n.byName[name])
	}
	return nil
}

// nameOf returns the first name of the container that has an address in a network.
func (d *Directory) nameOf(id uint32, addr netip.Addr) string {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if n := d.networks[id]; n != nil {
		return n.byAddr[addr]
	}
	return ""
}

// add adds a container to a network, if that is known.
func (n *network) add(r cluster.Record) {
	if n == nil {
		return
	}
	names := r.Names.List()
	for _, name := range names {
		key := strings.ToLower(name)
		n.byName[key] = append(n.byName[key], bearer{endpoint: r.Endpoint, ipv4: r.IPv4, ipv6: r.IPv6, waiting: r.Waiting})
	}
	for _, a := range []netip.Addr{r.IPv4, r.IPv6} {
		if a.IsValid() && len(names) > 0 {
			n.byAddr[a] = names[0]
		}
	}
}

func (n *network) remove(r cluster.Record) {
	if n == nil {
		return
	}
	names := r.Names.List()
	for _, name := range names {
		key := strings.ToLower(name)
		left := slices.DeleteFunc(n.byName[key], func(b bearer) bool { return b.endpoint == r.Endpoint })
		if n.byName[key] = left; len(left) == 0 {
			delete(n.byName, key)
		}
	}
	for _, a := range []netip.Addr{r.IPv4, r.IPv6} {
		if len(names) > 0 && n.byAddr[a] == names[0] { // else another container has the address by now
			delete(n.byAddr, a)
		}
	}
}
