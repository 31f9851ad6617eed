package bgp

import (
	"fmt"
	"net/netip"
	"testing"
)

func TestRank(t *testing.T) {
	for name, tt := range map[string]struct {
		a, b candidate
		want string
	}{
		"equal paths":                  {candidate{neighborAS: 1}, candidate{neighborAS: 2}, "[[::a ::b]]"},
		"live before stale":            {candidate{stale: true, localPref: 200}, candidate{length: 9}, "[[::b] [::a]]"},
		"both stale":                   {candidate{stale: true}, candidate{stale: true}, "[[::a ::b]]"},
		"local preference":             {candidate{localPref: 100}, candidate{localPref: 200, length: 9}, "[[::b] [::a]]"},
		"AS path length":               {candidate{length: 2}, candidate{length: 1, origin: 2}, "[[::b] [::a]]"},
		"origin":                       {candidate{origin: 2}, candidate{med: 9}, "[[::b] [::a]]"},
		"MED within one AS":            {candidate{med: 2}, candidate{med: 1, internal: true}, "[[::b] [::a]]"},
		"MED of different ASes":        {candidate{med: 2, neighborAS: 1}, candidate{med: 1, neighborAS: 2}, "[[::a ::b]]"},
		"external before internal BGP": {candidate{internal: true}, candidate{}, "[[::b] [::a]]"},
	} {
		tt.a.nextHop, tt.b.nextHop = addr("::a"), addr("::b")
		for _, paths := range [][]candidate{{tt.a, tt.b}, {tt.b, tt.a}, {tt.a, tt.b, tt.a}} {
			if got := fmt.Sprint(rank(paths)); got != tt.want {
				t.Errorf("%s: got %s, want %s", name, got, tt.want)
			}
		}
	}
}

func TestExportTo(t *testing.T) {
	const own4, own, none = "203.0.113.9", "2001:db8::9", "invalid IP" // the first two are local addresses of sessions
	numbered := Link{Name: "eth1", Addrs: []netip.Prefix{prefix("198.51.100.1/31")}, IPv6: addr("2001:db8::1")}
	bare := Link{Name: "eth1", Addrs: []netip.Prefix{prefix("192.0.2.1/32")}, IPv6: addr("fe80::2")}
	for _, tt := range []struct {
		name, underlay, router string
		as                     uint32
		link                   Link
		extended               bool
		four, six              string
	}{
		{"IPv4 session", "192.0.2.1", "198.51.100.0", 65000, numbered, false, own4, "2001:db8::1"},
		{"IPv4 session without a global IPv6 address", "192.0.2.1", "198.51.100.0", 65000, bare, false, own4, "fe80::2"},
		{"IPv6 is not forwarded", "fd00::1", "2001:db8::2", 65000, Link{Name: "eth1"}, true, own, none},
		{"IPv6 session on a link with IPv4", "192.0.2.1", "2001:db8::2", 65000, numbered, false, "198.51.100.1", own},
		{"unnumbered", "192.0.2.1", "fe80::1%eth1", 65000, bare, true, own, own},
		{"unnumbered without RFC 8950", "192.0.2.1", "fe80::1%eth1", 65000, bare, false, none, own},
		{"internal, link-local", "192.0.2.1", "fe80::1%eth1", 65001, numbered, true, "2001:db8::1", "2001:db8::1"},
		{"internal, link-local, without RFC 8950", "192.0.2.1", "fe80::1%eth1", 65001, numbered, false, "198.51.100.1", "2001:db8::1"},
		{"RFC 8950 on a link with IPv4", "192.0.2.1", "2001:db8::2", 65000, numbered, true, own, own},
		{"internal, without RFC 8950", "192.0.2.1", "2001:db8::2", 65001, bare, false, "192.0.2.1", own},
		{"remote router, IPv4 underlay", "192.0.2.1", "2001:db8::2", 65000, Link{IPv6: addr("fd00::1")}, true, "192.0.2.1", "fd00::1"},
		{"remote router, IPv6 underlay", "fd00::1", "2001:db8::2", 65000, Link{}, true, "fd00::1", "fd00::1"},
		{"remote router without RFC 8950", "fd00::1", "2001:db8::2", 65000, Link{}, false, none, "fd00::1"},
	} {
		c := Config{AS: 65001, Address: addr(tt.underlay)}
		x := &session{peer: Peer{AS: tt.as}, addr: addr(tt.router), link: tt.link, extended: tt.extended}
		x.export, x.library.local = c.exportTo(x), addr(map[bool]string{true: own4, false: own}[x.addr.Is4()])
		four, six := x.sentNextHop(Route{prefix("10.0.0.0/24"), addr("0.0.0.0")}), x.sentNextHop(Route{prefix("fd01::/64"), addr("::")})
		if four.String() != tt.four || six.String() != tt.six {
			t.Errorf("%s: got %v and %v, want %s and %s", tt.name, four, six, tt.four, tt.six)
		}
	}
}
