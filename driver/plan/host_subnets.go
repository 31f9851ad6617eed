package plan

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// The routes of a network that this host routes for are more specific than the host's own connected routes. If the
// network overlaps the host's subnets, its routes would make the host's neighbors, its router and the other cluster
// members unreachable. Such a network is therefore rejected when it is created. It can exist anyway if the host's
// address changed later or another host created the network. In that case, the addresses that the host needs are
// reserved and excluded from the network's routes.
//
// An overlay that uses Docker's bridge as its gateway does not affect the host's routes. However, its containers treat
// all addresses in its subnets as on-link, so they cannot reach external machines that have such addresses.

// hostSubnet is a prefix that the host itself must be able to reach: the subnet of an interface, or the address of a
// neighbor or of another host.
type hostSubnet struct {
	netip.Prefix
	link string
	host cluster.HostID
}

// hostSubnets returns the subnets of the given interfaces, followed by the addresses of neighbors and other hosts that
// are outside those subnets.
func (input Input) hostSubnets(links []kernel.Device) []hostSubnet {
	near := []hostSubnet{}
	for _, l := range links {
		for _, p := range l.Addrs {
			if !p.Addr().IsLinkLocalUnicast() {
				near = append(near, hostSubnet{Prefix: p.Masked(), link: l.Name})
			}
		}
	}
	out := slices.Clip(near)
	add := func(a netip.Addr, h hostSubnet) {
		if a.IsValid() && !slices.ContainsFunc(near, func(n hostSubnet) bool { return n.Contains(a) }) {
			h.Prefix = netip.PrefixFrom(a, a.BitLen())
			out = append(out, h)
		}
	}
	for _, r := range input.OtherRoutes { // in some clouds, the router is outside the host's subnets
		if r.Dst.IsSingleIP() && !r.Via.IsValid() && slices.ContainsFunc(links, func(l kernel.Device) bool { return l.Name == r.Dev }) {
			add(r.Dst.Addr(), hostSubnet{link: r.Dev})
		}
	}
	for _, host := range input.OtherHosts() {
		add(input.VtepOf(host), hostSubnet{host: host})
		add(input.Member(host).Info.Global6, hostSubnet{host: host})
	}
	return out
}

// reservedIn returns the reserved host subnets that overlap a network, if this host routes the network's entire
// subnets. With ipvlan in l3 mode, the host routes only the blocks of other hosts, and the user must keep LAN addresses
// out of those blocks with --ip-range.
func (input Input) reservedIn(n intent.Network) (out []hostSubnet) {
	if !n.IsHostRouted() {
		return nil
	}
	return input.overlappingReserved(n)
}

// overlappingReserved returns the reserved host subnets that overlap the subnets of n.
func (input Input) overlappingReserved(n intent.Network) []hostSubnet {
	if input.reserved.all == nil {
		uplinks, _ := Uplinks(input.Links, input.VTEP)
		input.reserved = indexSubnets(input.hostSubnets(uplinks))
	}
	return input.reserved.overlapping(n.Prefixes())
}

func (c Cluster) hostSubnetText(h hostSubnet) string {
	if h.link != "" {
		return fmt.Sprintf("%s on %s", h.Prefix, h.link)
	}
	return fmt.Sprintf("%s, the underlay address of %s", h.Addr(), c.holderName(h.host))
}

// reservedText is the variant of hostSubnetText that is used in problems.
func (c Cluster) reservedText(h hostSubnet) string {
	if h.link != "" {
		return c.hostSubnetText(h)
	}
	return fmt.Sprintf("address %s of %s", h.Addr(), c.holderName(h.host))
}

// reportOverlap reports a problem if the host reserves part of a network's subnets, or if the network hides a host
// subnet from its containers.
func (plan *Plan) reportOverlap(input Input, n intent.Merged) {
	if n.UsesDockerGateway() && !n.Options.Overlap && len(n.DockerIDs) > 0 {
		for _, h := range input.overlappingReserved(n.Network) {
			plan.report(n.Pools, problem.New(problem.SubnetHidden, problem.Facts{Address: h.String(), Link: h.link, Words: problem.Words{"what": input.reservedText(h)}}))
		}
	}
	for _, h := range input.reservedIn(n.Network) {
		plan.report(n.Pools, problem.New(problem.SubnetNeeded, problem.Facts{
			Address: h.String(), Link: h.link, Subnets: []netip.Prefix{h.Prefix}, Words: problem.Words{"what": input.reservedText(h)},
		}))
	}
}

// reservedConflict returns the reserved host subnet that contains an address of the endpoint, in which case the
// endpoint must be fenced. It applies only to routed networks. Containers in an overlay reach each other despite the
// overlap, and containers in a LAN need no route on the host.
func (input Input) reservedConflict(n intent.Network, e intent.Endpoint) (hostSubnet, bool) {
	if n.Kind() != intent.Routed {
		return hostSubnet{}, false
	}
	needed := input.reservedIn(n)
	i := slices.IndexFunc(needed, func(h hostSubnet) bool { return slices.ContainsFunc(e.IPs(), h.Contains) })
	if i < 0 {
		return hostSubnet{}, false
	}
	return needed[i], true
}

