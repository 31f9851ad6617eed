package nft

import (
	"encoding/binary"
	"fmt"
	"net/netip"
	"strings"

	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// statement is one part of a rule, both in nft syntax and as kernel expressions.
type statement struct {
	text  string
	exprs []expr.Any
}

// reg32 is the first of the 4-byte registers. The first four of them overlay the 16-byte register 1.
const reg32 = unix.NFT_REG32_00

func iifname(set string) statement { return linkIn("iifname", expr.MetaKeyIIFNAME, set) }

// iifnamePrefix matches incoming interfaces whose name starts with the common prefix of names. This is cheaper than a
// set lookup and rules out most packets, in particular those on the host's own interfaces.
func iifnamePrefix(names []string) statement {
	prefix := names[0]
	for _, name := range names {
		for !strings.HasPrefix(name, prefix) {
			prefix = prefix[:len(prefix)-1]
		}
	}
	if prefix == "" {
		return statement{}
	}
	return statement{fmt.Sprintf("iifname %q", prefix+"*"), []expr.Any{&expr.Meta{Key: expr.MetaKeyIIFNAME, Register: 1}, equals([]byte(prefix)...)}}
}

func oifname(set string) statement { return linkIn("oifname", expr.MetaKeyOIFNAME, set) }

func linkIn(word string, key expr.MetaKey, set string) statement {
	return statement{word + " @" + set, []expr.Any{&expr.Meta{Key: key, Register: 1}, &expr.Lookup{SourceRegister: 1, SetName: set}}}
}

// oifnameNot and iifnameNot match interfaces that are not in a set.
func oifnameNot(set string) statement { return notIn("oifname", set, oifname(set)) }

func iifnameNot(set string) statement { return notIn("iifname", set, iifname(set)) }

func notIn(word, set string, s statement) statement {
	s.text = word + " != @" + set
	s.exprs[1].(*expr.Lookup).Invert = true
	return s
}

// oifnameIsNot and iifnameIsNot match all interfaces except the named one.
func oifnameIsNot(link string) statement { return linkNot("oifname", expr.MetaKeyOIFNAME, link) }

func iifnameIsNot(link string) statement { return linkNot("iifname", expr.MetaKeyIIFNAME, link) }

func linkNot(word string, key expr.MetaKey, link string) statement {
	name := make([]byte, unix.IFNAMSIZ)
	copy(name, link)
	return statement{fmt.Sprintf("%s != %q", word, link), []expr.Any{&expr.Meta{Key: key, Register: 1}, &expr.Cmp{Op: expr.CmpOpNeq, Register: 1, Data: name}}}
}

// iifnameIs matches packets that arrive on the named interface.
func iifnameIs(link string) statement {
	return statement{fmt.Sprintf("iifname %q", link), []expr.Any{&expr.Meta{Key: expr.MetaKeyIIFNAME, Register: 1}, equals(ifname(link)...)}}
}

// oifnameIs matches packets that leave through the named interface.
func oifnameIs(link string) statement {
	return statement{fmt.Sprintf("oifname %q", link), []expr.Any{&expr.Meta{Key: expr.MetaKeyOIFNAME, Register: 1}, equals(ifname(link)...)}}
}

// oifnameNotPrefix and iifnameNotPrefix match interfaces whose name does not start with prefix.
func oifnameNotPrefix(prefix string) statement {
	return linkNotPrefix("oifname", expr.MetaKeyOIFNAME, prefix)
}

func iifnameNotPrefix(prefix string) statement {
	return linkNotPrefix("iifname", expr.MetaKeyIIFNAME, prefix)
}

func linkNotPrefix(word string, key expr.MetaKey, prefix string) statement {
	return statement{fmt.Sprintf("%s != %q", word, prefix+"*"), []expr.Any{&expr.Meta{Key: key, Register: 1}, &expr.Cmp{Op: expr.CmpOpNeq, Register: 1, Data: []byte(prefix)}}}
}

// verdictOfLink looks up the incoming interface in a verdict map and applies the verdict.
func verdictOfLink(set string) statement {
	return statement{"iifname vmap @" + set, []expr.Any{&expr.Meta{Key: expr.MetaKeyIIFNAME, Register: 1},
		&expr.Lookup{SourceRegister: 1, SetName: set, IsDestRegSet: true, DestRegister: unix.NFT_REG_VERDICT}}}
}

// tunnelPackets returns statements that match the outer packets of g's kind of tunnel, one statement per protocol. They
// match both address families. Most packets fail this test, so it goes first in a rule.
func tunnelPackets(g kernel.Guard) (out []statement) {
	switch {
	case g.Kind == kernel.GRE:
		return []statement{l4proto(unix.IPPROTO_GRE)}
	case g.Kind == kernel.IPIP && g.Tunnel.Addr().Is4():
		return []statement{l4proto(unix.IPPROTO_IPIP)}
	case g.Kind == kernel.IPIP:
		return []statement{l4proto(unix.IPPROTO_IPIP), l4proto(unix.IPPROTO_IPV6)}
	}
	return []statement{{fmt.Sprintf("udp dport %d", g.Tunnel.Port()), []expr.Any{
		&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 1}, equals(unix.IPPROTO_UDP),
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 2, Len: 2},
		equals(binary.BigEndian.AppendUint16(nil, g.Tunnel.Port())...),
	}}}
}

