package twin

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"

	"golang.org/x/sys/unix"
)

// The UDP ports of the tunnels between hosts.
const (
	vxlanPort     = 8475
	wireGuardPort = 8476
)

// A Frame describes an IPv4 frame that a host sent for a pair of containers.
type Frame struct {
	Port    string // switch port at which the frame arrived
	VLAN    int    // 0 if the frame is untagged
	Headers string // the outer header fields that must be equal for twins

	Flow       string // addresses and ports of the containers; empty for fragments and encrypted packets
	SourcePort uint16 // outer UDP source port of a VXLAN packet
}

// Tap records the frames that hosts send to a switch while during runs. netns is the path of the switch's network
// namespace. Encrypted frames cannot be attributed to containers, so all of them are included if encrypted is true.
func (p Pair) Tap(netns string, encrypted bool, during func()) ([]Frame, error) {
	socket := -1
	defer func() { unix.Close(socket) }()

	ports := map[int]string{}
	if err := (End{Sandbox: netns}).in(func() error {
		links, err := net.Interfaces()
		if err != nil {
			return err
		}
		for _, l := range links {
			ports[l.Index] = l.Name
		}

		socket, err = openTap()
		return err
	}); err != nil {
		return nil, fmt.Errorf("tap the switch: %w", err)
	}

	during()

	stats, err := unix.GetsockoptTpacketStats(socket, unix.SOL_PACKET, unix.PACKET_STATISTICS)
	if err != nil {
		return nil, fmt.Errorf("tap the switch: %w", err)
	}
	if stats.Drops > 0 {
		return nil, fmt.Errorf("tap the switch: %d frames did not fit into the buffer", stats.Drops)
	}

	var frames []Frame
	data := make([]byte, 128)
	control := make([]byte, 64)
	for range stats.Packets {
		length, _, _, from, err := unix.Recvmsg(socket, data, control, unix.MSG_TRUNC)
		if err != nil {
			return nil, fmt.Errorf("tap the switch: %w", err)
		}

		var aux unix.TpacketAuxdata
		if _, err := binary.Decode(control[unix.CmsgLen(0):], binary.NativeEndian, &aux); err != nil {
			return nil, fmt.Errorf("tap the switch: %w", err)
		}

		frame, ours := p.describe(data, length, encrypted)
		frame.Port = ports[from.(*unix.SockaddrLinklayer).Ifindex]
		frame.VLAN = int(aux.Vlan_tci & 0xfff)
		frame.Headers += fmt.Sprint(", priority ", aux.Vlan_tci>>13)
		if ours && strings.HasPrefix(frame.Port, "host") {
			frames = append(frames, frame)
		}
	}
	return frames, nil
}

// openTap opens a packet socket that queues the incoming frames of all interfaces.
func openTap() (int, error) {
	socket, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return -1, err
	}

	allProtocols := binary.NativeEndian.Uint16([]byte{0, unix.ETH_P_ALL})
	return socket, errors.Join(
		unix.SetsockoptInt(socket, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, 64<<20),
		unix.SetsockoptInt(socket, unix.SOL_PACKET, unix.PACKET_AUXDATA, 1),
		unix.SetsockoptInt(socket, unix.SOL_PACKET, unix.PACKET_IGNORE_OUTGOING, 1),
		unix.Bind(socket, &unix.SockaddrLinklayer{Protocol: allProtocols}),
	)
}

// describe parses the start of a frame of the given length, and reports whether the frame belongs to the pair.
func (p Pair) describe(data []byte, length int, encrypted bool) (frame Frame, ours bool) {
	const ethernetHeader, tunnelHeaders, wireGuardData = 14, 50, 4

	if binary.BigEndian.Uint16(data[12:]) != unix.ETH_P_IP {
		return frame, false
	}

	outer := ipv4Packet(data[ethernetHeader:])
	frame.Headers = fmt.Sprintf("%s > %s, protocol %d, TTL %d, TOS %#x, flags %#x, %d trailing bytes",
		net.HardwareAddr(data[6:12]), net.HardwareAddr(data[:6]), outer.protocol(), outer[8], outer[1], outer[6]>>5,
		length-ethernetHeader-int(outer.word(2)))

	inner := outer
	switch {
	case outer.isUDPTo(wireGuardPort):
		return frame, encrypted && outer[28] == wireGuardData
	case outer.isUDPTo(vxlanPort):
		inner = outer[tunnelHeaders:]
		frame.SourcePort = outer.word(20)
		frame.Headers += fmt.Sprintf(", VXLAN %s > %s, flags %#x, UDP offset %d", outer.source(), outer.destination(), outer[28], outer.word(2)-outer.word(24))
	}

	if !inner.isFragment() {
		frame.Flow = fmt.Sprintf("protocol %d, %s:%d > %s:%d", inner.protocol(), inner.source(), inner.word(20), inner.destination(), inner.word(22))
	}
	fromPair := inner.source() == p.A.IP || inner.source() == p.B.IP
	return frame, fromPair && inner.protocol() != unix.IPPROTO_ICMP
}

// ipv4Packet is an IPv4 packet without options.
type ipv4Packet []byte

func (p ipv4Packet) word(offset int) uint16  { return binary.BigEndian.Uint16(p[offset:]) }
func (p ipv4Packet) protocol() byte          { return p[9] }
func (p ipv4Packet) source() netip.Addr      { return netip.AddrFrom4([4]byte(p[12:16])) }
func (p ipv4Packet) destination() netip.Addr { return netip.AddrFrom4([4]byte(p[16:20])) }
func (p ipv4Packet) isFragment() bool        { return p.word(6)&0x3fff != 0 }

func (p ipv4Packet) isUDPTo(port uint16) bool {
	return p.protocol() == unix.IPPROTO_UDP && !p.isFragment() && p.word(22) == port
}
