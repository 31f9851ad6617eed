package plan

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// RoutedNetwork contains what the firewall needs to know about a network that this host routes for.
type RoutedNetwork struct {
	Cluster    uint32 // ID of the cluster network
	Pools      []netip.Prefix
	Internal   bool
	NAT        bool // masquerade traffic that leaves the cluster
	NATToHosts bool // masquerade traffic to cluster hosts, even if NAT is false
	Direct     bool // other hosts send the network's packets without a tunnel
	Encrypted  bool // other hosts send them through WireGuard, and nothing else is accepted
	Asymmetric bool // one host of a pair may tunnel IPv4 while the other sends it directly
	Announced  bool // routers may send IPv4 to the containers through any uplink
	// Gateways are the interfaces that lead to the network's containers: its bridge, or the host ends of the veth
	// pairs.
	Gateways []string
	// Sources are the source addresses that containers may use, by gateway interface. Interfaces without an entry are
	// not checked. A bridge with a tunnel port has no entry, because br_netfilter also shows packets from remote
	// containers as arriving on that bridge.
	Sources map[string][]netip.Addr
	Tunnels []string               // tunnel devices to other hosts
	Bridge  string                 // set only for overlays
	Ports   []kernel.PublishedPort // ports that the network's containers publish

	Restrictions intent.Restrictions // provides the source addresses for NAT
}

// addFirewall adds the firewall rules for the networks that this host routes for.
func (plan *Plan) addFirewall(input Input, in *intent.Intent) {
	var here []RoutedNetwork
	for _, s := range plan.Segments {
		encrypted := intent.Encrypted(s.Def) && s.Kind() == intent.Routed
		if s.IsHostRouted() {
			// Packets to a gateway on another host are bridged. br_netfilter passes them through the firewall, which
			// must not modify them.
			isGateway := intent.GatewayHost(s.Def) == "" || s.GatewayHost == input.Host
			bridge := ""
			if s.Kind() == intent.Overlay {
				bridge = s.Announcer
			}
			here = append(here, RoutedNetwork{
				Bridge:       bridge,
				Restrictions: s.Restrictions,
				Cluster:      s.Cluster, Pools: s.Prefixes(), NAT: isGateway && s.HasNAT(), NATToHosts: isGateway && !s.HasNAT() && s.Kind() != intent.Routed, Internal: s.Options.Internal,
				Gateways: s.GatewayLinks, Tunnels: s.Tunnels, Sources: s.Sources, Ports: s.published(in), Direct: s.Kind() == intent.Routed && !encrypted, Encrypted: encrypted,
				Asymmetric: !encrypted && len(s.Tunnels) > 0 && slices.ContainsFunc(s.hostAddrs, netip.Addr.Is4), Announced: s.UsesBGP() && s.HasFamily(true),
			})
		}
	}
	plan.forwardToHostLinks(here)
	input.PlanEgress(here, plan.joinedNetworks(input), plan.State)
}