func l4proto(number byte) statement {
	return statement{fmt.Sprintf("meta l4proto %d", number), []expr.Any{&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 1}, equals(number)}}
}

// tunnelAddr matches packets whose address field, "saddr" or "daddr", is the address of g's tunnel.
func tunnelAddr(g kernel.Guard, field string) statement {
	f := familyOf(g.Tunnel.Addr())
	offset := map[string]uint32{"saddr": f.src, "daddr": f.dst}[field]
	return statement{fmt.Sprintf("%s %s %s", f.keyword, field, g.Tunnel.Addr()), append(f.ofFamily(), f.load(offset, 1), equals(g.Tunnel.Addr().AsSlice()...))}
}

// noTrack exempts a packet from connection tracking. A tunnel uses a different source port for each inner flow and
// never gets replies on that port, so tracking would waste one entry per flow.
func noTrack() statement { return statement{"notrack", []expr.Any{&expr.Notrack{}}} }

// ofFamily matches packets of the address family f. nft does not print this match if another match implies it.
func (f ipFamily) ofFamily() []expr.Any {
	return []expr.Any{&expr.Meta{Key: expr.MetaKeyNFPROTO, Register: 1}, equals(f.proto)}
}

// load loads an address from the IP header into a register.
func (f ipFamily) load(offset, register uint32) expr.Any {
	return &expr.Payload{DestRegister: register, Base: expr.PayloadBaseNetworkHeader, Offset: offset, Len: f.size}
}

// saddr and daddr match if the address is in the prefix p or, if member is false, if it is not.
func (f ipFamily) saddr(p netip.Prefix, member bool) statement {
	return f.within("saddr", f.load(f.src, 1), p, member)
}

func (f ipFamily) daddr(p netip.Prefix, member bool) statement {
	return f.within("daddr", f.load(f.dst, 1), p, member)
}

func (f ipFamily) within(field string, load expr.Any, p netip.Prefix, member bool) statement {
	mask := make([]byte, f.size)
	for i := range p.Bits() {
		mask[i/8] |= 0x80 >> (i % 8)
	}
	op, not := expr.CmpOpEq, ""
	if !member {
		op, not = expr.CmpOpNeq, "!= "
	}
	value := p.String()
	if p.IsSingleIP() {
		value = p.Addr().String()
	}
	return statement{fmt.Sprintf("%s %s %s%s", f.keyword, field, not, value), append(f.ofFamily(), load,
		&expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: f.size, Mask: mask, Xor: make([]byte, f.size)},
		&expr.Cmp{Op: op, Register: 1, Data: p.Addr().AsSlice()})}
}

// saddrIn and daddrIn match if the address is in the set or, if member is false, if it is not.
func (f ipFamily) saddrIn(set string, member bool) statement {
	return f.among("saddr", f.src, set, member)
}

