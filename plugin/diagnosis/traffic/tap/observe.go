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
	SYN       Kinds = 1 << iota // a TCP segment that requests a connection to Port
	SmallUDP                    // a datagram to Port that fits any MTU
	LargeUDP                    // a datagram to Port of the full MTU
	Handshake                   // a TCP segment that requests a connection to a port of an application

	Datagrams = SmallUDP | LargeUDP
	Discarded = SYN | Datagrams // the packets to Port
)

// Observation is what a tap has seen on a container's interface during one test.
type Observation struct {
	Sent    Kinds `json:"sent,omitempty"` // the packets that have left the container
	Arrived Kinds `json:"arrived,omitempty"`
	Corrupt Kinds `json:"corrupt,omitempty"` // the packets that came with a wrong checksum, and so do not count as arrived

	// Accepted is set if the container has answered the peer's Handshake with a SYN-ACK.
	Accepted bool `json:"accepted,omitempty"`
	// Connected is set if such an answer has arrived for the container's own Handshake.
	Connected bool `json:"connected,omitempty"`
	// Ignored are the arrived packets that the container has not answered, probably because of its own firewall.
	Ignored Kinds `json:"-"`

	// Unresolved is set if the container asked for the MAC address of its next hop, and no answer arrived.
	Unresolved bool `json:"unresolved,omitempty"`
	// TooBig is set if an ICMP message has told the container to send smaller packets.
	TooBig bool `json:"tooBig,omitempty"`
	// Unreliable is set if packets may be missing for a local reason: the container has ignored a request for its MAC
	// address, or the capture was incomplete.
	Unreliable bool `json:"unreliable,omitempty"`
}

// Token distinguishes the packets of one test from those of simultaneous tests.
type Token uint32

// A TCP segment has no room for a token, so the token selects a block of eight source ports. The blocks lie in Linux's
// default range for clients, because a stateless firewall admits replies only to that range.
const (
	firstSourcePort = 49152
	portBlocks      = 1480
	portBlockMask   = 0xfff8
)

func (t Token) portBlock() uint16 { return firstSourcePort + uint16(t%portBlocks)*8 }

// packet is a captured packet, starting at its network header.
type packet struct {
	data      []byte
	protocol  uint16 // the EtherType
	kind      uint8  // PACKET_HOST, PACKET_OUTGOING and so on
	isTrusted bool   // the kernel does not verify the TCP or UDP checksum, because of offloading
}

// ICMP types (RFC 792, RFC 4443, RFC 4861) and the ARP operation of a request (RFC 826).
const (
	icmpUnreachable       = 3
	icmpNeedsFragments    = 4 // a code of icmpUnreachable
	icmp6Unreachable      = 1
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

// The offset of the flags in a TCP header, and their bits.
const (
	tcpFlags = 13
	flagSYN  = 0x02
	flagRST  = 0x04
	flagACK  = 0x10
)

// observer derives an Observation from the packets of one interface.
type observer struct {
	own, peer netip.Addr
	nextHop   netip.Addr // invalid if the container has sent nothing
	token     Token

	seen Observation

	// A router may translate the address and the port of the peer's SYN, so the datagrams show which source to expect.
	datagramSource netip.Addr
	synSources     map[netip.Addr]bool

	hasRejected           bool // the container has answered a packet to Port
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

	if !o.hasRejected {
		out.Ignored |= out.Arrived & Discarded
	}
	if !out.Accepted {
		out.Ignored |= out.Arrived & Handshake
	}
	if o.hasAsked && !o.gotAnswer { // The answers wait for the MAC address of the next hop.
		out.Ignored = 0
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
		o.addReply(ip, isOutgoing)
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
	isUnreachable := ip.payload[0] == icmpUnreachable
	isTooBig := isUnreachable && ip.payload[1] == icmpNeedsFragments
	if isIPv6 {
		isUnreachable = ip.payload[0] == icmp6Unreachable
		isTooBig = ip.payload[0] == icmpTooBig
	}

	switch about := netip.AddrFrom16([16]byte(ip.payload[target:])); {
	case isTooBig && ip.dst == o.own:
		o.seen.TooBig = true
	case isUnreachable && isOutgoing:
		o.hasRejected = true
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
	case !ip.isIntact():
		o.seen.Corrupt |= kind
	case kind == SYN && !o.isTestPort(ip.sourcePort()):
		if o.synSources == nil {
			o.synSources = map[netip.Addr]bool{}
		}

		o.synSources[ip.src] = true
	case kind&Datagrams != 0:
		o.seen.Arrived |= kind
		o.datagramSource = ip.src
	default:
		o.seen.Arrived |= kind
	}
}

// addReply records the answer to a SYN. An incoming RST proves nothing, because a firewall may have sent it.
func (o *observer) addReply(ip ipPacket, isOutgoing bool) {
	if ip.flags() == 0 || !o.isTestPort(ip.destinationPort()) {
		return
	}

	switch {
	case ip.sourcePort() == Port:
		o.hasRejected = o.hasRejected || isOutgoing
	case ip.flags() != flagSYN|flagACK:
	case isOutgoing:
		o.seen.Accepted = true
	case ip.dst == o.own && ip.isIntact():
		o.seen.Connected = true
	}
}

func (o *observer) isTestPort(port uint16) bool { return port&portBlockMask == o.token.portBlock() }

// kindOf returns the kind of a packet, or 0 if it does not belong to this test.
func (o *observer) kindOf(ip ipPacket) Kinds {
	if len(ip.payload) < udpHeader+tokenSize {
		return 0
	}

	switch isDiscarded := ip.destinationPort() == Port; {
	case ip.flags() == flagSYN && isDiscarded:
		return SYN
	case ip.flags() == flagSYN && o.isTestPort(ip.sourcePort()):
		return Handshake
	case ip.protocol != unix.IPPROTO_UDP || !isDiscarded:
		return 0
	case Token(binary.BigEndian.Uint32(ip.payload[udpHeader:])) != o.token:
		return 0
	case len(ip.header)+len(ip.payload) > smallSize:
		return LargeUDP
	}

	return SmallUDP
}
