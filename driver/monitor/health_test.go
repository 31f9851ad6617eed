package monitor

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TestHealth checks that a path is used after two consecutive replies and abandoned after three consecutive losses, and
// that a new next hop resets the counts.
func TestHealth(t *testing.T) {
	a, b := netip.MustParseAddr("192.0.2.2"), netip.MustParseAddr("192.0.2.254")
	for _, tc := range []struct {
		name, answers string // + reply, - loss, > the next hop changes
		native, known bool
	}{
		{"none", "", false, false},
		{"one answer", "+", false, false},
		{"two answers", "++", true, true},
		{"a miss between", "+-+", false, false},
		{"a lost packet", "++-+", true, true},
		{"two lost packets", "++--+", true, true},
		{"gone", "++---", false, true},
		{"never there", "---", false, true},
		{"one answer is no return", "++---+-+", false, true},
		{"back", "++---++", true, true},
		{"another next hop", "++>+", false, false},
		{"another next hop answers", "++>++", true, true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			var h health
			via := a
			for _, c := range tc.answers {
				if c == '>' {
					via = b
					continue
				}
				h = h.observe(via, c == '+')
			}
			if h.direct != tc.native || h.known != tc.known {
				t.Errorf("native %v, known %v", h.direct, h.known)
			}
		})
	}
}

// TestAvoided checks that a path that has been failing for a long time is avoided until two consecutive pings succeed.
// Otherwise a single stray reply would reopen a lossy path for a long time.
func TestAvoided(t *testing.T) {
	via := netip.MustParseAddr("192.0.2.2")
	for answers, want := range map[string]bool{
		strings.Repeat("-", 11): false, strings.Repeat("-", 12): true,
		strings.Repeat("-", 12) + "+-": true, strings.Repeat("-", 12) + "++": false, strings.Repeat("-", 12) + "++---": false,
	} {
		var h health
		for _, c := range answers {
			h = h.observe(via, c == '+')
		}
		if h.avoided != want {
			t.Errorf("%s: avoided %v", answers, h.avoided)
		}
	}
}

// TestOwnTable checks that IPv6 pings use a separate routing table as soon as a path is known to fail.
func TestOwnTable(t *testing.T) {
	via := netip.MustParseAddr("fe80::2")
	for answers, want := range map[string]bool{
		"": false, "--": false, "---": true, "---+-": true, "---++": false, "++": false, "++--": false, "++---": true,
	} {
		var h health
		for _, c := range answers {
			h = h.observe(via, c == '+')
		}
		if h.ownTable(false) != want || h.ownTable(true) {
			t.Errorf("%q: own table %v by IPv6, %v by IPv4", answers, h.ownTable(false), h.ownTable(true))
		}
	}
}

// TestNextHop checks that IPv4 uses the next hop to the host's underlay address, and IPv6 uses a next hop that is known
// to forward IPv6.
func TestNextHop(t *testing.T) {
	k := kerneltest.New()
	k.SetDevice(eth0("192.0.2.1/24", "fd99::1/64"))
	by := func(router string) kernel.NextHop {
		return kernel.NextHop{Dev: "eth0", Via: netip.MustParseAddr(router)}
	}
	k.SetNextHop(netip.MustParseAddr("198.51.100.2"), by("192.0.2.254"))
	k.SetNextHop(netip.MustParseAddr("198.51.100.3"), by("fe80::ff"))
	k.SetNextHop(netip.MustParseAddr("fd98::2"), by("fe80::ff"))
	for _, tc := range []struct {
		name, vtep, near, far string
		ipv4, ipv6            string // the next hop, followed by * for a router, or part of the reason why there is none
	}{
		{"an IPv4 neighbour", "192.0.2.2", "fe80::2", "", "192.0.2.2", "fe80::2"},
		{"with a global address", "192.0.2.2", "fe80::2", "fd99::2", "192.0.2.2", "fe80::2"},
		{"that forwards no IPv6", "192.0.2.2", "", "", "192.0.2.2", "does not forward IPv6"},
		{"an IPv6 neighbour", "fd99::2", "fe80::2", "fd99::2", "fd99::2", "fd99::2"},
		{"behind routers for both", "198.51.100.2", "fe80::2", "fd98::2", "192.0.2.254*", "fe80::ff*"},
		{"behind a router for IPv4 only", "198.51.100.2", "fe80::2", "fd99::2", "192.0.2.254*", "fd99::2"},
		{"behind a router that has IPv6 addresses only", "198.51.100.3", "fe80::2", "", "fe80::ff*", "no global IPv6 address"},
		{"IPv6 behind a router", "fd98::2", "fe80::2", "fd98::2", "fe80::ff*", "fe80::ff*"},
		{"an IPv6 neighbour without a link-local address", "fd99::2", "", "fd99::2", "fd99::2", "fd99::2"},
		{"an IPv6 neighbour that forwards no IPv6", "fd99::2", "", "", "fd99::2", "does not forward IPv6"},
		{"out of reach", "203.0.113.1", "fe80::2", "", "unreachable", "unreachable"},
		{"out of reach, that forwards no IPv6 either", "203.0.113.1", "", "", "unreachable", "does not forward IPv6"}, // no route lookup is needed
		{"silent", "", "", "", "has not announced", "has not announced"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			info := cluster.HostInfo{}
			info.VTEP, _ = netip.ParseAddr(tc.vtep)
			info.LinkLocal6, _ = netip.ParseAddr(tc.near)
			info.Global6, _ = netip.ParseAddr(tc.far)
			v := plan.Input{Members: []cluster.Member{{ID: "two", Info: info}}}
			for v4, want := range map[bool]string{true: tc.ipv4, false: tc.ipv6} {
				w := nextHop(t.Context(), k, plan.Target{Host: "two", V4: v4}, v, plan.Path{})
				got := w.Why
				if w.Via.IsValid() {
					got = w.Via.String() + map[bool]string{true: "*"}[w.Routed]
				}
				if got != want && (w.Via.IsValid() || !strings.Contains(got, want)) {
					t.Errorf("IPv4 %t: %s, want %s", v4, got, want)
				}
			}
		})
	}
}

// TestInitialHealth checks that a restarted process derives the health of a path from the existing routes.
func TestInitialHealth(t *testing.T) {
	via := netip.MustParseAddr("192.0.2.2")
	echo := kernel.Route{Dst: netip.MustParsePrefix("10.1.0.8/32"), Via: via, Dev: "eth0"}
	block := kernel.Route{Dst: netip.MustParsePrefix("10.1.0.8/29"), Via: via, Dev: "eth0"}
	detour := kernel.Route{Dst: netip.MustParsePrefix("10.1.0.8/29"), Via: via, Dev: "is-v9", Onlink: true}
	for name, tc := range map[string]struct {
		have   kernel.Object
		native bool
	}{"probe route": {echo, false}, "block": {block, true}, "tunnel": {detour, false}} {
		have := kernel.State{}
		have.Put(tc.have)
		if got := initialHealth(withHolders(withoutTunnel(have), nil), plan.Target{Host: "two", V4: true}, plan.Path{Via: via}); got.direct != tc.native || got.via != via {
			t.Errorf("%s: %+v", name, got)
		}
	}
}
