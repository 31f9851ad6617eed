package tap

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"time"

	"golang.org/x/net/bpf"
	"golang.org/x/sys/unix"
)

// maxQueued limits how many packets one call of read processes after its deadline, so that a flood cannot prolong a test.
const maxQueued = 1024

// auxdataSize is the size of struct tpacket_auxdata, which starts with the status of a packet.
const auxdataSize = 20

// capture is a packet socket that receives the incoming and outgoing packets of an interface.
type capture struct {
	file   *os.File
	buffer []byte
	status []byte // for the control message PACKET_AUXDATA
}

// openCapture opens a capture in the namespace of the calling thread. Index 0 selects all interfaces. Packets
// are truncated to size bytes.
func openCapture(index, size int, filter []bpf.Instruction) (*capture, error) {
	// The socket receives nothing until it is bound, which happens after the filter is in place.
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return nil, fmt.Errorf("open packet socket: %w", err)
	}

	err = errors.Join(attachFilter(fd, filter), unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_AUXDATA, 1))
	if err == nil {
		err = unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: networkOrder(unix.ETH_P_ALL), Ifindex: index})
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("open packet socket: %w", err), unix.Close(fd))
	}

	return &capture{file: os.NewFile(uintptr(fd), "capture"), buffer: make([]byte, size), status: make([]byte, unix.CmsgSpace(auxdataSize))}, nil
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
		n, _, _, from, err := unix.Recvmsg(fd, c.buffer, c.status, 0)
		if errors.Is(err, unix.EAGAIN) {
			return true
		}

		if link, ok := from.(*unix.SockaddrLinklayer); ok && err == nil {
			status := binary.NativeEndian.Uint32(c.status[unix.CmsgLen(0):])
			isTrusted := status&(unix.TP_STATUS_CSUMNOTREADY|unix.TP_STATUS_CSUM_VALID) != 0

			add(packet{data: c.buffer[:n], protocol: networkOrder(link.Protocol), kind: link.Pkttype, isTrusted: isTrusted}, link.Ifindex)
		}
	}

	return false
}

func (c *capture) close() { _ = c.file.Close() }
