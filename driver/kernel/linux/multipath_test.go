//go:build kernel

package linux_test

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// TestMultipathRoutes checks that routes gain and lose next hops, are read back unchanged, and are removed completely.
func TestMultipathRoutes(t *testing.T) {
	s := newSpace(t)
	k := s.open()
	for _, command := range []string{"link add up1 type veth peer name up2", "link set up1 up", "link set up2 up", "address add 198.51.100.1/31 dev up1"} {
		s.sh("ip %s", command)
	}
	numbered := kernel.NextHop{Via: addr("198.51.100.0"), Dev: "up1"}
	one, two := kernel.NextHop{Via: addr("fe80::1"), Dev: "up1"}, kernel.NextHop{Via: addr("fe80::1"), Dev: "up2"}
	for _, step := range []struct{ four, six []kernel.NextHop }{
		{[]kernel.NextHop{two, numbered}, []kernel.NextHop{two, one}},
		{[]kernel.NextHop{two}, []kernel.NextHop{two}},
		{[]kernel.NextHop{one, two}, []kernel.NextHop{one, two}},
		{},
	} {
		want := kernel.State{}
		if len(step.four) > 0 {
			want.Put(kernel.Route{Dst: netip.MustParsePrefix("0.0.0.0/0")}.WithHops(step.four), kernel.Route{Dst: netip.MustParsePrefix("2001:db8::/32")}.WithHops(step.six))
		}
		apply(t, k, want)
		if left := kernel.Diff(mustDump(t, k), want, kernel.Options{}); len(left) > 0 {
			t.Errorf("the dump differs from the plan: %v", left)
		}
		routes := s.sh("ip route") + s.sh("ip -6 route")
		if got := strings.Count(routes, " via "); got != len(step.four)+len(step.six) {
			t.Errorf("%d next hops, want %v:\n%s", got, step, routes)
		}
	}
}
