package plan

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// The host-gw and routed modes do not carry Ethernet frames between hosts. Each host is the gateway for its own
// containers, and has routes to the address blocks of the other hosts.
//
// In host-gw mode, a bridge holds the network's gateway address. The address is the same on every host, because Docker
// requests it before the mode is known. In routed mode, containers are not attached to a bridge. Instead, the host end
// of each veth pair is a separate gateway with link-local addresses. In both modes, container addresses are /32 or
// /128, so that the gateway is the only neighbor that a container resolves.
var (
	hostGW = Mode{Name: intent.ModeHostGW, Define: defineRouted, Check: checkRouted, Plan: (*Plan).addRouted}
	routed = Mode{Name: intent.ModeRouted, Define: defineRouted, Check: checkRouted, Plan: (*Plan).addRouted}
)

func defineRouted(n intent.Network, _ Input) cluster.Definition {
	o := n.Options
	if o.Encrypt == intent.EncryptWireGuard && o.Mode == intent.ModeHostGW {
		o.Fallback = "none" // no fallback is needed, because WireGuard reaches all hosts
	}

	return cluster.Definition{
		Mode:     o.Mode,
		MTU:      cmp.Or(o.MTU, o.UnderlayMTU),
		Encrypt:  o.Encrypt,
		Fallback: o.Fallback,
		RouteTo:  o.RouteTo,
	}
}

func checkRouted(n intent.Network, s CheckInput) error {
	if err := s.checkEncrypted(n); err != nil {
		return err
	}
	if err := s.checkMTU(n, overhead(n.Def, s.VTEP)); err != nil {
		return err
	}
	return s.checkHostGateway(n)
}

func (plan *Plan) addRouted(s *Segment, input Input) {
	bridge := kernel.Link{Name: routedBridge(s.Pools), Kind: kernel.Bridge, MTU: s.MTU}
	bridge.MAC = intent.DeriveMAC(input.Host, bridge.Name)
	plan.State.Put(bridge)
	plan.Devices[bridge.Name] = s
	s.Device = bridge.Name

	gateways := func(dev string, list ...netip.Addr) {
		for _, a := range list {
			plan.addAddress(dev, a)
		}

		if six := s.LinkGateway(false); s.HasFamily(false) && !slices.Contains(list, six) {
			plan.addAddress(dev, six) // the kernel sends neighbor solicitations from a link-local address
		}

		s.GatewayLinks = append(s.GatewayLinks, dev)
	}
	if input.FenceReason == "" {
		s.hostAddrs = plan.leasedHostAddrs(s, input)
	}
	for _, a := range s.hostAddrs {
		plan.addAddress(bridge.Name, a)
	}
	if s.Def.Mode == intent.ModeHostGW {
		gateways(bridge.Name, s.Gateways...)
	} else if s.HasFamily(false) && len(s.hostAddrs) > 0 {
		plan.addAddress(bridge.Name, s.LinkGateway(false))
	}
	if input.FenceReason == "" {
		for _, pool := range s.Pools { // unreachable routes keep packets to unallocated addresses off the default route
			plan.addRoute(s, kernel.Route{Dst: pool.Prefix})
			plan.State.Put(kernel.Guard{Rule: kernel.ResetUnused, Subnet: pool.Prefix})
		}

		for _, c := range input.Claims {
			if slices.Contains(s.Pools, c.Pool) {
				plan.addRoute(s, kernel.Route{Dst: c.Block})
			}
		}
	}
	s.Sources = map[string][]netip.Addr{}
	for _, e := range s.Endpoints {
		down := s.Fenced[e.ID] || input.FenceReason != ""
		h := kernel.Interface{
			Link: kernel.Link{
				Name:      e.LinkName(),
				Kind:      kernel.Veth,
				Ownership: kernel.HandedOver,
				Peer:      e.PeerName(),
				MAC:       e.MAC,
				MTU:       s.MTU,
				Down:      down && e.Sandbox == "",
			},
			Host: kernel.Link{
				Name:      e.PeerName(),
				Kind:      kernel.Veth,
				Ownership: kernel.Adopted,
				Peer:      e.LinkName(),
				MTU:       s.hostEndMTU(e),
				Down:      down,
			},
			Sandbox: e.Sandbox,
			Name:    e.SandboxIfname,
			Addrs:   e.Addrs(),
			Routes:  input.ContainerRoutes(s.Network, e),
		}

		at := e.PeerName()
		if s.Def.Mode == intent.ModeHostGW {
			h.Host.Master = bridge.Name
			at = bridge.Name
		} else {
			h.Host.MAC = intent.DeriveMAC(input.Host, at)
			gateways(at, s.LinkGateways()...)
		}

		plan.addInterface(e, Interface{Interface: h})
		plan.State.Put(h.Link, h.Host)
		plan.Devices[h.Link.Name] = s
		plan.Devices[h.Host.Name] = s

		for _, p := range e.Addrs() {
			s.Sources[at] = append(s.Sources[at], p.Addr())
			if !down && e.Joined() {
				plan.replaceUnreachable(s, kernel.Route{Dst: netip.PrefixFrom(p.Addr(), p.Addr().BitLen()), Dev: at, Src: s.hostAddr(p.Addr())})
				plan.addNeighbor(at, p.Addr(), e.MAC)
			}
		}
	}
	if input.FenceReason == "" {
		plan.addPaths(s, input)
	}
}

