package nft

import (
	"encoding/binary"
	"fmt"
	"net/netip"

	"github.com/google/nftables/expr"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// This file implements kernel.DropProxied and kernel.ResetProxied.

// proxiedInput selects the new IPv6 connections of other machines.
func (s objects) proxiedInput() []rule {
	if len(s.proxied) == 0 {
		return nil
	}

	isIPv6 := statement{"meta nfproto ipv6", families[1].ofFamily()}

	return []rule{newRule(isIPv6, notEstablished(), iifnameIsNot("lo"), jump("proxied"))}
}

func (s objects) proxiedChains() []ruleChain {
	var ports, verdicts []rule

	for _, g := range s.proxied {
		match := []statement{toPorts(g.Ports)}
		if a := g.Ports.Addr; !a.IsUnspecified() {
			match = append(match, families[1].daddr(netip.PrefixFrom(a, a.BitLen()), true))
		}

		ports = append(ports, rule{append(match, goTo("unproxied")), g.Comment()})
	}

	for _, g := range s.proxyResets {
		verdicts = append(verdicts, rule{[]statement{tcpReset()}, g.Comment()})
	}

	if len(ports) > 0 {
		verdicts = append(verdicts, newRule(drop()))
	}

	return []ruleChain{{name: "unproxied", rules: verdicts}, {name: "proxied", rules: ports}}
}

// toPorts matches packets whose destination port is in a range.
func toPorts(r kernel.PortRange) statement {
	port := func(n uint16) []byte { return binary.BigEndian.AppendUint16(nil, n) }

	return statement{fmt.Sprintf("%[1]s dport >= %[2]d %[1]s dport <= %[3]d", r.Proto, r.First, r.Last), append(l4proto(Protocols[r.Proto]).exprs,
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 2, Len: 2},
		&expr.Cmp{Op: expr.CmpOpGte, Register: 1, Data: port(r.First)},
		&expr.Cmp{Op: expr.CmpOpLte, Register: 1, Data: port(r.Last)},
	)}
}
