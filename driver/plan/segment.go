package plan

import (
	"cmp"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Segment is one cluster network on this host, while it is planned.
type Segment struct {
	intent.Merged
	earlier []intent.Merged // networks that came first to this host
	MTU     int
	pathMTU uint16 // see cluster.Record

	// Endpoints.
	Remotes  []remote                        // on other hosts, duplicates resolved
	Local    []cluster.MAC                   // of the joined ones here
	CutOff   map[string]bool                 // here, without a right to their address
	LocalIP  map[netip.Addr]*intent.Endpoint // all others here, joined or not
	localMAC map[cluster.MAC]*intent.Endpoint

	remoteVTEPs addrSet // of Remotes

	// Links. The mode fills them in.
	Device    string // leads to the other hosts
	Announcer string // the host itself sends announcements by it; empty: it sends none

	// Where hosts are the containers' gateways.
	GatewayHost  cluster.HostID          // that is the gateway for all, where there is one
	GatewayLinks []string                // links on which this host is a gateway
	Sources      map[string][]netip.Addr // addresses that may send, by gateway link
	Tunnels      []string                // to hosts that are not reached directly
	Paths        []PathStatus            // how other hosts' blocks are reached
	hostAddrs    []netip.Addr            // of this host itself
}

// newSegment begins the plan of a network. It indexes the endpoints here that are not cut off.
func newSegment(n intent.Merged, cutOff map[string]bool) *Segment {
	s := &Segment{Merged: n, CutOff: cutOff, LocalIP: map[netip.Addr]*intent.Endpoint{}, localMAC: map[cluster.MAC]*intent.Endpoint{}}
	for i := range n.Endpoints {
		e := &n.Endpoints[i]
		if cutOff[e.ID] {
			continue
		}
		if !e.MAC.IsZero() {
			s.localMAC[e.MAC] = e
		}
		for _, a := range e.Addrs() {
			s.LocalIP[a.Addr()] = e
		}
		if e.Joined() {
			s.Local = append(s.Local, e.MAC)
		}
	}
	return s
}

// published lists the ports of the network's containers.
func (s *Segment) published(in *intent.Intent) (out []kernel.PublishedPort) {
	for _, e := range s.Endpoints {
		if e.Joined() && !s.CutOff[e.ID] {
			out = append(out, in.Ports[e.ID].Got...)
		}
	}
	return out
}

// leasedHostAddrs lists the host's own addresses in the network, and reports those that it has
// no lease of any more.
func (plan *Plan) leasedHostAddrs(s *Segment, w World) (out []netip.Addr) {
	if w.HostCutOff != "" && s.Options.Parent != "" {
		return nil
	}
	for _, a := range s.HostAddrs {
		pool, _ := s.PoolOf(a)
		if _, unleased := w.Unleased[pool][a]; !unleased {
			out = append(out, a)
			continue
		}
		plan.report(s.Pools, problem.New(problem.OwnAddressLost, problem.Facts{Address: a.String()}))
	}
	return out
}

// hostAddr returns this host's own address in the network, of the family of a.
func (s *Segment) hostAddr(a netip.Addr) netip.Addr {
	for _, own := range s.hostAddrs {
		if own.Is4() == a.Is4() {
			return own
		}
	}
	return netip.Addr{}
}

// IsLocal reports whether an endpoint of this host has the address and may use it.
func (s *Segment) IsLocal(ip netip.Addr) bool {
	return slices.ContainsFunc(s.Endpoints, func(e intent.Endpoint) bool {
		return e.Joined() && !s.CutOff[e.ID] && (e.IPv4.Addr() == ip || e.IPv6.Addr() == ip)
	})
}

// mtuOf is the MTU of an endpoint's interface: that of the network, or a lower one that a DHCP
// server asked for and that still carries IP.
func (s *Segment) mtuOf(e intent.Endpoint) int {
	least := 68
	if e.IPv6.IsValid() {
		least = leastIPv6
	}
	if e.MTU >= least && e.MTU < s.MTU {
		return e.MTU
	}
	return s.MTU
}

// hostEndMTU is the MTU of the host's end of an endpoint's veth. That drops in silence what is
// larger, so it stays as it is (0) while the other end is in a sandbox that cannot be seen.
func (s *Segment) hostEndMTU(e intent.Endpoint) int {
	if e.Joined() && e.Inside == "" {
		return 0
	}
	return s.MTU
}

// fallback is the tunnel to hosts that are not reached directly.
func (s *Segment) fallback() string { return cmp.Or(s.Def.Fallback, "none") }

// holders are the other hosts that have the network. A host that does not may still lease
// blocks of it.
func (s *Segment) holders() map[cluster.HostID]bool {
	out := map[cluster.HostID]bool{}
	for _, p := range s.Remotes {
		out[p.Host] = true
	}
	return out
}

// remoteHostAddrs lists the own addresses of other hosts in the network.
func (s *Segment) remoteHostAddrs() map[Target]netip.Addr {
	out := map[Target]netip.Addr{}
	for _, p := range s.Remotes {
		if !p.IsHost() {
			continue
		}
		for _, a := range p.addrs() {
			out[Target{Host: p.Host, V4: a.Is4()}] = a
		}
	}
	return out
}

// remoteContainers lists a container of each other host.
func (s *Segment) remoteContainers() map[Target]netip.Addr {
	out := map[Target]netip.Addr{}
	for _, p := range s.Remotes {
		for _, a := range p.addrs() {
			to := Target{Host: p.Host, V4: a.Is4()}
			if have := out[to]; !p.IsHost() && (!have.IsValid() || a.Less(have)) {
				out[to] = a
			}
		}
	}
	return out
}

// Address is an address in a cluster network.
type Address struct {
	Network uint32
	IP      netip.Addr
}

// AddressesOf lists the addresses of an endpoint in a cluster network.
func AddressesOf(network uint32, e intent.Endpoint) []Address {
	var out []Address
	for _, a := range e.Addrs() {
		out = append(out, Address{network, a.Addr()})
	}
	return out
}

// Interface is an endpoint's interface with all that it takes to make it.
type Interface struct {
	kernel.Interface
	Endpoint intent.Endpoint

	// In a LAN.
	InLAN       bool
	InPlace     bool   // it was seen in its sandbox
	ParentIndex int    // index of the parent
	Fault       *fault // why it cannot be made now
}

// addInterface adds an endpoint's interface.
func (plan *Plan) addInterface(e intent.Endpoint, h Interface) {
	h.Endpoint = e
	plan.ByEndpoint[e.ID] = h
	if h.Link.Down && e.Sandbox != "" {
		plan.CutOff = append(plan.CutOff, h)
	}
	if e.Sandbox != "" && !e.Found {
		plan.Interfaces = append(plan.Interfaces, h)
	}
}

// Identity tells the interface from all others of this host, also inside its sandbox.
func (h Interface) Identity() string { return Identity(h.Link.MAC, h.Link.Name) }

// Identity returns the MAC of an interface in a sandbox. One that shares the MAC of its parent,
// and is listed with a zero MAC, is known by the name that it was made with.
func Identity(mac cluster.MAC, link string) string {
	if mac.IsZero() {
		return link
	}
	return mac.String()
}

// Incomplete reports an interface in its place whose planned list of sources may lack MACs that
// gossip has not heard yet.
func (h Interface) Incomplete() bool { return h.InLAN && h.InPlace && h.Link.Mode == "source" }

// Entitled finds the interface of an identity. It reports whether all of its addresses are
// leased to this host.
func (plan *Plan) Entitled(who string, leaseOf func(cluster.PoolKey, netip.Addr) uint64) (Interface, bool) {
	for _, s := range plan.Segments {
		for _, e := range s.Endpoints {
			h := plan.ByEndpoint[e.ID]
			if e.Sandbox == "" || Identity(h.Link.MAC, h.Link.Name) != who {
				continue
			}
			for a, pool := range s.PoolsOf(e) {
				if !s.Options.Foreign && leaseOf(pool, a) == 0 {
					return h, false
				}
			}
			return h, true
		}
	}
	return Interface{}, false
}

// ContainerRoutes lists the routes of a container's interface, beside that to its subnet. Outside
// a LAN, these are the other subnets of the same segment. If a host of
// the cluster is the gateway, all else goes through it; of an internal network, only what it is
// joined with. A routed container also needs a route to the gateway itself, and reaches its own
// subnets through it. There must be no more: Docker lets a container into no network to which
// it has a route already.
func (w World) ContainerRoutes(n intent.Network, e intent.Endpoint) (out []kernel.SandboxRoute) {
	if n.Kind() == intent.LAN {
		return n.LANRoutes(e)
	}
	for _, p := range e.Addrs() {
		var via netip.Addr
		if intent.HostGateway(n.Def) {
			via = n.GatewayOf(p.Addr())
		}
		var beyond []netip.Prefix
		for _, own := range n.Prefixes() {
			switch {
			case own.Addr().Is4() != p.Addr().Is4():
			case n.Kind() == intent.Routed:
				beyond = append(beyond, own)
			case !own.Contains(p.Addr()):
				out = append(out, kernel.SandboxRoute{Dst: own})
			}
		}
		if !via.IsValid() {
			continue
		}
		if n.Kind() == intent.Routed {
			out = append(out, kernel.SandboxRoute{Dst: netip.PrefixFrom(via, via.BitLen())})
		}
		if n.Options.Internal {
			beyond = append(beyond, w.joinedSubnets(n)...)
		} else {
			beyond = append(beyond, netip.PrefixFrom(netip.IPv4Unspecified(), 0), netip.PrefixFrom(netip.IPv6Unspecified(), 0))
		}
		for _, dst := range beyond {
			if dst.Addr().Is4() == via.Is4() {
				out = append(out, kernel.SandboxRoute{Dst: dst, Via: via})
			}
		}
	}
	return out
}

// RoutesElsewhere lists the destinations that other interfaces of a sandbox have. Docker cannot
// start a container if two interfaces have the same one.
func (w World) RoutesElsewhere(in *intent.Intent, sandbox, but string) map[netip.Prefix]bool {
	out := map[netip.Prefix]bool{}
	for id, e := range in.Endpoints {
		if id != but && e.Sandbox == sandbox {
			for _, r := range w.ContainerRoutes(in.Networks[e.Network], e) {
				out[r.Dst] = r.Dst.Bits() > 0 // Docker chooses one of several default routes
			}
		}
	}
	return out
}
