package nft

import (
	"fmt"
	"net/netip"

	"github.com/google/nftables/expr"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// This file implements kernel.OnlyOnLink and kernel.AllowOffLink.

// offLinkOutput selects the packets of this host that bypass the underlay interface.
func (s objects) offLinkOutput() (out []rule) {
	for _, g := range s.underlayLinks {
		f := familyOf(g.Subnet.Addr())

		match := []statement{oifnameIsNot(g.Out)}
		if g.Subnet.Bits() > 0 {
			match = append(match, f.daddr(g.Subnet, true), f.nextHopOutside(g.Subnet))
		}

		out = append(out, rule{append(match, jump("off_link")), g.Comment()})
	}

	return out
}

// offLinkChain drops the packets of all kinds of tunnel. WireGuard and the probes choose their source address by the route.
func (s objects) offLinkChain() (out []rule) {
	for _, g := range s.offLinkRoutes {
		match := familyOf(g.Subnet.Addr()).daddr(g.Subnet, true)
		out = append(out, rule{[]statement{oifnameIs(g.Out), match, returnVerdict()}, g.Comment()})
	}

	for _, g := range s.underlayLinks {
		out = append(out, newRule(udpFrom(g.Port), drop()), newRule(append(tunnelPackets(g), drop())...))

		for _, g.Kind = range []kernel.Kind{kernel.IPIP, kernel.GRE} {
			for _, packet := range tunnelPackets(g) {
				out = append(out, newRule(packet, tunnelAddr(g, "saddr"), drop()))
			}
		}
	}

	return out
}

// nextHopOutside matches packets whose next hop is not in p.
func (f ipFamily) nextHopOutside(p netip.Prefix) statement {
	load := &expr.Rt{Register: 1, Key: expr.RtNexthop6}
	if p.Addr().Is4() {
		load.Key = expr.RtNexthop4
	}

	s := f.within("nexthop", load, p, false)
	s.text = "rt " + s.text

	return s
}

func parseOnlyOnLink(text string) (kernel.Guard, bool) {
	var g kernel.Guard
	var tunnel string
	var bits int

	if _, err := fmt.Sscanf(text, "%s %s %d %d %s", &g.Rule, &tunnel, &g.Port, &bits, &g.Out); err != nil {
		return g, false
	}

	g.Tunnel, _ = netip.ParseAddrPort(tunnel)
	g.Subnet, _ = g.Tunnel.Addr().Prefix(bits)

	return g, g.Rule == kernel.OnlyOnLink && g.Subnet.IsValid()
}

func parseAllowOffLink(text string) (kernel.Guard, bool) {
	var g kernel.Guard
	var subnet string

	if _, err := fmt.Sscanf(text, "%s %s %s", &g.Rule, &subnet, &g.Out); err != nil {
		return g, false
	}

	g.Subnet, _ = netip.ParsePrefix(subnet)

	return g, g.Rule == kernel.AllowOffLink && g.Subnet.IsValid()
}
