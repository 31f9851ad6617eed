package portcheck

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"net/netip"
	"slices"
	"time"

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
	fd        int
	payload   []byte
	transport *transport.Transport
}

// OpenSocket starts to receive the datagrams with a payload, in the address family of peer.
func OpenSocket(t *transport.Transport, peer netip.Addr, payload []byte) (Socket, error) {
	family := unix.AF_INET6
	if peer.Is4() {
		family = unix.AF_INET
	}

	fd, err := unix.Socket(family, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, unix.IPPROTO_UDP)
	if err != nil {
		return nil, fmt.Errorf("listen for test packets: %w", err)
	}

	s := rawSocket{fd: fd, payload: payload, transport: t}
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

// Send uses a new random source port for each datagram, although WireGuard sends from the port on which it listens. From
// that port, a datagram would pass a stateful firewall as a reply, but only while the other host has sent recently. A
// tunnel needs an open port, because either host can send first. The random port also leaves WireGuard's NAT mapping alone.
//
// Send ignores errors, because a datagram without a route, or one that the local firewall refuses, is lost.
func (s rawSocket) Send(ctx context.Context, to netip.Addr, ports ...uint16) {
	for _, port := range ports {
		if conn, err := s.transport.DialUDP(ctx, netip.AddrPortFrom(to, port), nil); err == nil {
			_, _ = conn.Write(s.payload)
			conn.Close()
		}
	}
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