// PlanEgress adds the firewall rules for traffic that enters and leaves the local networks. Packets between cluster
// networks keep their addresses, even if this host has only one of the two networks. Networks are isolated from each
// other unless joined lists their IDs as a pair. The subnets of LAN networks, and of overlays that use Docker's
// gateway, count as external because other machines may have addresses in them.
func (input Input) PlanEgress(here []RoutedNetwork, joined [][2]uint32, state kernel.State) {
	if len(here) == 0 {
		return
	}
	known, native := map[uint32]bool{}, map[uint32]bool{}
	// loose selects loose reverse-path filtering, which is needed if the route back to the source of a packet from an
	// uplink may use another interface. This happens if the other host sends directly while this host uses a tunnel, or
	// if an overlay is joined with a routed network.
	ipv6, loose, anywhere := false, false, false
	for _, n := range here {
		known[n.Cluster], native[n.Cluster] = true, n.Direct
		loose, anywhere = loose || n.Asymmetric, anywhere || n.Announced
		six := slices.ContainsFunc(n.Pools, func(p netip.Prefix) bool { return p.Addr().Is6() })
		ipv6 = ipv6 || six
		for _, p := range n.Pools {
			state.Put(kernel.Pool{
				Prefix:     p,
				Network:    n.Cluster,
				NAT:        n.NAT && !n.Internal,
				Source:     n.Restrictions.Family(p.Addr().Is4()).Source,
				NATToHosts: n.NATToHosts && !n.Internal,
				Internal:   n.Internal,
				Bridge:     n.Bridge,
				Encrypted:  n.Encrypted,
			})
		}
		for _, dev := range n.Gateways {
			state.Put(kernel.Gateway{Dev: dev, IPv6: six})
			for _, ip := range n.Sources[dev] {
				state.Put(kernel.Source{Dev: dev, IP: ip})
			}
		}
		for _, dev := range n.Tunnels {
			up := kernel.Uplink{Dev: dev, IPv6: six, Forward: true, Loose: n.Asymmetric}
			if other, ok := state[up.Key()].(kernel.Uplink); ok { // all networks share the tunnels to a host
				up.IPv6, up.Loose = up.IPv6 || other.IPv6, up.Loose || other.Loose
			}
			state.Put(up)
		}
		if n.Internal { // as in Docker, internal networks publish no ports
			continue
		}
		for _, p := range n.Ports {
			state.Put(p)
		}
	}
	if input.ClusterState != nil {
		for _, id := range slices.Sorted(maps.Keys(input.ClusterState.Networks)) {
			n := input.ClusterState.Networks[id]
			isExternal := !intent.HostGateway(n.Def) && !(intent.Network{Def: n.Def}).L3()
			if known[n.ID] || isExternal {
				continue
			}
			known[n.ID] = true
			for _, p := range n.Pools {
				if o := (kernel.Pool{Prefix: p.Prefix, Network: n.ID}); state[o.Key()] == nil {
					state.Put(o)
				}
			}
		}
	}
	for _, p := range joined {
		a, b := min(p[0], p[1]), max(p[0], p[1])
		if a != b && known[a] && known[b] {
			state.Put(kernel.Passage{A: a, B: b, Untracked: !native[a] || !native[b]})
			loose = loose || native[a] != native[b]
		}
	}
	onLoopback := underlayOnLoopback(input.Links, input.VTEP)
	input.isolateBridges(state)
	uplinks, _ := Uplinks(input.Links, input.VTEP, input.RouterLinks...)
	for _, l := range uplinks {
		// Neighbors may use a link-local address as their IPv6 next hop.
		six := slices.ContainsFunc(l.Addrs, func(p netip.Prefix) bool { return p.Addr().Is6() })

		isLooseUnderlay := loose && (onLoopback || hasAddr(l, input.VTEP))
		isAnnouncedOnSeveral := anywhere && len(uplinks) > 1

		state.Put(kernel.Uplink{
			Dev: l.Name, IPv6: ipv6 && six, Forward: input.Forward,
			Loose: isLooseUnderlay || isAnnouncedOnSeveral,
		})
	}
	state.Put(forwardRules(state)...)

	if slices.ContainsFunc(here, func(n RoutedNetwork) bool { return n.Bridge != "" }) {
		input.acceptMachineBridges(state)
	}
}

// acceptMachineBridges lets the containers of overlays connect to virtual machines and system containers on the host's other
// bridges, as the containers of Docker's bridges can. The IsolateBridge guards keep the opposite direction closed.
func (input Input) acceptMachineBridges(state kernel.State) {
	const overlays = kernel.OverlayBridge + "+"

	_, others := Uplinks(input.Links, input.VTEP)
	for _, bridge := range others {
		hasName := func(prefix string) bool { return strings.HasPrefix(bridge.Name, prefix) }
		isTap := func(port kernel.Device) bool { return port.Master == bridge.Name && port.Kind == "tun" }

		if slices.ContainsFunc([]string{"vmbr", "virbr", "lxcbr", "lxdbr", "incusbr"}, hasName) || slices.ContainsFunc(input.Links, isTap) {
			state.Put(kernel.Guard{Rule: kernel.AcceptForward, Dev: overlays, Out: bridge.Name})
			state.Put(kernel.Guard{Rule: kernel.AcceptForward, Dev: bridge.Name, Out: overlays})
		}
	}
}

