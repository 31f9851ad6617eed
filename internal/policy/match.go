package policy

import (
	"encoding/binary"
	"net"
	"net/netip"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"
)

// This file contains the nftables expressions from which the rules are built.

type match = []expr.Any

const (
	protoIGMP   = unix.IPPROTO_IGMP
	protoICMPv6 = unix.IPPROTO_ICMPV6
)

// family contains the parameters that differ between IPv4 and IPv6.
type family struct {
	digit                  string // suffix of the family's set names
	proto                  byte
	key                    nftables.SetDatatype
	source                 uint32 // offset of the source address, which the destination address follows
	icmp                   byte
	echoRequest, echoReply byte
}

var (
	ipv4     = family{"4", unix.NFPROTO_IPV4, nftables.TypeIPAddr, 12, unix.IPPROTO_ICMP, 8, 0}
	ipv6     = family{"6", unix.NFPROTO_IPV6, nftables.TypeIP6Addr, 8, protoICMPv6, 128, 129}
	families = []family{ipv4, ipv6}
)

func familyOf(a netip.Addr) family {
	if a.Is4() {
		return ipv4
	}
	return ipv6
}

// field selects the source or the destination of a packet.
type field uint32

const (
	source field = iota
	destination
)

func (f family) matches() match { return metaIs(expr.MetaKeyNFPROTO, f.proto) }

// load loads an address into register 1. It does not match packets of the other family.
func (f family) load(which field) match {
	return append(f.matches(), payload(expr.PayloadBaseNetworkHeader, f.source+uint32(which)*f.key.Bytes, f.key.Bytes))
}

func addrIn(which field, p netip.Prefix) match {
	m := familyOf(p.Addr()).load(which)
	if !p.IsSingleIP() {
		m = append(m, mask(1, net.CIDRMask(p.Bits(), p.Addr().BitLen())))
	}
	return append(m, compare(expr.CmpOpEq, p.Addr().AsSlice()...))
}

func addrIs(which field, a netip.Addr) match { return addrIn(which, netip.PrefixFrom(a, a.BitLen())) }

func (f family) addrInSet(which field, set string, member bool) match {
	return append(f.load(which), &expr.Lookup{SourceRegister: 1, SetName: set + f.digit, Invert: !member})
}

func protocolIs(number byte) match { return metaIs(expr.MetaKeyL4PROTO, number) }

func portIn(which field, p Ports) match {
	m := append(protocolIs(byte(p.Protocol)), payload(expr.PayloadBaseTransportHeader, 2*uint32(which), 2))
	return append(m, between(binary.BigEndian.AppendUint16(nil, p.First), binary.BigEndian.AppendUint16(nil, p.Last))...)
}

func (f family) icmpTypes(first, last byte) match {
	m := append(f.matches(), protocolIs(f.icmp)...)
	return append(append(m, payload(expr.PayloadBaseTransportHeader, 0, 1)), between([]byte{first}, []byte{last})...)
}

func between(first, last []byte) match {
	if string(first) == string(last) {
		return match{compare(expr.CmpOpEq, first...)}
	}
	return match{compare(expr.CmpOpGte, first...), compare(expr.CmpOpLte, last...)}
}

func metaIs(key expr.MetaKey, value ...byte) match {
	return match{&expr.Meta{Key: key, Register: 1}, compare(expr.CmpOpEq, value...)}
}

func metaIsNot(key expr.MetaKey, value ...byte) match {
	return match{&expr.Meta{Key: key, Register: 1}, compare(expr.CmpOpNeq, value...)}
}

// metaExists matches packets that have a property. The kernel ends a rule if it cannot load the property.
func metaExists(key expr.MetaKey) match {
	return match{&expr.Meta{Key: key, Register: 1}, compare(expr.CmpOpGte, 0, 0, 0, 0)}
}

// fromProgram matches packets from a program's socket, as opposed to packets that the kernel generates or forwards.
func fromProgram() match { return metaExists(expr.MetaKeySKUID) }

// isReply matches tracked packets in the reply direction or, if reply is false, in the original direction.
func isReply(reply bool) match {
	direction := byte(0)
	if reply {
		direction = 1
	}
	return match{&expr.Ct{Key: expr.CtKeyDIRECTION, Register: 1}, compare(expr.CmpOpEq, direction)}
}

// isRelated matches ICMP errors about a tracked connection.
func isRelated() match {
	return match{&expr.Ct{Key: expr.CtKeySTATE, Register: 1}, mask(1, native32(expr.CtStateBitRELATED)), compare(expr.CmpOpNeq, native32(0)...)}
}

// hasFixedTimeout matches the flows for which the plugin has created a conntrack entry with conntrack.TrackFor.
func hasFixedTimeout() match {
	const fixedTimeout = 1 << 10 // IPS_FIXED_TIMEOUT

	return match{&expr.Ct{Key: expr.CtKeySTATUS, Register: 1}, mask(1, native32(fixedTimeout)), compare(expr.CmpOpNeq, native32(0)...)}
}

func payload(base expr.PayloadBase, offset, size uint32) expr.Any {
	return &expr.Payload{DestRegister: 1, Base: base, Offset: offset, Len: size}
}

func mask(register uint32, bits []byte) expr.Any {
	return &expr.Bitwise{SourceRegister: register, DestRegister: register, Len: uint32(len(bits)), Mask: bits, Xor: make([]byte, len(bits))}
}

func compare(op expr.CmpOp, value ...byte) expr.Any {
	return &expr.Cmp{Op: op, Register: 1, Data: value}
}

func native16(n uint16) []byte { return binary.NativeEndian.AppendUint16(nil, n) }
func native32(n uint32) []byte { return binary.NativeEndian.AppendUint32(nil, n) }

func accept() match           { return match{&expr.Verdict{Kind: expr.VerdictAccept}} }
func goBack() match           { return match{&expr.Verdict{Kind: expr.VerdictReturn}} }
func jump(chain string) match { return match{&expr.Verdict{Kind: expr.VerdictJump, Chain: chain}} }
func goTo(chain string) match { return match{&expr.Verdict{Kind: expr.VerdictGoto, Chain: chain}} }
