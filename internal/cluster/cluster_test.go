package cluster_test

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func addrs(s ...string) []netip.Addr {
	var out []netip.Addr
	for _, a := range s {
		out = append(out, netip.MustParseAddr(a))
	}
	return out
}

func TestClaimMatchesLease(t *testing.T) {
	pool := cluster.PoolKey{Prefix: netip.MustParsePrefix("10.1.0.0/24")}
	l := cluster.Lease{ID: 7, Pool: pool, Block: netip.MustParsePrefix("10.1.0.64/26"), Without: addrs("10.1.0.64", "10.1.0.70", "10.1.0.127")}
	c := l.Claim()
	if c.Without != 1|1<<6|1<<63 || c.Lease != 7 || c.Pool != pool || c.Block != l.Block {
		t.Errorf("claim %+v", c)
	}
	if !slices.Equal(c.ReleasedAddrs(), l.Without) {
		t.Errorf("given %v", c.ReleasedAddrs())
	}
	for a := netip.MustParseAddr("10.1.0.60"); a != netip.MustParseAddr("10.1.0.140"); a = a.Next() {
		if c.Covers(a) != l.Covers(a) {
			t.Errorf("%s: claim %v, lease %v", a, c.Covers(a), l.Covers(a))
		}
	}
}

func TestClaimOverlaps(t *testing.T) {
	claim := func(block string, without ...string) cluster.Claim {
		p := netip.MustParsePrefix(block)
		return cluster.Lease{ID: 1, Pool: cluster.PoolKey{Prefix: netip.PrefixFrom(p.Addr(), 16).Masked()}, Block: p, Without: addrs(without...)}.Claim()
	}
	for _, tc := range []struct {
		a, b cluster.Claim
		want bool
	}{
		{claim("10.1.0.0/29"), claim("10.1.0.8/29"), false},
		{claim("10.1.0.0/29"), claim("10.1.0.4/32"), true},
		{claim("10.1.0.0/29", "10.1.0.4"), claim("10.1.0.4/32"), false},
		{claim("10.1.0.0/29", "10.1.0.4"), claim("10.1.0.4/31"), true},
		{claim("10.1.0.0/29", "10.1.0.4"), claim("10.1.0.4/31", "10.1.0.5"), false},
		{claim("10.1.0.0/29"), claim("10.2.0.0/29"), false},
		{claim("fd00::/125", "fd00::1"), claim("fd00::1/128"), false},
		{claim("fd00::/125", "fd00::1"), claim("fd00::2/128"), true},
	} {
		if tc.a.Overlaps(tc.b) != tc.want || tc.b.Overlaps(tc.a) != tc.want {
			t.Errorf("%+v and %+v: not %v", tc.a, tc.b, tc.want)
		}
	}
}

func TestHostsByName(t *testing.T) {
	r := &cluster.State{Hosts: map[cluster.HostID]cluster.Host{}}
	for _, h := range []cluster.Host{
		{ID: "aaaaaaaa11111111", Name: "web", Tombstone: true},
		{ID: "bbbbbbbb11111111", Name: "web"},
		{ID: "cccccccc11111111", Name: "db"},
	} {
		r.Hosts[h.ID] = h
	}
	for name, want := range map[string][]cluster.HostID{
		"web":              {"bbbbbbbb11111111", "aaaaaaaa11111111"},
		"db":               {"cccccccc11111111"},
		"aaaaaaaa":         {"aaaaaaaa11111111"},
		"cccccccc11111111": {"cccccccc11111111"},
		"cccc":             nil,
		"":                 nil,
	} {
		var got []cluster.HostID
		for _, h := range r.HostsByName(name) {
			got = append(got, h.ID)
		}
		if !slices.Equal(got, want) {
			t.Errorf("%q means %v, want %v", name, got, want)
		}
	}
}

// TestHostsByCurrentName checks that a host that has switched to another host's name is found under both its new and
// its registered name.
func TestHostsByCurrentName(t *testing.T) {
	const first, second, gone, former = cluster.HostID("aaaaaaaa11111111"), cluster.HostID("bbbbbbbb11111111"), cluster.HostID("cccccccc11111111"), cluster.HostID("dddddddd11111111")
	r := &cluster.State{Hosts: map[cluster.HostID]cluster.Host{
		first: {ID: first, Name: "web"}, second: {ID: second, Name: "db"}, gone: {ID: gone, Name: "old", Tombstone: true},
		former: {ID: former, Name: "web-dddddddd", Replaced: first},
	}}
	var members []cluster.Member
	for _, id := range []cluster.HostID{first, second, gone, former, "eeeeeeee11111111"} {
		members = append(members, cluster.Member{ID: id, State: cluster.Alive, Info: cluster.HostInfo{Name: "web"}})
	}
	for name, want := range map[string][]cluster.HostID{
		"web": {first, second}, "db": {second}, "bbbbbbbb": {second}, "old": {gone}, "web-dddddddd": {former}, "": nil,
	} {
		var got []cluster.HostID
		for _, h := range r.HostsByCurrentName(name, members) {
			got = append(got, h.ID)
		}
		if !slices.Equal(got, want) {
			t.Errorf("%q means %v, want %v", name, got, want)
		}
	}
}