// PathStatus describes, for display, how a block of another host is reached.
type PathStatus struct {
	Host  string       `json:"host"`
	Block netip.Prefix `json:"block"`
	By    string       `json:"by"` // "native", "wireguard", or the fallback tunnel: "vxlan", "ipip" or "gre"
	Via   netip.Addr   `json:"via,omitzero"`
	Dev   string       `json:"dev,omitempty"`
	Why   string       `json:"why,omitempty"` // why the path is not native
}

// addPaths adds routes to the blocks of other hosts, and the local ends of the network's fallback tunnels.
func (plan *Plan) addPaths(s *Segment, input Input) {
	if input.ClusterState == nil {
		return
	}

	if intent.Encrypted(s.Def) {
		plan.addEncryptedPaths(s, input)
	} else {
		plan.addUnencryptedPaths(s, input)
	}

	slices.Sort(s.Tunnels)

	s.Tunnels = slices.Compact(s.Tunnels)

	// The other host may still send IPv4 through a tunnel after this host has switched to the direct path. A tunnel
	// device without an IPv4 address would drop those packets; see kernel.Uplink.
	for _, own := range s.hostAddrs {
		for _, dev := range s.Tunnels {
			if own.Is4() {
				plan.addAddress(dev, own)
			}
		}
	}
}

// remoteBlocks lists the blocks that need a route to another host. A host keeps its blocks for a day after it removes the
// network, and drops packets to them silently. Such blocks get no route, so that connections to them are refused here. Either
// the cluster state or gossip may be out of date, so both must agree that the host has removed the network.
func (s *Segment) remoteBlocks(input Input) (out []cluster.Lease) {
	present := s.holders()
	agreed, known := input.ClusterState.Networks[s.Cluster]
	for _, host := range agreed.Holders {
		present[host] = true
	}

	for _, pool := range s.Pools {
		for _, l := range input.ClusterState.LeasesOf(pool, "") {
			mayBePresent := present[l.Holder] || !known
			if l.Holder != input.Host && input.Admits(l.Holder) && mayBePresent {
				out = append(out, l)
			}
		}
	}

	return out
}

