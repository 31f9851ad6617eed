package intent

import (
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// A split route covers exactly those addresses of the original route that are outside the subnets.
func TestRoutesAvoiding(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	at := func(n int) netip.Addr { return netip.AddrFrom4([4]byte{10, 0, byte(n >> 8), byte(n)}) }
	prefix := func() netip.Prefix { return netip.PrefixFrom(at(random.IntN(1024)), 22+random.IntN(11)) }
	for range 200 {
		route := kernel.SandboxRoute{Dst: prefix().Masked(), Via: netip.MustParseAddr("192.0.2.1")}
		subnets := []netip.Prefix{prefix(), prefix(), prefix(), netip.MustParsePrefix("fd00::/8")}
		got := RoutesAvoiding([]kernel.SandboxRoute{route, route}, subnets).List()
		for n := range 1024 {
			want := 0
			if route.Dst.Contains(at(n)) && !slices.ContainsFunc(subnets, func(p netip.Prefix) bool { return p.Contains(at(n)) }) {
				want = 1
			}
			if covering := slices.DeleteFunc(slices.Clone(got), func(r kernel.SandboxRoute) bool { return !r.Dst.Contains(at(n)) || r.Via != route.Via }); len(covering) != want {
				t.Fatalf("%v without %v: %s is covered by %v", route, subnets, at(n), covering)
			}
		}
	}
}

func TestSplitKeepsLongestMatch(t *testing.T) {
	routes := Routes("10.20.0.0/14 via 192.0.2.1,10.20.0.0/16 via 192.0.2.2").List()
	got := RoutesAvoiding(routes, []netip.Prefix{netip.MustParsePrefix("10.21.0.0/16")})

	if want := Routes("10.20.0.0/16 via 192.0.2.2,10.22.0.0/15 via 192.0.2.1"); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

// On-link routes come first, and routes that the kernel would reject are omitted.
func TestLANRoutes(t *testing.T) {
	e := Endpoint{
		IPv4: netip.MustParsePrefix("192.0.2.5/24"), Router: netip.MustParseAddr("198.51.100.1"),
		Routes: "10.1.0.0/16 via 198.51.100.2,198.51.100.0/24,192.0.2.0/24,10.2.0.0/16 via 203.0.113.1,10.3.0.0/16 via 192.0.2.255,10.4.0.0/16 via 192.0.2.7",
	}
	var n Network
	want := Routes("198.51.100.0/24,10.1.0.0/16 via 198.51.100.2,10.4.0.0/16 via 192.0.2.7,0.0.0.0/0 via 198.51.100.1")
	if diff := cmp.Diff(want, RoutesAvoiding(n.LANRoutes(e), nil)); diff != "" {
		t.Error(diff)
	}
	if n.Options.Internal = true; len(n.LANRoutes(e)) > 0 {
		t.Errorf("an internal network has the routes %v", n.LANRoutes(e))
	}
}
