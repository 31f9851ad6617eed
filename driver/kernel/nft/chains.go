package nft

import (
	"maps"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/nftconn/match"
	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
)

// This file generates the rules of each chain. Every rule adds to the cost of every packet on the host, so rules that
// cannot match are omitted. Within a rule, cheap conditions that most packets fail come first, because a set lookup
// costs as much as several comparisons.

var loopback4 = netip.MustParsePrefix("127.0.0.0/8")

// notRouted lists the destinations that are never masqueraded.
var notRouted = map[match.Family][]netip.Prefix{
	match.IPv4: {netip.MustParsePrefix("224.0.0.0/4"), netip.MustParsePrefix("255.255.255.255/32")},
	match.IPv6: {netip.MustParsePrefix("ff00::/8"), netip.MustParsePrefix("fe80::/10")},
}

// prerouting returns the rules for incoming packets, which apply before the host decides whether to deliver or forward
// them. Frames that go to a macvlan child or a bridge port do not reach this chain, unless br_netfilter passes them to
// it.
//
// All checks of the reverse path are here, because Linux 5.10 and 5.15 accept them in no other hook (nft_fib_validate in
// net/netfilter/nft_fib.c). They come first, because the verdict for an interface may end the chain.
func (s objects) prerouting() (out []rule) {
	out = slices.Concat(s.tunnelPrerouting(), s.dropBridgedFromOthers())
	for _, f := range match.Families {
		if len(s.untrackedPairs(f)) > 0 {
			out = append(out, newRule(saddr.in(f, "joined"), match.Jump("joined")))
		}
	}
	if links := slices.Sorted(maps.Keys(s.ingressChains())); len(links) > 0 {
		out = append(out, newRule(iif.hasPrefix(links...), statement{iif.load()}, verdictOf("links")))
	}
	return append(out, s.untrack(true)...)
}

// joinedChain exempts traffic between networks with an untracked Passage from connection tracking. Packets to this host
// itself stay tracked, because they may be addressed to a published port, and the host sees both directions of such
// connections.
func (s objects) joinedChain() (out []rule) {
	for _, f := range match.Families {
		for _, pair := range s.untrackedPairs(f) {
			out = append(out, newRule(saddr.within(pair[0].Prefix), daddr.within(pair[1].Prefix), noTrack()))
		}
	}
	if len(out) > 0 {
		out = slices.Concat([]rule{newRule(forHost(), match.Return())}, s.toUnused(), out)
	}
	return out
}

// untrack returns the notrack rules for incoming or outgoing tunnel packets. IPIP and GRE have no port that identifies
// our tunnels, so their rules also check the remote address to exclude third-party tunnels.
func (s objects) untrack(incoming bool) (out []rule) {
	for _, g := range s.guards[kernel.NoTrack] {
		f := match.FamilyOf(g.Tunnel.Addr())
		local, peer := saddr.is(g.Tunnel.Addr()), daddr.in(f, "admitted")
		if incoming {
			local, peer = daddr.is(g.Tunnel.Addr()), saddr.in(f, "admitted")
		}
		if g.Kind == "" {
			peer = nil
		}
		for _, packet := range tunnelPackets(g) {
			out = append(out, newRule(packet, local, peer, noTrack()))
		}
	}
	return out
}

// refusedChain drops all packets. It handles the interfaces with a DropInput guard, whose traffic must never reach the
// host.
func (s objects) refusedChain() []rule {
	if !s.has(kernel.DropInput) {
		return nil
	}
	return []rule{newRule(drop())}
}

// checkedChain drops packets with a spoofed source address. It runs before NAT, including the reverse translation of
// replies.
func (s objects) checkedChain() (out []rule) {
	if len(s.sources) == 0 {
		return nil
	}
	for _, f := range match.Families {
		if slices.ContainsFunc(s.sources, func(a kernel.Source) bool { return f.Has(a.IP) }) {
			out = append(out, newRule(allowedSource(f), match.Goto("sent")))
		}
	}
	return append(out, newRule(saddr.within(netip.MustParsePrefix("fe80::/10")), match.Goto("sent")), newRule(saddr.is(netip.IPv6Unspecified()), match.Goto("sent")), newRule(drop()))
}

// sentChain prevents containers from reaching the host's loopback addresses, which route_localnet would otherwise
// allow. Replies to connections from loopback still pass, because at this point their destination is the address of the
// gateway interface.
func (s objects) sentChain() []rule {
	if len(s.gateways)+len(s.sources) == 0 {
		return nil
	}
	return []rule{newRule(daddr.within(loopback4), drop())}
}