// CheckReserved returns an error if the endpoint has an address that the host itself must be able to reach.
func (input Input) CheckReserved(n intent.Network, e intent.Endpoint) error {
	if h, taken := input.reservedConflict(n, e); taken {
		return fmt.Errorf("the endpoint's address is in %s, which this host needs to reach; remove the network on all hosts and create it with another --subnet", input.hostSubnetText(h))
	}
	return nil
}

// checkSubnets returns an error if the network's subnets overlap a host subnet or a third-party route.
func (s CheckInput) checkSubnets(n intent.Network) error {
	if s.hasNetwork(n) || !n.HasHostRoutes() {
		return nil
	}
	others := slices.DeleteFunc(slices.Clone(s.Links), kernel.Device.Internal)
	for _, h := range s.hostSubnets(others) {
		p := overlapping(n, h.Prefix)
		switch {
		case !p.IsValid():
		case n.L3() && n.Options.Overlap:
		case n.L3():
			return fmt.Errorf("subnet %s overlaps %s; choose another --subnet, or add -o overlap=on and an --ip-range that only containers use", p, s.hostSubnetText(h))
		default:
			return fmt.Errorf("subnet %s overlaps %s, which this host could no longer reach; choose another --subnet", p, s.hostSubnetText(h))
		}
	}
	for _, r := range s.OtherRoutes {
		if r.IsDefault() {
			continue
		}
		if p := overlapping(n, r.Dst); p.IsValid() && !n.Options.Overlap {
			return fmt.Errorf("subnet %s overlaps a route of this host (%s); choose another --subnet, or add -o overlap=on if containers may use these addresses", p, r)
		}
	}
	return nil
}

// checkShadowed returns an error if a new overlay would hide from its containers something that this host can reach:
// its neighbors, or the entire destination of a route, such as a VPN route. A network that already exists in the
// cluster is accepted, and reportOverlap reports the overlap instead.
func (s CheckInput) checkShadowed(n intent.Network) error {
	if !(n.UsesDockerGateway() || n.HasLocalGateway) || n.Options.Overlap || s.hasNetwork(n) {
		return nil
	}
	if s.ClusterState != nil {
		if _, known := s.ClusterState.NetworkOf(n.Pools); known {
			return nil
		}
	}
	refuse := func(p netip.Prefix, what string) error {
		return fmt.Errorf("subnet %s overlaps %s, which the network's containers could not reach; choose another --subnet, or add -o overlap=on if they do not need to reach it", p, what)
	}
	if hidden := s.overlappingReserved(n); len(hidden) > 0 {
		return refuse(overlapping(n, hidden[0].Prefix), s.hostSubnetText(hidden[0]))
	}
	_, engines := Uplinks(s.Links, s.VTEP)
	for _, r := range s.OtherRoutes {
		p := overlapping(n, r.Dst)
		toContainers := slices.ContainsFunc(engines, func(l kernel.Device) bool { return l.Name == r.Dev })
		if p.IsValid() && p.Bits() <= r.Dst.Bits() && !toContainers {
			return refuse(p, fmt.Sprintf("a route of this host (%s)", r))
		}
	}
	return nil
}

func overlapping(n intent.Network, with netip.Prefix) netip.Prefix {
	all := n.Prefixes()
	if i := slices.IndexFunc(all, with.Overlaps); i >= 0 {
		return all[i]
	}
	return netip.Prefix{}
}

// excludeReserved removes the reserved host subnets from the planned routes, addresses and firewall rules. This
// includes the rules for networks that only other hosts have.
func (plan *Plan) excludeReserved(input Input) {
	var subnets, routed []netip.Prefix // routed contains the subnets that this host routes entirely
	for _, s := range plan.Segments {
		subnets = append(subnets, s.Prefixes()...)
		if s.IsHostRouted() {
			routed = append(routed, s.Prefixes()...)
		}
	}
	if input.ClusterState != nil {
		for _, n := range input.ClusterState.Networks {
			subnets = append(subnets, intent.Network{Pools: n.Pools}.Prefixes()...)
		}
	}
	var needed []netip.Prefix
	for _, h := range input.reserved.overlapping(subnets) {
		needed = append(needed, h.Prefix)
	}
	if len(needed) == 0 {
		return
	}
	needs := func(a netip.Addr) bool {
		return slices.ContainsFunc(needed, func(p netip.Prefix) bool { return p.Contains(a) })
	}
	type cut struct {
		netip.Prefix
		with func(netip.Prefix) kernel.Object
	}
	var cuts []cut
	for key, o := range plan.State {
		switch o := o.(type) {
		case kernel.Addr:
			if needs(o.Prefix.Addr()) && slices.ContainsFunc(routed, o.Prefix.Overlaps) {
				delete(plan.State, key)
			}
		case kernel.Route:
			if !slices.ContainsFunc(routed, o.Dst.Overlaps) {
				continue
			}
			if needs(o.Src) { // the source address will not be assigned to the host
				o.Src = netip.Addr{}
				plan.State.Put(o)
			}
			cuts = append(cuts, cut{o.Dst, func(p netip.Prefix) kernel.Object { o.Dst = p; return o }})
		case kernel.Pool:
			cuts = append(cuts, cut{o.Prefix, func(p netip.Prefix) kernel.Object { o.Prefix = p; return o }})
		}
	}
	// Process the most specific prefixes first, so that the remainders of shorter prefixes do not replace them.
	slices.SortFunc(cuts, func(a, b cut) int { return cmp.Or(b.Bits()-a.Bits(), a.Compare(b.Prefix)) })
	for _, c := range cuts {
		if !slices.ContainsFunc(needed, c.Overlaps) {
			continue
		}
		delete(plan.State, c.with(c.Prefix).Key())
		for _, p := range intent.Subtract(c.Prefix, needed) {
			if o := c.with(p); plan.State[o.Key()] == nil {
				plan.State.Put(o)
			}
		}
	}
}

