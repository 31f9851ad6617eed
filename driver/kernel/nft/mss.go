package nft

import (
	"encoding/binary"
	"fmt"

	"github.com/google/nftables/expr"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// This file limits the TCP maximum segment size (MSS) of forwarded connections. The kernel never raises an MSS
// (nft_exthdr_tcp_set_eval in net/netfilter/nft_exthdr.c), so the lowest of several limits applies.

// clamp returns the rules for the packets of TCP handshakes.
func (s objects) clamp() (out []rule) {
	if len(s.gateways) > 0 {
		out = append(out, newRule(iifname("gateways"), maxSegment()), newRule(oifname("gateways"), maxSegment()))
	}

	if len(s.gwbridgeClamps) > 0 {
		out = append(out, newRule(iifnameIsNot(kernel.Gwbridge), oifnameIsNot(kernel.Gwbridge), returnVerdict()))
	}

	for _, g := range s.gwbridgeClamps {
		out = append(out, rule{[]statement{maxSegment()}, g.Comment()})

		if g.MTU != 0 {
			const ipv4Header, ipv6Header, tcpHeader = 20, 40, 20

			out = append(out, newRule(families[0].fixedSegment(g.MTU-ipv4Header-tcpHeader)))
			out = append(out, newRule(families[1].fixedSegment(g.MTU-ipv6Header-tcpHeader)))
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

// fixedSegment lowers the MSS in the packets of an address family to size.
func (f ipFamily) fixedSegment(size uint16) statement {
	text := fmt.Sprintf("meta nfproto ipv%s tcp option maxseg size set %d", f.digit, size)
	load := &expr.Immediate{Register: 1, Data: binary.BigEndian.AppendUint16(nil, size)}

	return statement{text, append(f.ofFamily(), load, storeSegment())}
}

// storeSegment writes register 1 to the MSS option.
func storeSegment() expr.Any {
	return &expr.Exthdr{SourceRegister: 1, Type: 2, Offset: 2, Len: 2, Op: expr.ExthdrOpTcpopt}
}