func (f ipFamily) daddrIn(set string, member bool) statement {
	return f.among("daddr", f.dst, set, member)
}

func (f ipFamily) among(field string, offset uint32, set string, member bool) statement {
	not := ""
	if !member {
		not = "!= "
	}
	return statement{fmt.Sprintf("%s %s %s@%s", f.keyword, field, not, set), append(f.ofFamily(), f.load(offset, 1), &expr.Lookup{SourceRegister: 1, SetName: set, Invert: !member})}
}

// verdictOf looks up an address field in a verdict map and applies the verdict.
func (f ipFamily) verdictOf(field string, set string) statement {
	offset := f.src
	if field == "daddr" {
		offset = f.dst
	}
	return statement{fmt.Sprintf("%s %s vmap @%s", f.keyword, field, set), append(f.ofFamily(), f.load(offset, 1),
		&expr.Lookup{SourceRegister: 1, SetName: set, IsDestRegSet: true, DestRegister: unix.NFT_REG_VERDICT})}
}

// allowedSource matches packets whose source address is allowed on their incoming interface.
func (f ipFamily) allowedSource(set string) statement {
	return statement{fmt.Sprintf("iifname . %s saddr @%s", f.keyword, set), append(f.ofFamily(),
		&expr.Meta{Key: expr.MetaKeyIIFNAME, Register: 1}, f.load(f.src, reg32+4),
		&expr.Lookup{SourceRegister: 1, SetName: set})}
}

// dnat translates a packet's destination by looking up its address, protocol and port in a map. If anyAddr is set, it
// matches any local address and looks up only the protocol and port.
func (f ipFamily) dnat(set string, anyAddr bool) statement {
	var exprs []expr.Any
	text, next := fmt.Sprintf("dnat %s to %s daddr . meta l4proto . th dport map @%s", f.keyword, f.keyword, set), f.size/4
	if anyAddr {
		own := forHost()
		text, next = fmt.Sprintf("%s dnat %s to meta l4proto . th dport map @%s", own.text, f.keyword, set), 0
		exprs = append(exprs, own.exprs...)
	} else {
		exprs = append(exprs, f.load(f.dst, 1))
	}
	start := uint32(reg32)
	exprs = append(f.ofFamily(), exprs...)
	exprs = append(exprs, &expr.Meta{Key: expr.MetaKeyL4PROTO, Register: start + next},
		&expr.Payload{DestRegister: start + next + 1, Base: expr.PayloadBaseTransportHeader, Offset: 2, Len: 2},
		&expr.Lookup{SourceRegister: 1, SetName: set, IsDestRegSet: true, DestRegister: 1},
		&expr.NAT{Type: expr.NATTypeDestNAT, Family: uint32(f.proto), RegAddrMin: 1, RegProtoMin: start + f.size/4})
	return statement{text, exprs}
}

// dnatted matches connections whose destination was translated.
func dnatted() statement {
	const dnat = 1 << 5 // IPS_DST_NAT
	return statement{"ct status dnat", []expr.Any{&expr.Ct{Key: expr.CtKeySTATUS, Register: 1},
		&expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: 4, Mask: native32(dnat), Xor: native32(0)},
		&expr.Cmp{Op: expr.CmpOpNeq, Register: 1, Data: native32(0)}}}
}

// notEstablished matches packets of connections that have had no reply yet, and invalid or untracked packets. Untracked
// packets are included because a packet's addresses, which can be spoofed, determine whether it is tracked.
func notEstablished() statement {
	const fresh = 1<<0 | 1<<3 | 1<<6 // NF_CT_STATE_INVALID_BIT, NF_CT_STATE_BIT(IP_CT_NEW), NF_CT_STATE_UNTRACKED_BIT
	return statement{"ct state invalid,new,untracked", []expr.Any{&expr.Ct{Key: expr.CtKeySTATE, Register: 1},
		&expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: 4, Mask: native32(fresh), Xor: native32(0)},
		&expr.Cmp{Op: expr.CmpOpNeq, Register: 1, Data: native32(0)}}}
}

