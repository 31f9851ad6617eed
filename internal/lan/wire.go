package lan

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"time"

	"golang.org/x/net/bpf"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/netif"
)

// Wire sends and receives complete Ethernet frames, without VLAN tag or frame check sequence, on one interface. It is
// not safe for concurrent use.
type Wire interface {
	// MAC returns the MAC address of the interface.
	MAC() cluster.MAC
	// Has reports whether the address is assigned to any interface of this host.
	Has(netip.Addr) bool
	Send(frame []byte) error
	// Receive waits for the next frame, which is valid until the next call. It returns ctx.Err() if ctx is done first.
	Receive(ctx context.Context) ([]byte, error)
	Close() error
}

// Socket implements Wire with a packet socket; see packet(7). It requires CAP_NET_RAW.
type Socket struct {
	name   string
	mac    cluster.MAC
	own    []netip.Addr
	file   *os.File
	buffer []byte
}

// Open opens a packet socket on an interface in the network namespace of the calling thread. The socket receives the
// incoming frames that filter accepts, or all incoming frames if filter is nil. The interface is also configured to
// accept frames for the multicast or unicast addresses in extraMACs.
func Open(ifname string, filter []bpf.Instruction, extraMACs ...cluster.MAC) (*Socket, error) {
	s := &Socket{name: ifname, buffer: make([]byte, 65536)}
	if err := s.open(filter, extraMACs); err != nil {
		return nil, fmt.Errorf("listen on %s: %w", ifname, err)
	}
	return s, nil
}

func (s *Socket) open(filter []bpf.Instruction, extraMACs []cluster.MAC) (err error) {
	dev, err := netif.ByName(s.name)
	if err != nil {
		return err
	}
	if len(dev.HardwareAddr) != 6 {
		return errors.New("not an Ethernet interface")
	}
	s.mac = cluster.MAC(dev.HardwareAddr)
	if s.own, err = ownAddresses(); err != nil {
		return err
	}
	if filter == nil {
		filter = []bpf.Instruction{bpf.RetConstant{Val: 1 << 16}}
	}
	raw, err := bpf.Assemble(slices.Concat(inboundFilter, filter))
	if err != nil {
		return err
	}
	// With protocol 0, the socket receives nothing until the filter is attached and Bind sets a protocol.
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			unix.Close(fd)
		}
	}()
	program := make([]unix.SockFilter, len(raw))
	for i, r := range raw {
		program[i] = unix.SockFilter{Code: r.Op, Jt: r.Jt, Jf: r.Jf, K: r.K}
	}
	if err := unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &unix.SockFprog{Len: uint16(len(program)), Filter: &program[0]}); err != nil {
		return fmt.Errorf("attach socket filter: %w", err)
	}
	all := binary.BigEndian.Uint16(binary.NativeEndian.AppendUint16(nil, unix.ETH_P_ALL))
	if err := unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: all, Ifindex: dev.Index}); err != nil {
		return err
	}
	for _, mac := range extraMACs {
		m := unix.PacketMreq{Ifindex: int32(dev.Index), Type: unix.PACKET_MR_UNICAST, Alen: 6}
		if mac[0]&1 != 0 {
			m.Type = unix.PACKET_MR_MULTICAST
		}
		copy(m.Address[:], mac[:])
		if err := unix.SetsockoptPacketMreq(fd, unix.SOL_PACKET, unix.PACKET_ADD_MEMBERSHIP, &m); err != nil {
			return fmt.Errorf("accept frames for %s: %w", mac, err)
		}
	}
	s.file = os.NewFile(uintptr(fd), "packet socket on "+s.name)
	return nil
}

// inboundFilter drops outgoing frames and the frames of VLANs on top of the interface, and passes all other frames to
// the caller's filter. VLAN 0 is not dropped, because such a tag carries only a priority (IEEE 802.1Q) and the kernel
// also treats the frame as untagged.
var inboundFilter = []bpf.Instruction{
	bpf.LoadExtension{Num: bpf.ExtVLANTagPresent},
	bpf.JumpIf{Cond: bpf.JumpEqual, Val: 0, SkipTrue: 3},
	bpf.LoadExtension{Num: bpf.ExtVLANTag},
	bpf.JumpIf{Cond: bpf.JumpBitsNotSet, Val: 0x0fff, SkipTrue: 1},
	bpf.RetConstant{Val: 0},
	bpf.LoadExtension{Num: bpf.ExtType},
	bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: unix.PACKET_OUTGOING, SkipTrue: 1},
	bpf.RetConstant{Val: 0},
}

func ownAddresses() ([]netip.Addr, error) {
	list, err := net.InterfaceAddrs()
	if err != nil {
		return nil, err
	}
	var out []netip.Addr
	for _, a := range list {
		if p, err := netip.ParsePrefix(a.String()); err == nil {
			out = append(out, p.Addr().Unmap())
		}
	}
	return out, nil
}

// MAC implements Wire.
func (s *Socket) MAC() cluster.MAC { return s.mac }

// Has implements Wire. It uses the addresses that the host had when the socket was opened.
func (s *Socket) Has(a netip.Addr) bool { return slices.Contains(s.own, a) }

// Send implements Wire.
func (s *Socket) Send(frame []byte) error {
	if _, err := s.file.Write(frame); err != nil {
		return fmt.Errorf("send on %s: %w", s.name, unwrapPathError(err))
	}
	return nil
}

// Receive implements Wire.
func (s *Socket) Receive(ctx context.Context) ([]byte, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	_ = s.file.SetReadDeadline(time.Time{})
	ended := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		_ = s.file.SetReadDeadline(time.Unix(1, 0))
		close(ended)
	})
	n, err := s.file.Read(s.buffer)
	if !stop() {
		<-ended
	}
	switch {
	case err == nil:
		return s.buffer[:n], nil
	case ctx.Err() != nil:
		return nil, ctx.Err()
	}
	return nil, fmt.Errorf("receive on %s: %w", s.name, unwrapPathError(err))
}

// Close implements Wire.
func (s *Socket) Close() error { return s.file.Close() }

// unwrapPathError strips the operation and file name that package os adds to an error, because the caller provides
// better context.
func unwrapPathError(err error) error {
	if path := (*os.PathError)(nil); errors.As(err, &path) {
		return path.Err
	}
	return err
}
