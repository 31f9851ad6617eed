package linux

import (
	"encoding/binary"
	"net/netip"

	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"
	"golang.org/x/sys/unix"
)

// unreachableListener receives the "port unreachable" messages for all packets of this host. Another host sends only one
// such message per second (icmp_ratelimit), which rarely concerns a probe while containers also send to the port.
type unreachableListener struct {
	fd  int
	is4 bool
}

// listenUnreachable opens a listener in the network namespace of the calling thread.
func listenUnreachable(is4 bool) (l unreachableListener, err error) {
	const kind = unix.SOCK_RAW | unix.SOCK_NONBLOCK | unix.SOCK_CLOEXEC

	l.is4 = is4
	if is4 {
		l.fd, err = unix.Socket(unix.AF_INET, kind, unix.IPPROTO_ICMP)
	} else {
		l.fd, err = unix.Socket(unix.AF_INET6, kind, unix.IPPROTO_ICMPV6)
	}

	return l, err
}

// collect adds the UDP ports that have been reported as closed since the last call.
func (l unreachableListener) collect(closed map[netip.AddrPort]bool) {
	const maxMessages = 4096 // A flood of ICMP packets must not block the caller.
	buffer := make([]byte, 256)

	for range maxMessages {
		n, err := unix.Read(l.fd, buffer)
		if err != nil {
			return
		}

		if l.is4 {
			closed[closedPort4(buffer[:n])] = true
		} else {
			closed[closedPort6(buffer[:n])] = true
		}
	}
}

const icmpHeaderLen = 8

// closedPort4 returns the UDP port that an IPv4 packet reports as unreachable (RFC 792), or the zero value. Tunnel packets
// and their errors have no IP options.
func closedPort4(packet []byte) netip.AddrPort {
	const withoutOptions, portUnreachable = 0x45, 3

	if len(packet) < 2*ipv4.HeaderLen+icmpHeaderLen+4 || packet[0] != withoutOptions {
		return netip.AddrPort{}
	}

	message := packet[ipv4.HeaderLen:]
	original := message[icmpHeaderLen:]

	isRefusal := ipv4.ICMPType(message[0]) == ipv4.ICMPTypeDestinationUnreachable && message[1] == portUnreachable
	if !isRefusal || original[0] != withoutOptions || original[9] != unix.IPPROTO_UDP {
		return netip.AddrPort{}
	}

	return udpDestination(original[16:20], original[ipv4.HeaderLen:])
}

// closedPort6 is like closedPort4 for an ICMPv6 message (RFC 4443), which a raw socket returns without its IP header.
func closedPort6(message []byte) netip.AddrPort {
	const portUnreachable = 4

	if len(message) < icmpHeaderLen+ipv6.HeaderLen+4 {
		return netip.AddrPort{}
	}

	original := message[icmpHeaderLen:]

	isRefusal := ipv6.ICMPType(message[0]) == ipv6.ICMPTypeDestinationUnreachable && message[1] == portUnreachable
	if !isRefusal || original[6] != unix.IPPROTO_UDP {
		return netip.AddrPort{}
	}

	return udpDestination(original[24:40], original[ipv6.HeaderLen:])
}

func udpDestination(ip, header []byte) netip.AddrPort {
	addr, _ := netip.AddrFromSlice(ip)

	return netip.AddrPortFrom(addr, binary.BigEndian.Uint16(header[2:]))
}
