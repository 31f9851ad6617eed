package intent

import (
	"crypto/sha256"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Intent is all that Docker asked for. An Intent that was handed out is never changed.
type Intent struct {
	Networks  map[string]Network  // by Docker's id
	Endpoints map[string]Endpoint // by Docker's id
	Ports     map[string]Ports    // published, by endpoint
	// Detaching holds pools that no network of this host uses any more, while the cluster is
	// not told yet. These are the pools that the driver attached itself, for another IPAM driver.
	Detaching map[cluster.PoolKey]cluster.PoolKey
}

// Ports is what an endpoint has published.
type Ports struct {
	Endpoint string                 `json:"endpoint"` // Docker's id
	Got      []kernel.PublishedPort `json:"got"`
}

// Merged is one cluster network on this host: all Docker networks with the same pools.
type Merged struct {
	Network            // the first by id stands for all, since they may not contradict each other
	DockerIDs []string // sorted
	Endpoints []Endpoint
}

// Merged groups the Docker networks by cluster network, in the order of their ids there.
func (in *Intent) Merged() []Merged {
	byID := make(map[uint32]*Merged)
	for _, id := range slices.Sorted(maps.Keys(in.Networks)) {
		n := in.Networks[id]
		m := byID[n.Cluster]
		if m == nil {
			m = &Merged{Network: n}
			byID[n.Cluster] = m
		}
		if len(m.HostAddrs) == 0 {
			m.HostAddrs = n.HostAddrs
		}
		m.DockerIDs = append(m.DockerIDs, id)
	}
	for _, id := range slices.Sorted(maps.Keys(in.Endpoints)) {
		e := in.Endpoints[id]
		if n, ok := in.Networks[e.Network]; ok {
			byID[n.Cluster].Endpoints = append(byID[n.Cluster].Endpoints, e)
		}
	}
	out := make([]Merged, 0, len(byID))
	for _, id := range slices.Sorted(maps.Keys(byID)) {
		out = append(out, *byID[id])
	}
	return out
}

// Around returns the intent without the endpoints of other networks than that of endpoint.
func (in *Intent) Around(endpoint string) *Intent {
	network := in.Networks[in.Endpoints[endpoint].Network].Cluster
	out := &Intent{Networks: in.Networks, Endpoints: map[string]Endpoint{}}
	for id, e := range in.Endpoints {
		if in.Networks[e.Network].Cluster == network {
			out.Endpoints[id] = e
		}
	}
	return out
}

// HasKind reports whether any network of this host has a mode of a kind.
func (in *Intent) HasKind(k Kind) bool {
	return in.Any(func(n Network) bool { return n.Kind() == k })
}

// HasNetwork reports whether a network of this host has exactly these pools, in canonical
// order.
func (in *Intent) HasNetwork(pools []cluster.PoolKey) bool {
	return in.Any(func(n Network) bool { return slices.Equal(n.Pools, pools) })
}

// Defines reports whether a network of this host has these pools and this definition.
func (in *Intent) Defines(pools []cluster.PoolKey, def cluster.Definition) bool {
	return in.Any(func(n Network) bool { return slices.Equal(n.Pools, pools) && n.Def == def })
}

// UsesPool reports whether a network of this host uses the pool.
func (in *Intent) UsesPool(pool cluster.PoolKey) bool {
	return in.Any(func(n Network) bool { return slices.Contains(n.Pools, pool) })
}

// HasHostAddr reports whether the host itself has the address in a network.
func (in *Intent) HasHostAddr(pool cluster.PoolKey, a netip.Addr) bool {
	return in.Any(func(n Network) bool { return slices.Contains(n.HostAddrs, a) && slices.Contains(n.Pools, pool) })
}

// Any reports whether any network of this host is so.
func (in *Intent) Any(is func(Network) bool) bool {
	for _, n := range in.Networks {
		if is(n) {
			return true
		}
	}
	return false
}

// ByBGP lists the pools of the networks whose blocks routers are told of, by cluster network.
func (in *Intent) ByBGP() map[uint32][]netip.Prefix {
	out := map[uint32][]netip.Prefix{}
	for _, n := range in.Networks {
		if n.ByBGP() {
			out[n.Cluster] = n.Prefixes()
		}
	}
	return out
}

// Conflict explains how a network contradicts another Docker network of this host with the
// same pools. It is nil if n may stand beside all of them.
func (in *Intent) Conflict(n Network) error {
	for _, id := range slices.Sorted(maps.Keys(in.Networks)) {
		other := in.Networks[id]
		if id == n.ID || !slices.Equal(other.Pools, n.Pools) {
			continue
		}
		theirs := other.Options.local()
		for i, ours := range n.Options.local() {
			if ours != theirs[i] {
				remedy := "use the same value or different subnets"
				if ours.key == "parent" {
					remedy += ". If the parent interfaces are in separate LANs, add --ipam-opt space=NAME -o space=NAME"
				}
				return fmt.Errorf("networks %s and %s on this host have the same subnets (%s) and are therefore one network, but the first has %s=%s and the second has %s=%s; %s",
					ShortID(id), ShortID(n.ID), PoolText(n.Pools), theirs[i].key, theirs[i].value, ours.key, ours.value, remedy)
			}
		}
	}
	return nil
}

// DropStalePorts drops the ports of endpoints that are gone or in no container.
func (in *Intent) DropStalePorts() {
	maps.DeleteFunc(in.Ports, func(id string, _ Ports) bool {
		e, ok := in.Endpoints[id]
		return !ok || e.Sandbox == ""
	})
}

// WithoutPorts returns the intent without some published ports.
func (in *Intent) WithoutPorts(lost map[kernel.PublishedPort]bool) *Intent {
	out := *in
	out.Ports = map[string]Ports{}
	for id, p := range in.Ports {
		p.Got = slices.DeleteFunc(slices.Clone(p.Got), func(g kernel.PublishedPort) bool { return lost[g] })
		out.Ports[id] = p
	}
	return &out
}

// Endpoint connects one container to a network. It has all that it takes to make the
// interface again.
type Endpoint struct {
	ID      string       `json:"id"`
	Network string       `json:"network"` // Docker's network id
	MAC     cluster.MAC  `json:"mac"`     // zero: that of the parent
	IPv4    netip.Prefix `json:"ipv4,omitzero"`
	IPv6    netip.Prefix `json:"ipv6,omitzero"`
	Lease4  uint64       `json:"lease4,omitempty"` // cover the addresses
	Lease6  uint64       `json:"lease6,omitempty"`
	Name    string       `json:"name,omitempty"`    // of the interface, where asked for
	Ifname  string       `json:"ifname,omitempty"`  // prefix of that, for engines that append a number themselves
	Sandbox string       `json:"sandbox,omitempty"` // empty while not joined
	Inside  string       `json:"inside,omitempty"`  // interface name in the sandbox, once seen there
	Router  netip.Addr   `json:"router,omitzero"`   // from the LAN's DHCP server: the default route where the network has none
	Routes  Routes       `json:"routes,omitempty"`  // from the LAN's DHCP server
	MTU     int          `json:"mtu,omitempty"`     // from the LAN's DHCP server
	Gone    bool         `json:"gone,omitempty"`    // its sandbox is no more

	// Found says that the endpoint is not stored: its interface was found in a sandbox.
	Found bool `json:"-"`
}

// Joined reports whether the endpoint is in a container that may be running.
func (e Endpoint) Joined() bool { return e.Sandbox != "" && !e.Gone }

// State names the state of the endpoint, for people.
func (e Endpoint) State() string {
	switch {
	case e.Found:
		return "found"
	case e.Gone:
		return "gone"
	case e.Sandbox != "":
		return "joined"
	}
	return "created"
}

// Addrs lists the endpoint's addresses with the length of their subnet.
func (e Endpoint) Addrs() []netip.Prefix {
	var out []netip.Prefix
	for _, p := range []netip.Prefix{e.IPv4, e.IPv6} {
		if p.IsValid() {
			out = append(out, p)
		}
	}
	return out
}

// IPs lists the endpoint's addresses.
func (e Endpoint) IPs() []netip.Addr {
	var out []netip.Addr
	for _, p := range e.Addrs() {
		out = append(out, p.Addr())
	}
	return out
}

// Lease returns the lease that covers an address of the endpoint; 0 if there is none.
func (e Endpoint) Lease(a netip.Addr) uint64 {
	if a == e.IPv4.Addr() {
		return e.Lease4
	}
	return e.Lease6
}

// LinkName is the name with which the endpoint's interface is made.
func (e Endpoint) LinkName() string { return "is-e" + cluster.EndpointIDOf(e.ID).String()[:10] }

// PeerName is the name of the host's end, if the interface is a veth.
func (e Endpoint) PeerName() string { return "is-p" + cluster.EndpointIDOf(e.ID).String()[:10] }

// Record is what other hosts are told of the endpoint.
func (e Endpoint) Record(network uint32) cluster.Record {
	return cluster.Record{
		Network: network, Endpoint: cluster.EndpointIDOf(e.ID), MAC: e.MAC,
		IPv4: e.IPv4.Addr(), IPv6: e.IPv6.Addr(), Lease4: e.Lease4, Lease6: e.Lease6,
	}
}

// DeriveMAC returns the MAC of a device of ours. It is the same after every restart, and no
// other device of this host or another one has it.
func DeriveMAC(host cluster.HostID, device string) cluster.MAC {
	sum := sha256.Sum256([]byte("isthmus link\x00" + string(host) + "\x00" + device))
	return LocalMAC(cluster.MAC(sum[:6]))
}

// LocalMAC marks a MAC as unicast and locally administered.
func LocalMAC(m cluster.MAC) cluster.MAC {
	m[0] = m[0]&^0x01 | 0x02
	return m
}

// LinkLocal is the IPv6 address that a kernel forms from a MAC (RFC 4291, appendix A).
func LinkLocal(m cluster.MAC) netip.Addr {
	return netip.AddrFrom16([16]byte{0: 0xfe, 1: 0x80, 8: m[0] ^ 0x02, 9: m[1], 10: m[2], 11: 0xff, 12: 0xfe, 13: m[3], 14: m[4], 15: m[5]})
}
