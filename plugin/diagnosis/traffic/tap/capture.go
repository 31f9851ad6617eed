package tap

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"time"

	"golang.org/x/net/bpf"
	"golang.org/x/sys/unix"
)

// headersSize is how many bytes of a packet the observer needs.
const headersSize = 128

// maxQueued limits how many packets one call of read processes after its deadline, so that a flood cannot prolong a test.
const maxQueued = 1024

// capture is a packet socket that receives the incoming and outgoing packets of an interface.
type capture struct {
	file   *os.File
	buffer []byte
}

// openCapture opens a capture in the namespace of the calling thread. Index 0 selects all interfaces.
func openCapture(index int, filter []bpf.Instruction) (*capture, error) {
	// The socket receives nothing until it is bound, which happens after the filter is in place.
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return nil, fmt.Errorf("open packet socket: %w", err)
	}

	err = attachFilter(fd, filter)
	if err == nil {
		err = unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: networkOrder(unix.ETH_P_ALL), Ifindex: index})
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("open packet socket: %w", err), unix.Close(fd))
	}

	return &capture{file: os.NewFile(uintptr(fd), "capture"), buffer: make([]byte, headersSize)}, nil
}

// networkOrder converts between the byte orders of the host and of the network.
func networkOrder(n uint16) uint16 {
	return binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, n))
}

func attachFilter(fd int, filter []bpf.Instruction) error {
	raw, err := bpf.Assemble(filter)
	if err != nil {
		return err
	}

	program := make([]unix.SockFilter, len(raw))
	for i, r := range raw {
		program[i] = unix.SockFilter{Code: r.Op, Jt: r.Jt, Jf: r.Jf, K: r.K}
	}

	return unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &unix.SockFprog{Len: uint16(len(program)), Filter: &program[0]})
}

// read passes packets and the index of their interface to add, until isDone returns true or the deadline has passed. It
// also passes the packets that are queued by then, so an overloaded host misses nothing. It reports whether the capture
// was complete.
func (c *capture) read(deadline time.Time, add func(p packet, index int), isDone func() bool) (isComplete bool) {
	conn, err := c.file.SyscallConn()
	if err != nil {
		return false
	}

	_ = c.file.SetReadDeadline(deadline) // This fails only for a closed file, as do the next calls.
	_ = conn.Read(func(fd uintptr) bool { return !c.drain(int(fd), add) || isDone() })
	_ = conn.Control(func(fd uintptr) {
		isDrained := c.drain(int(fd), add)
		statistics, err := unix.GetsockoptTpacketStats(int(fd), unix.SOL_PACKET, unix.PACKET_STATISTICS)
		isComplete = isDrained && err == nil && statistics.Drops == 0
	})

	return isComplete
}

// drain passes the queued packets to add, and reports whether the queue is empty.
func (c *capture) drain(fd int, add func(p packet, index int)) bool {
	for range maxQueued {
		n, from, err := unix.Recvfrom(fd, c.buffer, 0)
		if errors.Is(err, unix.EAGAIN) {
			return true
		}

		if link, ok := from.(*unix.SockaddrLinklayer); ok && err == nil {
			add(packet{data: c.buffer[:n], protocol: networkOrder(link.Protocol), kind: link.Pkttype}, link.Ifindex)
		}
	}

	return false
}

func (c *capture) close() { _ = c.file.Close() }

var (
	acceptHeaders = bpf.RetConstant{Val: headersSize}
	reject        = bpf.RetConstant{}
)

// observerFilter returns a filter for the packets that an observer interprets.
func observerFilter(own netip.Addr) []bpf.Instruction {
	if own.Is6() {
		return []bpf.Instruction{
			bpf.LoadExtension{Num: bpf.ExtProto},
			bpf.JumpIf{Val: unix.ETH_P_IPV6, SkipFalse: 11},
			bpf.LoadAbsolute{Off: 6, Size: 1}, // next header
			bpf.JumpIf{Val: unix.IPPROTO_ICMPV6, SkipTrue: 4},
			bpf.JumpIf{Val: unix.IPPROTO_TCP, SkipTrue: 1},
			bpf.JumpIf{Val: unix.IPPROTO_UDP, SkipFalse: 7},
			bpf.LoadAbsolute{Off: ipv6Header + 2, Size: 2}, // destination port
			bpf.JumpIf{Val: Port, SkipTrue: 4, SkipFalse: 5},
			bpf.LoadAbsolute{Off: ipv6Header, Size: 1}, // ICMP type
			bpf.JumpIf{Val: icmpTooBig, SkipTrue: 2},
			bpf.JumpIf{Val: neighborSolicitation, SkipTrue: 1},
			bpf.JumpIf{Val: neighborAdvertisement, SkipFalse: 1},
			acceptHeaders,
			reject,
		}
	}

	addr := binary.BigEndian.Uint32(own.AsSlice())

	return []bpf.Instruction{
		bpf.LoadExtension{Num: bpf.ExtProto},
		bpf.JumpIf{Val: unix.ETH_P_ARP, SkipFalse: 4},
		bpf.LoadAbsolute{Off: 14, Size: 4}, // sender address
		bpf.JumpIf{Val: addr, SkipTrue: 12},
		bpf.LoadAbsolute{Off: 24, Size: 4}, // target address
		bpf.JumpIf{Val: addr, SkipTrue: 10, SkipFalse: 11},
		bpf.JumpIf{Val: unix.ETH_P_IP, SkipFalse: 10},
		bpf.LoadMemShift{},                // header length
		bpf.LoadAbsolute{Off: 9, Size: 1}, // protocol
		bpf.JumpIf{Val: unix.IPPROTO_ICMP, SkipTrue: 4},
		bpf.JumpIf{Val: unix.IPPROTO_TCP, SkipTrue: 1},
		bpf.JumpIf{Val: unix.IPPROTO_UDP, SkipFalse: 5},
		bpf.LoadIndirect{Off: 2, Size: 2}, // destination port
		bpf.JumpIf{Val: Port, SkipTrue: 2, SkipFalse: 3},
		bpf.LoadIndirect{Off: 0, Size: 2}, // ICMP type and code
		bpf.JumpIf{Val: icmpUnreachable<<8 | icmpNeedsFragments, SkipFalse: 1},
		acceptHeaders,
		reject,
	}
}

// TrailerFilter returns a filter for the packets that end with a token. Tunnels add headers but no trailer, so the
// filter also matches encapsulated packets.
func TrailerFilter(token Token) []bpf.Instruction {
	return []bpf.Instruction{
		bpf.LoadExtension{Num: bpf.ExtLen},
		bpf.ALUOpConstant{Op: bpf.ALUOpSub, Val: tokenSize},
		bpf.TAX{},
		bpf.LoadIndirect{Size: tokenSize},
		bpf.JumpIf{Val: uint32(token), SkipFalse: 1},
		acceptHeaders,
		reject,
	}
}
