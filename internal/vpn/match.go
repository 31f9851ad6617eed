package vpn

import (
	"encoding/binary"
	"net"
	"net/netip"
	"slices"

	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"
)

// This file contains the nftables expressions from which the rules are built.

type exprs = []expr.Any

// The addresses of a packet, in the order of its header.
const source, destination = 0, 1

// destinationOffset is the position of the destination in the IPv4 header.
const destinationOffset = 16

// The types of the interfaces of a packet.
const incoming, outgoing = expr.MetaKeyIIFTYPE, expr.MetaKeyOIFTYPE

// Bits in the status of a tracked connection.
const (
	isTranslated = 1 << 5  // IPS_DST_NAT
	isTestFlow   = 1 << 10 // IPS_FIXED_TIMEOUT, which only the traffic check sets
)

func familyOf(a netip.Addr) exprs {
	if a.Is4() {
		return exprs{meta(expr.MetaKeyNFPROTO), equals(unix.NFPROTO_IPV4)}
	}

	return exprs{meta(expr.MetaKeyNFPROTO), equals(unix.NFPROTO_IPV6)}
}

func addrIn(which uint32, p netip.Prefix) exprs {
	first, size := uint32(12), uint32(4)
	if p.Addr().Is6() {
		first, size = 8, 16
	}

	addr := load(expr.PayloadBaseNetworkHeader, first+which*size, size)

	return append(familyOf(p.Addr()), addr, mask(net.CIDRMask(p.Bits(), p.Addr().BitLen())...), equals(p.Addr().AsSlice()...))
}

func addrIs(which uint32, a netip.Addr) exprs { return addrIn(which, netip.PrefixFrom(a, a.BitLen())) }

func protocolIs(number byte) exprs { return exprs{meta(expr.MetaKeyL4PROTO), equals(number)} }

func portIs(port uint16) exprs {
	return exprs{load(expr.PayloadBaseTransportHeader, 2, 2), equals(binary.BigEndian.AppendUint16(nil, port)...)}
}

func isEthernet(side expr.MetaKey) exprs { return exprs{meta(side), equals(ethernet...)} }

func isTunnel(side expr.MetaKey) exprs {
	return exprs{meta(side), differs(ethernet...), differs(loopback...)}
}

var (
	ethernet = binary.NativeEndian.AppendUint16(nil, unix.ARPHRD_ETHER)
	loopback = binary.NativeEndian.AppendUint16(nil, unix.ARPHRD_LOOPBACK)
)

func hasStatus(bit uint32) exprs   { return append(status(bit), equals(native32(bit)...)) }
func lacksStatus(bit uint32) exprs { return append(status(bit), equals(native32(0)...)) }

func status(bit uint32) exprs {
	return exprs{&expr.Ct{Key: expr.CtKeySTATUS, Register: 1}, mask(native32(bit)...)}
}

func isForThisContainer() exprs {
	return exprs{&expr.Fib{Register: 1, FlagDADDR: true, ResultADDRTYPE: true}, equals(native32(unix.RTN_LOCAL)...)}
}

// hasAsymmetricRoute matches a packet unless it has arrived on the interface that leads to its source.
func hasAsymmetricRoute() exprs {
	return exprs{&expr.Fib{Register: 1, FlagSADDR: true, FlagIIF: true, ResultOIF: true}, equals(native32(0)...)}
}

func hasNoRoute() exprs {
	return exprs{&expr.Fib{Register: 1, FlagDADDR: true, FlagMARK: true, ResultOIF: true}, equals(native32(0)...)}
}

func hasMark(mark uint32) exprs { return exprs{meta(expr.MetaKeyMARK), equals(native32(mark)...)} }

// readdress sets the IPv4 destination and the mark of a packet. It leaves the checksums alone.
func readdress(to netip.Addr, mark uint32) exprs {
	return exprs{
		&expr.Immediate{Register: 1, Data: to.AsSlice()},
		&expr.Payload{OperationType: expr.PayloadWrite, SourceRegister: 1, Base: expr.PayloadBaseNetworkHeader, Offset: destinationOffset, Len: 4},
		&expr.Immediate{Register: 1, Data: native32(mark)},
		&expr.Meta{Key: expr.MetaKeyMARK, Register: 1, SourceRegister: true},
	}
}

func translateTo(a netip.Addr) exprs {
	return exprs{&expr.Immediate{Register: 1, Data: a.AsSlice()}, &expr.NAT{Type: expr.NATTypeDestNAT, Family: unix.NFPROTO_IPV4, RegAddrMin: 1}}
}

// limitMSS lowers the maximum segment size in a TCP handshake to fit the routes to both ends.
func limitMSS() exprs {
	const flagsOffset, syn, mssOption = 13, 1 << 1, 2

	return slices.Concat(protocolIs(unix.IPPROTO_TCP), exprs{
		load(expr.PayloadBaseTransportHeader, flagsOffset, 1), mask(syn), equals(syn),
		&expr.Rt{Register: 1, Key: expr.RtTCPMSS},
		&expr.Byteorder{SourceRegister: 1, DestRegister: 1, Op: expr.ByteorderHton, Len: 2, Size: 2},
		&expr.Exthdr{SourceRegister: 1, Type: mssOption, Offset: 2, Len: 2, Op: expr.ExthdrOpTcpopt},
	})
}

func load(base expr.PayloadBase, offset, size uint32) expr.Any {
	return &expr.Payload{DestRegister: 1, Base: base, Offset: offset, Len: size}
}

func mask(bits ...byte) expr.Any {
	return &expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: uint32(len(bits)), Mask: bits, Xor: make([]byte, len(bits))}
}

func meta(key expr.MetaKey) expr.Any { return &expr.Meta{Key: key, Register: 1} }
func equals(value ...byte) expr.Any  { return &expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: value} }
func differs(value ...byte) expr.Any { return &expr.Cmp{Op: expr.CmpOpNeq, Register: 1, Data: value} }
func accept() exprs                  { return exprs{&expr.Verdict{Kind: expr.VerdictAccept}} }
func native32(n uint32) []byte       { return binary.NativeEndian.AppendUint32(nil, n) }
