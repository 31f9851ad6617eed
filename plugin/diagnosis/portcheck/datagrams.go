package portcheck

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.org/x/net/bpf"
	"golang.org/x/net/ipv4"

	"github.com/isthmus-net/isthmus/internal/transport"
)

const (
	sendInterval = 50 * time.Millisecond
	udpHeader    = 8
)

// A token identifies the packets of one test.
type token [16]byte

// payload returns the content of a test packet. It is neither a valid probe, nor a valid VXLAN or WireGuard packet, so the
// owner of the port drops it.
func (t token) payload() []byte { return append([]byte(transport.ProbeMagic), t[:]...) }

// An exchange sends and receives the test packets of one host. It receives through a raw socket, which gets a copy of each
// UDP packet that has passed the host's firewall. The test therefore works whether or not a tunnel has bound the port, and
// never keeps a tunnel from binding it.
type exchange struct {
	payload []byte
	socket  net.PacketConn
	done    chan struct{}
	workers sync.WaitGroup
	arrived []uint16
}

// listen starts receiving test packets in the address family of peer.
func listen(t token, peer netip.Addr) (*exchange, error) {
	network := "ip6:17"
	if peer.Is4() {
		network = "ip4:17"
	}

	socket, err := net.ListenIP(network, nil)
	if err != nil {
		return nil, fmt.Errorf("listen for test packets: %w", err)
	}

	e := &exchange{payload: t.payload(), socket: socket, done: make(chan struct{})}
	if err := e.filter(peer.Is4()); err != nil {
		socket.Close()
		return nil, fmt.Errorf("filter test packets: %w", err)
	}

	e.workers.Go(e.receive)

	return e, nil
}

// filter keeps the traffic of busy tunnels from filling the socket's buffer.
func (e *exchange) filter(is4 bool) error {
	var skipIPHeader bpf.Instruction = bpf.LoadConstant{Dst: bpf.RegX} // IPv6 sockets omit that header.
	if is4 {
		skipIPHeader = bpf.LoadMemShift{}
	}

	program, err := bpf.Assemble([]bpf.Instruction{
		skipIPHeader,
		bpf.LoadIndirect{Off: udpHeader, Size: 4},
		bpf.JumpIf{Cond: bpf.JumpEqual, Val: binary.BigEndian.Uint32(e.payload), SkipFalse: 1},
		bpf.RetConstant{Val: 1 << 16},
		bpf.RetConstant{},
	})
	if err != nil {
		return err
	}

	return ipv4.NewPacketConn(e.socket).SetBPF(program) // The socket option is the same for both families.
}

func (e *exchange) receive() {
	packet := make([]byte, 128)

	for {
		n, _, err := e.socket.ReadFrom(packet)
		if err != nil {
			return
		}

		port := binary.BigEndian.Uint16(packet[2:])
		if bytes.HasSuffix(packet[:n], e.payload) && !slices.Contains(e.arrived, port) {
			e.arrived = append(e.arrived, port)
		}
	}
}

// send writes test packets to conn until the exchange finishes, and then closes conn.
func (e *exchange) send(conn net.Conn) {
	e.workers.Go(func() {
		defer conn.Close()

		for {
			_, _ = conn.Write(e.payload) // An unbound port causes ICMP errors, although the packets arrive.

			select {
			case <-e.done:
				return
			case <-time.After(sendInterval):
			}
		}
	})
}

// finish ends the exchange, and returns the ports at which test packets have arrived.
func (e *exchange) finish() []uint16 {
	close(e.done)
	e.socket.Close()
	e.workers.Wait()

	return e.arrived
}