func TestNames(t *testing.T) {
	long := strings.Repeat("x", 250)
	var many []string
	for n := range 300 {
		many = append(many, fmt.Sprint(long, n))
	}
	for _, tc := range []struct{ in, want []string }{
		{nil, nil},
		{[]string{"web"}, []string{"web"}},
		{[]string{"web", "", "a b", `"quoted"`, "0123456789ab"}, []string{"web", "a b", `"quoted"`, "0123456789ab"}},
		{[]string{"web", "nul\x00l"}, []string{"web"}},
		{[]string{"web", long + "123456", "short"}, []string{"web", "short"}},
		{append(many, "short"), append(many[:cluster.NamesMax/254:cluster.NamesMax/254], "short")},
	} {
		names := cluster.NamesOf(tc.in)
		if got := names.List(); !slices.Equal(got, tc.want) || len(names) > cluster.NamesMax {
			t.Errorf("%.40q became %.40q", tc.in, got)
		}
		text, err := json.Marshal(names)
		var again cluster.Names
		if err != nil || json.Unmarshal(text, &again) != nil || again != names {
			t.Errorf("%.40q came back from JSON as %.40q, %v", names, again, err)
		}
	}
}

func TestCutNames(t *testing.T) {
	for _, tc := range []struct {
		names       []string
		size        int
		first, rest []string
	}{
		{nil, 5, nil, nil},
		{[]string{"web", "b"}, 5, []string{"web", "b"}, nil},
		{[]string{"web", "db"}, 5, []string{"web"}, []string{"db"}},
		{[]string{"web", "db"}, 3, []string{"web"}, []string{"db"}},
		{[]string{"a", "b", "c"}, 4, []string{"a", "b"}, []string{"c"}},
	} {
		first, rest := cluster.NamesOf(tc.names).Cut(tc.size)
		if !slices.Equal(first.List(), tc.first) || !slices.Equal(rest.List(), tc.rest) {
			t.Errorf("%q at %d: %q and %q", tc.names, tc.size, first.List(), rest.List())
		}
	}
}

func relayMembers(n int) (out []cluster.Member) {
	for i := range n {
		out = append(out, cluster.Member{ID: cluster.HostID(fmt.Sprintf("host%d", i)), State: cluster.Alive, Info: cluster.HostInfo{Relays: i%10 != 0}})
	}
	return out
}

// TestRelays checks that the choice of relays is independent of member order, that the load is spread, and that
// removing one relay leaves the others in place.
func TestRelays(t *testing.T) {
	members, load := relayMembers(100), map[cluster.HostID]int{}
	for i := range 300 {
		host := cluster.HostID(fmt.Sprintf("far%d", i))
		relays := cluster.Relays(host, members)
		if len(relays) != 3 {
			t.Fatalf("%d relays", len(relays))
		}
		backwards := slices.Clone(members)
		slices.Reverse(backwards)
		if again := cluster.Relays(host, backwards); !slices.Equal(relays, again) {
			t.Errorf("%v or %v", relays, again)
		}
		for _, r := range relays {
			if load[r.ID]++; !r.Info.Relays {
				t.Errorf("%s is not a relay", r.ID)
			}
		}
		gone := slices.DeleteFunc(slices.Clone(members), func(m cluster.Member) bool { return m.ID == relays[1].ID })
		if now := cluster.Relays(host, gone); now[0] != relays[0] || now[1] != relays[2] {
			t.Errorf("%v became %v", relays, now)
		}
	}
	for id, n := range load { // the average load is ten
		if n > 30 {
			t.Errorf("%s has %d of 300", id, n)
		}
	}
	if got := cluster.Relays("host1", relayMembers(2)); len(got) != 0 {
		t.Errorf("a host relays for itself: %v", got)
	}
	a, there := cluster.RelayBetween("x", "y", members)
	b, _ := cluster.RelayBetween("y", "x", members)
	if !there || a != b {
		t.Errorf("two hosts choose different relays: %v, %v", a, b)
	}
}

// TestRelayedAddr checks that placeholder addresses are distinct and lie outside the usable address ranges.
func TestRelayedAddr(t *testing.T) {
	seen := map[netip.Addr]bool{}
	for i := range 1000 {
		a := cluster.RelayedAddr(cluster.HostID(fmt.Sprint(i)))
		if !cluster.Relayed(a) || seen[a] || a == netip.MustParseAddr("255.255.255.255") {
			t.Errorf("host %d has %s", i, a)
		}
		seen[a] = true
	}
	for _, a := range []string{"192.168.1.5", "224.0.0.1", "fd69:7374:686d:7573::1"} {
		if cluster.Relayed(netip.MustParseAddr(a)) {
			t.Errorf("%s is considered a relayed address", a)
		}
	}
}
