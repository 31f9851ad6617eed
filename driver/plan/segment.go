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

// Segment is the local part of one cluster network. It is filled in during planning.
type Segment struct {
	intent.Merged
	earlier []intent.Merged // networks that come before this one and win conflicts over a parent
	MTU     int
	pathMTU uint16 // published as cluster.Record.PathMTU

	// Endpoints of the network.
	Remotes  []remote                        // records from other hosts, with duplicates resolved
	Local    []cluster.MAC                   // MACs of the local endpoints that have joined a sandbox
	Fenced   map[string]bool                 // IDs of the local endpoints that may not use their address
	LocalIP  map[netip.Addr]*intent.Endpoint // local endpoints that are not fenced, joined or not
	localMAC map[cluster.MAC]*intent.Endpoint

	remoteVTEPs  addrSet                     // VTEPs of the hosts in Remotes
	usedLiveness map[cluster.HostID]liveness // see useLiveness

	hasListsAnywhere bool // see findLists

	names     cluster.Names // published as cluster.Record.NetworkNames
	isRefused bool          // all Docker networks are refused because of their names

	// Interface names, set by the mode.
	Device    string // the interface that leads to the other hosts
	Announcer string // the interface on which the host sends address announcements; empty if it sends none

	Attachment Attachment // LAN networks only

	// The following fields are used only if hosts are the containers' gateways.
	GatewayHost  cluster.HostID          // the single gateway for all containers, if the network has one
	GatewayLinks []string                // interfaces on which this host is a gateway
	Sources      map[string][]netip.Addr // allowed source addresses, by gateway interface
	Tunnels      []string                // tunnel devices to hosts that are not directly reachable
	Paths        []PathStatus            // how the blocks of other hosts are reached
	hostAddrs    []netip.Addr            // this host's own addresses in the network
}

// Attachment describes how the parent of a LAN network is connected to the LAN. After a change, switches and neighbors
// may have outdated entries for the local containers.
type Attachment struct {
	Index   int
	MAC     cluster.MAC
	Carrier bool
}

