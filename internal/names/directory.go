package names

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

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
	byName map[string][]bearer    // in lower case
	byAddr map[netip.Addr][]owner // more than one while the records of two hosts overlap
}

// owner is a container that has an address.
type owner struct {
	bearer
	name string // its first name; empty if its host has published none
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
			kept[id] = &network{byName: map[string][]bearer{}, byAddr: map[netip.Addr][]owner{}}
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

// ownersOf returns the containers that have an address in a network.
func (d *Directory) ownersOf(id uint32, addr netip.Addr) []owner {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if n := d.networks[id]; n != nil {
		return slices.Clone(n.byAddr[addr])
	}
	return nil
}

// add adds a container to a network, if that is known.
func (n *network) add(r cluster.Record) {
	if n == nil || r.Endpoint == (cluster.EndpointID{}) {
		return
	}
	o := owner{bearer: bearer{endpoint: r.Endpoint, ipv4: r.IPv4, ipv6: r.IPv6, waiting: r.Waiting}}
	for _, name := range r.Names.List() {
		key := strings.ToLower(name)
		n.byName[key] = append(n.byName[key], o.bearer)
		o.name = cmp.Or(o.name, name)
	}
	for _, a := range []netip.Addr{r.IPv4, r.IPv6} {
		if a.IsValid() {
			n.byAddr[a] = append(n.byAddr[a], o)
		}
	}
}

func (n *network) remove(r cluster.Record) {
	if n == nil {
		return
	}
	for _, name := range r.Names.List() {
		key := strings.ToLower(name)
		left := slices.DeleteFunc(n.byName[key], func(b bearer) bool { return b.endpoint == r.Endpoint })
		if n.byName[key] = left; len(left) == 0 {
			delete(n.byName, key)
		}
	}
	for _, a := range []netip.Addr{r.IPv4, r.IPv6} {
		left := slices.DeleteFunc(n.byAddr[a], func(o owner) bool { return o.endpoint == r.Endpoint })
		if n.byAddr[a] = left; len(left) == 0 {
			delete(n.byAddr, a)
		}
	}
}

// Network is a network that a sandbox is on.
type Network struct {
	ID   uint32 // of the cluster
	Name string // as this host's Docker calls it
	// Subnets is empty for a network of Docker's own.
	Subnets []netip.Prefix
	// Docker has the names on a network of Docker's own, in lower case. Its resolver knows whose they are.
	Docker map[string]bool
	// Links has names that the container itself gave to others there (docker run --link), and what these are called.
	Links map[string]string
}

// View is what the containers in one sandbox find in a directory.
type View struct {
	Directory *Directory
	Networks  []Network // in the order in which Docker looks for names
	Partial   bool      // the engine has not told of the container yet: there may be other networks, in another order
}

// Lookup returns the addresses of one family of the containers that have a name, NAME or NAME.NETWORK, in the first network
// where somebody has it. While some of them are healthy, the others are left out. known is true also if there is none of
// that family, and false if Docker's resolver is to answer.
func (v View) Lookup(name string, v6 bool) (addrs []netip.Addr, known bool) {
	found := v.find(name)
	if slices.ContainsFunc(found, func(b bearer) bool { return !b.waiting }) {
		found = slices.DeleteFunc(found, func(b bearer) bool { return b.waiting })
	}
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

// find looks for a name as Docker's resolver does (moby, daemon/libnetwork/sandbox.go, ResolveName): for the name as it is,
// and then for each beginning of it in the network that the rest names, since both may have dots. A link comes before the
// names that others have, and hides them in its network. Only these are the same in any letter case.
func (v View) find(name string) []bearer {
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
				if found := v.Directory.find(n.ID, called); len(found) > 0 {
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

// patience is how long a container that just started waits for the engine to tell of its networks, with its first query.
const patience = time.Second

// liveView is what a sandbox sees at the moment. It answers for the resolver.
type liveView struct {
	view  atomic.Pointer[View]
	whole chan struct{} // closed when the view is not partial, or that takes too long
	hurry func()        // has it closed soon
	close func()
}

func newLiveView() *liveView {
	s := &liveView{whole: make(chan struct{})}
	s.close = sync.OnceFunc(func() { close(s.whole) })
	s.hurry = sync.OnceFunc(func() { time.AfterFunc(patience, s.close) })
	return s
}

func (s *liveView) set(v View) {
	s.view.Store(&v)
	if !v.Partial {
		s.close()
	}
}

// now returns the view, but waits if that is partial and knows something: others may come first.
func (s *liveView) now(known func(*View) bool) *View {
	if v := s.view.Load(); !v.Partial || !known(v) {
		return v
	}
	s.hurry()
	<-s.whole
	return s.view.Load()
}

// Lookup, Reverse and Covers use the current view.
func (s *liveView) Lookup(name string, v6 bool) ([]netip.Addr, bool) {
	return s.now(func(v *View) bool { return v.find(name) != nil }).Lookup(name, v6)
}

func (s *liveView) Reverse(addr netip.Addr) string {
	return s.now(func(v *View) bool { return v.Reverse(addr) != "" }).Reverse(addr)
}

func (s *liveView) Covers(addr netip.Addr) bool { return s.view.Load().Covers(addr) }
