package tap

import (
	"encoding/binary"
	"net/netip"
	"slices"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/lan/frame"
)

var (
	own     = netip.MustParseAddr("10.0.0.1")
	peer    = netip.MustParseAddr("10.0.0.2")
	another = netip.MustParseAddr("10.0.0.3")
)

const token = 7

func newObserver() *observer { return &observer{own: own, peer: peer, nextHop: peer, token: token} }

// testPacket returns a datagram with a token, or a SYN from any port.
func testPacket(kind uint8, protocol byte, from, to netip.Addr, token Token) packet {
	p := ipv4Packet(kind, protocol, netip.AddrPortFrom(from, 40000), netip.AddrPortFrom(to, Port))
	binary.BigEndian.PutUint32(p.data[ipv4Header+udpHeader:], uint32(token))
	p.data[ipv4Header+tcpFlags] = flagSYN

	return p
}

func segment(kind uint8, flags byte, from, to netip.AddrPort) packet {
	p := ipv4Packet(kind, unix.IPPROTO_TCP, from, to)
	p.data[ipv4Header+tcpFlags] = flags

	return p
}

func ipv4Packet(kind uint8, protocol byte, from, to netip.AddrPort) packet {
	b := make([]byte, smallSize)
	b[0], b[3], b[9] = 0x45, smallSize, protocol
	copy(b[12:], from.Addr().AsSlice())
	copy(b[16:], to.Addr().AsSlice())
	binary.BigEndian.PutUint16(b[10:], frame.Checksum(b[:ipv4Header]))
	binary.BigEndian.PutUint16(b[ipv4Header:], from.Port())
	binary.BigEndian.PutUint16(b[ipv4Header+2:], to.Port())

	return packet{data: b, protocol: unix.ETH_P_IP, kind: kind, isTrusted: true}
}

// damaged returns a packet with a changed byte, whose checksums the kernel verifies.
func damaged(p packet, offset int) packet {
	p.data[offset]++
	p.isTrusted = false

	return p
}

func arp(kind uint8, operation byte, from, to netip.Addr) packet {
	mac := make([]byte, 6)
	return packet{data: slices.Concat(mac, []byte{0, operation}, mac, from.AsSlice(), mac, to.AsSlice()), protocol: unix.ETH_P_ARP, kind: kind}
}

func TestObserver(t *testing.T) {
	const in, out, tcp, udp = unix.PACKET_HOST, unix.PACKET_OUTGOING, unix.IPPROTO_TCP, unix.IPPROTO_UDP
	const checksum, ttl = ipv4Header + 6, 8

	at := netip.AddrPortFrom
	source := Token(token).portBlock() + 1

	for name, c := range map[string]struct {
		packets []packet
		want    Observation
	}{
		"both directions":   {[]packet{testPacket(out, udp, own, peer, token), testPacket(in, tcp, peer, own, 0)}, Observation{Sent: SmallUDP, Arrived: SYN, Ignored: SYN}},
		"another test":      {[]packet{testPacket(in, udp, another, own, token+1), testPacket(in, tcp, another, own, 0)}, Observation{}},
		"translated source": {[]packet{testPacket(in, tcp, another, own, 0), testPacket(in, udp, another, own, token)}, Observation{Arrived: SYN | SmallUDP, Ignored: SYN | SmallUDP}},
		"wrong checksum":    {[]packet{damaged(testPacket(in, udp, peer, own, token), checksum)}, Observation{Corrupt: SmallUDP}},
		"no checksum":       {[]packet{damaged(testPacket(in, udp, peer, own, token), smallSize-1)}, Observation{Arrived: SmallUDP, Ignored: SmallUDP}},
		"wrong header":      {[]packet{damaged(testPacket(in, udp, peer, own, token), ttl)}, Observation{Corrupt: SmallUDP}},
		"handshake": {
			[]packet{segment(out, flagSYN, at(own, source), at(peer, 80)), segment(in, flagSYN|flagACK, at(peer, 80), at(own, source))},
			Observation{Sent: Handshake, Connected: true},
		},
		"accepted handshake": {
			[]packet{segment(in, flagSYN, at(peer, source), at(own, 80)), segment(out, flagSYN|flagACK, at(own, 80), at(peer, source))},
			Observation{Arrived: Handshake, Accepted: true},
		},
		"rejected SYN": {
			[]packet{segment(in, flagSYN, at(peer, source), at(own, Port)), segment(out, flagRST|flagACK, at(own, Port), at(peer, source))},
			Observation{Arrived: SYN},
		},
		"reset":              {[]packet{segment(in, flagRST|flagACK, at(peer, 80), at(own, source))}, Observation{}},
		"application":        {[]packet{segment(in, flagSYN, at(peer, 40000), at(own, 80))}, Observation{}},
		"redirected":         {[]packet{testPacket(out, udp, own, another, token)}, Observation{}},
		"wrong MAC address":  {[]packet{testPacket(unix.PACKET_OTHERHOST, udp, peer, own, token)}, Observation{}},
		"no answer":          {[]packet{arp(out, 1, own, peer), arp(in, 2, another, own)}, Observation{Unresolved: true}},
		"answer is dropped":  {[]packet{arp(out, 1, own, peer), arp(in, 2, peer, own)}, Observation{}},
		"another neighbor":   {[]packet{arp(out, 1, own, another)}, Observation{}},
		"request is ignored": {[]packet{arp(in, 1, peer, own)}, Observation{Unreliable: true}},
		"request answered":   {[]packet{arp(in, 1, peer, own), arp(out, 2, own, peer)}, Observation{}},
	} {
		o := newObserver()
		for _, p := range c.packets {
			o.add(p)
		}

		if got := o.observation(); got != c.want {
			t.Errorf("%s: got %+v, want %+v", name, got, c.want)
		}
	}
}

// FuzzObserver checks that no incoming packet crashes the observer, or counts as sent.
func FuzzObserver(f *testing.F) {
	f.Add(testPacket(0, unix.IPPROTO_UDP, peer, own, token).data)
	f.Add(arp(0, 1, peer, own).data)

	f.Fuzz(func(t *testing.T, data []byte) {
		o := newObserver()
		for _, protocol := range []uint16{unix.ETH_P_IP, unix.ETH_P_IPV6, unix.ETH_P_ARP} {
			o.add(packet{data: data, protocol: protocol})
		}

		if got := o.observation(); got.Sent != 0 || got.Unresolved {
			t.Errorf("got %+v", got)
		}
	})
}
