package tap

import (
	"encoding/binary"
	"net/netip"
	"slices"
	"testing"

	"golang.org/x/sys/unix"
)

var (
	own     = netip.MustParseAddr("10.0.0.1")
	peer    = netip.MustParseAddr("10.0.0.2")
	another = netip.MustParseAddr("10.0.0.3")
)

const token = 7

func newObserver() *observer { return &observer{own: own, peer: peer, nextHop: peer, token: token} }

func testPacket(kind uint8, protocol byte, from, to netip.Addr, token Token) packet {
	b := make([]byte, smallSize)
	b[0], b[3], b[9] = 0x45, smallSize, protocol
	copy(b[12:], from.AsSlice())
	copy(b[16:], to.AsSlice())
	binary.BigEndian.PutUint16(b[ipv4Header+2:], Port)
	binary.BigEndian.PutUint32(b[ipv4Header+udpHeader:], uint32(token))

	return packet{data: b, protocol: unix.ETH_P_IP, kind: kind}
}

func arp(kind uint8, operation byte, from, to netip.Addr) packet {
	mac := make([]byte, 6)
	return packet{data: slices.Concat(mac, []byte{0, operation}, mac, from.AsSlice(), mac, to.AsSlice()), protocol: unix.ETH_P_ARP, kind: kind}
}

func TestObserver(t *testing.T) {
	const in, out, tcp, udp = unix.PACKET_HOST, unix.PACKET_OUTGOING, unix.IPPROTO_TCP, unix.IPPROTO_UDP

	for name, c := range map[string]struct {
		packets []packet
		want    Observation
	}{
		"both directions":    {[]packet{testPacket(out, udp, own, peer, token), testPacket(in, tcp, peer, own, 0)}, Observation{Sent: SmallUDP, Arrived: SYN}},
		"another test":       {[]packet{testPacket(in, udp, another, own, token+1), testPacket(in, tcp, another, own, 0)}, Observation{}},
		"translated source":  {[]packet{testPacket(in, tcp, another, own, 0), testPacket(in, udp, another, own, token)}, Observation{Arrived: SYN | SmallUDP}},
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
