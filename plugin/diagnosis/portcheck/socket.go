package portcheck

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/net/ipv6"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

const (
	udpHeader    = 8
	pollInterval = 10 * time.Millisecond
)

// A Socket sends and receives the datagrams of one test.
type Socket interface {
	// Send sends one datagram for each element of ports.
	Send(ctx context.Context, to netip.Addr, ports ...uint16)
	// Receive returns the ports of the datagrams that have arrived since the previous call.
	Receive() []uint16
	Close()
}

// rawSocket gets a copy of each UDP packet that has passed the host's firewall. A test therefore works whether or not a
// tunnel has bound the port, and never keeps a tunnel from binding it.
type rawSocket struct {
	fd            int
	payload       []byte
	wireGuardPort uint16
	transport     *transport.Transport
}

// OpenSocket starts to receive the datagrams with a payload, in the address family of peer.
func OpenSocket(t *transport.Transport, peer netip.Addr, payload []byte, wireGuardPort uint16) (Socket, error) {
	family := unix.AF_INET6
	if peer.Is4() {
		family = unix.AF_INET
	}

	fd, err := unix.Socket(family, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, unix.IPPROTO_UDP)
	if err != nil {
		return nil, fmt.Errorf("listen for test packets: %w", err)
	}

	s := rawSocket{fd: fd, payload: payload, wireGuardPort: wireGuardPort, transport: t}
	if err := s.filter(); err != nil {
		s.Close()
		return nil, fmt.Errorf("filter test packets: %w", err)
	}

	s.Receive() // This discards the packets that arrived before the filter was attached.

	return s, nil
}

// filter keeps the traffic of busy tunnels from filling the socket's buffer. It compares the last four bytes.
func (s rawSocket) filter() error {
	program := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_LEN},
		{Code: unix.BPF_ALU | unix.BPF_SUB, K: 4},
		{Code: unix.BPF_MISC | unix.BPF_TAX},
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_IND},
		{Code: unix.BPF_JMP | unix.BPF_JEQ, K: binary.BigEndian.Uint32(s.payload[len(s.payload)-4:]), Jf: 1},
		{Code: unix.BPF_RET, K: 1 << 16},
		{Code: unix.BPF_RET},
	}

	return unix.SetsockoptSockFprog(s.fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &unix.SockFprog{Len: uint16(len(program)), Filter: &program[0]})
}

// Send uses the source ports of the tunnels, so that a stateful firewall treats the datagrams like their packets. VXLAN
// sends from random ports. WireGuard sends from the port on which it listens, so the packets of one host pass as replies.
//
// Send ignores errors, because a datagram without a route, or one that the local firewall refuses, is lost.
func (s rawSocket) Send(ctx context.Context, to netip.Addr, ports ...uint16) {
	for _, port := range ports {
		conn, err := s.transport.DialUDP(ctx, netip.AddrPortFrom(to, port), nil)
		if err != nil {
			continue
		}

		if port == s.wireGuardPort {
			s.sendFromPort(conn.LocalAddr().(*net.UDPAddr).IP, to, port)
		} else {
			_, _ = conn.Write(s.payload)
		}

		conn.Close()
	}
}

// sendFromPort sends a datagram from a port to the same port. It does not bind the port, which a tunnel may need.
func (s rawSocket) sendFromPort(from net.IP, to netip.Addr, port uint16) {
	const checksumOffset = 6

	conn, err := net.DialIP("ip:17", &net.IPAddr{IP: from}, &net.IPAddr{IP: to.AsSlice()})
	if err != nil {
		return
	}
	defer conn.Close()

	if to.Is6() { // IPv4 allows a UDP checksum of zero.
		_ = ipv6.NewPacketConn(conn).SetChecksum(true, checksumOffset)
	}

	header, _ := binary.Append(nil, binary.BigEndian, [4]uint16{port, port, uint16(udpHeader + len(s.payload))})
	_, _ = conn.Write(append(header, s.payload...))
}

func (s rawSocket) Receive() (ports []uint16) {
	packet := make([]byte, 128)

	for {
		n, err := unix.Read(s.fd, packet)
		if err != nil {
			return ports
		}

		// The UDP header is located from the end, because only an IPv4 socket also receives the IP header.
		if headers, ok := bytes.CutSuffix(packet[:n], s.payload); ok && len(headers) >= udpHeader {
			ports = append(ports, binary.BigEndian.Uint16(headers[len(headers)-udpHeader+2:]))
		}
	}
}

func (s rawSocket) Close() { _ = unix.Close(s.fd) }

// arrives reports whether a datagram arrives at a port in time. It also reads after the deadline, which an overloaded host
// can miss.
func arrives(ctx context.Context, s Socket, port uint16, wait time.Duration) bool {
	for deadline := time.Now().Add(wait); ; {
		isLast := time.Now().After(deadline) || !notify.Wait(ctx, nil, pollInterval)
		if hasArrived := slices.Contains(s.Receive(), port); hasArrived || isLast {
			return hasArrived
		}
	}
}
