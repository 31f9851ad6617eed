//go:build kernel

package linux_test

import (
	"encoding/binary"
	"slices"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// Only the host reaches published ports at its loopback addresses, even if others send such packets to its MAC address.
func TestLinuxLoopbackPorts(t *testing.T) {
	t.Parallel()

	eachSite(t, func(t *testing.T, s *site) {
		s.one.whoami("one", 80)
		s.want.Put(publish("tcp", "127.0.0.1:8080", "10.1.0.2:80"), publish("udp", "127.0.0.2:8080", "10.1.0.2:80"))
		apply(t, s.k, s.want)

		s.expectReply("tcp", "127.0.0.1:8080", "one 10.1.0.1")
		s.expectReply("udp", "127.0.0.2:8080", "one 10.1.0.1")

		for client, host := range map[*space]string{s.external: "192.0.2.1", s.two: "10.2.0.1", s.thirdParty: "172.17.0.1"} {
			client.sh("ip -4 addr flush dev lo; echo 1 >/proc/sys/net/ipv4/conf/eth0/route_localnet; ip route add 127.0.0.0/8 via %s", host)

			client.expectNoReply("tcp", "127.0.0.1:8080")
			client.expectNoReply("udp", "127.0.0.2:8080")
		}
	})
}

func TestLinuxOnlyPublished(t *testing.T) {
	t.Parallel()

	eachSite(t, func(t *testing.T, s *site) {
		s.one.whoami("one", 80)
		s.two.whoami("two", 80)
		s.external.whoami("external", 80)

		s.want.Put(
			kernel.Guard{Rule: kernel.OnlyPublished, Subnet: prefix("10.1.0.0/16")},
			kernel.Guard{Rule: kernel.OnlyPublished, Subnet: prefix("fd01::/64")},
			kernel.Passage{A: 1, B: 2, Untracked: true},
			publish("tcp", "0.0.0.0:8080", "10.1.0.2:80"),
			publish("tcp", "[::]:8080", "[fd01::2]:80"),
		)
		apply(t, s.k, s.want)

		s.external.expectReply("tcp", "192.0.2.1:8080", "one 192.0.2.2")
		s.external.expectReply("tcp", "[2001:db8::1]:8080", "one 2001:db8::2")
		s.external.expectReply("tcp", "10.2.0.2:80", "two 192.0.2.2")
		s.one.expectReply("udp", "192.0.2.2:80", "external 192.0.2.1")
		s.sibling.expectReply("tcp", "10.1.0.2:80", "one 10.1.0.3")
		s.two.expectReply("tcp", "[fd01::2]:80", "one fd02::2")
		s.expectReply("tcp", "10.1.0.2:80", "one 10.1.0.1")

		for _, protocol := range []string{"tcp", "udp"} {
			s.external.expectNoReply(protocol, "10.1.0.2:80")
			s.external.expectNoReply(protocol, "[fd01::2]:80")
		}

		// A container of a routed network on another host sends through the uplink, which is impossible in an overlay.
		s.sh("ip route add 10.1.9.9 via 192.0.2.2")
		s.external.sh("ip addr add 10.1.9.9/32 dev lo; ip route add 10.1.0.2 via 192.0.2.1 src 10.1.9.9")
		s.one.sh("ip route add 10.1.9.9 via 10.1.0.1")
		s.external.expectReply("tcp", "10.1.0.2:80", "one 10.1.9.9")

		s.want.Put(kernel.Pool{Prefix: prefix("10.1.0.0/16"), Network: 1, NAT: true, Bridge: "is-b1"})
		apply(t, s.k, s.want)

		s.external.expectNoReply("tcp", "10.1.0.2:80")
		s.sibling.expectReply("tcp", "10.1.0.2:80", "one 10.1.0.3")
	})
}

func TestLinuxSourceAddress(t *testing.T) {
	t.Parallel()

	s := newSite(t)
	s.external.whoami("external", 80)
	s.sh("ip addr add 192.0.2.9/24 dev eth0; ip addr add 2001:db8::9/64 dev eth0 nodad preferred_lft 0")

	s.want.Put(
		kernel.Pool{Prefix: prefix("10.1.0.0/16"), Network: 1, NAT: true, Source: addr("192.0.2.9")},
		kernel.Pool{Prefix: prefix("fd01::/64"), Network: 1, NAT: true, Source: addr("2001:db8::9")},
	)
	apply(t, s.k, s.want)

	s.one.expectReply("udp", "192.0.2.2:80", "external 192.0.2.9")
	s.one.expectReply("tcp", "[2001:db8::2]:80", "external 2001:db8::9")
	s.two.expectReply("tcp", "192.0.2.2:80", "external 192.0.2.1")
}

func TestLinuxClampGwbridge(t *testing.T) {
	t.Parallel()

	s := newSite(t)
	s.external.whoami("external", 80)
	s.external.sh("ip route add 172.17.0.0/16 via 192.0.2.1")
	s.sh("ip link set br0 down; ip link set br0 name %[1]s; ip link set %[1]s up", kernel.Gwbridge)
	s.sh("ip link set eth0 mtu 1450; iptables-nft -P FORWARD ACCEPT")

	for limit, want := range map[uint16]uint16{0: 1410, 1300: 1260, 9000: 1410} {
		s.want.Put(kernel.Guard{Rule: kernel.ClampGwbridge, MTU: limit})
		apply(t, s.k, s.want)

		atServer, atClient := s.external.capture("eth0"), s.thirdParty.capture("eth0")
		s.thirdParty.expectReply("tcp", "192.0.2.2:80", "external 172.17.0.2")

		for _, sizes := range [][]uint16{segmentSizes(atServer()), segmentSizes(atClient())} {
			if !slices.Contains(sizes, want) {
				t.Errorf("with the limit %d, a handshake has the segment sizes %v, want %d", limit, sizes, want)
			}
		}
	}
}

func TestLinuxClampExternal(t *testing.T) {
	t.Parallel()

	eachSite(t, func(t *testing.T, s *site) {
		s.external.whoami("external", 80)
		s.sibling.whoami("sibling", 80)

		for _, limit := range []uint16{1300, 1400} {
			s.want.Put(kernel.Guard{Rule: kernel.ClampExternal, Dev: "is-b1", MTU: limit})
			apply(t, s.k, s.want)

			atServer, atClient := s.external.capture("eth0"), s.one.capture("eth0")
			s.one.expectReply("tcp", "192.0.2.2:80", "external 192.0.2.1")

			for _, sizes := range [][]uint16{segmentSizes(atServer()), segmentSizes(atClient())} {
				if !slices.Contains(sizes, limit-40) {
					t.Errorf("with the limit %d, a handshake has the segment sizes %v", limit, sizes)
				}
			}
		}

		atSibling := s.sibling.capture("eth0")
		s.one.expectReply("tcp", "10.1.0.3:80", "sibling 10.1.0.2")

		if sizes := segmentSizes(atSibling()); len(sizes) == 0 || slices.Min(sizes) != 1460 {
			t.Errorf("a handshake within the network has the segment sizes %v, want 1460", sizes)
		}
	})
}

// segmentSizes returns the MSS options of TCP over IPv4. Linux sends this option first.
func segmentSizes(frames [][]byte) (sizes []uint16) {
	const protocol, options, kindMSS = 23, 54, 2

	for _, f := range frames {
		if len(f) >= options+4 && f[protocol] == unix.IPPROTO_TCP && f[options] == kindMSS {
			sizes = append(sizes, binary.BigEndian.Uint16(f[options+2:]))
		}
	}

	return sizes
}
