package nft

import (
	"encoding/binary"
	"fmt"

	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// This file limits the TCP maximum segment size (MSS) of forwarded connections. The kernel never raises an MSS
// (nft_exthdr_tcp_set_eval in net/netfilter/nft_exthdr.c), so the lowest of several limits applies.

// clamp returns the rules for the packets of TCP handshakes.
func (s objects) clamp() (out []rule) {
	if len(s.gateways) > 0 {
		out = append(out, newRule(iifname("gateways"), maxSegment()), newRule(oifname("gateways"), maxSegment()))
	}

	for _, g := range s.externalClamps {
		for _, f := range families {
			limit := f.fixedSegment(g.MTU)
			outbound := []statement{iifnameIs(g.Dev), oifnameNotPrefix(kernel.Prefix), limit}
			inbound := []statement{oifnameIs(g.Dev), iifnameNotPrefix(kernel.Prefix), limit}

			out = append(out, rule{outbound, g.Comment()}, rule{inbound, g.Comment()})
		}
	}

	if len(s.gwbridgeClamps) > 0 {
		out = append(out, newRule(iifnameIsNot(kernel.Gwbridge), oifnameIsNot(kernel.Gwbridge), returnVerdict()))
	}

	for _, g := range s.gwbridgeClamps {
		out = append(out, rule{[]statement{maxSegment()}, g.Comment()})

		if g.MTU != 0 {
			out = append(out, newRule(families[0].fixedSegment(g.MTU)), newRule(families[1].fixedSegment(g.MTU)))
		}
	}

	return out
}

// maxSegment lowers the MSS to fit the MTUs of the routes to a packet's destination and to its source.
func maxSegment() statement {
	return statement{"tcp option maxseg size set rt mtu", []expr.Any{
		&expr.Rt{Register: 1, Key: expr.RtTCPMSS},
		&expr.Byteorder{SourceRegister: 1, DestRegister: 1, Op: expr.ByteorderHton, Len: 2, Size: 2},
		storeSegment(),
	}}
}

// fixedSegment lowers the MSS in the packets of an address family to fit an MTU.
func (f ipFamily) fixedSegment(mtu uint16) statement {
	const ipv4Header, ipv6Header, tcpHeader = 20, 40, 20

	size := mtu - ipv4Header - tcpHeader
	if f.proto == unix.NFPROTO_IPV6 {
		size = mtu - ipv6Header - tcpHeader
	}

	text := fmt.Sprintf("meta nfproto ipv%s tcp option maxseg size set %d", f.digit, size)
	load := &expr.Immediate{Register: 1, Data: binary.BigEndian.AppendUint16(nil, size)}

	return statement{text, append(f.ofFamily(), load, storeSegment())}
}

// storeSegment writes register 1 to the MSS option.
func storeSegment() expr.Any {
	return &expr.Exthdr{SourceRegister: 1, Type: 2, Offset: 2, Len: 2, Op: expr.ExthdrOpTcpopt}
}

func parseClampExternal(text string) (kernel.Guard, bool) {
	var g kernel.Guard
	_, err := fmt.Sscanf(text, "%s %d %s", &g.Rule, &g.MTU, &g.Dev)

	return g, err == nil && g.Rule == kernel.ClampExternal
}
