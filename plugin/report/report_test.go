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

// TestPathProblems checks that each cause is reported once, however many hosts it affects.
func TestPathProblems(t *testing.T) {
	here := LocalEnd{Addr: netip.MustParseAddr("10.0.0.1"), Link: "eth0", VXLAN: 8475}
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
	const allow = "Check the firewall on both ends with `nft list ruleset | grep -E 'table|chain|drop|reject'`, and allow "
	rack := func(i int) bool { return i/20 == 1 }
	only := func(hosts ...int) func(int) bool { return func(i int) bool { return slices.Contains(hosts, i) } }
	for _, c := range []struct {
		name  string
		paths []PathStatus
		want  []string
	}{
		{"healthy", paths("vxlan", only(), nil), nil},
		{"a low path MTU is left to the driver", paths("vxlan", rack, fault("narrow")), nil},
		{"one host", paths("vxlan", only(3), silent), []string{
			"Local containers cannot reach containers on host1-4: no packet from this host gets a reply. " + allow + "TCP and UDP port 7950 between 10.0.0.1 and 10.0.1.4.",
		}},
		{"one rack with two tunnel types", append(paths("vxlan", rack, silent), paths("wireguard", rack, silent)...), []string{
			"Local containers cannot reach containers on host2-1, host2-2, host2-3, host2-4, host2-5 and 15 others: no packet from this host gets a reply. " +
				allow + "TCP and UDP port 7950 between 10.0.0.1 and 10.0.2.0/27.",
		}},
		{"two hosts in different racks", paths("gre", only(1, 45), fault("cut-in")), []string{
			"Local containers cannot reach containers on host1-2, host3-6: GRE packets sent to this host do not arrive. " + allow + "IP protocol 47 (GRE) between 10.0.0.1 and 10.0.1.2, 10.0.3.6.",
		}},
		{"two causes", append(paths("vxlan", only(1), fault("cut")), paths("wireguard", only(1), fault("cut"))...), []string{
			"Local containers cannot reach containers on host1-2: VXLAN packets sent by this host do not arrive. " + allow + "UDP port 8475 between 10.0.0.1 and 10.0.1.2.",
			"Local containers cannot reach containers on host1-2: WireGuard probes get no reply. " + allow + "UDP port 8476 between 10.0.0.1 and 10.0.1.2.",
		}},
		{"loss", paths("vxlan", only(1), fault("loss")), []string{
			"Connections to containers on host1-2 are slow because of packet loss. " +
				"Run `ip -s link show dev eth0` on both ends. Errors indicate a bad cable or port, and drops indicate a saturated link.",
		}},
		{"offload", paths("vxlan", only(1), fault("offload")), []string{
			"Connections to containers on host1-2 hang: the NIC's offloading corrupts large tunnel packets. " +
				"Run `ethtool -K eth0 tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off` on this host, and again at every boot.",
		}},
		{"detour", paths("vxlan", only(1), func(p *PathStatus) { p.Fault, p.Silent, p.From = "detour", true, netip.MustParseAddr("192.0.2.1") }), []string{
			"Local containers cannot reach containers on host1-2: replies arrive from the unexpected address 192.0.2.1 and are dropped. " +
				"Make sure that no router or NAT rule translates addresses between 10.0.0.1 and 10.0.1.2.",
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

// TestReplacedHosts checks that a reinstalled host reports the command that releases the blocks of its previous
// identity.
func TestReplacedHosts(t *testing.T) {
	r := &cluster.State{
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

// TestDuplicateNames checks that members with the same name are listed by ID, and that previous identities and removed
// hosts are ignored.
func TestDuplicateNames(t *testing.T) {
	r := &cluster.State{Hosts: map[cluster.HostID]cluster.Host{
		"aaaaaaaa11": {ID: "aaaaaaaa11", Name: "web"}, "bbbbbbbb22": {ID: "bbbbbbbb22", Name: "db"},
		"cccccccc33": {ID: "cccccccc33", Name: "web", Tombstone: true}, "dddddddd44": {ID: "dddddddd44", Name: "db-dddddddd", Replaced: "bbbbbbbb22"},
	}}
	member := func(id cluster.HostID, at, name string) cluster.Member {
		return cluster.Member{ID: id, State: cluster.Alive, Address: netip.MustParseAddrPort(at + ":7950"), Info: cluster.HostInfo{Name: name}}
	}
	members := []cluster.Member{
		member("aaaaaaaa11", "10.0.0.1", "web"), member("bbbbbbbb22", "10.0.0.2", "db"), member("cccccccc33", "10.0.0.3", "web"), member("dddddddd44", "10.0.0.2", "db"),
	}
	if got := DuplicateNameProblems(r, members); len(got) != 0 {
		t.Errorf("unique names were reported as duplicates: %+v", got)
	}
	members[1].Info.Name = "web"
	got := DuplicateNameProblems(r, members)
	if len(got) != 1 || got[0].Code != problem.NameTwice || got[0].Subject != "web" || got[0].Seen != "aaaaaaaa (10.0.0.1), bbbbbbbb (10.0.0.2)" {
		t.Errorf("%+v", got)
	}
}

// TestTunnelCutNamesItsTraffic checks the property that limits the losses which a broken tunnel explains.
func TestTunnelCutNamesItsTraffic(t *testing.T) {
	for by, want := range map[string]problem.Traffic{"vxlan": problem.ViaVXLAN, "gre": problem.ViaGRE, "wireguard": problem.ViaWireGuard, "direct": problem.Direct} {
		got := PathProblems(LocalEnd{}, []PathStatus{{Host: "b", By: by, Fault: "cut"}})
		if len(got) != 1 || got[0].Traffic != want {
			t.Errorf("%s: got %+v, want traffic %b", by, got, want)
		}
	}
}
