package nft

import (
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/nftconn/match"
)

// This file implements kernel.OnlyPublished and kernel.CloseSpare.

// inboundForward selects the new connections that this host delivers to containers. Packets that it only routes to another
// host are left to that host, which sees both directions of their connections.
func (s objects) inboundForward() []rule {
	if !s.has(kernel.OnlyPublished) {
		return nil
	}

	return []rule{newRule(notEstablished(), oif.in("gateways"), match.Jump("inbound"))}
}

// inboundChain drops connections from outside the pools. The chains of the networks decide about the other connections.
func (s objects) inboundChain() []rule {
	if !s.has(kernel.OnlyPublished) {
		return nil
	}

	const unreachable, packetTooBig = 3, 2

	out := []rule{
		newRule(dnatted(), match.Return()),
		// Path MTU discovery needs these errors, which count as invalid if they concern an untracked Passage.
		newRule(icmpType(unix.IPPROTO_ICMP, unreachable), match.Return()),
		newRule(icmpType(unix.IPPROTO_ICMPV6, packetTooBig), match.Return()),
	}

	for _, g := range s.guards[kernel.OnlyPublished] {
		f := match.FamilyOf(g.Subnet.Addr())
		to := daddr.within(g.Subnet)

		// The packets of an overlay arrive only on its bridge, so its source addresses are forged on any other interface.
		for _, p := range s.pools {
			if p.Bridge != "" && p.Prefix.Overlaps(g.Subnet) {
				out = append(out, newRule(to, iif.is(p.Bridge), match.Return()))
				out = append(out, newRule(to, saddr.within(p.Prefix), drop()))
			}
		}

		out = append(out, newRule(to, saddr.notIn(f, "pools"), drop()))
	}

	return out
}

// spareInput drops the connections from spare addresses. The replies to docker-proxy still pass.
func (s objects) spareInput() []rule {
	if !s.has(kernel.CloseSpare) {
		return nil
	}

	return []rule{newRule(notEstablished(), saddr.in(match.IPv4, "spare"), drop())}
}

func (s objects) spareForward() []rule {
	if !s.has(kernel.CloseSpare) {
		return nil
	}

	return append(s.spareInput(), newRule(notEstablished(), daddr.in(match.IPv4, "spare"), drop()))
}