// addUnencryptedPaths routes the blocks of other hosts either directly or through the fallback tunnel.
func (plan *Plan) addUnencryptedPaths(s *Segment, input Input) {
	hosts := s.remoteHostAddrs()
	containers := s.remoteContainers()
	holders := s.holders()
	reasons := map[cluster.HostID][]string{} // why each host is unreachable; IPv4 and IPv6 may have different reasons
	blocks := map[cluster.HostID][]netip.Prefix{}

	for _, l := range s.remoteBlocks(input) {
		plan.addTunnel(s, input, l.Holder)
		to := Target{Host: l.Holder, V4: l.Block.Addr().Is4()}

		why := plan.routeBlock(s, input, l, hosts[to], containers[to])
		if why == "" || !holders[l.Holder] {
			continue
		}

		blocks[l.Holder] = append(blocks[l.Holder], l.Block)
		if !slices.Contains(reasons[l.Holder], why) {
			reasons[l.Holder] = append(reasons[l.Holder], why)
		}
	}

	for host, why := range reasons {
		plan.reportUnreachable(s, input.Cluster, host, blocks[host], strings.Join(why, "; "))
	}

	if s.fallback() == "vxlan" {
		plan.State.Put(kernel.Link{
			Name:  VXLANDevice(s.Def.VNI),
			Kind:  kernel.VXLAN,
			MTU:   s.MTU - vxlanOverhead(input.VTEP),
			MAC:   fallbackMAC(input.Host, s.Def.VNI),
			VNI:   s.Def.VNI,
			Local: input.VTEP,
			Port:  input.Port,
		})

		plan.Devices[VXLANDevice(s.Def.VNI)] = s
		s.Tunnels = append(s.Tunnels, VXLANDevice(s.Def.VNI))
	}
}

// routeBlock adds the route to a block that another host leases. The route is direct if that host answers pings, and
// otherwise uses the fallback tunnel.
//
// remoteAddr is that host's own address in the network, and is the ping target. It is invalid until gossip delivers it.
// container is the address of a container on that host, and is invalid if there is none. The result explains why
// containers on that host are unreachable. It is empty if they are reachable or if their reachability is unknown.
func (plan *Plan) routeBlock(s *Segment, input Input, l cluster.Lease, remoteAddr, container netip.Addr) (why string) {
	at := Target{Host: l.Holder, V4: l.Block.Addr().Is4()}
	path := input.Paths[at]
	if path.Routed {
		at.Network = s.Cluster
		if asked, ok := input.Paths[at]; ok {
			path = asked
		}
	}

	fits := path.Via.IsValid() && (!path.Routed || s.UsesBGP())
	native := fits && (path.Native || s.fallback() == "none")
	if own := s.hostAddr(remoteAddr); fits && remoteAddr.IsValid() && own.IsValid() {
		echo := Echo{Src: own, Dst: remoteAddr, Via: path.Via, Container: plan.Echoes[at].Container}
		if container.IsValid() && s.fallback() == "none" {
			echo.Container = kernel.Echo{Src: own, Dst: container}
		}

		plan.Echoes[at] = echo

		needsIPv6Table := path.OwnTable && !at.V4
		if !native || needsIPv6Table {
			// Pings always take the direct path, because they test it. The containers' replies to that host must not
			// take an untested path, so the route may need a separate table (Path.OwnTable). Without a fallback, only
			// IPv6 needs the separate table.
			direct := kernel.Route{
				Dst:      netip.PrefixFrom(remoteAddr, remoteAddr.BitLen()),
				Via:      path.Via,
				Dev:      path.Dev,
				Src:      own,
				HostOnly: path.OwnTable,
			}

			plan.State.Put(direct)

			if path.OwnTable {
				plan.State.Put(kernel.HostRule{IPv4: at.V4})
			} else if direct.Dst == l.Block {
				return "" // the block consists of this one address
			}
		}
	}

	direct := kernel.Route{Dst: l.Block, Via: path.Via, Dev: path.Dev, Src: s.hostAddr(l.Block.Addr())}
	if mtuLimit := input.pathMTU(l.Holder); mtuLimit < s.MTU {
		direct.MTU = mtuLimit // makes this host notify containers whose packets are too large
	}

	if native {
		plan.replaceUnreachable(s, direct)
		s.Paths = append(s.Paths, PathStatus{Host: input.HostName(l.Holder), Block: l.Block, By: "native", Via: path.Via, Dev: path.Dev})

		if path.Native || !container.IsValid() {
			return ""
		}

		return path.Why
	}

	why = path.Why
	if path.Routed && !s.UsesBGP() {
		why = fmt.Sprintf("the host is behind router %s", path.Via)
	}

	if s.fallback() == "none" {
		if path.Via.IsValid() { // routers may have a route to the block even without BGP
			plan.replaceUnreachable(s, direct)
		}
		return cmp.Or(why, notProbed)
	}

	if err := plan.routeByTunnel(s, input, l, remoteAddr); err != nil {
		return fmt.Sprintf("%s, and the %s fallback cannot be used: %v", cmp.Or(why, notProbed), s.fallback(), err)
	}

	s.Paths = append(s.Paths, PathStatus{Host: input.HostName(l.Holder), Block: l.Block, By: s.fallback(), Why: why})

	return ""
}

