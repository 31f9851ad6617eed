package tap

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/net/bpf"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/conntrack"
	"github.com/isthmus-net/isthmus/internal/ipconv"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// exemptionTime is how long the flow of a test packet is exempt from the container's allow lists. It covers the reply
// of the peer's kernel, which would otherwise count as a denied packet.
const exemptionTime = 2 * time.Second

// Test describes the packets that a container sends to another container.
type Test struct {
	Peer    netip.Addr
	Kinds   Kinds
	Port    uint16 // the destination of Handshake
	MTU     int    // the lower MTU of the two interfaces
	Copies  int    // how many packets of each kind to send, at most four
	Trailer Token  // ends the large datagram, for a Locator; differs between the ends
}

// Send sends the test packets. An error means that the container cannot send all of them, for example because of its
// own routes or firewall. It can still receive the peer's packets.
func (t *Tap) Send(test Test) error {
	t.observer.peer = test.Peer

	return sandbox.Enter(int(t.ns.Fd()), func() (failed error) {
		if err := t.findNextHop(test.Peer); err != nil {
			return err
		}

		for number := range test.Copies {
			for _, kind := range []Kinds{Handshake, SYN, SmallUDP, LargeUDP} {
				if test.Kinds&kind == 0 {
					continue
				}

				if err := t.send(kind, number, test); err != nil {
					failed = fmt.Errorf("send a test packet to %s: %w", test.Peer, err)
				} else {
					t.queued |= kind
				}
			}
		}

		return failed
	})
}

// findNextHop fails unless the route to the peer uses the tapped interface. Test packets must not enter another network.
func (t *Tap) findNextHop(peer netip.Addr) error {
	routes, err := netlink.RouteGetWithOptions(peer.AsSlice(), &netlink.RouteGetOptions{SrcAddr: t.config.Addr.AsSlice()})
	if err != nil {
		return fmt.Errorf("look up the route to %s: %w", peer, err)
	}
	if len(routes) == 0 || routes[0].LinkIndex != t.index {
		return fmt.Errorf("the route to %s does not use interface %s", peer, t.config.Interface)
	}

	t.observer.nextHop = peer
	if gateway := ipconv.Addr(routes[0].Gw); gateway.IsValid() {
		t.observer.nextHop = gateway
	}

	return nil
}

// send sends one packet from a new port, so that firewalls and NAT rules on the path treat it as a new connection.
func (t *Tap) send(kind Kinds, number int, test Test) error {
	// The kernel prefers even ports for the connections of applications.
	source := t.config.Token.portBlock() + uint16(2*number+1)

	switch kind {
	case Handshake:
		return t.sendSYN(source, netip.AddrPortFrom(test.Peer, test.Port))
	case SYN:
		return t.sendSYN(source, netip.AddrPortFrom(test.Peer, Port))
	}

	fd, err := openSocket(test.Peer, unix.SOCK_DGRAM)
	if err != nil {
		return err
	}

	// The kernel learns the path MTU from an ICMP message only while the socket exists.
	t.sockets = append(t.sockets, fd)

	if err := t.connect(fd, unix.IPPROTO_UDP, 0, netip.AddrPortFrom(test.Peer, Port)); err != nil {
		return err
	}

	pathMTU, err := forbidFragments(fd, test.Peer)
	if err != nil {
		return err
	}

	size := smallSize
	if kind == LargeUDP {
		size = max(min(test.MTU, pathMTU, maxIPLength), smallSize+1)
	}

	_, err = unix.Write(fd, datagram(kind, size, t.config.Token, test))

	return err
}

const maxIPLength = 1<<16 - 1

// datagram returns the UDP payload of an IP packet of the given size.
func datagram(kind Kinds, size int, token Token, test Test) []byte {
	headers := ipv6Header + udpHeader
	if test.Peer.Is4() {
		headers = ipv4Header + udpHeader
	}

	payload := make([]byte, size-headers)
	binary.BigEndian.PutUint32(payload, uint32(token))

	if kind == LargeUDP {
		binary.BigEndian.PutUint32(payload[len(payload)-tokenSize:], uint32(test.Trailer))
	}

	return payload
}

// sendSYN starts a handshake that cannot complete, because the socket discards all replies. No application therefore
// gets a connection, even if it listens on the port.
func (t *Tap) sendSYN(source uint16, peer netip.AddrPort) error {
	fd, err := openSocket(peer.Addr(), unix.SOCK_STREAM)
	if err != nil {
		return err
	}
	defer unix.Close(fd)

	if err := attachFilter(fd, []bpf.Instruction{reject}); err != nil {
		return err
	}
	if err := t.connect(fd, unix.IPPROTO_TCP, source, peer); !errors.Is(err, unix.EINPROGRESS) {
		return err
	}

	return nil
}

// connect connects a socket from the container's address to the peer.
func (t *Tap) connect(fd int, protocol byte, source uint16, peer netip.AddrPort) error {
	if err := unix.Bind(fd, socketAddress(t.config.Addr, int(source))); err != nil {
		return err
	}

	// A program could use an exemption for the port of an application to open a connection that the lists deny.
	if t.config.HasAllowTo && peer.Port() == Port {
		if err := t.exempt(fd, protocol, peer.Addr()); err != nil {
			return err
		}
	}

	return unix.Connect(fd, socketAddress(peer.Addr(), int(peer.Port())))
}

// exempt lets the flow of a bound socket pass the container's allow lists.
func (t *Tap) exempt(fd int, protocol byte, peer netip.Addr) error {
	bound, err := unix.Getsockname(fd)
	if err != nil {
		return err
	}

	var port int
	switch a := bound.(type) {
	case *unix.SockaddrInet4:
		port = a.Port
	case *unix.SockaddrInet6:
		port = a.Port
	}

	return conntrack.TrackFor(exemptionTime, protocol, netip.AddrPortFrom(t.config.Addr, uint16(port)), netip.AddrPortFrom(peer, Port))
}

// forbidFragments sets DF for a connected socket, and returns the path MTU that the container knows.
func forbidFragments(fd int, peer netip.Addr) (int, error) {
	level, discover, mtu := unix.IPPROTO_IPV6, unix.IPV6_MTU_DISCOVER, unix.IPV6_MTU
	if peer.Is4() {
		level, discover, mtu = unix.IPPROTO_IP, unix.IP_MTU_DISCOVER, unix.IP_MTU
	}

	if err := unix.SetsockoptInt(fd, level, discover, unix.IP_PMTUDISC_DO); err != nil { // IPv6 uses the same value.
		return 0, err
	}

	return unix.GetsockoptInt(fd, level, mtu)
}

// openSocket opens a socket in the address family of addr.
func openSocket(addr netip.Addr, kind int) (int, error) {
	family := unix.AF_INET6
	if addr.Is4() {
		family = unix.AF_INET
	}

	return unix.Socket(family, kind|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
}

func socketAddress(addr netip.Addr, port int) unix.Sockaddr {
	if addr.Is4() {
		return &unix.SockaddrInet4{Addr: addr.As4(), Port: port}
	}

	return &unix.SockaddrInet6{Addr: addr.As16(), Port: port}
}