// isolateBridges adds a firewall rule for each third-party container bridge, so that the firewall can recognize traffic
// from those containers.
func (input Input) isolateBridges(state kernel.State) {
	uplinks, others := Uplinks(input.Links, input.VTEP)
	for _, l := range others {
		state.Put(kernel.Guard{Rule: kernel.IsolateBridge, Dev: l.Name})
	}

	// Docker creates this bridge while it starts the first container that needs it, so the rule must already exist.
	if !slices.ContainsFunc(uplinks, func(l kernel.Device) bool { return l.Name == kernel.Gwbridge }) {
		state.Put(kernel.Guard{Rule: kernel.IsolateBridge, Dev: kernel.Gwbridge})
	}
}

// forwardRules returns the rules for Docker's own chain that accept packets between gateway interfaces, and between
// gateway interfaces and uplinks.
//
// The kernel evaluates these rules for every forwarded packet, so wildcards keep them few. One name prefix matches all
// isthmus interfaces. If this host has a host_access interface in a LAN, which is not a gateway, there is one prefix
// for each kind of interface instead. A host_access interface is matched by its full name, because others of its kind
// may belong to internal networks.
func forwardRules(state kernel.State) (out []kernel.Object) {
	prefix := len(kernel.Prefix)
	for k := range state {
		if strings.HasPrefix(k.Dev, kernel.HostLinkPrefix) {
			prefix = len(kernel.HostLinkPrefix)
		}
	}
	alike := func(dev string) string {
		if strings.HasPrefix(dev, kernel.Prefix) && !strings.HasPrefix(dev, kernel.HostLinkPrefix) && len(dev) > prefix {
			return dev[:prefix] + "+"
		}
		return dev
	}
	ours, others := map[string]bool{}, map[string]bool{}
	for _, o := range state {
		switch o := o.(type) {
		case kernel.Gateway:
			ours[alike(o.Dev)] = true
		case kernel.Uplink:
			others[alike(o.Dev)] = true
		}
	}
	for g := range ours {
		for other := range ours {
			out = append(out, kernel.Guard{Rule: kernel.AcceptForward, Dev: g, Out: other})
		}
		for u := range others {
			out = append(out, kernel.Guard{Rule: kernel.AcceptForward, Dev: g, Out: u}, kernel.Guard{Rule: kernel.AcceptForward, Dev: u, Out: g})
		}
	}
	return out
}

// acceptInsideWireGuard overrides the default policy of the host's firewall for the packets that hosts exchange between
// their addresses inside WireGuard: pings, the probes of paths, and the tunnels of encrypted overlays.
//
// The replies to probes need their own rule, because a firewall for IPv4 often drops all IPv6 packets, even replies.
func (plan *Plan) acceptInsideWireGuard(input Input) {
	if input.NoIPv6 {
		return
	}

	pings, probes, replies := kernel.Guard{}, kernel.Guard{Port: input.Member(input.Host).Address.Port()}, kernel.Guard{Replies: true}

	guards := []kernel.Guard{pings, probes, replies}
	if hasEncryptedOverlay(plan.Segments) {
		guards = append(guards, kernel.Guard{Port: encryptedPort(input.Port)})
	}

	for _, g := range guards {
		g.Dev = kernel.WireGuardLink
		for _, g.Rule = range []kernel.GuardRule{kernel.AcceptInput, kernel.AcceptOutput} {
			plan.State.Put(g)
		}
	}
}

func hasEncryptedOverlay(segments []*Segment) bool {
	return slices.ContainsFunc(segments, func(s *Segment) bool { return intent.Encrypted(s.Def) && s.Kind() == intent.Overlay })
}

