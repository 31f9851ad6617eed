//go:build kernel

package linux_test

import (
	"errors"
	"net"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// Every connection to an address without a route is refused, although the kernel rate-limits ICMP errors.
func TestLinuxResetUnused(t *testing.T) {
	t.Parallel()
	eachSite(t, func(t *testing.T, s *site) {
		s.sibling.whoami("mate", 80)
		for _, subnet := range []string{"10.3.0.0/16", "fd03::/64"} {
			s.want.Put(kernel.Pool{Prefix: prefix(subnet), Network: 3}, kernel.Route{Dst: prefix(subnet)}, kernel.Guard{Rule: kernel.ResetUnused, Subnet: prefix(subnet)})
		}
		s.want.Put(
			kernel.Passage{A: 2, B: 3, Untracked: true}, kernel.Addr{Dev: "is-b1", Prefix: prefix("10.3.0.1/32")},
			kernel.Guard{Rule: kernel.ResetUnused, Subnet: prefix("10.1.0.0/16")}, kernel.Guard{Rule: kernel.ResetUnused, Subnet: prefix("fd01::/64")},
		)
		apply(t, s.k, s.want)
		for name, client := range map[string]*space{"container": s.one, "container in a joined overlay": s.two, "other machine": s.external} {
			for _, address := range []string{"10.3.0.9:80", "[fd03::9]:80"} {
				for range 100 {
					if err := client.in(func() error { _, err := net.DialTimeout("tcp", address, 10*time.Second); return err }); !errors.Is(err, unix.ECONNREFUSED) {
						t.Fatalf("%s to %s: %v, want a reset", name, address, err)
					}
				}
			}
		}

		// Addresses with a route, addresses of the host and translated addresses still work.
		s.external.expectReply("tcp", "10.1.0.3:80", "mate 192.0.2.2")
		s.external.expectReply("tcp", "[fd01::3]:80", "mate 2001:db8::2")
		s.whoami("host", 81)
		s.one.expectReply("tcp", "10.3.0.1:81", "host 10.1.0.2")
		s.sh("iptables-nft -t nat -A PREROUTING -d 10.3.0.9 -j DNAT --to 10.1.0.3")
		s.external.expectReply("tcp", "10.3.0.9:80", "mate 192.0.2.2")

		// The same subnet on another bridge also still works.
		neighbor := newSpace(t)
		s.sh("ip link add neighbour type veth peer name eth0 netns %s; ip link set neighbour master br0 up; iptables-nft -A FORWARD -i br0 -o br0 -j ACCEPT", neighbor.path())
		neighbor.sh("ip addr add 10.3.0.21/24 dev eth0; ip link set eth0 up")
		s.thirdParty.sh("ip addr add 10.3.0.20/24 dev eth0")
		neighbor.whoami("neighbour", 80)
		s.thirdParty.expectReply("tcp", "10.3.0.21:80", "neighbour 10.3.0.20")
	})
}

// A blackhole route from an earlier release becomes an unreachable route, or is removed if it is no longer desired.
func TestLinuxBlackholesOfEarlierReleases(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.sh("for p in 10.3.0.0/16 10.4.0.0/16 fd03::/64 fd04::/64; do ip route add blackhole $p proto %d metric %d; done", kernel.Protocol, kernel.Metric)
	apply(t, s.open(), stateOf(kernel.Route{Dst: prefix("10.3.0.0/16")}, kernel.Route{Dst: prefix("fd03::/64")}))
	got := s.sh("{ ip route; ip -6 route; } | cut -d' ' -f1,2")
	if want := "unreachable 10.3.0.0/16\nunreachable fd03::/64\n"; got != want {
		t.Errorf("the routes are\n%swant\n%s", got, want)
	}
}
