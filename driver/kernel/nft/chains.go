package nft

import (
	"maps"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// What follows is the rules of each chain. Those that could match nothing are left
// out: each costs every packet of the host something. What most packets lack and
// is cheap to ask comes first: a look into a set costs as much as several comparisons.

func is(statements ...statement) rule { return rule{statements: statements} }

// prerouting is about what arrives, before it is known whether this host takes or
// forwards it. Frames that a macvlan child or a bridge port takes never come here,
// unless br_netfilter shows them.
func (s objects) prerouting() (out []rule) {
	for _, f := range families {
		if len(s.untrackedPairs(f)) > 0 {
			out = append(out, is(f.saddrIn("joined"+f.digit, true), jump("joined")))
		}
	}
	if links := slices.Sorted(maps.Keys(s.arriving())); len(links) > 0 {
		out = append(out, is(iifnameLike(links), verdictOfLink("links")))
	}
	return append(out, s.untrack(true)...)
}

// joined is for what goes between networks that are joined and not tracked. What is for
// this host itself may be for a published port: it sees both directions of that.
func (s objects) joined() (out []rule) {
	for _, f := range families {
		for _, pair := range s.untrackedPairs(f) {
			out = append(out, is(f.saddr(pair[0].Prefix, true), f.daddr(pair[1].Prefix, true), noTrack()))
		}
	}
	if len(out) > 0 {
		out = slices.Concat([]rule{is(forHost(), back())}, s.toUnused(), out)
	}
	return out
}

// untrack is about packets of tunnels that arrive, or leave. Kinds without a port of
// our own may be others' too, who have other peers.
func (s objects) untrack(arrive bool) (out []rule) {
	for _, g := range s.untracked {
		f := familyOf(g.Tunnel.Addr())
		here, peer := at(g, "saddr"), f.daddrIn("admitted"+f.digit, true)
		if arrive {
			here, peer = at(g, "daddr"), f.saddrIn("admitted"+f.digit, true)
		}
		for _, packet := range outer(g) {
			r := rule{[]statement{packet, here}, g.Comment()}
			if g.Kind != "" {
				r.statements = append(r.statements, peer)
			}
			r.statements = append(r.statements, noTrack())
			out = append(out, r)
		}
	}
	return out
}

// refused is for links on which this host takes part in nothing.
func (s objects) refused() []rule {
	if len(s.dropLinks) == 0 {
		return nil
	}
	return []rule{is(drop())}
}

// checked drops what bears the address of somebody else. Translation of addresses
// comes later, for answers too.
func (s objects) checked() (out []rule) {
	if len(s.sources) == 0 {
		return nil
	}
	for _, f := range families {
		if slices.ContainsFunc(s.sources, func(a kernel.Source) bool { return f.has(a.IP) }) {
			out = append(out, is(f.from("sources"+f.digit), goTo("sent")))
		}
	}
	v6 := families[1]
	return append(out, is(v6.saddr(netip.MustParsePrefix("fe80::/10"), true), goTo("sent")), is(v6.saddr(netip.MustParsePrefix("::/128"), true), goTo("sent")), is(drop()))
}

// sent keeps containers from the host's loopback addresses: route_localnet lets
// them in. Answers to what came from there still bear the link's own address here.
func (s objects) sent() []rule {
	if len(s.gateways)+len(s.sources) == 0 {
		return nil
	}
	return []rule{is(families[0].daddr(netip.MustParsePrefix("127.0.0.0/8"), true), drop())}
}

// input is about what enters the host's own stack: its sockets, its neighbour table.
func (s objects) input() (out []rule) {
	if len(s.dropBridges) > 0 {
		out = append(out, is(iifnameLike(s.dropBridges), iifname("drop_bridges"), drop()))
	}
	return slices.Concat(out, s.tunnelsIn(), s.hostAccessInput())
}

// sealed drops what should be encrypted and is not, of what this host sends or forwards.
func (s objects) sealed(forwards bool) (out []rule) {
	for _, g := range s.onlyEncrypted {
		inside := []statement{families[1].daddr(netip.PrefixFrom(g.Tunnel.Addr(), 64).Masked(), true)}
		if !forwards {
			inside = append(inside, leavesNotBy(kernel.WireGuardLink))
		}
		out = append(out, is(append(inside, drop())...))
		if forwards { // the fast path takes packets of overlays before: without it they would go on in the clear
			out = append(out, s.onlyToContainers())
		}
	}
	for _, g := range s.overlays {
		out = append(out, s.onlyInOverlay(g, forwards)...)
	}
	for _, p := range s.pools {
		if !p.Sealed {
			continue
		}
		f := familyOf(p.Prefix.Addr())
		if forwards {
			out = append(out, is(f.saddr(p.Prefix, true), arrivesNotBy(kernel.WireGuardLink), iifnameNot("gateways"), drop()))
		}
		out = append(out, is(f.daddr(p.Prefix, true), leavesNotBy(kernel.WireGuardLink), oifnameNot("gateways"), drop()))
	}
	return out
}

// onlyInOverlay does so for the subnet of an overlay. A socket that was opened while its container had no link there keeps the
// address of another link, and answers to that would leave by the default route: more so since Docker masquerades what
// br_netfilter shows it of such frames.
func (s objects) onlyInOverlay(g kernel.Guard, forwards bool) (out []rule) {
	f, outside := familyOf(g.Subnet.Addr()), oifnameUnlike(kernel.OverlayBridge)
	routed := slices.ContainsFunc(s.pools, func(p kernel.Pool) bool { return p.Prefix.Overlaps(g.Subnet) })
	if forwards || routed {
		out = append(out, rule{[]statement{f.daddr(g.Subnet, true), outside, drop()}, g.Comment()})
	}
	if forwards && !routed {
		out = append(out, is(f.saddr(g.Subnet, true), outside, drop()))
		if len(s.dropBridges) > 0 {
			out = append(out, is(f.daddr(g.Subnet, true), f.saddr(g.Subnet, false), wayBackBy("others"), drop()))
		}
	}
	return out
}

// onlyToContainers drops what WireGuard brings and is for none here.
func (s objects) onlyToContainers() rule {
	by := iifnameLike([]string{kernel.WireGuardLink})
	if len(s.gateways) == 0 {
		return is(by, drop())
	}
	return is(by, oifnameNot("gateways"), drop())
}

// inputARP is the same of ARP.
func (s objects) inputARP() (out []rule) {
	if len(s.dropLinks) > 0 {
		out = append(out, is(iifname("drop_links"), drop()))
	}
	if len(s.dropBridges) > 0 {
		out = append(out, is(iifname("drop_bridges"), drop()))
	}
	return out
}

// forward decides about what this host forwards, or what br_netfilter shows of
// frames that are bridged: those have the bridge on both sides.
func (s objects) forward() (out []rule) {
	out = slices.Concat(s.sealed(true), s.tunnelsThrough(), s.hostAccessForward())
	if len(s.dropBridges) > 0 {
		out = append(out, is(iifnameLike(s.dropBridges), iifname("drop_bridges"), oifnameNot("drop_bridges"), drop()))
	}
	if len(s.gateways) > 0 {
		out = append(out, is(syn(), jump("clamp")))
	}
	// Before the source is believed: nobody has checked it on the bridges of others, nor on those of overlays.
	if len(s.across()) > 0 {
		out = append(out, is(iifname("others"), oifnameNot("others"), jump("across")))
	}
	seen := map[string]bool{"": true}
	for _, p := range s.pools {
		if !seen[p.Bridge] {
			out = append(out, is(arrivesBy(p.Bridge), leavesNotBy(p.Bridge), jump(chainFrom(p.Network))))
		}
		seen[p.Bridge] = true
	}
	for _, f := range families {
		if pools := s.disjoint(f); len(pools) > 0 {
			if slices.ContainsFunc(pools, func(p kernel.Pool) bool { return s.internal(p.Network) }) {
				out = append(out, is(f.verdictOf("daddr", "into"+f.digit)))
			}
			out = append(out, is(f.verdictOf("saddr", "from"+f.digit))) // which decides
		}
	}
	return out
}

// across is for what containers of others send. With an address of the pools, that may pass for a part of any connection.
func (s objects) across() (out []rule) {
	if len(s.otherBridges) == 0 || len(s.pools) == 0 {
		return nil
	}
	out = []rule{is(dnatted(), back())}
	for _, f := range families {
		if len(s.disjoint(f)) > 0 {
			to := f.daddrIn("pools"+f.digit, true)
			out = append(out, is(begins(), to, drop()), is(f.saddrIn("pools"+f.digit, true), to, drop()))
		}
	}
	return out
}

// onlyPublished drops what is for the pools, but for published ports.
func (s objects) onlyPublished() []rule {
	out := []rule{is(dnatted(), back())}
	for _, f := range families {
		if len(s.disjoint(f)) > 0 {
			out = append(out, is(f.daddrIn("pools"+f.digit, true), drop()))
		}
	}
	return out
}

// clamp keeps segments as small as what their route carries.
func (s objects) clamp() []rule {
	if len(s.gateways) == 0 {
		return nil
	}
	return []rule{is(iifname("gateways"), maxSegment()), is(oifname("gateways"), maxSegment())}
}

// output also keeps the host from telling a container that another one is its
// neighbour: that one may be on another host soon, and the container would ask for it
// in vain for minutes. (send_redirects of a link counts for nothing where that of
// "all" is on.)
func (s objects) output() []rule {
	out := append(s.untrack(false), s.sealed(false)...)
	if len(s.gateways) > 0 {
		out = append(out, is(message(1, 5, "icmp type redirect"), oifname("gateways"), drop()),
			is(message(58, 137, "icmpv6 type nd-redirect"), oifname("gateways"), drop()))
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
			out = append(out, is(f.dnat("ports"+f.digit, false)))
		}
		if every {
			out = append(out, is(f.dnat("every"+f.digit, true)))
		}
	}
	return out
}

