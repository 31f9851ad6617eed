package nft

import (
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// The rules in this file prevent containers from injecting packets into the tunnels between hosts. A host authenticates tunnel
// packets only by their source address, and masquerading gives a container's packets the address of its host. The
// container's host therefore drops tunnel packets that it would forward to a VTEP, and the receiving host accepts
// tunnel packets only on its VTEP address.

// unencryptedTunnels returns the guards of the cluster's unencrypted tunnels, or nil if there is no remote host.
func (s objects) unencryptedTunnels() []kernel.Guard {
	if len(s.peers) == 0 {
		return nil
	}
	return slices.Concat(s.closedPorts, slices.DeleteFunc(slices.Clone(s.untracked), func(g kernel.Guard) bool { return g.Kind == "" }))
}

// tunnelPrerouting checks the source of all tunnel packets, whether this host receives or forwards them.
func (s objects) tunnelPrerouting() (out []rule) {
	for _, g := range s.unencryptedTunnels() {
		for _, packet := range tunnelPackets(g) {
			out = append(out, newRule(packet, jump("forged")))
		}
	}
	return out
}

// tunnelInput returns the rules for tunnel packets that are delivered to this host. They match any destination, because
// the kernel accepts tunnel packets on all local addresses.
func (s objects) tunnelInput() (out []rule) {
	for _, g := range s.closedPorts {
		f := familyOf(g.Tunnel.Addr())
		out = append(out, rule{append(tunnelPackets(g), f.saddrIn("admitted"+f.digit, false), drop()), g.Comment()}, onlyAtVTEP(g, s.closedPorts))
	}
	for _, g := range s.onlyEncrypted { // WireGuard also delivers packets from containers to this host's addresses in their networks
		out = append(out, rule{append(tunnelPackets(g), iifnameIsNot(kernel.WireGuardLink), drop()), g.Comment()}, onlyAtVTEP(g, s.onlyEncrypted))
	}
	return append(out, s.toOpenPorts("no_containers")...)
}

// onlyAtVTEP returns a rule that drops packets to g's port unless they are addressed to the VTEP of one of the guards
// in all. There can be several, because a guard for the host's previous address may still exist.
func onlyAtVTEP(g kernel.Guard, all []kernel.Guard) rule {
	f, elsewhere := familyOf(g.Tunnel.Addr()), tunnelPackets(g)
	for _, own := range all {
		if vtep := own.Tunnel.Addr(); f.has(vtep) {
			elsewhere = append(elsewhere, f.daddr(netip.PrefixFrom(vtep, vtep.BitLen()), false))
		}
	}
	return newRule(append(elsewhere, drop())...)
}

// tunnelForward returns the rules for tunnel packets that this host forwards.
func (s objects) tunnelForward() (out []rule) {
	for _, g := range s.unencryptedTunnels() {
		f := familyOf(g.Tunnel.Addr())
		for _, packet := range tunnelPackets(g) {
			out = append(out, newRule(packet, f.daddrIn("admitted"+f.digit, true), jump("between_hosts")))
		}
	}
	return append(out, s.toOpenPorts("open_vteps")...)
}

// toOpenPorts returns rules that jump to chain for packets to the port of a VXLAN network with external VTEPs.
func (s objects) toOpenPorts(chain string) (out []rule) {
	seen := map[uint16]bool{}
	for _, g := range s.openVTEPs {
		if !seen[g.Tunnel.Port()] {
			out = append(out, newRule(append(tunnelPackets(g), jump(chain))...))
		}
		seen[g.Tunnel.Port()] = true
	}
	return out
}

// tunnelChains returns the chains to which the tunnel rules jump. A host can be the router for other hosts, for example
// for virtual machines on one of its bridges. A reverse-path check distinguishes those hosts from a container that
// spoofs their address.
func (s objects) tunnelChains() (out []ruleChain) {
	if len(s.unencryptedTunnels()) > 0 {
		between, forged := ruleChain{name: "between_hosts"}, ruleChain{name: "forged"}
		for _, f := range families {
			if !slices.ContainsFunc(s.peers, f.has) {
				continue
			}

			between.rules = append(between.rules, newRule(f.saddrIn("admitted"+f.digit, false), drop()))
			for _, links := range []string{"others", "gateways"} {
				forged.rules = append(forged.rules, newRule(iifname(links), f.saddrIn("admitted"+f.digit, true), noReverseRoute(), drop()))
			}
		}
		out = append(out, between, forged)
	}
	if len(s.openVTEPs) > 0 {
		var open []rule
		for _, g := range s.openVTEPs {
			open = append(open, rule{append(tunnelPackets(g), tunnelAddr(g, "daddr"), goTo("no_containers")), g.Comment()})
		}
		out = append(out, ruleChain{name: "open_vteps", rules: open},
			ruleChain{name: "no_containers", rules: []rule{newRule(iifname("others"), drop()), newRule(iifname("gateways"), drop())}})
	}
	return out
}
