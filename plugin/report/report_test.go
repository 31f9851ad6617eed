package report

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TestPathProblems: a cause is one line, for however many hosts.
func TestPathProblems(t *testing.T) {
	here := Here{Addr: netip.MustParseAddr("10.0.0.1"), Link: "eth0", VXLAN: 8475}
	paths := func(by string, faulty func(i int) bool, set func(*PeerPath)) (out []PeerPath) {
		for i := range 60 { // three racks
			rack, n := i/20+1, i%20+1
			p := PeerPath{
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
	fault := func(f string) func(*PeerPath) { return func(p *PeerPath) { p.Fault = f } }
	silent := func(p *PeerPath) { p.Fault, p.Silent = "cut", true }
	rack := func(i int) bool { return i/20 == 1 }
	only := func(hosts ...int) func(int) bool { return func(i int) bool { return slices.Contains(hosts, i) } }
	for _, c := range []struct {
		name  string
		paths []PeerPath
		want  []string
	}{
		{"all is well", paths("vxlan", only(), nil), nil},
		{"narrow is the driver's to report", paths("vxlan", rack, fault("narrow")), nil},
		{"one host", paths("vxlan", only(3), silent), []string{
			"host1-4 (10.0.1.4:7950) is alive, but does not answer packets of this host: containers of the two do not reach each other: let UDP port 7950 pass between 10.0.0.1 and 10.0.1.4",
		}},
		{"a rack, by two tunnels", append(paths("vxlan", rack, silent), paths("wireguard", rack, silent)...), []string{
			"host2-1 (10.0.2.1:7950), host2-2 (10.0.2.2:7950), host2-3 (10.0.2.3:7950), host2-4 (10.0.2.4:7950), host2-5 (10.0.2.5:7950) and 15 others are alive, " +
				"but do not answer packets of this host: containers there and here do not reach each other: let UDP port 7950 pass between 10.0.0.1 and 10.0.2.0/27",
		}},
		{"two hosts apart", paths("gre", only(1, 45), fault("cut-in")), []string{
			"no GRE packets of host1-2 (10.0.1.2:7950), host3-6 (10.0.3.6:7950) arrive here: containers there and here do not reach each other: let IP protocol 47 (GRE) pass between 10.0.0.1 and 10.0.1.2, 10.0.3.6",
		}},
		{"two causes", append(paths("vxlan", only(1), fault("cut")), paths("wireguard", only(1), fault("cut"))...), []string{
			"host1-2 (10.0.1.2:7950) does not answer encrypted packets: containers of the two do not reach each other in encrypted networks: let UDP port 8476 pass between 10.0.0.1 and 10.0.1.2",
			"host1-2 (10.0.1.2:7950) gets no VXLAN packets of this host: containers of the two do not reach each other: let UDP port 8475 pass between 10.0.0.1 and 10.0.1.2",
		}},
		{"loss", paths("vxlan", only(1), fault("loss")), []string{
			"some packets between this host and host1-2 (10.0.1.2:7950) get lost: connections are slow: run `ip -s link show dev eth0` on both ends: errors mean a bad cable or port, drops a full link",
		}},
		{"offload", paths("vxlan", only(1), fault("offload")), []string{
			"host1-2 (10.0.1.2:7950) gets small packets of this host by VXLAN, and no long ones of TCP: connections hang: the NIC damages what it cuts into segments inside of tunnels: " +
				"run `ethtool -K eth0 tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off` here at each boot",
		}},
		{"detour", paths("vxlan", only(1), func(p *PeerPath) { p.Fault, p.Silent, p.From = "detour", true, netip.MustParseAddr("192.0.2.1") }), []string{
			"host1-2 (10.0.1.2:7950) answers from 192.0.2.1, and packets from there are dropped: containers of the two do not reach each other: have nobody translate addresses between 10.0.0.1 and 10.0.1.2",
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

// TestFailedHosts: those that fail together are one line.
func TestFailedHosts(t *testing.T) {
	var members []cluster.Member
	start := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	for i := range 12 {
		members = append(members, cluster.Member{
			Address: netip.AddrPortFrom(netip.AddrFrom4([4]byte{10, 0, 1, byte(i)}), 7950), State: cluster.Failed, Since: start.Add(time.Duration(i) * 5 * time.Second),
			Info: cluster.HostInfo{Name: fmt.Sprintf("host%d", i)},
		})
	}
	members[11].Since = start.Add(time.Hour)
	members = append(members, cluster.Member{State: cluster.Alive})
	got := FailedHosts(members)
	want := []string{
		"hosts host0 (10.0.1.0:7950), host1 (10.0.1.1:7950), host2 (10.0.1.2:7950), host3 (10.0.1.3:7950), host4 (10.0.1.4:7950) and 6 others do not answer since 2026-01-02 03:04:05: their containers' records are kept until they return",
		"host host11 (10.0.1.11:7950) does not answer since 2026-01-02 04:04:05: its containers' records are kept until it returns",
	}
	if len(got) != 2 || got[0].String() != want[0] || got[1].String() != want[1] {
		t.Errorf("%v", got)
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
		Leases: map[uint64]cluster.Lease{7: {ID: 7, Holder: "old"}, 8: {ID: 8, Holder: "old"}, 9: {ID: 9, Holder: "other"}},
	}
	want := []driver.Problem{{Cause: "this host was installed anew; its former self, web-old, still holds 2 address blocks", Remedy: "if none of its containers runs any more: `isthmus node rm web-old --dead`"}}
	if got := ReplacedHosts(r, "self"); !slices.Equal(got, want) {
		t.Errorf("%+v, want %+v", got, want)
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
	want := []driver.Problem{{Cause: "2 hosts are called web: aaaaaaaa (10.0.0.1), bbbbbbbb (10.0.0.2)", Remedy: "set another NODE_NAME on all but one of them"}}
	if got := Namesakes(r, members); !slices.Equal(got, want) {
		t.Errorf("%+v, want %+v", got, want)
	}
}
