package transport

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

const (
	packetQueue  = 1024
	packetBuffer = 2 << 20 // of the kernel, bytes; a burst of gossip is some hundred packets

	// ownMagic begins all datagrams but the membership packets of wire version 1, which
	// carry no version: their first byte is a message type or an encryption version, both
	// small, or 244 for a label. The next byte is the kind: of a probe, or the version of a
	// membership packet, once there is another one.
	ownMagic = "\xf5is"
	// ProbeMagic begins those that are for the Prober.
	ProbeMagic = ownMagic + "p"
)

// Packet is one membership datagram. Its receiver owns Data.
type Packet struct {
	Data []byte
	From netip.AddrPort
	Time time.Time // of reception
}

// Packets returns the membership datagrams that arrived. When nobody reads,
// new ones are dropped. The channel is never closed.
func (t *Transport) Packets() <-chan Packet { return t.packets }

// WritePacket sends one datagram as it is, neither encrypted nor
// authenticated. It returns the time of sending.
func (t *Transport) WritePacket(b []byte, to netip.AddrPort) (time.Time, error) {
	var err error
	if cluster.Relayed(to.Addr()) {
		err = t.writeRelayed(b, to.Addr())
	} else {
		err = t.udp.send(b, source(t.addr.Addr(), to.Addr()), 0, to)
	}
	if err != nil {
		return time.Time{}, fmt.Errorf("send packet to %s: %w", to, err)
	}
	t.meter.sent.Add(uint64(len(b)))
	return time.Now(), nil
}

// receive answers probes, and passes all other datagrams to Packets, until ctx
// ends.
func (t *Transport) receive(ctx context.Context) error {
	buf := make([]byte, 64<<10)
	oob := make([]byte, 256)
	for {
		n, oobn, _, from, err := t.udp.ReadMsgUDPAddrPort(buf, oob)
		if err != nil {
			if t.pause(ctx, "cannot receive a packet", err) {
				continue
			}
			if ctx.Err() != nil {
				return nil
			}
			return err
		}
		now, from := time.Now(), unmap(from)
		switch {
		case bytes.HasPrefix(buf[:n], []byte(ProbeMagic)):
			t.answerProbe(buf[:n], oob[:oobn], from)
			continue
		case bytes.HasPrefix(buf[:n], []byte(passedMagic)):
			t.passPacket(buf[:n])
			continue
		case t.keys.secret && t.passWireGuard(buf[:n], from):
			continue
		case bytes.HasPrefix(buf[:n], []byte(ownMagic)):
			continue // of a later version
		}
		t.deliver(Packet{Data: bytes.Clone(buf[:n]), From: from, Time: now})
	}
}

// deliver passes a membership packet to Packets.
func (t *Transport) deliver(p Packet) {
	t.meter.received.Add(uint64(len(p.Data)))
	select {
	case t.packets <- p:
	default:
		t.dropped.Add(1)
	}
}

// Prober measures paths by datagrams that share the port of the transport (plugin/paths/probe).
type Prober interface {
	// AnswerProbe returns nil for one that gets no answer. It must not block, nor keep b.
	AnswerProbe(b []byte, from netip.AddrPort) []byte
}

// AnswerProbes gives all probes to p from now on.
func (t *Transport) AnswerProbes(p Prober) { t.prober.Store(&p) }

// answerProbe answers from the address that the probe was sent to.
func (t *Transport) answerProbe(b, oob []byte, from netip.AddrPort) {
	p := t.prober.Load()
	if p == nil {
		return
	}
	answer := (*p).AnswerProbe(b, from)
	if answer == nil {
		return
	}
	own, ifindex := t.udp.destination(oob)
	if !own.IsLinkLocalUnicast() {
		ifindex = 0 // the way back is the routes' choice
	}
	if err := t.udp.send(answer, own, ifindex, from); err != nil {
		t.log.WithField("peer", from).WithError(err).Debug("cannot answer an MTU probe")
	}
}