// WireGuardPackets returns the probes and the tunnel packets that this host exchanges with other hosts inside WireGuard.
func (input Input) WireGuardPackets(segments []*Segment) (out []kernel.Packet) {
	if !slices.ContainsFunc(segments, func(s *Segment) bool { return intent.Encrypted(s.Def) }) {
		return nil
	}

	var kinds []kernel.Packet
	if hasEncryptedOverlay(segments) {
		kinds = append(kinds, input.EncryptedTunnel())
	}
	if port := input.Member(input.Host).Address.Port(); port != 0 {
		kinds = append(kinds, kernel.Packet{Port: port})
	}

	for _, s := range input.Streams {
		if s.Owner == input.Host || s.Tunnel().Key.IsZero() || !input.Admits(s.Owner) {
			continue
		}

		for _, p := range kinds {
			out = append(out, input.InsideWireGuard(s.Owner, p)...)
		}
	}

	return out
}

// EncryptedTunnel returns a tunnel packet of an encrypted overlay, without its interface and addresses.
func (input Input) EncryptedTunnel() kernel.Packet {
	return kernel.Packet{Port: encryptedPort(input.Port), Untracked: true}
}

// InsideWireGuard returns p as it arrives from a host through WireGuard, and as it leaves for that host.
func (input Input) InsideWireGuard(host cluster.HostID, p kernel.Packet) []kernel.Packet {
	if !input.hasWireGuardAddrs(host) {
		return nil
	}

	return p.BothWays(kernel.WireGuardLink, cluster.WireGuardAddr(input.Host), cluster.WireGuardAddr(host))
}

// Uplinks classifies the host's interfaces into uplinks, which lead to external networks, and third-party container
// bridges (others). Both kinds have an address and are not a port of another interface. A container bridge is one whose
// ports all lead to containers. The bridge owner's rules decide who may reach those containers, and those containers
// reach isthmus containers through published ports.
//
// If the host's underlay address is only on the loopback interface, as is common with BGP on the host, an interface
// with only a link-local address also counts as an uplink. The same applies to the interfaces in toRouters, which lead
// to BGP routers.
func Uplinks(links []kernel.Device, underlay netip.Addr, toRouters ...string) (uplinks, others []kernel.Device) {
	onLoopback := underlayOnLoopback(links, underlay)
	for _, l := range links {
		unnumbered := onLoopback || slices.Contains(toRouters, l.Name)
		if l.Internal() || l.Loopback || l.Master != "" || !slices.ContainsFunc(l.Addrs, func(p netip.Prefix) bool { return unnumbered || !p.Addr().IsLinkLocalUnicast() }) {
			continue
		}
		hosts := func(p kernel.Device) bool {
			return p.Master == l.Name && p.Kind != kernel.Veth && p.Kind != "tun" && p.Kind != kernel.Dummy
		}
		if l.Kind == kernel.Bridge && !hasAddr(l, underlay) && !slices.ContainsFunc(links, hosts) {
			others = append(others, l) // even if it is down, because container engines bring a bridge up last
			continue
		}
		if l.Up {
			uplinks = append(uplinks, l)
		}
	}
	return uplinks, others
}

func underlayOnLoopback(links []kernel.Device, underlay netip.Addr) bool {
	return slices.ContainsFunc(links, func(l kernel.Device) bool { return l.Loopback && hasAddr(l, underlay) })
}

func hasAddr(l kernel.Device, underlay netip.Addr) bool {
	return slices.ContainsFunc(l.Addrs, func(p netip.Prefix) bool { return p.Addr() == underlay })
}