// FirewallPackets returns sample packets that the host's firewall must accept. There is one container packet for each
// path and pool, and there are tunnel packets that arrive from other hosts on the interface named underlay. A host
// replies directly to packets from an overlay, and has a route to an overlay only if hosts are its gateways.
func (input Input) FirewallPackets(segments []*Segment, underlay string) (out []kernel.Packet) {
	overlay := map[netip.Prefix]bool{} // for each subnet that this host has a route to, whether it is an overlay
	for _, s := range segments {
		if s.IsHostRouted() {
			for _, p := range s.Prefixes() {
				overlay[p] = s.Kind() != intent.Routed
			}
		}
	}
	for _, s := range segments {
		var links [][2]string
		switch {
		case s.Kind() == intent.Routed:
			way := underlay
			if intent.Encrypted(s.Def) {
				way = kernel.WireGuardLink
			}
			links = [][2]string{{s.Device, s.Device}, {s.Device, way}, {way, s.Device}}
		case s.IsHostRouted():
			links = [][2]string{{s.Announcer, s.Announcer}, {s.Announcer, underlay}}
		case s.Kind() != intent.LAN && s.Options.Attach == "bridge":
			links = [][2]string{{s.Announcer, s.Announcer}}
		}
		var joined []netip.Prefix
		if intent.HostGateway(s.Def) {
			joined = input.joinedSubnets(s.Network)
		}
		for _, p := range s.Prefixes() {
			for _, link := range links {
				out = append(out, kernel.Packet{In: link[0], Out: link[1], Src: p.Addr().Next(), Dst: p.Addr().Next(), Pool: p})
			}
			if len(links) > 0 && !s.IsHostRouted() {
				out = append(out, kernel.Packet{In: s.Announcer, Out: s.Announcer, Src: p.Addr().Next(), Dst: p.Addr().Next(), Asymmetric: true})
			}
			for _, from := range joined {
				way := kernel.Packet{In: s.Announcer, Out: s.Announcer, Src: from.Addr().Next(), Dst: p.Addr().Next(), Asymmetric: true}
				if s.Kind() == intent.Routed {
					way.In, way.Out = underlay, s.Device
				}
				if tunnel, held := overlay[from]; held && (tunnel || s.Kind() != intent.Routed) && from.Addr().Is4() == p.Addr().Is4() {
					out = append(out, way)
				}
			}
		}
	}
	ports := map[uint16]bool{}
	for _, s := range segments {
		if intent.Encrypted(s.Def) {
			ports[WireGuardPort(input.Port)] = true
		} else if intent.UsesVXLAN(s.Def) {
			ports[input.Port] = true
		}
	}
	vteps, _ := input.vteps()
	for _, port := range slices.Sorted(maps.Keys(ports)) {
		for _, vtep := range slices.SortedFunc(maps.Keys(vteps), netip.Addr.Compare) {
			if cluster.Relayed(vtep) || cluster.Relayed(input.VTEP) {
				continue // the source address of relayed packets is unknown
			}
			out = append(out, kernel.Packet{In: underlay, Src: vtep, Dst: input.VTEP, Port: port})
		}
	}
	return out
}

// ControlPackets returns the TCP and UDP packets with which other hosts contact the control plane of this host, even if
// it has no networks. A firewall that drops them goes unnoticed for as long as it accepts the established connections.
func (input Input) ControlPackets(underlay string) (out []kernel.Packet) {
	port := input.Member(input.Host).Address.Port()
	if port == 0 || cluster.Relayed(input.VTEP) { // A host behind NAT opens all connections itself.
		return nil
	}

	vteps, _ := input.vteps()
	for _, vtep := range slices.SortedFunc(maps.Keys(vteps), netip.Addr.Compare) {
		if cluster.Relayed(vtep) {
			continue // the source address of relayed packets is unknown
		}
		for _, tcp := range []bool{true, false} {
			out = append(out, kernel.Packet{In: underlay, Src: vtep, Dst: input.VTEP, Port: port, TCP: tcp, Control: true})
		}
	}
	return out
}
