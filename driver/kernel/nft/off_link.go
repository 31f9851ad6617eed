package nft

import (
	"net/netip"
	"slices"

	"github.com/google/nftables/expr"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/nftconn/match"
)

// This file implements kernel.OnlyOnLink and kernel.AllowOffLink.

// offLinkOutput selects the packets of this host that bypass the underlay interface.
func (s objects) offLinkOutput() (out []rule) {
	for _, g := range s.guards[kernel.OnlyOnLink] {
		var isOffLink statement
		if g.Subnet.Bits() > 0 {
			isOffLink = append(daddr.within(g.Subnet), nextHopOutside(g.Subnet)...)
		}

		out = append(out, newRule(oif.isNot(g.Out), isOffLink, match.Jump("off_link")))
	}

	return out
}

// offLinkChain drops the packets of all kinds of tunnel. WireGuard and the probes choose their source address by the route.
func (s objects) offLinkChain() (out []rule) {
	for _, g := range s.guards[kernel.AllowOffLink] {
		out = append(out, newRule(oif.is(g.Out), daddr.within(g.Subnet), match.Return()))
	}

	for _, g := range s.guards[kernel.OnlyOnLink] {
		out = append(out, newRule(udpFrom(g.Port), drop()), newRule(toPortOf(g), drop()))

		for _, g.Kind = range []kernel.Kind{kernel.IPIP, kernel.GRE} {
			for _, packet := range tunnelPackets(g) {
				out = append(out, newRule(packet, saddr.is(g.Tunnel.Addr()), drop()))
			}
		}
	}

	return out
}

// nextHopOutside matches packets whose next hop is not in p.
func nextHopOutside(p netip.Prefix) statement {
	load := &expr.Rt{Register: 1, Key: expr.RtNexthop6}
	if p.Addr().Is4() {
		load.Key = expr.RtNexthop4
	}

	return slices.Concat(match.FamilyOf(p.Addr()).Matches(), statement{load}, match.InPrefix(p, false))
}
