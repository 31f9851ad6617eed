package nft

import (
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/nftconn/match"
	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
)

// The rules in this file prevent containers from injecting packets into the tunnels between hosts. A host authenticates tunnel
// packets only by their source address, and masquerading gives a container's packets the address of its host. The
// container's host therefore drops tunnel packets that it would forward to a VTEP, and the receiving host accepts
// tunnel packets only on its VTEP address.

// unencryptedTunnels returns the guards of the cluster's unencrypted tunnels, or nil if there is no remote host.
func (s objects) unencryptedTunnels() []kernel.Guard {
	if !s.has(kernel.AllowVTEP) {
		return nil
	}
	return slices.Concat(s.guards[kernel.DropUnknownVTEPs], slices.DeleteFunc(slices.Clone(s.guards[kernel.NoTrack]), func(g kernel.Guard) bool { return g.Kind == "" }))
}

// tunnelPrerouting checks the source of all tunnel packets, whether this host receives or forwards them.
func (s objects) tunnelPrerouting() (out []rule) {
	for _, g := range s.unencryptedTunnels() {
		for _, packet := range tunnelPackets(g) {
			out = append(out, newRule(packet, match.Jump("forged")))
		}
	}
	return out
}

// tunnelInput returns the rules for tunnel packets that are delivered to this host. They match any destination, because
// the kernel accepts tunnel packets on all local addresses.
func (s objects) tunnelInput() (out []rule) {
	for _, g := range s.guards[kernel.DropUnknownVTEPs] {
		f := match.FamilyOf(g.Tunnel.Addr())
		out = append(out, newRule(toPortOf(g), saddr.notIn(f, "admitted"), drop()), onlyAtVTEP(g, s.guards[kernel.DropUnknownVTEPs]))
	}
	for _, g := range s.guards[kernel.OnlyEncrypted] { // WireGuard also delivers packets from containers to this host's addresses in their networks
		out = append(out, newRule(toPortOf(g), iif.isNot(kernel.WireGuardLink), drop()), onlyAtVTEP(g, s.guards[kernel.OnlyEncrypted]))
	}
	return append(out, s.toOpenPorts("no_containers")...)
}

// onlyAtVTEP returns a rule that drops packets to g's port unless they are addressed to the VTEP of one of the guards
// in all. There can be several, because a guard for the host's previous address may still exist.
func onlyAtVTEP(g kernel.Guard, all []kernel.Guard) rule {
	f, elsewhere := match.FamilyOf(g.Tunnel.Addr()), tunnelPackets(g)
	for _, own := range all {
		if vtep := own.Tunnel.Addr(); f.Has(vtep) {
			elsewhere = append(elsewhere, daddr.outside(netip.PrefixFrom(vtep, vtep.BitLen())))
		}
	}
	return newRule(append(elsewhere, drop())...)
}

// tunnelForward returns the rules for tunnel packets that this host forwards.
func (s objects) tunnelForward() (out []rule) {
	for _, g := range s.unencryptedTunnels() {
		f := match.FamilyOf(g.Tunnel.Addr())
		for _, packet := range tunnelPackets(g) {
			out = append(out, newRule(packet, daddr.in(f, "admitted"), match.Jump("between_hosts")))
		}
	}
	return append(out, s.toOpenPorts("open_vteps")...)
}

// toOpenPorts returns rules that jump to chain for packets to the port of a VXLAN network with external VTEPs.
func (s objects) toOpenPorts(chain string) (out []rule) {
	seen := map[uint16]bool{}
	for _, g := range s.guards[kernel.NoContainers] {
		if !seen[g.Tunnel.Port()] {
			out = append(out, newRule(toPortOf(g), match.Jump(chain)))
		}
		seen[g.Tunnel.Port()] = true
	}
	return out
}

// tunnelChains returns the chains to which the tunnel rules jump. A host can be the router for other hosts, for example
// for virtual machines on one of its bridges. A reverse-path check distinguishes those hosts from a container that
// spoofs their address.
func (s objects) tunnelChains() (out []ruleset.Chain) {
	if len(s.unencryptedTunnels()) > 0 {
		between, forged := ruleset.Chain{Name: "between_hosts"}, ruleset.Chain{Name: "forged"}
		for _, f := range match.Families {
			if !slices.ContainsFunc(s.guards[kernel.AllowVTEP], func(g kernel.Guard) bool { return f.Has(g.Peer) }) {
				continue
			}

			between.Rules = append(between.Rules, newRule(saddr.notIn(f, "admitted"), drop()))
			for _, links := range []string{"others", "gateways"} {
				forged.Rules = append(forged.Rules, newRule(iif.in(links), saddr.in(f, "admitted"), match.NotViaIncoming(match.Source), drop()))
			}
		}
		out = append(out, between, forged)
	}
	if s.has(kernel.NoContainers) {
		var open []rule
		for _, g := range s.guards[kernel.NoContainers] {
			open = append(open, newRule(toPortOf(g), daddr.is(g.Tunnel.Addr()), match.Goto("no_containers")))
		}
		out = append(out, ruleset.Chain{Name: "open_vteps", Rules: open},
			ruleset.Chain{Name: "no_containers", Rules: []rule{newRule(iif.in("others"), drop()), newRule(iif.in("gateways"), drop())}})
	}
	return out
}
