package netfilter

import (
	"encoding/binary"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// packet stands for all that the fast path may carry of some flows by one protocol: see read() in its programs.
type packet struct {
	kernel.Flows
	protocol byte
	atLink   bool // it is at one of its links, or at a bridge, and not in the stack of IP
}

func (p packet) tunnel() bool { return p.Port != 0 }
func (p packet) is4() bool    { return p.Src.Addr().Is4() }

// family is as nftables has it.
func (p packet) family() byte {
	if p.is4() {
		return unix.NFPROTO_IPV4
	}
	return unix.NFPROTO_IPV6
}

// meets reports whether p passes a hook of IP.
func (p packet) meets(hook uint32) bool {
	switch hook {
	case unix.NF_INET_LOCAL_IN:
		return p.Out == ""
	case unix.NF_INET_FORWARD:
		return p.In != "" && p.Out != ""
	case unix.NF_INET_LOCAL_OUT:
		return p.In == ""
	case unix.NF_INET_POST_ROUTING:
		return p.Out != ""
	}
	return p.In != ""
}

func (p packet) etherType() value {
	if p.is4() {
		return known(0x08, 0x00)
	}
	return known(0x86, 0xdd)
}

// ip is that header. It has no options and is of no fragment.
func (p packet) ip() value {
	if p.is4() {
		tos, dontFragment := octet{byFlow: 0xfc, byPacket: 0x03}, octet{byPacket: 0xc0}
		return slices.Concat(value{{is: 0x45}, tos}, byPacket(4), value{dontFragment, {}}, byPacket(1), known(p.protocol), byPacket(2), addressIn(p.Src), addressIn(p.Dst))
	}
	class := value{{is: 0x60, byFlow: 0x0f}, {byFlow: 0xc0, byPacket: 0x3f}}
	return slices.Concat(class, byPacket(4), known(p.protocol), byPacket(1), addressIn(p.Src), addressIn(p.Dst))
}

// transport is the header of TCP or UDP. All that a tunnel has for one host counts as one flow, whatever its source port.
func (p packet) transport() value {
	switch {
	case p.tunnel():
		return slices.Concat(value{{is: 0x80, byPacket: 0x7f}}, byPacket(1), known(byte(p.Port>>8), byte(p.Port)))
	case p.protocol == unix.IPPROTO_UDP:
		return byFlow(4)
	}
	const ack, psh, ece, cwr = 0x10, 0x08, 0x40, 0x80
	return slices.Concat(byFlow(4), byPacket(9), value{{is: ack, byPacket: psh | ece | cwr}})
}

// link is the name of one of its links.
func (p packet) link(name string) value {
	begin, many := strings.CutSuffix(name, "+")
	v := make(value, unix.IFNAMSIZ)
	if many || p.atLink {
		v = byFlow(unix.IFNAMSIZ)
	}
	if !p.atLink {
		copy(v, known([]byte(begin)...))
	}
	return v
}

// Bits of the state of a connection. That of match conntrack has another one for the second.
const established, untracked, untrackedXT = 1 << 1, 1 << 6, 1 << 8

// state is that of its connection. Our own rules have tunnels not tracked.
func (p packet) state() uint32 {
	if p.tunnel() {
		return untracked
	}
	return established
}

// addressType is that of the address at the end which has a link: this host's own has none.
func addressType(link string) uint32 {
	if link == "" {
		return unix.RTN_LOCAL
	}
	return unix.RTN_UNICAST
}

func number(n uint32) value { return known(binary.NativeEndian.AppendUint32(nil, n)...) }
