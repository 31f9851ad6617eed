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
	packetBuffer = 2 << 20 // socket receive buffer in bytes; a gossip burst is a few hundred packets

	// ownMagic is the prefix of all datagrams except the membership packets of wire version 1. Those packets have no
	// version field, and cannot be confused with the prefix, because their first byte is a small message type, a small
	// encryption version, or 244 for a label. The byte after the prefix identifies the kind of datagram, such as a
	// probe or a future version of membership packets.
	ownMagic = "\xf5is"
	// ProbeMagic is the prefix of the datagrams that are passed to the Prober.
	ProbeMagic = ownMagic + "p"
)

// Packet is one membership datagram. The receiver owns Data.
type Packet struct {
	Data []byte
	From netip.AddrPort
	Time time.Time // when the packet was received
}

// Packets returns the channel of received membership datagrams. If the channel is full, new datagrams are dropped. The
// channel is never closed.
func (t *Transport) Packets() <-chan Packet { return t.packets }

// WritePacket sends one datagram without encrypting or authenticating it. It returns the time at which the datagram was
// sent.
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

// receive reads datagrams until ctx is canceled. It answers probes, relays datagrams for other hosts, and delivers
// membership packets to Packets.
func (t *Transport) receive(ctx context.Context) error {
	buf := make([]byte, 64<<10)
	oob := make([]byte, 256)
	for {
		n, oobn, _, from, err := t.udp.ReadMsgUDPAddrPort(buf, oob)
		if err != nil {
			if t.waitToRetry(ctx, "cannot receive a packet", err) {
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
		case bytes.HasPrefix(buf[:n], []byte(relayMagic)):
			t.relayPacket(buf[:n])
			continue
		case t.keys.secret && t.relayWireGuard(buf[:n], from):
			continue
		case bytes.HasPrefix(buf[:n], []byte(ownMagic)):
			continue // a kind of datagram from a later version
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

// Prober handles the path probes that share the transport's port. It is implemented in plugin/diagnosis/paths/probe.
type Prober interface {
	// AnswerProbe returns the reply to a probe, or nil if there is none. It must not block or retain b.
	AnswerProbe(b []byte, from netip.AddrPort) []byte
}

// AnswerProbes registers p to handle all subsequent probes.
func (t *Transport) AnswerProbes(p Prober) { t.prober.Store(&p) }

// answerProbe sends the reply to a probe from the address that the probe was sent to.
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
		ifindex = 0 // let the routing table choose the interface
	}
	if err := t.udp.send(answer, own, ifindex, from); err != nil {
		t.log.WithField("peer", from).WithError(err).Debug("cannot answer an MTU probe")
	}
}

// WriteProbe sends one datagram unchanged and directly, never through a relay.
func (t *Transport) WriteProbe(b []byte, to netip.AddrPort) error {
	return t.udp.send(b, source(t.addr.Addr(), to.Addr()), 0, to)
}

// DialUDP opens a socket that sends from this host's address, for probes that need their own socket options. tune may
// be nil.
func (t *Transport) DialUDP(ctx context.Context, to netip.AddrPort, tune func(network, address string, c syscall.RawConn) error) (net.Conn, error) {
	return dial(ctx, "udp", t.addr.Addr(), to, tune)
}

// packetSocket is a UDP socket that can set the source address of each datagram.
type packetSocket struct {
	*net.UDPConn
	v6 bool // the socket is dual-stack AF_INET6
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
	// The kernel silently caps the size. A smaller buffer only drops more packets in a burst.
	if err := s.SetReadBuffer(packetBuffer); err != nil {
		conn.Close()
		return nil, err
	}
	return s, nil
}

// tune allows routers to fragment datagrams, and enables reporting of each datagram's destination address.
func (s *packetSocket) tune(fd int) error {
	err := unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_MTU_DISCOVER, unix.IP_PMTUDISC_DONT)
	if !s.v6 {
		return errors.Join(err, unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_PKTINFO, 1))
	}
	return errors.Join(err,
		unix.SetsockoptInt(fd, unix.IPPROTO_IPV6, unix.IPV6_MTU_DISCOVER, unix.IPV6_PMTUDISC_DONT),
		unix.SetsockoptInt(fd, unix.IPPROTO_IPV6, unix.IPV6_RECVPKTINFO, 1))
}

// send writes one datagram. It uses from as the source address if that is valid and still assigned to this host. A
// link-local source also requires ifindex.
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

// destination returns a datagram's destination address and incoming interface index from its control messages.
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
			return netip.AddrFrom4([4]byte(m.Data[4:])), int(binary.NativeEndian.Uint32(m.Data)) // struct in_pktinfo: index, local address, destination
		}
	}
	return netip.Addr{}, 0
}