// joinedNetworks returns the pairs of cluster network IDs that route_to joins. It reports a problem for each local
// network whose route_to cannot take effect.
func (plan *Plan) joinedNetworks(input Input) (out [][2]uint32) {
	if input.ClusterState == nil {
		return nil
	}
	here := map[uint32]*Segment{}
	for _, s := range plan.Segments {
		here[s.Cluster] = s
	}
	lacks := func(s *Segment, other cluster.Network) {
		if s.GatewayHost == input.Host || len(s.Local) > 0 {
			plan.report(s.Pools, problem.New(problem.RouteToAbsent, problem.Facts{Address: intent.PoolText(other.Pools)}))
		}
	}
	for _, id := range slices.Sorted(maps.Keys(input.ClusterState.Networks)) {
		from := input.ClusterState.Networks[id]
		for _, p := range intent.SplitPrefixes(from.Def.RouteTo) {
			to, known := input.subnet(cluster.PoolKey{Space: from.Pools[0].Space, Prefix: p})
			a, b := here[from.ID], here[to.ID]
			switch {
			case a != nil && !slices.Contains(intent.SplitPrefixes(a.Def.RouteTo), p): // this host has kept its own definition
			case !known && a != nil:
				plan.report(a.Pools, problem.New(problem.RouteToUnknown, problem.Facts{Address: p.String(), Settings: withoutRouteTo(from.Def, p)}))
			case !known:
			case !intent.HostGateway(to.Def) && a != nil:
				plan.report(a.Pools, problem.New(problem.RouteToUnrouted, problem.Facts{Address: intent.PoolText(to.Pools)}))
			case a != nil && b != nil:
				out = append(out, [2]uint32{from.ID, to.ID})
			case a != nil:
				lacks(a, to)
			case b != nil:
				lacks(b, from)
			}
		}
	}
	return out
}

// withoutRouteTo returns the arguments of an update that removes one subnet from route_to.
func withoutRouteTo(def cluster.Definition, p netip.Prefix) string {
	rest := slices.DeleteFunc(strings.Split(def.RouteTo, ","), func(subnet string) bool { return subnet == p.String() })

	return problem.Setting("route_to", strings.Join(rest, ","))
}

// joinedSubnets returns the subnets of the networks that route_to joins with n, regardless of which network has the
// option.
func (c Cluster) joinedSubnets(n intent.Network) []netip.Prefix {
	own, out := n.Prefixes(), intent.SplitPrefixes(n.Def.RouteTo)
	is := func(p netip.Prefix) bool { return slices.Contains(own, p) }
	if c.ClusterState != nil {
		for _, other := range c.ClusterState.Networks {
			if other.Def.RouteTo != "" && other.Pools[0].Space == n.Pools[0].Space && slices.ContainsFunc(intent.SplitPrefixes(other.Def.RouteTo), is) {
				for _, p := range other.Pools {
					out = append(out, p.Prefix)
				}
			}
		}
	}
	slices.SortFunc(out, netip.Prefix.Compare)
	return slices.DeleteFunc(slices.Compact(out), is)
}

// subnet returns the cluster network that contains the pool p.
func (c Cluster) subnet(p cluster.PoolKey) (cluster.Network, bool) {
	for _, n := range c.ClusterState.Networks {
		if slices.Contains(n.Pools, p) {
			return n, true
		}
	}
	return cluster.Network{}, false
}

// CheckJoinedNetworks returns an error if a container would be connected to both an internal network and a network that
// route_to joins with it. Docker also rejects this, but without an explanation.
func (input Input) CheckJoinedNetworks(in *intent.Intent, n intent.Network, sandbox string) error {
	for _, e := range in.Endpoints {
		other := in.Networks[e.Network]
		if e.Sandbox != sandbox || !(n.Options.Internal || other.Options.Internal) {
			continue
		}
		for _, p := range input.joinedSubnets(n) {
			if intent.HostGateway(n.Def) && intent.HostGateway(other.Def) && slices.Contains(other.Prefixes(), p) {
				return fmt.Errorf("the container is already in network %s, which route_to joins with %s, and one of the two is internal; connect the container to only one of them", intent.PoolText(other.Pools), intent.PoolText(n.Pools))
			}
		}
	}
	return nil
}

