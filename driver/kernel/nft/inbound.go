package nft

import (
	"golang.org/x/sys/unix"
)

// This file implements kernel.OnlyPublished and kernel.CloseSpare.

// inboundForward selects the new connections that this host delivers to containers. Packets that it only routes to another
// host are left to that host, which sees both directions of their connections.
func (s objects) inboundForward() []rule {
	if len(s.closedSubnets) == 0 {
		return nil
	}

	return []rule{newRule(notEstablished(), oifname("gateways"), jump("inbound"))}
}

// inboundChain drops connections from outside the pools. The chains of the networks decide about the other connections.
func (s objects) inboundChain() []rule {
	if len(s.closedSubnets) == 0 {
		return nil
	}

	out := []rule{
		newRule(dnatted(), returnVerdict()),
		// Path MTU discovery needs these errors, which count as invalid if they concern an untracked Passage.
		newRule(icmpType(unix.IPPROTO_ICMP, 3, "icmp type destination-unreachable"), returnVerdict()),
		newRule(icmpType(unix.IPPROTO_ICMPV6, 2, "icmpv6 type packet-too-big"), returnVerdict()),
	}

	for _, g := range s.closedSubnets {
		f := familyOf(g.Subnet.Addr())
		to := f.daddr(g.Subnet, true)

		// The packets of an overlay arrive only on its bridge, so its source addresses are forged on any other interface.
		for _, p := range s.pools {
			if p.Bridge != "" && p.Prefix.Overlaps(g.Subnet) {
				out = append(out, newRule(to, iifnameIs(p.Bridge), returnVerdict()))
				out = append(out, newRule(to, f.saddr(p.Prefix, true), drop()))
			}
		}

		out = append(out, rule{[]statement{to, f.saddrIn("pools"+f.digit, false), drop()}, g.Comment()})
	}

	return out
}

// spareInput drops the connections from spare addresses. The replies to docker-proxy still pass.
func (s objects) spareInput() []rule {
	if len(s.spare) == 0 {
		return nil
	}

	return []rule{newRule(notEstablished(), families[0].saddrIn("spare4", true), drop())}
}

func (s objects) spareForward() []rule {
	if len(s.spare) == 0 {
		return nil
	}

	return append(s.spareInput(), newRule(notEstablished(), families[0].daddrIn("spare4", true), drop()))
}
