package nft

import (
	"maps"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// This file generates the rules of each chain. Every rule adds to the cost of every packet on the host, so rules that
// cannot match are omitted. Within a rule, cheap conditions that most packets fail come first, because a set lookup
// costs as much as several comparisons.

var loopback4 = netip.MustParsePrefix("127.0.0.0/8")

func newRule(statements ...statement) rule { return rule{statements: statements} }

// prerouting returns the rules for incoming packets, which apply before the host decides whether to deliver or forward
// them. Frames that go to a macvlan child or a bridge port do not reach this chain, unless br_netfilter passes them to
// it.
//
// All checks of the reverse path are here, because Linux 5.10 and 5.15 accept them in no other hook (nft_fib_validate in
// net/netfilter/nft_fib.c). They come first, because the verdict for an interface may end the chain.
func (s objects) prerouting() (out []rule) {
	out = slices.Concat(s.tunnelPrerouting(), s.dropBridgedFromOthers())
	for _, f := range families {
		if len(s.untrackedPairs(f)) > 0 {
			out = append(out, newRule(f.saddrIn("joined"+f.digit, true), jump("joined")))
		}
	}
	if links := slices.Sorted(maps.Keys(s.ingressChains())); len(links) > 0 {
		out = append(out, newRule(iifnamePrefix(links), verdictOfLink("links")))
	}
	return append(out, s.untrack(true)...)
}

// joinedChain exempts traffic between networks with an untracked Passage from connection tracking. Packets to this host
// itself stay tracked, because they may be addressed to a published port, and the host sees both directions of such
// connections.
func (s objects) joinedChain() (out []rule) {
	for _, f := range families {
		for _, pair := range s.untrackedPairs(f) {
			out = append(out, newRule(f.saddr(pair[0].Prefix, true), f.daddr(pair[1].Prefix, true), noTrack()))
		}
	}
	if len(out) > 0 {
		out = slices.Concat([]rule{newRule(forHost(), returnVerdict())}, s.toUnused(), out)
	}
	return out
}

// untrack returns the notrack rules for incoming or outgoing tunnel packets. IPIP and GRE have no port that identifies
// our tunnels, so their rules also check the remote address to exclude third-party tunnels.
func (s objects) untrack(incoming bool) (out []rule) {
	for _, g := range s.untracked {
		f := familyOf(g.Tunnel.Addr())
		local, peer := tunnelAddr(g, "saddr"), f.daddrIn("admitted"+f.digit, true)
		if incoming {
			local, peer = tunnelAddr(g, "daddr"), f.saddrIn("admitted"+f.digit, true)
		}
		for _, packet := range tunnelPackets(g) {
			r := rule{[]statement{packet, local}, g.Comment()}
			if g.Kind != "" {
				r.statements = append(r.statements, peer)
			}
			r.statements = append(r.statements, noTrack())
			out = append(out, r)
		}
	}
	return out
}

// refusedChain drops all packets. It handles the interfaces with a DropInput guard, whose traffic must never reach the
// host.
func (s objects) refusedChain() []rule {
	if len(s.dropLinks) == 0 {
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
	for _, f := range families {
		if slices.ContainsFunc(s.sources, func(a kernel.Source) bool { return f.has(a.IP) }) {
			out = append(out, newRule(f.allowedSource("sources"+f.digit), goTo("sent")))
		}
	}
	v6 := families[1]
	return append(out, newRule(v6.saddr(netip.MustParsePrefix("fe80::/10"), true), goTo("sent")), newRule(v6.saddr(netip.MustParsePrefix("::/128"), true), goTo("sent")), newRule(drop()))
}

// sentChain prevents containers from reaching the host's loopback addresses, which route_localnet would otherwise
// allow. Replies to connections from loopback still pass, because at this point their destination is the address of the
// gateway interface.
func (s objects) sentChain() []rule {
	if len(s.gateways)+len(s.sources) == 0 {
		return nil
	}
	return []rule{newRule(families[0].daddr(loopback4, true), drop())}
}

// input returns the rules for packets that enter the host's own network stack, where they can reach its sockets and its
// neighbor table.
func (s objects) input() (out []rule) {
	if len(s.dropBridges) > 0 {
		out = append(out, newRule(iifnamePrefix(s.dropBridges), iifname("drop_bridges"), drop()))
	}
	return slices.Concat(out, s.proxiedInput(), s.tunnelInput(), s.hostAccessInput(), s.spareInput())
}

// dropUnencrypted returns the rules that drop packets that must be encrypted but would bypass WireGuard. The rules are
// for chain forward if forwards is set, and otherwise for chain output.
func (s objects) dropUnencrypted(forwards bool) (out []rule) {
	for _, g := range s.onlyEncrypted {
		inside := []statement{families[1].daddr(netip.PrefixFrom(g.Tunnel.Addr(), 64).Masked(), true)}
		if !forwards {
			inside = append(inside, oifnameIsNot(kernel.WireGuardLink))
		}
		out = append(out, newRule(append(inside, drop())...))
		if forwards { // the fast path normally handles overlay packets first; without it, they would be forwarded unencrypted
			out = append(out, s.onlyToContainers())
		}
	}
	for _, g := range s.overlays {
		out = append(out, s.onlyInOverlay(g, forwards)...)
	}
	for _, p := range s.pools {
		if !p.Encrypted {
			continue
		}
		f := familyOf(p.Prefix.Addr())
		if forwards {
			out = append(out, newRule(f.saddr(p.Prefix, true), iifnameIsNot(kernel.WireGuardLink), iifnameNot("gateways"), drop()))
		}
		out = append(out, newRule(f.daddr(p.Prefix, true), oifnameIsNot(kernel.WireGuardLink), oifnameNot("gateways"), drop()))
	}
	return out
}

// onlyInOverlay returns the equivalent of dropUnencrypted for the subnet of an overlay.
func (s objects) onlyInOverlay(g kernel.Guard, forwards bool) (out []rule) {
	f, outside := familyOf(g.Subnet.Addr()), oifnameNotPrefix(kernel.OverlayBridge)
	routed := s.isRouted(g.Subnet)
	if forwards || routed {
		out = append(out, rule{[]statement{f.daddr(g.Subnet, true), outside, drop()}, g.Comment()})
	}
	if forwards && !routed {
		out = append(out, newRule(f.saddr(g.Subnet, true), outside, drop()))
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
	if len(s.dropBridges) == 0 {
		return nil
	}

	onBridge := iifnamePrefix([]string{kernel.OverlayBridge})
	for _, g := range s.overlays {
		if f := familyOf(g.Subnet.Addr()); !s.isRouted(g.Subnet) {
			out = append(out, newRule(onBridge, f.daddr(g.Subnet, true), f.saddr(g.Subnet, false), reverseRouteVia("others"), drop()))
		}
	}

	return out
}

// onlyToContainers returns a rule that drops packets forwarded from WireGuard unless they are addressed to a local
// container.
func (s objects) onlyToContainers() rule {
	by := iifnamePrefix([]string{kernel.WireGuardLink})
	if len(s.gateways) == 0 {
		return newRule(by, drop())
	}
	return newRule(by, oifnameNot("gateways"), drop())
}

// inputARP returns the rules that drop ARP packets on interfaces with a DropInput or DropBridgeInput guard.
func (s objects) inputARP() (out []rule) {
	if len(s.dropLinks) > 0 {
		out = append(out, newRule(iifname("drop_links"), drop()))
	}
	if len(s.dropBridges) > 0 {
		out = append(out, newRule(iifname("drop_bridges"), drop()))
	}
	return out
}

// forward returns the rules for forwarded packets. With br_netfilter, they also see bridged frames, for which the
// bridge is both the incoming and the outgoing interface.
func (s objects) forward() (out []rule) {
	out = slices.Concat(s.dropUnencrypted(true), s.tunnelForward(), s.hostAccessForward(), s.spareForward(), s.transitForward())
	if len(s.dropBridges) > 0 {
		out = append(out, newRule(iifnamePrefix(s.dropBridges), iifname("drop_bridges"), oifnameNot("drop_bridges"), drop()))
	}
	if len(s.clamp()) > 0 {
		out = append(out, newRule(syn(), jump("clamp")))
	}
	out = append(out, s.inboundForward()...)
	// These rules come before any rule that trusts the source address, because source addresses are not validated on
	// third-party bridges or overlay bridges.
	if len(s.acrossChain()) > 0 {
		out = append(out, newRule(iifname("others"), oifnameNot("others"), jump("across")))
	}
	seen := map[string]bool{"": true}
	for _, p := range s.pools {
		if !seen[p.Bridge] {
			out = append(out, newRule(iifnameIs(p.Bridge), oifnameIsNot(p.Bridge), jump(chainFrom(p.Network))))
		}
		seen[p.Bridge] = true
	}
	for _, f := range families {
		if pools := s.disjoint(f); len(pools) > 0 {
			if slices.ContainsFunc(pools, func(p kernel.Pool) bool { return s.internal(p.Network) }) {
				out = append(out, newRule(f.verdictOf("daddr", "into"+f.digit)))
			}
			out = append(out, newRule(f.verdictOf("saddr", "from"+f.digit))) // this lookup makes the final decision
		}
	}
	return out
}

// acrossChain filters packets from containers on third-party bridges to the pools. It drops new connections, and all
// packets with a source address in the pools, because such a spoofed packet could be mistaken for part of any existing
// connection.
func (s objects) acrossChain() (out []rule) {
	if len(s.otherBridges) == 0 || len(s.pools) == 0 {
		return nil
	}
	out = []rule{newRule(dnatted(), returnVerdict())}
	for _, f := range families {
		if len(s.disjoint(f)) > 0 {
			to := f.daddrIn("pools"+f.digit, true)
			out = append(out, newRule(notEstablished(), to, drop()), newRule(f.saddrIn("pools"+f.digit, true), to, drop()))
		}
	}
	return out
}

// onlyPublished drops packets to the pools unless they are addressed to a published port.
func (s objects) onlyPublished() []rule {
	out := []rule{newRule(dnatted(), returnVerdict())}
	for _, f := range families {
		if len(s.disjoint(f)) > 0 {
			out = append(out, newRule(f.daddrIn("pools"+f.digit, true), drop()))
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
	out := slices.Concat(s.untrack(false), s.dropUnencrypted(false), s.offLinkOutput())
	if len(s.gateways) > 0 {
		out = append(out, newRule(icmpType(1, 5, "icmp type redirect"), oifname("gateways"), drop()),
			newRule(icmpType(58, 137, "icmpv6 type nd-redirect"), oifname("gateways"), drop()))
	}
	return out
}

func (s objects) published() (out []rule) {
	for _, f := range families {
		var one, every bool
		for _, p := range s.publishes {
			if f.has(p.Host.Addr()) {
				every = every || p.Host.Addr().IsUnspecified()
				one = one || !p.Host.Addr().IsUnspecified()
			}
		}
		if one {
			out = append(out, newRule(f.dnat("ports"+f.digit, false)))
		}
		if every {
			out = append(out, newRule(f.dnat("every"+f.digit, true)))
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
	return []rule{newRule(families[0].daddr(loopback4, true), returnVerdict()), newRule(jump("published"))}
}

// publishOwn applies published ports to locally generated packets. It excludes ::1, because the kernel would not route
// packets from that address to a container.
func (s objects) publishOwn() []rule {
	if len(s.publishes) == 0 {
		return nil
	}
	return []rule{newRule(families[1].daddr(netip.MustParsePrefix("::1/128"), true), returnVerdict()), newRule(jump("published"))}
}

// masquerade returns the rules of chain translate. They ensure that no flow keeps a tunnel's port as its source port,
// because its replies would be mistaken for tunnel packets.
func (s objects) masquerade() (out []rule) {
	if !slices.ContainsFunc(s.pools, func(p kernel.Pool) bool { return translated(p) || p.NATToHosts }) && len(s.publishes) == 0 {
		return nil
	}
	for _, port := range s.tunnelPorts() {
		out = append(out, newRule(udpFrom(port), masqueradeRandomly()))
	}
	return append(out, newRule(masquerade()))
}

func translated(p kernel.Pool) bool { return p.NAT && !p.Internal }

// egress returns the rules that select outgoing packets for source NAT.
func (s objects) egress() (out []rule) {
	if len(s.publishes) > 0 {
		out = append(out, newRule(oifname("gateways"), families[0].saddr(loopback4, true), dnatted(), jump("translate")))
		// Masquerade connections from a container to the published port of another container. If the two share a
		// network, the target would otherwise reply directly, from an address that the client did not connect to.
		for _, f := range families {
			if len(s.disjoint(f)) > 0 {
				out = append(out, newRule(dnatted(), f.saddrIn("pools"+f.digit, true), f.daddrIn("pools"+f.digit, true), jump("translate")))
			}
		}
	}
	for _, p := range s.pools {
		f := familyOf(p.Prefix.Addr())
		if translated(p) {
			out = append(out, s.translateEarly(outbound(p), p.Source)...)
		}
		if p.NATToHosts && !p.Internal {
			for _, hosts := range []string{"admitted", "idle"} {
				out = append(out, newRule(slices.Concat(leaving(p), []statement{f.daddrIn(hosts+f.digit, true), jump("translate")})...))
			}
		}
	}
	return out
}

// egressLast masquerades the outbound connections that no other rule has translated.
func (s objects) egressLast() (out []rule) {
	for _, p := range s.pools {
		if translated(p) && !p.Source.IsValid() {
			out = append(out, newRule(append(outbound(p), jump("translate"))...))
		}
	}

	return out
}

// leaving matches the packets from a pool that are not bridged within its network.
func leaving(p kernel.Pool) []statement {
	match := []statement{familyOf(p.Prefix.Addr()).saddr(p.Prefix, true)}
	if p.Bridge != "" {
		match = append(match, oifnameIsNot(p.Bridge))
	}

	return match
}

// outbound matches the packets from a pool to external networks.
func outbound(p kernel.Pool) []statement {
	f := familyOf(p.Prefix.Addr())

	match := append(leaving(p), f.daddrIn("pools"+f.digit, false))
	for _, not := range f.notRouted {
		match = append(match, f.daddr(not, false))
	}

	return match
}

// translateEarly returns the rules that must precede third-party rules. They keep matching flows off the ports of tunnels, like
// chain translate, and apply the source address if it is valid.
func (s objects) translateEarly(match []statement, source netip.Addr) (out []rule) {
	with := func(more ...statement) rule { return newRule(slices.Concat(match, more)...) }

	toRandomPort := masqueradeRandomly()
	if source.IsValid() {
		toRandomPort = snat(source, true)
	}

	for _, port := range s.tunnelPorts() {
		out = append(out, with(udpFrom(port), toRandomPort))
	}

	if source.IsValid() {
		out = append(out, with(snat(source, false)))
	}

	return out
}

func familyOf(a netip.Addr) ipFamily {
	if a.Is4() {
		return families[0]
	}
	return families[1]
}

// networkChains returns one chain per network that restricts its destinations, and one more per internal network that
// restricts its sources. A dump reconstructs pools and passages from the comments of these rules.
func (s objects) networkChains() (out []ruleChain) {
	networks := map[uint32][]kernel.Pool{}
	for _, p := range s.pools {
		networks[p.Network] = append(networks[p.Network], p)
	}
	var into []ruleChain
	others := s.onlyPublished()
	for _, id := range slices.Sorted(maps.Keys(networks)) {
		from := ruleChain{name: chainFrom(id)}
		to := ruleChain{name: chainInto(id)}
		let := func(p kernel.Pool, object string) {
			f := familyOf(p.Prefix.Addr())
			from.rules = append(from.rules, rule{[]statement{f.daddr(p.Prefix, true), returnVerdict()}, object})
			to.rules = append(to.rules, newRule(f.saddr(p.Prefix, true), returnVerdict()))
		}
		for _, p := range networks[id] {
			let(p, p.String())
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
				let(p, w.String())
			}
		}
		if s.internal(id) {
			from.rules = append(from.rules, newRule(multicast(), returnVerdict()), newRule(drop()))
			to.rules = append(to.rules, newRule(multicast(), returnVerdict()), newRule(drop()))
			into = append(into, to)
		} else {
			from.rules = append(from.rules, others...)
		}
		out = append(out, from)
	}
	return append(out, into...)
}