// UsesPlaintextTunnels reports whether a network uses unencrypted tunnels, in which hosts are identified only by their
// addresses.
func UsesPlaintextTunnels(def cluster.Definition) bool {
	return !intent.Encrypted(def) && (intent.UsesVXLAN(def) || def.Fallback == "ipip" || def.Fallback == "gre")
}

// guardTunnels accepts unencrypted tunnel packets only from cluster hosts that use such tunnels themselves. The other
// hosts lack the rules that stop their containers from sending packets into the tunnels.
func (plan *Plan) guardTunnels(input Input) {
	end := netip.AddrPortFrom(input.VTEP, input.Port)
	plan.State.Put(kernel.Guard{Rule: kernel.NoTrack, Tunnel: end}, kernel.Guard{Rule: kernel.DropUnknownVTEPs, Tunnel: end})
	input.isolateBridges(plan.State)
	var idle map[cluster.HostID]bool
	if !plan.keepsVXLAN() { // if an unknown network is kept, any host may have it
		idle = input.withoutTunnels(plan.Segments)
	}

	vteps, _ := input.vtepsExcept(idle)
	for vtep := range vteps {
		plan.State.Put(kernel.Guard{Rule: kernel.AllowVTEP, Peer: vtep})
	}

	noNAT := slices.ContainsFunc(plan.Segments, func(s *Segment) bool { return !s.HasNAT() && s.Kind() == intent.Overlay })
	if !noNAT {
		return
	}

	all, _ := input.vteps()
	for vtep := range all {
		if !vteps[vtep] {
			plan.State.Put(kernel.Guard{Rule: kernel.IdleVTEP, Peer: vtep})
		}
	}
}

// withoutTunnels returns the hosts that, according to both the cluster state and gossip, have no network with
// unencrypted tunnels.
func (input Input) withoutTunnels(here []*Segment) map[cluster.HostID]bool {
	if input.ClusterState == nil {
		return nil
	}
	idle := slices.Collect(maps.Keys(input.ClusterState.Hosts))
	tunnels := map[uint32]bool{0: false} // by network ID; records that belong to no network have ID 0
	for _, s := range here {
		tunnels[s.Cluster] = UsesPlaintextTunnels(s.Def)
	}
	for _, n := range input.ClusterState.Networks {
		if tunnels[n.ID] = tunnels[n.ID] || UsesPlaintextTunnels(n.Def); tunnels[n.ID] {
			idle = slices.DeleteFunc(idle, n.HeldBy)
		}
	}
	out := map[cluster.HostID]bool{}
	for _, id := range idle {
		out[id] = true
	}
	for _, s := range input.Streams {
		if !out[s.Owner] {
			continue
		}
		for _, r := range s.Records {
			if has, known := tunnels[r.Network]; has || !known {
				delete(out, s.Owner)
			}
		}
	}
	return out
}

// guardExternalVTEPs blocks local containers from sending directly to the known VTEPs of a network with external VTEPs.
// It adds no rules if one of the VTEPs is on a local bridge, as a virtual machine would be, because the firewall would
// mistake that VTEP for a container.
func (plan *Plan) guardExternalVTEPs(s *Segment, input Input, parent Parent) {
	device, ok := parent.vxlan()
	if !ok {
		return
	}
	all := append(slices.Clone(s.VTEPs), device.Local)
	for _, p := range s.Remotes {
		all = append(all, p.Vtep)
	}
	_, bridges := Uplinks(input.Links, input.VTEP)
	for _, l := range bridges {
		if slices.ContainsFunc(l.Addrs, func(p netip.Prefix) bool { return slices.ContainsFunc(all, p.Contains) }) {
			return
		}
	}
	input.isolateBridges(plan.State)
	for _, a := range all {
		if a.IsValid() {
			plan.State.Put(kernel.Guard{Rule: kernel.NoContainers, Tunnel: netip.AddrPortFrom(a, device.Port)})
		}
	}
}