const notProbed = "the host has not been probed yet"

// reportUnreachable reports a host whose containers are unreachable. It skips networks that contain only orphaned
// interfaces, because this host has no address to ping from in such a network, and AddOrphans already reports it.
func (plan *Plan) reportUnreachable(s *Segment, c Cluster, host cluster.HostID, blocks []netip.Prefix, why string) {
	if len(s.DockerIDs) == 0 {
		return
	}

	if s.fallback() != "none" {
		plan.report(s.Pools, problem.New(problem.FallbackFails, problem.Facts{Hosts: c.ProblemHost(host), Subnets: blocks, Seen: why}))
		return
	}

	settings := "fallback=vxlan"
	options := "-o " + settings
	if s.Def.Mode == intent.ModeRouted {
		settings = ""
		options = "-o bgp=on or -o mode=host-gw"
	}

	plan.report(s.Pools, problem.New(problem.Unreached, problem.Facts{
		Hosts:    c.ProblemHost(host),
		Subnets:  blocks,
		Seen:     why,
		Words:    problem.Words{"options": options},
		Settings: settings,
	}))
}

// reportOtherRoutes reports third-party routes into the network's subnets. isthmus never modifies these routes, and
// they usually take precedence over its own.
func (plan *Plan) reportOtherRoutes(s *Segment, input Input) {
	for _, f := range input.OtherRoutes {
		taken := f.Dst
		if f.Table != 0 {
			taken = f.Diverts
		}

		for _, p := range s.Pools {
			if !taken.Overlaps(p.Prefix) || taken.Bits() < p.Prefix.Bits() {
				continue
			}

			needed := slices.ContainsFunc(input.reserved.all, func(h hostSubnet) bool { return h.Prefix == f.Dst }) // already reported by reportOverlap
			if !needed {
				plan.report(s.Pools, problem.New(problem.RouteForeign, problem.Facts{Address: taken.String(), Subject: f.String(), Subnets: []netip.Prefix{taken}}))
			}
		}
	}
}

// addTunnel adds the local end of an IPIP or GRE tunnel. The tunnel exists even if this host does not send through it,
// because the other host might.
func (plan *Plan) addTunnel(s *Segment, input Input, host cluster.HostID) {
	kind := s.fallback()
	vtep := input.VtepOf(host)
	isPointToPoint := kind == "ipip" || kind == "gre"
	isPeer := vtep.IsValid() && intent.Family(vtep) == intent.Family(input.VTEP) && vtep != input.VTEP
	if !isPointToPoint || !isPeer {
		return
	}

	l := kernel.Link{
		Name:   TunnelDevice(kind, vtep),
		Kind:   kernel.Kind(kind),
		MTU:    input.UnderlayMTU(host) - tunnelOverhead(kind, input.VTEP),
		Local:  input.VTEP,
		Remote: vtep,
	}

	// The kernel delivers only packets from that host to the tunnel device.
	plan.State.Put(l, kernel.Guard{
		Rule:   kernel.NoTrack,
		Kind:   l.Kind,
		Tunnel: netip.AddrPortFrom(input.VTEP, 0),
	}, kernel.Guard{Rule: kernel.AllowVTEP, Peer: vtep})

	plan.Devices[l.Name] = s
	s.Tunnels = append(s.Tunnels, l.Name)
}

