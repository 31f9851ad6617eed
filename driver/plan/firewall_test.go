package plan_test

import (
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

func planned(state kernel.State) string {
	var b strings.Builder
	for _, k := range slices.SortedFunc(maps.Keys(state), kernel.CompareKeys) {
		b.WriteString(state[k].String() + "\n")
	}
	return b.String()
}

func prefixes(list ...string) (out []netip.Prefix) {
	for _, text := range list {
		out = append(out, netip.MustParsePrefix(text))
	}
	return out
}

func TestPlanEgress(t *testing.T) {
	web := kernel.PublishedPort{Proto: "tcp", Host: netip.MustParseAddrPort("0.0.0.0:80"), To: netip.MustParseAddrPort("10.1.0.2:80")}
	hidden := kernel.PublishedPort{Proto: "tcp", Host: netip.MustParseAddrPort("0.0.0.0:81"), To: netip.MustParseAddrPort("10.2.0.2:80")}
	here := []plan.RoutedNetwork{
		{Cluster: 1, Pools: prefixes("10.1.0.0/16", "fd01::/64"), NAT: true, Gateways: []string{"is-b1"}, Ports: []kernel.PublishedPort{web}},
		{Cluster: 2, Pools: prefixes("10.2.0.0/16"), NAT: true, Internal: true, Gateways: []string{"is-p7"},
			Sources: map[string][]netip.Addr{"is-p7": {netip.MustParseAddr("10.2.0.7")}}, Ports: []kernel.PublishedPort{hidden}},
	}
	registry := &cluster.State{Networks: map[uint32]cluster.Network{
		1: {ID: 1, Pools: []cluster.PoolKey{{Prefix: netip.MustParsePrefix("10.1.0.0/16")}}},
		3: {ID: 3, Pools: []cluster.PoolKey{{Prefix: netip.MustParsePrefix("10.3.0.0/16")}, {Space: "other", Prefix: netip.MustParsePrefix("10.1.0.0/16")}}, Def: cluster.Definition{Mode: "routed"}},
		// Network 4 shares its subnet with the machines of a LAN, so it counts as external. Network 5 has its own
		// subnet.
		4: {ID: 4, Pools: []cluster.PoolKey{{Prefix: netip.MustParsePrefix("192.0.2.0/24")}}, Def: cluster.Definition{Mode: "macvlan"}},
		5: {ID: 5, Pools: []cluster.PoolKey{{Prefix: netip.MustParsePrefix("10.5.0.0/16")}}, Def: cluster.Definition{Mode: "ipvlan", Submode: "l3"}},
		// No host routes to network 6, so containers treat its subnet as external.
		6: {ID: 6, Pools: []cluster.PoolKey{{Prefix: netip.MustParsePrefix("10.6.0.0/16")}}, Def: cluster.Definition{Mode: "vxlan", Gateway: "docker"}},
	}}
	links := []kernel.Device{
		{Name: "docker0", Kind: kernel.Bridge, Up: true, Addrs: prefixes("172.17.0.1/16")},
		{Name: "eth0", Kind: "device", Up: true, Addrs: prefixes("192.0.2.1/24", "2001:db8::1/64")},
	}
	state := kernel.State{}
	plan.Input{ClusterState: registry, Links: links}.PlanEgress(here, [][2]uint32{{3, 1}, {1, 9}, {2, 2}}, state)
	want := `gateway dev is-b1 ipv6
gateway dev is-p7
guard drop-across dev docker0
guard drop-across dev docker_gwbridge
guard accept-forward dev eth0 out is-+
guard accept-forward dev is-+ out eth0
guard accept-forward dev is-+ out is-+
passage 1 3 untracked
pool 10.1.0.0/16 network 1 nat
pool 10.2.0.0/16 network 2 internal
pool 10.3.0.0/16 network 3
pool 10.5.0.0/16 network 5
pool fd01::/64 network 1 nat
publish tcp 0.0.0.0:80 to 10.1.0.2:80
source 10.2.0.7 dev is-p7
uplink dev eth0 ipv6
`
	if got := planned(state); got != want {
		t.Errorf("got\n%swant\n%s", got, want)
	}
	// A host_access interface is not a gateway, so the forward rules must not match it.
	shim := kernel.Link{Name: "is-h12345678", Kind: kernel.Macvlan, Parent: "eth0"}
	state = kernel.State{shim.Key(): shim}
	plan.Input{ClusterState: registry, Links: links}.PlanEgress(here, nil, state)
	delete(state, shim.Key())
	fine := `guard accept-forward dev eth0 out is-b+
guard accept-forward dev eth0 out is-p+
guard accept-forward dev is-b+ out eth0
guard accept-forward dev is-b+ out is-b+
guard accept-forward dev is-b+ out is-p+
guard accept-forward dev is-p+ out eth0
guard accept-forward dev is-p+ out is-b+
guard accept-forward dev is-p+ out is-p+
`
	if got := planned(state); !strings.Contains(got, "gateway dev is-p7\nguard drop-across dev docker0\nguard drop-across dev docker_gwbridge\n"+fine+"pool") {
		t.Errorf("with %s: got\n%swant\n%s", shim, got, fine)
	}
	state = kernel.State{}
	plan.Input{ClusterState: registry, Links: links}.PlanEgress(nil, nil, state)
	if len(state) > 0 {
		t.Errorf("a host that routes for no network has\n%s", planned(state))
	}
}

// TestGwbridgeIsolation checks that the rule for docker_gwbridge precedes the bridge, but does not apply to an uplink.
func TestGwbridgeIsolation(t *testing.T) {
	here := []plan.RoutedNetwork{{Cluster: 1, Pools: prefixes("10.1.0.0/16"), Gateways: []string{"is-b1"}}}
	guard := kernel.Guard{Rule: kernel.IsolateBridge, Dev: kernel.Gwbridge}
	bridge := kernel.Device{Name: kernel.Gwbridge, Kind: kernel.Bridge, Up: true, Addrs: prefixes("172.18.0.1/16")}
	port := kernel.Device{Name: "eth1", Kind: "device", Up: true, Master: kernel.Gwbridge}

	for _, test := range []struct {
		name  string
		links []kernel.Device
		want  bool
	}{
		{"missing", nil, true},
		{"container bridge", []kernel.Device{bridge}, true},
		{"uplink", []kernel.Device{bridge, port}, false},
	} {
		state := kernel.State{}
		plan.Input{Links: test.links}.PlanEgress(here, nil, state)

		if _, got := state[guard.Key()]; got != test.want {
			t.Errorf("%s: the plan isolates the bridge: %t, want %t", test.name, got, test.want)
		}
	}
}

func TestUplinks(t *testing.T) {
	some := prefixes("192.0.2.1/24")
	links := []kernel.Device{
		{Name: "bond0", Kind: "bond", Up: true, Addrs: some},
		{Name: "br-1234567890ab", Kind: kernel.Bridge, Up: true, Addrs: prefixes("172.18.0.1/16")},
		{Name: "br-fresh", Kind: kernel.Bridge, Addrs: prefixes("172.19.0.1/16")}, // container engines bring a bridge up last
		{Name: "br0", Kind: kernel.Bridge, Up: true, Addrs: some},
		{Name: "br1", Kind: kernel.Bridge, Up: true, Addrs: prefixes("198.51.100.1/24")},
		{Name: "docker0", Kind: kernel.Bridge, Up: true, Addrs: prefixes("172.17.0.1/16")},
		{Name: "eth0", Kind: "device", Up: true, Master: "br0", Addrs: some},
		{Name: "eth1", Kind: "device", Addrs: some},
		{Name: "eth2", Kind: "device", Up: true, Addrs: prefixes("fe80::1/64")},
		{Name: "eth3", Kind: "device", Up: true, Addrs: some},
		{Name: "is-b1", Kind: kernel.Bridge, Up: true, Ours: true, Addrs: some},
		{Name: "lo", Kind: "device", Loopback: true, Up: true, Addrs: prefixes("127.0.0.1/8")},
		{Name: "veth1", Kind: kernel.Veth, Up: true, Master: "docker0"},
		{Name: "veth2", Kind: kernel.Veth, Up: true, Master: "br1"},
		{Name: "wg0", Kind: "wireguard", Up: true, Addrs: some},
	}
	uplinks, others := plan.Uplinks(links, netip.MustParseAddr("198.51.100.1"))
	bare, _ := plan.Uplinks(links, netip.MustParseAddr("127.0.0.1"))
	for name, c := range map[string]struct {
		got  []kernel.Device
		want string
	}{"uplinks": {uplinks, "bond0 br0 br1 eth3 wg0"}, "of an address on lo": {bare, "bond0 br0 eth2 eth3 wg0"}, "others": {others, "br-1234567890ab br-fresh docker0"}} {
		var names []string
		for _, l := range c.got {
			names = append(names, l.Name)
		}
		if got := strings.Join(names, " "); got != c.want {
			t.Errorf("%s: got %s, want %s", name, got, c.want)
		}
	}
}

// TestFirewallPackets checks, for each kind of network, the packets that the host's firewall must accept.
func TestFirewallPackets(t *testing.T) {
	const hosts = "self host1 vtep 192.0.2.1 mtu 1500\nhost host2 vtep 192.0.2.2 mtu 1500\n"
	const tunnels = " eth0>:8475"
	for _, c := range []struct{ network, want string }{
		{"mode vxlan vni 7", tunnels},
		{"mode vxlan vni 7 attach bridge", " is-b7>is-b7 is-b7>is-b7~" + tunnels},
		{"mode vxlan vni 7 attach bridge router distributed gateway 10.1.0.1", " is-b7>is-b7 is-b7>eth0" + tunnels},
		{"mode vxlan vni 7 attach bridge router distributed gateway 10.1.0.1 route_to 10.2.0.0/16\nnetwork rt pool 10.2.0.0/16 id 2 mode routed\n" +
			"registry 9\nagreed 1 pool 10.1.0.0/16 vni 7 router distributed route_to 10.2.0.0/16\nagreed 2 pool 10.2.0.0/16 mode routed",
			" is-b7>is-b7 is-b7>eth0 is-b7>is-b7~ is-g>is-g is-g>eth0 eth0>is-g eth0>is-g~" + tunnels},
		{"mode host-gw fallback none", " is-g>is-g is-g>eth0 eth0>is-g"},
		{"mode host-gw fallback vxlan vni 7 pool fd01::/64", " is-g>is-g is-g>eth0 eth0>is-g is-g>is-g is-g>eth0 eth0>is-g" + tunnels},
		{"mode routed", " is-g>is-g is-g>eth0 eth0>is-g"},
		{"mode macvlan parent eth0", ""},
	} {
		t.Run(c.network, func(t *testing.T) {
			in, v := parseScenario(t, hosts+"network app pool 10.1.0.0/16 id 1 "+c.network)
			got := ""
			for _, x := range v.FirewallPackets(plan.Make(in, v).Segments, "eth0") {
				got += " " + x.In + ">" + x.Out
				if x.Port != 0 {
					got += fmt.Sprintf(":%d", x.Port)
				}
				if x.Asymmetric {
					got += "~"
				}
			}
			got = regexp.MustCompile("is-g[0-9a-f]+").ReplaceAllString(got, "is-g")
			if got != c.want {
				t.Errorf("got %q, want %q", got, c.want)
			}
		})
	}
}
