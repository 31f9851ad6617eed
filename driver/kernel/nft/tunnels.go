package nft

import (
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// This file keeps containers out of the tunnels between hosts. A host knows a tunnel's packets by their source alone, and
// masquerading gives a container that of its host. So the container's host drops them on their way to a VTEP, and the
// other one takes them at no address but its VTEP.

// clearTunnels are the cluster's tunnels that are not encrypted, if there is a host at their other end.
func (s objects) clearTunnels() []kernel.Guard {
	if len(s.peers) == 0 {
		return nil
	}
	return slices.Concat(s.closedPorts, slices.DeleteFunc(slices.Clone(s.untracked), func(g kernel.Guard) bool { return g.Kind == "" }))
}

// tunnelsIn is about packets of tunnels for this host, whatever their destination: the kernel takes them at all addresses.
func (s objects) tunnelsIn() (out []rule) {
	for _, g := range s.closedPorts {
		f := familyOf(g.Tunnel.Addr())
		out = append(out, rule{append(outer(g), f.saddrIn("admitted"+f.digit, false), drop()), g.Comment()}, onlyAtVTEP(g, s.closedPorts))
	}
	for _, g := range s.onlyEncrypted { // WireGuard also brings what containers send to this host's addresses in their networks
		out = append(out, rule{append(outer(g), arrivesNotBy(kernel.TunnelLink), drop()), g.Comment()}, onlyAtVTEP(g, s.onlyEncrypted))
	}
	for _, g := range s.clearTunnels() {
		for _, packet := range outer(g) {
			out = append(out, is(packet, jump("forged")))
		}
	}
	return append(out, s.toOpenPorts("no_containers")...)
}

// onlyAtVTEP drops what is for the port of g at another address. A guard of the host's former address may be left among all.
func onlyAtVTEP(g kernel.Guard, all []kernel.Guard) rule {
	f, elsewhere := familyOf(g.Tunnel.Addr()), outer(g)
	for _, own := range all {
		if vtep := own.Tunnel.Addr(); f.has(vtep) {
			elsewhere = append(elsewhere, f.daddr(netip.PrefixFrom(vtep, vtep.BitLen()), false))
		}
	}
	return is(append(elsewhere, drop())...)
}

// tunnelsThrough is about packets of tunnels that this host forwards.
func (s objects) tunnelsThrough() (out []rule) {
	for _, g := range s.clearTunnels() {
		f := familyOf(g.Tunnel.Addr())
		for _, packet := range outer(g) {
			out = append(out, is(packet, f.daddrIn("admitted"+f.digit, true), jump("between_hosts")))
		}
	}
	return append(out, s.toOpenPorts("open_vteps")...)
}

// toOpenPorts leads to a chain what is for the port of a VXLAN with other machines.
func (s objects) toOpenPorts(chain string) (out []rule) {
	seen := map[uint16]bool{}
	for _, g := range s.openVTEPs {
		if !seen[g.Tunnel.Port()] {
			out = append(out, is(append(outer(g), jump(chain))...))
		}
		seen[g.Tunnel.Port()] = true
	}
	return out
}

// tunnelChains are those that these rules lead to. A host may be the router of others, and have them on a bridge as
// virtual machines: the route back tells them from a container that bears their address.
func (s objects) tunnelChains() (out []ruleChain) {
	if len(s.clearTunnels()) > 0 {
		var between []rule
		for _, f := range families {
			if slices.ContainsFunc(s.peers, f.has) {
				between = append(between, is(f.saddrIn("admitted"+f.digit, false), drop()))
			}
		}
		out = append(out, ruleChain{name: "between_hosts", rules: append(between, is(goTo("forged")))},
			ruleChain{name: "forged", rules: []rule{is(iifname("others"), noWayBack(), drop()), is(iifname("gateways"), noWayBack(), drop())}})
	}
	if len(s.openVTEPs) > 0 {
		var open []rule
		for _, g := range s.openVTEPs {
			open = append(open, rule{append(outer(g), at(g, "daddr"), goTo("no_containers")), g.Comment()})
		}
		out = append(out, ruleChain{name: "open_vteps", rules: open},
			ruleChain{name: "no_containers", rules: []rule{is(iifname("others"), drop()), is(iifname("gateways"), drop())}})
	}
	return out
}