// newSegment returns the initial Segment for a network. It indexes the local endpoints that are not fenced.
func newSegment(n intent.Merged, fenced map[string]bool) *Segment {
	s := &Segment{Merged: n, Fenced: fenced, LocalIP: map[netip.Addr]*intent.Endpoint{}, localMAC: map[cluster.MAC]*intent.Endpoint{}}
	for i := range n.Endpoints {
		e := &n.Endpoints[i]
		if fenced[e.ID] {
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

// published returns the published ports of the network's local containers.
func (s *Segment) published(in *intent.Intent) (out []kernel.PublishedPort) {
	for _, e := range s.Endpoints {
		if e.Joined() && !s.Fenced[e.ID] {
			out = append(out, in.Ports[e.ID].All()...)
		}
	}

	return out
}

// leasedHostAddrs returns the host's own addresses in the network. It omits addresses whose lease the host has lost,
// and reports them as problems.
func (plan *Plan) leasedHostAddrs(s *Segment, input Input) (out []netip.Addr) {
	if input.FenceReason != "" && s.Options.Parent != "" {
		return nil
	}

	for _, a := range s.HostAddrs {
		pool, _ := s.PoolOf(a)
		if _, unleased := input.Unleased[pool][a]; !unleased {
			out = append(out, a)
			continue
		}

		plan.report(s.Pools, problem.New(problem.OwnAddressLost, problem.Facts{Address: a.String()}))
	}

	return out
}

// hostAddr returns this host's own address in the network that has the same family as a.
func (s *Segment) hostAddr(a netip.Addr) netip.Addr {
	for _, own := range s.hostAddrs {
		if own.Is4() == a.Is4() {
			return own
		}
	}

	return netip.Addr{}
}

// IsLocal reports whether a local endpoint has the address and is allowed to use it.
func (s *Segment) IsLocal(ip netip.Addr) bool {
	return slices.ContainsFunc(s.Endpoints, func(e intent.Endpoint) bool {
		return e.Joined() && !s.Fenced[e.ID] && (e.IPv4.Addr() == ip || e.IPv6.Addr() == ip)
	})
}

// mtuOf returns the MTU of an endpoint's interface. This is the network's MTU, unless a DHCP server requested a lower
// MTU that is still large enough for IP.
func (s *Segment) mtuOf(e intent.Endpoint) int {
	least := 68
	if e.IPv6.IsValid() {
		least = minIPv6MTU
	}

	if e.MTU >= least && e.MTU < s.MTU {
		return e.MTU
	}

	return s.MTU
}

// hostEndMTU returns the MTU for the host end of an endpoint's veth pair. The host end silently drops larger packets,
// so the function returns 0, which leaves the MTU unchanged, while the other end is in a sandbox that cannot be
// inspected.
func (s *Segment) hostEndMTU(e intent.Endpoint) int {
	if e.Joined() && e.SandboxIfname == "" {
		return 0
	}
	return s.MTU
}

// fallback returns the kind of tunnel to use for hosts that are not directly reachable, or "none".
func (s *Segment) fallback() string { return cmp.Or(s.Def.Fallback, "none") }

// holders returns the other hosts that have the network. A host can still lease blocks of a network that it no longer
// has.
func (s *Segment) holders() map[cluster.HostID]bool {
	out := map[cluster.HostID]bool{}
	for _, p := range s.Remotes {
		out[p.Host] = true
	}

	return out
}

// remoteHostAddrs returns the addresses that other hosts themselves have in the network.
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

// remoteContainers returns the lowest container address of each other host, per address family. It skips containers
// whose network policy may deny a ping.
func (s *Segment) remoteContainers() map[Target]netip.Addr {
	out := map[Target]netip.Addr{}
	for _, p := range s.Remotes {
		for _, a := range p.addrs() {
			to := Target{Host: p.Host, V4: a.Is4()}
			answersPing := !p.IsHost() && !p.Restricted
			isLowest := !out[to].IsValid() || a.Less(out[to])
			if answersPing && isLowest {
				out[to] = a
			}
		}
	}

	return out
}

// Address identifies an IP address within a cluster network.
type Address struct {
	Network uint32
	IP      netip.Addr
}

// AddressesOf returns the addresses of an endpoint in a cluster network.
func AddressesOf(network uint32, e intent.Endpoint) []Address {
	var out []Address
	for _, a := range e.Addrs() {
		out = append(out, Address{network, a.Addr()})
	}

	return out
}

// Interface describes an endpoint's interface and contains everything that is needed to create it.
type Interface struct {
	kernel.Interface
	Endpoint intent.Endpoint

	// The following fields are used only in LAN networks.
	InLAN       bool
	InPlace     bool   // the interface was found in its sandbox
	ParentIndex int    // interface index of the parent
	Fault       *fault // why the interface cannot be created now, or nil
}

// addInterface adds an endpoint's interface to the plan.
func (plan *Plan) addInterface(e intent.Endpoint, h Interface) {
	h.Endpoint = e
	plan.ByEndpoint[e.ID] = h

	if h.Link.Down && e.Sandbox != "" {
		plan.Fenced = append(plan.Fenced, h)
	}
	if e.Sandbox != "" && !e.Discovered {
		plan.Interfaces = append(plan.Interfaces, h)
	}
}

// Identity returns a key that distinguishes the interface from all others on this host, even after it has moved into
// its sandbox.
func (h Interface) Identity() string { return Identity(h.Link.MAC, h.Link.Name) }

// Identity returns the key that identifies an interface in a sandbox, which is normally its MAC. An interface that
// shares its parent's MAC is listed with a zero MAC, and is identified by the name that it was created with.
func Identity(mac cluster.MAC, link string) string {
	if mac.IsZero() {
		return link
	}
	return mac.String()
}

// Incomplete reports whether the interface is already in its sandbox and has a list of allowed source MACs
// (macvlan_mode=source). Until gossip has converged, the planned list may lack some MACs.
func (h Interface) Incomplete() bool { return h.InLAN && h.InPlace && h.Link.Mode == "source" }

// LeasedInterface returns the interface with the given identity, and reports whether this host holds leases on all of
// its addresses.
func (plan *Plan) LeasedInterface(who string, leaseOf func(cluster.PoolKey, netip.Addr) uint64) (Interface, bool) {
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

// ContainerRoutes returns the routes for a container's interface, apart from the route to its own subnet.
//
// Outside LAN networks, these are routes to the other subnets of the same network. If a cluster host is the gateway, a
// default route goes through it; an internal network instead gets routes only to the networks that route_to joins it
// with. A container in a routed network also needs a route to the gateway itself, and reaches its own subnets through
// the gateway.
//
// There must be no other routes, because Docker refuses to connect a container to a network to which the container
// already has a route.
func (input Input) ContainerRoutes(n intent.Network, e intent.Endpoint) (out []kernel.SandboxRoute) {
	if n.Kind() == intent.LAN {
		return n.LANRoutes(e)
	}

	for _, p := range e.Addrs() {
		var via netip.Addr
		if n.IsHostRouted() {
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

		anywhere := netip.PrefixFrom(via, 0).Masked()

		switch {
		case n.Options.Internal:
			beyond = append(beyond, input.joinedSubnets(n)...)
		case n.NamesGateway(e):
			beyond = append(beyond, anywhere)
		case via.Is4() && e.Egress.IPv4, via.Is6() && e.Egress.IPv6:
			out = append(out, kernel.SandboxRoute{Dst: anywhere, Via: via, IsOwn: true})
		}
		for _, dst := range beyond {
			if dst.Addr().Is4() == via.Is4() {
				out = append(out, kernel.SandboxRoute{Dst: dst, Via: via})
			}
		}
	}

	return out
}

// RoutesOfOtherInterfaces returns the route destinations that the other interfaces of a sandbox already use. Docker
// cannot start a container if two of its interfaces have a route to the same destination.
func (input Input) RoutesOfOtherInterfaces(in *intent.Intent, sandbox, except string) map[netip.Prefix]bool {
	out := map[netip.Prefix]bool{}
	for id, e := range in.Endpoints {
		if id != except && e.Sandbox == sandbox {
			for _, r := range input.ContainerRoutes(in.Networks[e.Network], e) {
				out[r.Dst] = r.Dst.Bits() > 0 // default routes do not conflict, because Docker picks one
			}
		}
	}

	return out
}
