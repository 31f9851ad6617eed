package tap

import (
	"encoding/binary"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/lan/frame"
)

// ipPacket is a parsed packet. Its payload has at least the size of a UDP header.
type ipPacket struct {
	src, dst        netip.Addr
	protocol        uint8
	header, payload []byte
	isTrusted       bool
}

func parseIP(p packet) (ip ipPacket, ok bool) {
	var header, length int

	switch b := p.data; {
	case p.protocol == unix.ETH_P_IP && len(b) >= ipv4Header:
		ip = ipPacket{src: netip.AddrFrom4([4]byte(b[12:])), dst: netip.AddrFrom4([4]byte(b[16:])), protocol: b[9]}
		header = int(b[0]&0xf) * 4
		length = int(binary.BigEndian.Uint16(b[2:]))
	case p.protocol == unix.ETH_P_IPV6 && len(b) >= ipv6Header:
		ip = ipPacket{src: netip.AddrFrom16([16]byte(b[8:])), dst: netip.AddrFrom16([16]byte(b[24:])), protocol: b[6]}
		header = ipv6Header
		length = ipv6Header + int(binary.BigEndian.Uint16(b[4:]))
	}

	if length < header+udpHeader || length > len(p.data) {
		return ipPacket{}, false
	}

	ip.header = p.data[:header]
	ip.payload = p.data[header:length]
	ip.isTrusted = p.isTrusted

	return ip, true
}

func (ip ipPacket) sourcePort() uint16      { return binary.BigEndian.Uint16(ip.payload) }
func (ip ipPacket) destinationPort() uint16 { return binary.BigEndian.Uint16(ip.payload[2:]) }

// flags returns the flags SYN, RST and ACK of a TCP segment, and 0 for other packets.
func (ip ipPacket) flags() uint8 {
	if ip.protocol != unix.IPPROTO_TCP || len(ip.payload) <= tcpFlags {
		return 0
	}

	return ip.payload[tcpFlags] & (flagSYN | flagRST | flagACK)
}

// isIntact reports whether the kernel accepts the checksums of a TCP or UDP packet.
func (ip ipPacket) isIntact() bool {
	const udpChecksum = 6

	if ip.src.Is4() && frame.Checksum(ip.header) != 0 {
		return false
	}

	isOmitted := ip.src.Is4() && ip.protocol == unix.IPPROTO_UDP && binary.BigEndian.Uint16(ip.payload[udpChecksum:]) == 0
	if ip.isTrusted || isOmitted {
		return true
	}

	// The pseudo-headers of both families have the same sum as these fields.
	protocolAndLength := binary.BigEndian.AppendUint16([]byte{0, ip.protocol}, uint16(len(ip.payload)))

	return frame.Checksum(slices.Concat(ip.src.AsSlice(), ip.dst.AsSlice(), protocolAndLength, ip.payload)) == 0
}