// routeByTunnel routes a block through the network's fallback tunnel, or returns an error that explains why it cannot.
// remoteAddr is the lease holder's own address in the network.
func (plan *Plan) routeByTunnel(s *Segment, input Input, l cluster.Lease, remoteAddr netip.Addr) error {
	vtep := input.VtepOf(l.Holder)
	if !vtep.IsValid() || intent.Family(vtep) != intent.Family(input.VTEP) || vtep == input.VTEP {
		return fmt.Errorf("its underlay address is %s, while this host's is %s", addrText(vtep), input.VTEP)
	}

	kind := s.fallback()
	mtuLimit := map[bool]int{true: s.MTU, false: input.UnderlayMTU(l.Holder)}[kind == "vxlan"] - input.FallbackOverhead(kind)
	if l.Block.Addr().Is6() && mtuLimit < minIPv6MTU {
		return fmt.Errorf("the tunnel MTU is %d, but IPv6 needs %d", mtuLimit, minIPv6MTU)
	}

	to := kernel.Route{
		Dst: l.Block,
		Src: s.hostAddr(l.Block.Addr()),
		MTU: min(s.MTU, input.pathMTU(l.Holder)) - input.FallbackOverhead(kind),
	}

	if kind == "vxlan" {
		mac := fallbackMAC(l.Holder, s.Def.VNI)
		to.Dev = VXLANDevice(s.Def.VNI)

		to.Via = intent.LinkLocal(mac)
		if l.Block.Addr().Is4() { // an IPv4 next hop also works on a kernel without IPv6
			if !remoteAddr.IsValid() {
				return errors.New("the remote host has not published its address in the network")
			}
			to.Via = remoteAddr
			to.Onlink = true
		}

		plan.entries.Put(kernel.FDB{Dev: to.Dev, MAC: mac, Dst: vtep}, kernel.Neighbor{Dev: to.Dev, IP: to.Via, MAC: mac})
	} else {
		to.Dev = TunnelDevice(kind, vtep)
	}

	plan.replaceUnreachable(s, to)

	return nil
}

// addBGP selects the blocks to announce to routers, and adds the routes that were imported from routers. Imported
// routes never replace routes to cluster networks.
func (plan *Plan) addBGP(input Input) {
	any := false
	for _, s := range plan.Segments {
		if !s.UsesBGP() {
			continue
		}

		any = true

		for _, c := range input.Claims {
			if input.FenceReason != "" || !slices.Contains(s.Pools, c.Pool) {
				continue
			}

			if via, lacks := input.nextHop(s.Network, c.Block.Addr()); via.IsValid() {
				plan.BGP[c.Block] = via
			} else {
				plan.report(s.Pools, lacks)
			}
		}
	}

	if !any {
		return
	}

	plan.WatchLinks = append(plan.WatchLinks, input.RouterLinks...)

	for _, r := range input.Imported {
		if _, taken := plan.State[r.Key()]; !taken && !plan.Covers(r.Dst) {
			plan.State.Put(r)
		}
	}
}

// nextHop returns the address at which this host receives packets for containers of the same address family as like.
// 0.0.0.0 and :: stand for any address of the host. If there is no suitable address, the returned problem explains why.
func (input Input) nextHop(n intent.Network, like netip.Addr) (via netip.Addr, lacks problem.Problem) {
	switch parent := input.ParentOf(n); {
	case n.L3() && parent.Fault == nil: // a faulty parent may only have been renamed
		return input.parentAddr(parent.Device, like)
	case like.Is4():
		return netip.IPv4Unspecified(), lacks
	}

	return netip.IPv6Unspecified(), lacks
}

// parentAddr returns the next hop for ipvlan containers, which receive only packets that arrive on their parent. If the
// parent has several addresses, it prefers the address that other hosts know.
func (input Input) parentAddr(dev kernel.Device, like netip.Addr) (via netip.Addr, lacks problem.Problem) {
	var own []netip.Addr
	for _, p := range dev.Addrs {
		if a := p.Addr(); a.Is4() == like.Is4() && !a.IsLinkLocalUnicast() {
			own = append(own, a)
		}
	}

	for _, known := range []netip.Addr{input.VTEP, input.Member(input.Host).Info.Global6} {
		if slices.Contains(own, known) {
			return known, lacks
		}
	}

	if len(own) > 0 {
		return own[0], lacks
	}
	if slices.ContainsFunc(dev.Addrs, func(p netip.Prefix) bool { return like.Is4() && p.Addr() == input.VTEP }) {
		return input.VTEP, lacks // IPv4 route with an IPv6 next hop (RFC 8950)
	}

	family := "IPv4"
	if like.Is6() {
		family = "IPv6"
	}

	return netip.Addr{}, problem.New(problem.BlocksWithoutHop, problem.Facts{Link: dev.Name, Subject: family, Traffic: problem.FamilyOf(like.Is6())})
}
