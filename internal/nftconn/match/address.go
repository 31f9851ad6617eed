package match

import (
	"net"
	"net/netip"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"
)

// Family contains the parameters that differ between IPv4 and IPv6.
type Family struct {
	Digit                  string // the suffix of the family's set names
	Proto                  byte
	Key                    nftables.SetDatatype
	EchoRequest, EchoReply byte

	icmp   byte
	source uint32 // the offset of the source address, which the destination address follows
}

// The address families.
var (
	IPv4     = Family{"4", unix.NFPROTO_IPV4, nftables.TypeIPAddr, 8, 0, unix.IPPROTO_ICMP, 12}
	IPv6     = Family{"6", unix.NFPROTO_IPV6, nftables.TypeIP6Addr, 128, 129, unix.IPPROTO_ICMPV6, 8}
	Families = []Family{IPv4, IPv6}
)

// FamilyOf returns the family of an address.
func FamilyOf(a netip.Addr) Family {
	if a.Is4() {
		return IPv4
	}

	return IPv6
}

// Has reports whether an address is of the family.
func (f Family) Has(a netip.Addr) bool { return a.BitLen() == 8*int(f.Key.Bytes) }

// Matches matches the packets of the family.
func (f Family) Matches() Exprs { return Meta(expr.MetaKeyNFPROTO, f.Proto) }

// Addr loads an address into a register. The packet must be of the family.
func (f Family) Addr(which Field, register uint32) *expr.Payload {
	return &expr.Payload{DestRegister: register, Base: expr.PayloadBaseNetworkHeader, Offset: f.source + uint32(which)*f.Key.Bytes, Len: f.Key.Bytes}
}

// Load matches the packets of the family, and loads an address.
func (f Family) Load(which Field) Exprs { return append(f.Matches(), f.Addr(which, 1)) }

// AddrInSet matches an address that is in a set or, if isMember is false, is not. It appends Digit to the set's name.
func (f Family) AddrInSet(which Field, set string, isMember bool) Exprs {
	return append(f.Load(which), InSet(set+f.Digit, isMember))
}

// ICMPTypes matches a range of types of ICMP or ICMPv6 messages.
func (f Family) ICMPTypes(first, last byte) Exprs {
	m := append(f.Matches(), Protocol(f.icmp)...)

	return append(append(m, Payload(expr.PayloadBaseTransportHeader, 0, 1)), between([]byte{first}, []byte{last})...)
}

// AddrIs matches one address.
func AddrIs(which Field, a netip.Addr) Exprs { return AddrIn(which, netip.PrefixFrom(a, a.BitLen())) }

// AddrIn matches the addresses of a prefix.
func AddrIn(which Field, p netip.Prefix) Exprs {
	return append(FamilyOf(p.Addr()).Load(which), InPrefix(p, true)...)
}

// InPrefix continues a rule if the register has an address in a prefix or, if isMember is false, outside it.
func InPrefix(p netip.Prefix, isMember bool) (m Exprs) {
	if !p.IsSingleIP() {
		m = append(m, Mask(1, net.CIDRMask(p.Bits(), p.Addr().BitLen())...))
	}

	return append(m, equalsIf(isMember, p.Addr().AsSlice()))
}

// Local matches an address of this network namespace.
func Local(which Field) Exprs {
	lookup := &expr.Fib{Register: 1, FlagSADDR: which == Source, FlagDADDR: which == Destination, ResultADDRTYPE: true}

	return Exprs{lookup, Equals(Native32(unix.RTN_LOCAL)...)}
}

// NotViaIncoming matches a packet unless it has arrived on the interface that leads to one of its addresses.
func NotViaIncoming(which Field) Exprs {
	lookup := &expr.Fib{Register: 1, FlagSADDR: which == Source, FlagDADDR: which == Destination, FlagIIF: true, ResultOIF: true}

	return Exprs{lookup, Equals(Native32(0)...)}
}

// NoRoute matches the packets whose destination has no outgoing interface. That includes local addresses.
func NoRoute() Exprs {
	return Exprs{&expr.Fib{Register: 1, FlagDADDR: true, FlagMARK: true, ResultOIF: true}, Equals(Native32(0)...)}
}
