package tap

import (
	"encoding/binary"
	"net/netip"

	"golang.org/x/sys/unix"
)

// Kinds is a set of kinds of test packets.
type Kinds uint8

// The kinds of test packets. Their values are part of the protocol between hosts.
const (
	SYN      Kinds = 1 << iota // a TCP segment that requests a connection
	SmallUDP                   // a datagram that fits any MTU
	LargeUDP                   // a datagram of the full MTU

	AllKinds = SYN | SmallUDP | LargeUDP
)

// Observation is what a tap has seen on a container's interface during one test.
type Observation struct {
	Sent    Kinds `json:"sent,omitempty"` // the packets that have left the container
	Arrived Kinds `json:"arrived,omitempty"`

	// Unresolved is set if the container asked for the MAC address of its next hop, and no answer arrived.
	Unresolved bool `json:"unresolved,omitempty"`
	// TooBig is set if an ICMP message has told the container to send smaller packets.
	TooBig bool `json:"tooBig,omitempty"`
	// Unreliable is set if packets may be missing for a local reason: the container has ignored a request for its MAC
	// address, or the capture was incomplete.
	Unreliable bool `json:"unreliable,omitempty"`
}

// Token distinguishes the datagrams of one test from those of simultaneous tests.
type Token uint32

// packet is a captured packet, starting at its network header.
type packet struct {
	data     []byte
	protocol uint16 // the EtherType
	kind     uint8  // PACKET_HOST, PACKET_OUTGOING and so on
}

// ICMP types (RFC 792, RFC 4443, RFC 4861) and the ARP operation of a request (RFC 826).
const (
	icmpUnreachable       = 3
	icmpNeedsFragments    = 4 // a code of icmpUnreachable
	icmpTooBig            = 2
	neighborSolicitation  = 135
	neighborAdvertisement = 136
	arpRequest            = 1
)

const (
	ipv4Header = 20
	ipv6Header = 40
	udpHeader  = 8
	tokenSize  = 4
	smallSize  = 80 // the IP length of SmallUDP
)

// observer derives an Observation from the packets of one interface.
type observer struct {
	own, peer netip.Addr
	nextHop   netip.Addr // invalid if the container has sent nothing
	token     Token

	seen Observation

	// A router may translate the peer's address. A SYN has no token, so the datagrams show which source to expect.
	datagramSource netip.Addr
	synSources     map[netip.Addr]bool

	hasAsked, gotAnswer   bool // about the next hop
	wasAsked, hasAnswered bool // about the container's own address
}

func (o *observer) observation() Observation {
	out := o.seen
	if o.synSources[o.peer] || o.synSources[o.datagramSource] {
		out.Arrived |= SYN
	}

	out.Unresolved = out.Sent == 0 && o.hasAsked && !o.gotAnswer
	if o.wasAsked && !o.hasAnswered {
		out.Unreliable = true
	}

	return out
}

func (o *observer) add(p packet) {
	if p.kind == unix.PACKET_OTHERHOST {
		return
	}

	isOutgoing := p.kind == unix.PACKET_OUTGOING
	if p.protocol == unix.ETH_P_ARP {
		o.addARP(p.data, isOutgoing)
		return
	}

	ip, ok := parseIP(p)
	if !ok {
		return
	}

	switch ip.protocol {
	case unix.IPPROTO_ICMP, unix.IPPROTO_ICMPV6:
		o.addICMP(ip, isOutgoing)
	case unix.IPPROTO_TCP, unix.IPPROTO_UDP:
		o.addTestPacket(ip, isOutgoing)
	}
}

func (o *observer) addARP(data []byte, isOutgoing bool) {
	const operation, senderIP, targetIP, length = 6, 14, 24, 28
	if len(data) < length {
		return
	}

	if binary.BigEndian.Uint16(data[operation:]) == arpRequest {
		o.addRequest(netip.AddrFrom4([4]byte(data[targetIP:])), isOutgoing)
	} else {
		o.addAnswer(netip.AddrFrom4([4]byte(data[senderIP:])), isOutgoing)
	}
}

