package report

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestPathProblems: a cause is one line, for however many hosts.
func TestPathProblems(t *testing.T) {
	here := Here{Addr: netip.MustParseAddr("10.0.0.1"), Link: "eth0", VXLAN: 8475}
	paths := func(by string, faulty func(i int) bool, set func(*PathStatus)) (out []PathStatus) {
		for i := range 60 { // three racks
			rack, n := i/20+1, i%20+1
			p := PathStatus{
				Host: cluster.HostID(fmt.Sprint(i)), Name: fmt.Sprintf("host%d-%d", rack, n), By: by,
				Address: netip.AddrPortFrom(netip.AddrFrom4([4]byte{10, 0, byte(rack), byte(n)}), 7950),
			}
			if faulty(i) {
				set(&p)
			}
			out = append(out, p)
		}
		return out
	}
	fault := func(f string) func(*PathStatus) { return func(p *PathStatus) { p.Fault = f } }
	silent := func(p *PathStatus) { p.Fault, p.Silent = "cut", true }
	const let = "see `nft list ruleset | grep -E 'table|chain|drop|reject'` on both ends, and let "
	rack := func(i int) bool { return i/20 == 1 }
	only := func(hosts ...int) func(int) bool { return func(i int) bool { return slices.Contains(hosts, i) } }
	for _, c := range []struct {
		name  string
		paths []PathStatus
		want  []string
	}{
		{"all is well", paths("vxlan", only(), nil), nil},
		{"narrow is the driver's to report", paths("vxlan", rack, fault("narrow")), nil},
		{"one host", paths("vxlan", only(3), silent), []string{
			"containers here do not reach those on host1-4: no packet of this host is answered from there: " + let + "UDP port 7950 pass between 10.0.0.1 and 10.0.1.4",
		}},
		{"a rack, by two tunnels", append(paths("vxlan", rack, silent), paths("wireguard", rack, silent)...), []string{
			"containers here do not reach those on host2-1, host2-2, host2-3, host2-4, host2-5 and 15 others: no packet of this host is answered from there: " +
				let + "UDP port 7950 pass between 10.0.0.1 and 10.0.2.0/27",
		}},
		{"two hosts apart", paths("gre", only(1, 45), fault("cut-in")), []string{
			"containers here do not reach those on host1-2, host3-6: no GRE packet from there arrives here: " + let + "IP protocol 47 (GRE) pass between 10.0.0.1 and 10.0.1.2, 10.0.3.6",
		}},
		{"two causes", append(paths("vxlan", only(1), fault("cut")), paths("wireguard", only(1), fault("cut"))...), []string{
			"containers here do not reach those on host1-2: no VXLAN packet from here arrives there: " + let + "UDP port 8475 pass between 10.0.0.1 and 10.0.1.2",
			"containers here do not reach those on host1-2: no encrypted packet is answered from there: " + let + "UDP port 8476 pass between 10.0.0.1 and 10.0.1.2",
		}},
		{"loss", paths("vxlan", only(1), fault("loss")), []string{
			"connections to containers on host1-2 are slow: some packets get lost on the way: run `ip -s link show dev eth0` on both ends: errors mean a bad cable or port, drops a full link",
		}},
		{"offload", paths("vxlan", only(1), fault("offload")), []string{
			"connections to containers on host1-2 hang: the NIC damages long packets in tunnels: " +
				"run `ethtool -K eth0 tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off` here, and at each boot",
		}},
		{"detour", paths("vxlan", only(1), func(p *PathStatus) { p.Fault, p.Silent, p.From = "detour", true, netip.MustParseAddr("192.0.2.1") }), []string{
			"containers here do not reach those on host1-2: answers come from 192.0.2.1, and are dropped: have no router and no rule of NAT translate addresses between 10.0.0.1 and 10.0.1.2",
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			var got []string
			for _, p := range PathProblems(here, c.paths) {
				got = append(got, p.String())
			}
			if !slices.Equal(got, c.want) {
				t.Errorf("got\n%s\nwant\n%s", strings.Join(got, "\n"), strings.Join(c.want, "\n"))
			}
		})
	}
}

// TestFormerSelves: a host that was installed anew is told what frees what it
// held before.
func TestFormerSelves(t *testing.T) {
	r := &cluster.Registry{
		Hosts: map[cluster.HostID]cluster.Host{
			"old":   {ID: "old", Name: "web-old", Replaced: "self"},
			"reset": {ID: "reset", Name: "web-reset", Replaced: "self"},
			"gone":  {ID: "gone", Name: "web-gone", Replaced: "self", Tombstone: true},
			"empty": {ID: "empty", Name: "web-empty", Replaced: "self"},
			"other": {ID: "other", Name: "db-other", Replaced: "peer"},
		},
		Leases: cluster.NewLeases([]cluster.Lease{{ID: 7, Holder: "old"}, {ID: 8, Holder: "old"}, {ID: 9, Holder: "other"}}...),
	}
	got := ReplacedHosts(r, "self")
	if len(got) != 1 || got[0].Code != problem.FormerSelf || got[0].Run != "isthmus node rm web-old --dead" || got[0].Words["blocks"] != 2 {
		t.Errorf("%+v", got)
	}
}

// TestNamesakes: two members of one name are told apart, and a former self or a removed host is none of them.
func TestNamesakes(t *testing.T) {
	r := &cluster.Registry{Hosts: map[cluster.HostID]cluster.Host{
		"aaaaaaaa11": {ID: "aaaaaaaa11", Name: "web"}, "bbbbbbbb22": {ID: "bbbbbbbb22", Name: "db"},
		"cccccccc33": {ID: "cccccccc33", Name: "web", Tombstone: true}, "dddddddd44": {ID: "dddddddd44", Name: "db-dddddddd", Replaced: "bbbbbbbb22"},
	}}
	member := func(id cluster.HostID, at, name string) cluster.Member {
		return cluster.Member{ID: id, State: cluster.Alive, Address: netip.MustParseAddrPort(at + ":7950"), Info: cluster.HostInfo{Name: name}}
	}
	members := []cluster.Member{
		member("aaaaaaaa11", "10.0.0.1", "web"), member("bbbbbbbb22", "10.0.0.2", "db"), member("cccccccc33", "10.0.0.3", "web"), member("dddddddd44", "10.0.0.2", "db"),
	}
	if got := Namesakes(r, members); len(got) != 0 {
		t.Errorf("all have names of their own: %+v", got)
	}
	members[1].Info.Name = "web"
	got := Namesakes(r, members)
	if len(got) != 1 || got[0].Code != problem.NameTwice || got[0].Subject != "web" || got[0].Seen != "aaaaaaaa (10.0.0.1), bbbbbbbb (10.0.0.2)" {
		t.Errorf("%+v", got)
	}
}