// WriteProbe sends one datagram as it is, by no relay.
func (t *Transport) WriteProbe(b []byte, to netip.AddrPort) error {
	return t.udp.send(b, source(t.addr.Addr(), to.Addr()), 0, to)
}

// DialUDP opens a socket that sends from this host's address, for probes that need options of their own. tune may be nil.
func (t *Transport) DialUDP(ctx context.Context, to netip.AddrPort, tune func(network, address string, c syscall.RawConn) error) (net.Conn, error) {
	return dial(ctx, "udp", t.addr.Addr(), to, tune)
}

// packetSocket is a UDP socket that can choose the source of each datagram.
type packetSocket struct {
	*net.UDPConn
	v6 bool // AF_INET6, for both families
}

func listenUDP(addr string) (*packetSocket, error) {
	s := &packetSocket{}
	lc := net.ListenConfig{Control: func(network, _ string, c syscall.RawConn) error {
		s.v6 = strings.HasSuffix(network, "6")
		return control(c, s.tune)
	}}
	conn, err := lc.ListenPacket(context.Background(), "udp", addr)
	if err != nil {
		return nil, err
	}
	s.UDPConn = conn.(*net.UDPConn)
	// The kernel caps it without an error; less only drops more in a burst.
	if err := s.SetReadBuffer(packetBuffer); err != nil {
		conn.Close()
		return nil, err
	}
	return s, nil
}

// tune lets routers fragment datagrams, and asks for the address that each was
// sent to.
func (s *packetSocket) tune(fd int) error {
	err := unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_MTU_DISCOVER, unix.IP_PMTUDISC_DONT)
	if !s.v6 {
		return errors.Join(err, unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_PKTINFO, 1))
	}
	return errors.Join(err,
		unix.SetsockoptInt(fd, unix.IPPROTO_IPV6, unix.IPV6_MTU_DISCOVER, unix.IPV6_PMTUDISC_DONT),
		unix.SetsockoptInt(fd, unix.IPPROTO_IPV6, unix.IPV6_RECVPKTINFO, 1))
}

// send writes one datagram, from an address of this host when that is valid
// and still its own. A link-local source needs its interface.
func (s *packetSocket) send(b []byte, from netip.Addr, ifindex int, to netip.AddrPort) error {
	to = unmap(to)
	if from.IsValid() {
		_, _, err := s.WriteMsgUDPAddrPort(b, s.pktinfo(from, ifindex), to)
		if err == nil || !sourceGone(err) {
			return err
		}
	}
	_, err := s.WriteToUDPAddrPort(b, to)
	return err
}

func (s *packetSocket) pktinfo(from netip.Addr, ifindex int) []byte {
	if s.v6 {
		return unix.PktInfo6(&unix.Inet6Pktinfo{Addr: from.As16(), Ifindex: uint32(ifindex)})
	}
	return unix.PktInfo4(&unix.Inet4Pktinfo{Spec_dst: from.As4(), Ifindex: int32(ifindex)})
}

// destination reads the address that a datagram was sent to, and the interface
// that it came by.
func (s *packetSocket) destination(oob []byte) (netip.Addr, int) {
	messages, err := unix.ParseSocketControlMessage(oob)
	if err != nil {
		return netip.Addr{}, 0
	}
	for _, m := range messages {
		if s.v6 {
			if m.Header.Level == unix.IPPROTO_IPV6 && m.Header.Type == unix.IPV6_PKTINFO && len(m.Data) >= unix.SizeofInet6Pktinfo {
				return netip.AddrFrom16([16]byte(m.Data)).Unmap(), int(binary.NativeEndian.Uint32(m.Data[16:]))
			}
		} else if m.Header.Level == unix.IPPROTO_IP && m.Header.Type == unix.IP_PKTINFO && len(m.Data) >= unix.SizeofInet4Pktinfo {
			return netip.AddrFrom4([4]byte(m.Data[4:])), int(binary.NativeEndian.Uint32(m.Data)) // index, local address, destination
		}
	}
	return netip.Addr{}, 0
}