func (o *observer) addICMP(ip ipPacket, isOutgoing bool) {
	const target = 8 // the offset of the address in a neighbor discovery message
	if len(ip.payload) < target+16 {
		return
	}

	isIPv6 := ip.protocol == unix.IPPROTO_ICMPV6
	isTooBig := ip.payload[0] == icmpUnreachable && ip.payload[1] == icmpNeedsFragments
	if isIPv6 {
		isTooBig = ip.payload[0] == icmpTooBig
	}

	switch about := netip.AddrFrom16([16]byte(ip.payload[target:])); {
	case isTooBig && ip.dst == o.own:
		o.seen.TooBig = true
	case isIPv6 && ip.payload[0] == neighborSolicitation:
		o.addRequest(about, isOutgoing)
	case isIPv6 && ip.payload[0] == neighborAdvertisement:
		o.addAnswer(about, isOutgoing)
	}
}

// addRequest records a request for the MAC address of an IP address.
func (o *observer) addRequest(about netip.Addr, isOutgoing bool) {
	switch {
	case isOutgoing && about == o.nextHop:
		o.hasAsked = true
	case !isOutgoing && about == o.own:
		o.wasAsked = true
	}
}

// addAnswer records the answer to such a request.
func (o *observer) addAnswer(about netip.Addr, isOutgoing bool) {
	switch {
	case isOutgoing && about == o.own:
		o.hasAnswered = true
	case !isOutgoing && about == o.nextHop:
		o.gotAnswer = true
	}
}

func (o *observer) addTestPacket(ip ipPacket, isOutgoing bool) {
	kind := o.kindOf(ip)

	switch {
	case kind == 0:
	case isOutgoing:
		if ip.src == o.own && ip.dst == o.peer { // The container's own NAT rules may have changed the packet.
			o.seen.Sent |= kind
		}
	case ip.dst != o.own:
	case kind == SYN:
		if o.synSources == nil {
			o.synSources = map[netip.Addr]bool{}
		}

		o.synSources[ip.src] = true
	default:
		o.seen.Arrived |= kind
		o.datagramSource = ip.src
	}
}

// kindOf returns the kind of a packet, or 0 if it does not belong to this test.
func (o *observer) kindOf(ip ipPacket) Kinds {
	if len(ip.payload) < udpHeader+tokenSize || binary.BigEndian.Uint16(ip.payload[2:]) != Port {
		return 0
	}

	switch {
	case ip.protocol == unix.IPPROTO_TCP:
		return SYN
	case Token(binary.BigEndian.Uint32(ip.payload[udpHeader:])) != o.token:
		return 0
	case ip.length > smallSize:
		return LargeUDP
	}

	return SmallUDP
}

type ipPacket struct {
	src, dst netip.Addr
	protocol uint8
	length   int
	payload  []byte // truncated by the capture
}

func parseIP(p packet) (ipPacket, bool) {
	b := p.data

	switch {
	case p.protocol == unix.ETH_P_IP && len(b) >= ipv4Header:
		header := min(int(b[0]&0xf)*4, len(b))

		return ipPacket{
			src:      netip.AddrFrom4([4]byte(b[12:])),
			dst:      netip.AddrFrom4([4]byte(b[16:])),
			protocol: b[9],
			length:   int(binary.BigEndian.Uint16(b[2:])),
			payload:  b[header:],
		}, true
	case p.protocol == unix.ETH_P_IPV6 && len(b) >= ipv6Header:
		return ipPacket{
			src:      netip.AddrFrom16([16]byte(b[8:])),
			dst:      netip.AddrFrom16([16]byte(b[24:])),
			protocol: b[6],
			length:   ipv6Header + int(binary.BigEndian.Uint16(b[4:])),
			payload:  b[ipv6Header:],
		}, true
	}

	return ipPacket{}, false
}