// forHost matches packets to a local address.
func forHost() statement {
	return statement{"fib daddr type local", []expr.Any{&expr.Fib{Register: 1, FlagDADDR: true, ResultADDRTYPE: true}, equals(native32(unix.RTN_LOCAL)...)}}
}

// noReverseRoute matches packets for which this host has no route back to the source through the incoming interface.
func noReverseRoute() statement {
	return statement{"fib saddr . iif oif 0", []expr.Any{&expr.Fib{Register: 1, FlagSADDR: true, FlagIIF: true, ResultOIF: true}, equals(native32(0)...)}}
}

// reverseRouteVia matches packets for which the route back to the source uses an interface in the set.
func reverseRouteVia(set string) statement {
	return statement{"fib saddr oifname @" + set, []expr.Any{&expr.Fib{Register: 1, FlagSADDR: true, ResultOIFNAME: true}, &expr.Lookup{SourceRegister: 1, SetName: set}}}
}

// syn matches the SYN and SYN-ACK packets of a TCP handshake.
func syn() statement {
	return statement{"tcp flags & (syn | rst) == syn", []expr.Any{
		&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 1}, equals(unix.IPPROTO_TCP),
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 13, Len: 1},
		&expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: 1, Mask: []byte{6}, Xor: []byte{0}}, equals(2),
	}}
}

// masquerade sets a packet's source to the address of the outgoing interface.
func masquerade() statement { return statement{"masquerade", []expr.Any{&expr.Masq{}}} }

// masqueradeRandomly is like masquerade, and also assigns a random source port.
func masqueradeRandomly() statement {
	return statement{"masquerade fully-random", []expr.Any{&expr.Masq{FullyRandom: true}}}
}

// snat sets a packet's source address, and optionally assigns a random source port.
func snat(to netip.Addr, isRandom bool) statement {
	f := familyOf(to)

	text := fmt.Sprintf("snat %s to %s", f.keyword, to)
	if isRandom {
		text += " fully-random"
	}

	return statement{text, []expr.Any{
		&expr.Immediate{Register: 1, Data: to.AsSlice()},
		&expr.NAT{Type: expr.NATTypeSourceNAT, Family: uint32(f.proto), RegAddrMin: 1, FullyRandom: isRandom},
	}}
}

// udpFrom matches UDP packets with the given source port.
func udpFrom(port uint16) statement {
	return statement{fmt.Sprintf("udp sport %d", port), []expr.Any{
		&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 1}, equals(unix.IPPROTO_UDP),
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 0, Len: 2},
		equals(binary.BigEndian.AppendUint16(nil, port)...),
	}}
}

func verdict(kind expr.VerdictKind, text string) statement {
	return statement{text, []expr.Any{&expr.Verdict{Kind: kind}}}
}

func returnVerdict() statement { return verdict(expr.VerdictReturn, "return") }

// drop counts and drops a packet.
func drop() statement {
	return statement{"counter drop", []expr.Any{&expr.Counter{}, &expr.Verdict{Kind: expr.VerdictDrop}}}
}

func jump(chain string) statement {
	return statement{"jump " + chain, []expr.Any{&expr.Verdict{Kind: expr.VerdictJump, Chain: chain}}}
}

// goTo continues in another chain without returning.
func goTo(chain string) statement {
	return statement{"goto " + chain, []expr.Any{&expr.Verdict{Kind: expr.VerdictGoto, Chain: chain}}}
}

func equals(data ...byte) expr.Any { return &expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: data} }

func native32(v uint32) []byte { return binary.NativeEndian.AppendUint32(nil, v) }

// icmpType matches ICMP or ICMPv6 messages, depending on protocol, of the given type.
func icmpType(protocol, kind byte, text string) statement {
	return statement{text, append(l4proto(protocol).exprs, &expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Len: 1}, equals(kind))}
}

// multicast matches broadcast and multicast frames, which are bridged rather than routed.
func multicast() statement {
	return statement{"meta pkttype != host", []expr.Any{&expr.Meta{Key: expr.MetaKeyPKTTYPE, Register: 1}, &expr.Cmp{Op: expr.CmpOpNeq, Register: 1, Data: []byte{unix.PACKET_HOST}}}}
}
