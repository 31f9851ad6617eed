package nft

import (
	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"
)

// unusedChains implement kernel.ResetUnused.
//
// A packet that matches an unreachable route never enters the forward hook, so the decision is made in prerouting. The base
// chain has type nat for two reasons: the kernel runs such chains only for the first packet of a connection, and skips this
// chain if an earlier one translated the destination. Untracked packets enter no nat chain, so chain joined checks them.
func (s objects) unusedChains() []ruleChain {
	if len(s.resets) == 0 {
		return nil
	}
	rules := []rule{
		newRule(forHost(), returnVerdict()),
		// With br_netfilter, the hook also sees the frames of other bridges, whose subnets may be the same.
		newRule(iifnameNot("gateways"), iifnameNot("uplinks"), returnVerdict()),
	}
	for _, g := range s.resets {
		rules = append(rules, rule{[]statement{familyOf(g.Subnet.Addr()).daddr(g.Subnet, true), tcpReset()}, g.Comment()})
	}
	const afterDNAT = -90
	return []ruleChain{
		{name: "unused", rules: rules},
		{name: "unrouted", typ: nftables.ChainTypeNAT, hook: nftables.ChainHookPrerouting, keyword: "prerouting", priority: afterDNAT, rules: s.toUnused()},
	}
}

// toUnused sends connection requests without a route to chain unused.
func (s objects) toUnused() []rule {
	if len(s.resets) == 0 {
		return nil
	}
	return []rule{newRule(connectionRequest(), noRoute(), jump("unused"))}
}

// connectionRequest matches only the first segment of a TCP handshake, so that a temporary loss of a route resets no
// established connection.
func connectionRequest() statement {
	const syn, rst, ack = 0x02, 0x04, 0x10
	return statement{"tcp flags & (syn | rst | ack) == syn", append(l4proto(unix.IPPROTO_TCP).exprs,
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 13, Len: 1},
		&expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: 1, Mask: []byte{syn | rst | ack}, Xor: []byte{0}}, equals(syn),
	)}
}

// noRoute matches packets whose destination has no outgoing interface. That includes the addresses of the host itself.
func noRoute() statement {
	return statement{"fib daddr . mark oif 0", []expr.Any{&expr.Fib{Register: 1, FlagDADDR: true, FlagMARK: true, ResultOIF: true}, equals(native32(0)...)}}
}

func tcpReset() statement {
	return statement{"reject with tcp reset", append(l4proto(unix.IPPROTO_TCP).exprs, &expr.Reject{Type: unix.NFT_REJECT_TCP_RST})}
}