// input returns the rules for packets that enter the host's own network stack, where they can reach its sockets and its
// neighbor table.
func (s objects) input() (out []rule) {
	if s.has(kernel.DropBridgeInput) {
		out = append(out, newRule(iif.hasPrefix(s.devs(kernel.DropBridgeInput)...), iif.in("drop_bridges"), drop()))
	}
	return slices.Concat(out, s.proxiedInput(), s.tunnelInput(), s.hostAccessInput(), s.spareInput())
}

// dropUnencrypted returns the rules that drop packets that must be encrypted but would bypass WireGuard. The rules are
// for chain forward if forwards is set, and otherwise for chain output.
func (s objects) dropUnencrypted(forwards bool) (out []rule) {
	for _, g := range s.guards[kernel.OnlyEncrypted] {
		inside := []statement{daddr.within(netip.PrefixFrom(g.Tunnel.Addr(), 64).Masked())}
		if !forwards {
			inside = append(inside, oif.isNot(kernel.WireGuardLink))
		}
		out = append(out, newRule(append(inside, drop())...))
		if forwards { // the fast path normally handles overlay packets first; without it, they would be forwarded unencrypted
			out = append(out, s.onlyToContainers())
		}
	}
	for _, g := range s.guards[kernel.OnlyInOverlay] {
		out = append(out, s.onlyInOverlay(g, forwards)...)
	}
	for _, p := range s.pools {
		if !p.Encrypted {
			continue
		}
		if forwards {
			out = append(out, newRule(saddr.within(p.Prefix), iif.isNot(kernel.WireGuardLink), iif.notIn("gateways"), drop()))
		}
		out = append(out, newRule(daddr.within(p.Prefix), oif.isNot(kernel.WireGuardLink), oif.notIn("gateways"), drop()))
	}
	return out
}

// onlyInOverlay returns the equivalent of dropUnencrypted for the subnet of an overlay.
func (s objects) onlyInOverlay(g kernel.Guard, forwards bool) (out []rule) {
	outside := oif.lacksPrefix(kernel.OverlayBridge)
	routed := s.isRouted(g.Subnet)
	if forwards || routed {
		out = append(out, newRule(daddr.within(g.Subnet), outside, drop()))
	}
	if forwards && !routed {
		out = append(out, newRule(saddr.within(g.Subnet), outside, drop()))
	}
	return out
}

// isRouted reports whether a subnet belongs to a network that has a host as its gateway.
func (s objects) isRouted(subnet netip.Prefix) bool {
	return slices.ContainsFunc(s.pools, func(p kernel.Pool) bool { return p.Prefix.Overlaps(subnet) })
}

// dropBridgedFromOthers drops frames in encrypted overlays that have a source address from a third-party bridge.
//
// A socket that was opened before its container had an interface in the overlay keeps the source address of another
// interface. Replies to that address would leave via the default route, especially because Docker masquerades such
// frames when br_netfilter passes them to the firewall.
func (s objects) dropBridgedFromOthers() (out []rule) {
	if !s.has(kernel.DropBridgeInput) {
		return nil
	}

	onBridge := iif.hasPrefix(kernel.OverlayBridge)
	for _, g := range s.guards[kernel.OnlyInOverlay] {
		if !s.isRouted(g.Subnet) {
			out = append(out, newRule(onBridge, daddr.within(g.Subnet), saddr.outside(g.Subnet), reverseRouteVia("others"), drop()))
		}
	}

	return out
}

// onlyToContainers returns a rule that drops packets forwarded from WireGuard unless they are addressed to a local
// container.
func (s objects) onlyToContainers() rule {
	by := iif.hasPrefix(kernel.WireGuardLink)
	if len(s.gateways) == 0 {
		return newRule(by, drop())
	}
	return newRule(by, oif.notIn("gateways"), drop())
}

// inputARP returns the rules that drop ARP packets on interfaces with a DropInput or DropBridgeInput guard.
func (s objects) inputARP() (out []rule) {
	if s.has(kernel.DropInput) {
		out = append(out, newRule(iif.in("drop_links"), drop()))
	}
	if s.has(kernel.DropBridgeInput) {
		out = append(out, newRule(iif.in("drop_bridges"), drop()))
	}
	return out
}