func (s objects) publish() []rule {
	if len(s.publishes) == 0 {
		return nil
	}
	return []rule{is(jump("published"))}
}

// publishOwn is for what the host itself sends. From ::1 the kernel would send
// nothing to a container.
func (s objects) publishOwn() []rule {
	if len(s.publishes) == 0 {
		return nil
	}
	return []rule{is(families[1].daddr(netip.MustParsePrefix("::1/128"), true), back()), is(jump("published"))}
}

// masquerade leaves no flow the port of the host's tunnels: its answers would be
// taken for packets of a tunnel.
func (s objects) masquerade() (out []rule) {
	if !slices.ContainsFunc(s.pools, func(p kernel.Pool) bool { return translated(p) || p.Hosts }) && len(s.publishes) == 0 {
		return nil
	}
	for _, port := range s.tunnelPorts() {
		out = append(out, is(masqueradeFrom(port)))
	}
	return append(out, is(masquerade()))
}

func translated(p kernel.Pool) bool { return p.NAT && !p.Internal }

// egress translates what leaves.
func (s objects) egress() (out []rule) {
	if len(s.publishes) > 0 {
		out = append(out, is(oifname("gateways"), families[0].saddr(netip.MustParsePrefix("127.0.0.0/8"), true), dnatted(), jump("translate")))
		// A container that uses a published port of one that has a network in common with
		// it: that would answer it directly, from an address that it did not ask.
		for _, f := range families {
			if len(s.disjoint(f)) > 0 {
				out = append(out, is(dnatted(), f.saddrIn("pools"+f.digit, true), f.daddrIn("pools"+f.digit, true), jump("translate")))
			}
		}
	}
	for _, p := range s.pools {
		f := familyOf(p.Prefix.Addr())
		if len(s.publishes) > 0 && p.Return && !p.Internal {
			out = append(out, is(f.daddr(p.Prefix, true), dnatted(), jump("translate")))
		}
		from := []statement{f.saddr(p.Prefix, true)}
		if p.Bridge != "" {
			from = append(from, leavesNotBy(p.Bridge))
		}
		if translated(p) {
			r := is(slices.Concat(from, []statement{f.daddrIn("pools"+f.digit, false)})...)
			for _, not := range f.notRouted {
				r.statements = append(r.statements, f.daddr(not, false))
			}
			r.statements = append(r.statements, jump("translate"))
			out = append(out, r)
		}
		if p.Hosts && !p.Internal {
			for _, hosts := range []string{"admitted", "idle"} {
				out = append(out, is(slices.Concat(from, []statement{f.daddrIn(hosts+f.digit, true), jump("translate")})...))
			}
		}
	}
	return out
}

func familyOf(a netip.Addr) ipFamily {
	if a.Is4() {
		return families[0]
	}
	return families[1]
}

// networkChains say what a network may send to, and, of internal ones, what it
// may receive from. A dump finds pools and passages by the comments of their rules.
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
			from.rules = append(from.rules, rule{[]statement{f.daddr(p.Prefix, true), back()}, object})
			to.rules = append(to.rules, is(f.saddr(p.Prefix, true), back()))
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
			from.rules = append(from.rules, is(multicast(), back()), is(drop()))
			to.rules = append(to.rules, is(multicast(), back()), is(drop()))
			into = append(into, to)
		} else {
			from.rules = append(from.rules, others...)
		}
		out = append(out, from)
	}
	return append(out, into...)
}