// forward returns the rules for forwarded packets. With br_netfilter, they also see bridged frames, for which the
// bridge is both the incoming and the outgoing interface.
func (s objects) forward() (out []rule) {
	out = slices.Concat(s.dropUnencrypted(true), s.tunnelForward(), s.hostAccessForward(), s.spareForward(), s.transitForward())
	if s.has(kernel.DropBridgeInput) {
		out = append(out, newRule(iif.hasPrefix(s.devs(kernel.DropBridgeInput)...), iif.in("drop_bridges"), oif.notIn("drop_bridges"), drop()))
	}
	if len(s.clamp()) > 0 {
		out = append(out, newRule(match.TCPFlags(match.SYN|match.RST, match.SYN), match.Jump("clamp")))
	}
	out = append(out, s.inboundForward()...)
	// These rules come before any rule that trusts the source address, because source addresses are not validated on
	// third-party bridges or overlay bridges.
	if len(s.acrossChain()) > 0 {
		out = append(out, newRule(iif.in("others"), oif.notIn("others"), match.Jump("across")))
	}
	seen := map[string]bool{"": true}
	for _, p := range s.pools {
		if !seen[p.Bridge] {
			out = append(out, newRule(iif.is(p.Bridge), oif.isNot(p.Bridge), match.Jump(chainFrom(p.Network))))
		}
		seen[p.Bridge] = true
	}
	for _, f := range match.Families {
		if pools := s.disjoint(f); len(pools) > 0 {
			if slices.ContainsFunc(pools, func(p kernel.Pool) bool { return s.isInternal[p.Network] }) {
				out = append(out, newRule(f.Load(match.Destination), verdictOf("into"+f.Digit)))
			}
			out = append(out, newRule(f.Load(match.Source), verdictOf("from"+f.Digit))) // this lookup makes the final decision
		}
	}
	return out
}

// acrossChain filters packets from containers on third-party bridges to the pools. It drops new connections, and all
// packets with a source address in the pools, because such a spoofed packet could be mistaken for part of any existing
// connection.
func (s objects) acrossChain() (out []rule) {
	if !s.has(kernel.IsolateBridge) || len(s.pools) == 0 {
		return nil
	}
	out = []rule{newRule(dnatted(), match.Return())}
	for _, f := range match.Families {
		if len(s.disjoint(f)) > 0 {
			to := daddr.in(f, "pools")
			out = append(out, newRule(notEstablished(), to, drop()), newRule(saddr.in(f, "pools"), to, drop()))
		}
	}
	return out
}

// onlyPublished drops packets to the pools unless they are addressed to a published port.
func (s objects) onlyPublished() []rule {
	out := []rule{newRule(dnatted(), match.Return())}
	for _, f := range match.Families {
		if len(s.disjoint(f)) > 0 {
			out = append(out, newRule(daddr.in(f, "pools"), drop()))
		}
	}
	return out
}

// output returns the rules for locally generated packets.
//
// These include dropping ICMP redirects to containers. A redirect tells a container that another container is directly
// connected. If that container then moved to another host, the first one would try to resolve it locally for minutes.
// The per-interface sysctl send_redirects cannot prevent redirects, because it has no effect while the sysctl for "all"
// is enabled.
func (s objects) output() []rule {
	const redirect4, redirect6 = 5, 137

	out := slices.Concat(s.untrack(false), s.dropUnencrypted(false), s.offLinkOutput())
	if len(s.gateways) > 0 {
		out = append(out, newRule(icmpType(unix.IPPROTO_ICMP, redirect4), oif.in("gateways"), drop()),
			newRule(icmpType(unix.IPPROTO_ICMPV6, redirect6), oif.in("gateways"), drop()))
	}
	return out
}

func (s objects) published() (out []rule) {
	for _, f := range match.Families {
		var one, every bool
		for _, p := range s.publishes {
			if f.Has(p.Host.Addr()) {
				every = every || p.Host.Addr().IsUnspecified()
				one = one || !p.Host.Addr().IsUnspecified()
			}
		}
		if one {
			out = append(out, newRule(dnat(f, "ports", false)))
		}
		if every {
			out = append(out, newRule(dnat(f, "every", true)))
		}
	}
	return out
}

// publish applies published ports to incoming packets. It excludes loopback addresses, because any neighbor can send packets
// for them to this host's MAC address, and the kernel rejects such packets only after NAT. IPv6 rejects ::1 before NAT.
func (s objects) publish() []rule {
	if len(s.publishes) == 0 {
		return nil
	}
	return []rule{newRule(daddr.within(loopback4), match.Return()), newRule(match.Jump("published"))}
}

// publishOwn applies published ports to locally generated packets. It excludes ::1, because the kernel would not route
// packets from that address to a container.
func (s objects) publishOwn() []rule {
	if len(s.publishes) == 0 {
		return nil
	}
	return []rule{newRule(daddr.is(netip.IPv6Loopback()), match.Return()), newRule(match.Jump("published"))}
}

// masquerade returns the rules of chain translate. They ensure that no flow keeps a tunnel's port as its source port,
// because its replies would be mistaken for tunnel packets.
func (s objects) masquerade() (out []rule) {
	if !slices.ContainsFunc(s.pools, func(p kernel.Pool) bool { return translated(p) || p.NATToHosts }) && len(s.publishes) == 0 {
		return nil
	}
	for _, port := range s.tunnelPorts() {
		out = append(out, newRule(udpFrom(port), snat(netip.Addr{}, true)))
	}
	return append(out, newRule(snat(netip.Addr{}, false)))
}

func translated(p kernel.Pool) bool { return p.NAT && !p.Internal }

// egress returns the rules that select outgoing packets for source NAT.
func (s objects) egress() (out []rule) {
	if len(s.publishes) > 0 {
		out = append(out, newRule(oif.in("gateways"), saddr.within(loopback4), dnatted(), match.Jump("translate")))
		// Masquerade connections from a container to the published port of another container. If the two share a
		// network, the target would otherwise reply directly, from an address that the client did not connect to.
		for _, f := range match.Families {
			if len(s.disjoint(f)) > 0 {
				out = append(out, newRule(dnatted(), saddr.in(f, "pools"), daddr.in(f, "pools"), match.Jump("translate")))
			}
		}
	}
	for _, p := range s.pools {
		f := match.FamilyOf(p.Prefix.Addr())
		if translated(p) {
			out = append(out, s.translateEarly(outbound(p), p.Source)...)
		}
		if p.NATToHosts && !p.Internal {
			for _, hosts := range []string{"admitted", "idle"} {
				out = append(out, newRule(leaving(p), daddr.in(f, hosts), match.Jump("translate")))
			}
		}
	}
	return out
}

// egressLast masquerades the outbound connections that no other rule has translated.
func (s objects) egressLast() (out []rule) {
	for _, p := range s.pools {
		if translated(p) && !p.Source.IsValid() {
			out = append(out, newRule(outbound(p), match.Jump("translate")))
		}
	}

	return out
}

// leaving matches the packets from a pool that are not bridged within its network.
func leaving(p kernel.Pool) statement {
	if p.Bridge == "" {
		return saddr.within(p.Prefix)
	}

	return append(saddr.within(p.Prefix), oif.isNot(p.Bridge)...)
}

// outbound matches the packets from a pool to external networks.
func outbound(p kernel.Pool) statement {
	f := match.FamilyOf(p.Prefix.Addr())

	out := append(leaving(p), daddr.notIn(f, "pools")...)
	for _, not := range notRouted[f] {
		out = append(out, daddr.outside(not)...)
	}

	return out
}

// translateEarly returns the rules that must precede third-party rules. They keep matching flows off the ports of tunnels, like
// chain translate, and apply the source address if it is valid.
func (s objects) translateEarly(flows statement, source netip.Addr) (out []rule) {
	for _, port := range s.tunnelPorts() {
		out = append(out, newRule(flows, udpFrom(port), snat(source, true)))
	}

	if source.IsValid() {
		out = append(out, newRule(flows, snat(source, false)))
	}

	return out
}

// networkChains returns one chain per network that restricts its destinations, and one more per internal network that
// restricts its sources.
func (s objects) networkChains() (out []ruleset.Chain) {
	networks := map[uint32][]kernel.Pool{}
	for _, p := range s.pools {
		networks[p.Network] = append(networks[p.Network], p)
	}
	var into []ruleset.Chain
	others := s.onlyPublished()
	for _, id := range slices.Sorted(maps.Keys(networks)) {
		from := ruleset.Chain{Name: chainFrom(id)}
		to := ruleset.Chain{Name: chainInto(id)}
		let := func(p kernel.Pool) {
			from.Rules = append(from.Rules, newRule(daddr.within(p.Prefix), match.Return()))
			to.Rules = append(to.Rules, newRule(saddr.within(p.Prefix), match.Return()))
		}
		for _, p := range networks[id] {
			let(p)
		}
		for _, w := range s.passages {
			other := w.A
			switch id {
			case w.A:
				other = w.B
			case w.B:
			default:
				continue
			}
			for _, p := range networks[other] {
				let(p)
			}
		}
		if s.isInternal[id] {
			from.Rules = append(from.Rules, newRule(multicast(), match.Return()), newRule(drop()))
			to.Rules = append(to.Rules, newRule(multicast(), match.Return()), newRule(drop()))
			into = append(into, to)
		} else {
			from.Rules = append(from.Rules, others...)
		}
		out = append(out, from)
	}
	return append(out, into...)
}
