package trace_test

import (
	"fmt"
	"maps"
	"net/netip"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/driver/trace"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

var addr, prefix, mac = netip.MustParseAddr, netip.MustParsePrefix, kerneltest.MAC

// definitions contains the cluster's networks by ID. Each has the container web on host1 at .2 and the container db on
// host2 at .10.
var definitions = map[uint32]cluster.Definition{
	1: {Mode: "vxlan", VNI: 4097},
	2: {Mode: "vxlan", VNI: 4098, Encrypt: "wireguard"},
	3: {Mode: "host-gw", VNI: 4099, Fallback: "vxlan"},
	4: {Mode: "host-gw", Fallback: "none"},
	5: {Mode: "macvlan"},
	6: {Mode: "vxlan", VNI: 4100, Gateway: "distributed"},
	7: {Mode: "ipvlan", Submode: "l3"},
	8: {Mode: "routed"},
}

func at(network uint32, last int) netip.Addr { return addr(fmt.Sprintf("10.%d.0.%d", network, last)) }

// host1 returns a snapshot of host1 whose kernel matches the plan. direct is true if host2 is reachable without a
// tunnel.
func host1(direct bool) trace.Snapshot {
	in := &intent.Intent{Networks: map[string]intent.Network{}, Endpoints: map[string]intent.Endpoint{}}
	w := plan.Input{
		VTEP: addr("192.0.2.1"), Port: 8475, MTU: 1500, WireGuard: plan.WireGuard{Key: cluster.WireGuardKey{1}, Secret: cluster.WireGuardKey{9}},
		Links: []kernel.Device{
			{Name: "eth0", Kind: "device", MTU: 1500, MAC: mac(200), Up: true, Carrier: true, Addrs: []netip.Prefix{prefix("192.0.2.1/24")}},
			{Name: "eth1", Kind: "device", MTU: 1500, MAC: mac(201), Up: true, Carrier: true, Addrs: []netip.Prefix{prefix("192.0.2.51/24")}},
		},
		Paths: map[plan.Target]plan.Path{{Host: "host2", V4: true}: {Via: addr("192.0.2.2"), Dev: "eth0", Native: direct}},
	}
	r := &cluster.State{Hosts: map[cluster.HostID]cluster.Host{}, Networks: map[uint32]cluster.Network{}}
	w.Host, w.ClusterState = "host1", r
	records := map[cluster.RecordKey]cluster.Record{{}: {Tunnel: cluster.TunnelEnd{Key: cluster.WireGuardKey{2}, Port: 8476}}}
	for id, def := range definitions {
		pool := cluster.PoolKey{Prefix: prefix(fmt.Sprintf("10.%d.0.0/24", id))}
		r.Networks[id] = cluster.Network{ID: id, Pools: []cluster.PoolKey{pool}, Def: def, Holders: []cluster.HostID{"host1", "host2"}}
		r.Leases = r.Leases.With(cluster.Lease{ID: uint64(id), Pool: pool, Block: prefix(fmt.Sprintf("10.%d.0.0/29", id)), Holder: "host1"})
		r.Leases = r.Leases.With(cluster.Lease{ID: uint64(id + 100), Pool: pool, Block: prefix(fmt.Sprintf("10.%d.0.8/29", id)), Holder: "host2"})
		n := intent.Network{ID: fmt.Sprint("net", id), Cluster: id, Pools: []cluster.PoolKey{pool}, Def: def}
		n.Options.Mode, n.Options.Attach = def.Mode, "macvlan"
		if intent.HostGateway(def) {
			n.Options.Attach, n.Gateways, n.HostAddrs = "bridge", []netip.Addr{at(id, 1)}, []netip.Addr{at(id, 3)}
		}
		n.Options.Parent = map[string]string{"macvlan": "eth0", "ipvlan": "eth1"}[def.Mode]
		in.Networks[n.ID] = n
		in.Endpoints[fmt.Sprint("web", id)] = intent.Endpoint{
			ID: fmt.Sprint("web", id), Network: n.ID, MAC: mac(byte(id)), IPv4: netip.PrefixFrom(at(id, 2), 24), Lease4: uint64(id), Sandbox: "/s/web", SandboxIfname: "eth0",
		}
		for _, rec := range []cluster.Record{
			{Network: id, IPv4: at(id, 11)},
			{Network: id, Endpoint: cluster.EndpointIDOf("db"), MAC: mac(byte(100 + id)), IPv4: at(id, 10), Lease4: uint64(id + 100)},
		} {
			records[rec.Key()] = rec
		}
	}
	for i, host := range []cluster.HostID{"host1", "host2"} {
		info := cluster.HostInfo{Name: string(host), VTEP: addr(fmt.Sprintf("192.0.2.%d", i+1)), MTU: 1500}
		r.Hosts[host] = cluster.Host{ID: host, Name: string(host), VTEP: info.VTEP, Session: 1}
		w.Members = append(w.Members, cluster.Member{ID: host, State: cluster.Alive, Info: info})
		if host == "host2" {
			w.Streams = []cluster.Stream{{Owner: host, Info: info, Records: records}}
		}
	}
	h := trace.Snapshot{Input: w, Plan: plan.Make(in, w), Next: kernel.NextHop{Dev: "eth0"}, Ping: trace.Ping{Attempted: true, PeerReplied: true, HostReplied: true}}
	h.Kernel = maps.Clone(h.Plan.State)
	return h
}

func own(network uint32) trace.End {
	return trace.End{Name: "web", Host: "host1", Network: network, Addr: at(network, 2)}
}

func peer(network uint32) trace.End {
	return trace.End{Name: "db", Host: "host2", Network: network, Addr: at(network, 10)}
}

var external = trace.End{Addr: addr("198.51.100.7")}

func inside() trace.Namespace {
	return trace.Namespace{Name: "eth0", Up: true, MTU: 1450, Dev: "eth0"}
}

// TestHealthyPaths checks the hops of paths that have no faults.
func TestHealthyPaths(t *testing.T) {
	for _, c := range []struct {
		name      string
		own, peer trace.End
		want      string
	}{
		{"vxlan", own(1), peer(1), `
container web, 10.1.0.2 on eth0, MTU 1450
vxlan is-v4097, VNI 4097, MTU 1450
neighbour 10.1.0.10 is at 02:00:00:00:00:65
fdb 02:00:00:00:00:65 via 192.0.2.2
underlay eth0 to 192.0.2.2, MTU 1500`},
		{"encrypted", own(2), peer(2), `
container web, 10.2.0.2 on eth0, MTU 1450
vxlan is-v4098, VNI 4098, MTU 1370
neighbour 10.2.0.10 is at 02:00:00:00:00:66
fdb 02:00:00:00:00:66 via host2, encrypted
tunnel is-w, MTU 1440
peer host2 at 192.0.2.2:8476
underlay eth0 to 192.0.2.2, MTU 1500`},
		{"host-gw", own(3), peer(3), `
container web, 10.3.0.2 on eth0, MTU 1450
veth VETH, MTU 1500
bridge BRIDGE, MTU 1500
neighbour 10.3.0.2 is at 02:00:00:00:00:03
route 10.3.0.2/32 dev BRIDGE
gateway BRIDGE forwards packets
route 10.3.0.8/29 via 192.0.2.2 dev eth0
gateway eth0 forwards packets
underlay eth0 to 192.0.2.2, MTU 1500`},
		{"routed", own(8), peer(8), `
container web, 10.8.0.2 on eth0, MTU 1450
veth VETH, MTU 1500
neighbour 10.8.0.2 is at 02:00:00:00:00:08
route 10.8.0.2/32 dev VETH
gateway VETH forwards packets
route 10.8.0.8/29 via 192.0.2.2 dev eth0
gateway eth0 forwards packets
underlay eth0 to 192.0.2.2, MTU 1500`},
		{"fallback of host-gw", own(3), peer(3), `
container web, 10.3.0.2 on eth0, MTU 1450
veth VETH, MTU 1500
bridge BRIDGE, MTU 1500
neighbour 10.3.0.2 is at 02:00:00:00:00:03
route 10.3.0.2/32 dev BRIDGE
gateway BRIDGE forwards packets
route 10.3.0.8/29 via 10.3.0.11 dev is-v4099
gateway is-v4099 forwards packets
vxlan is-v4099, VNI 4099, MTU 1450
neighbour 10.3.0.11 is at FALLBACK
fdb FALLBACK via 192.0.2.2
underlay eth0 to 192.0.2.2, MTU 1500`},
		{"ipvlan in mode l3", own(7), peer(7), `
container web, 10.7.0.2 on eth0, MTU 1450
parent ipvlan on eth1, MTU 1500
route 10.7.0.8/29 via 192.0.2.2 dev eth1`},
		{"macvlan", own(5), peer(5), `
container web, 10.5.0.2 on eth0, MTU 1450
parent macvlan on eth0, MTU 1500`},
		{"external address via Docker's bridge", own(1), external, `
container web, 10.1.0.2 on eth0, MTU 1450
underlay eth0 to 198.51.100.7, MTU 1500`},
		{"external address via this host", own(4), external, `
container web, 10.4.0.2 on eth0, MTU 1450
veth VETH, MTU 1500
bridge BRIDGE, MTU 1500
neighbour 10.4.0.2 is at 02:00:00:00:00:04
route 10.4.0.2/32 dev BRIDGE
gateway BRIDGE forwards packets
nat masquerades packets with this host's address
gateway eth0 forwards packets
underlay eth0 to 198.51.100.7, MTU 1500`},
		{"this host, by Docker's bridge", own(1), trace.End{Name: "host1", Host: "host1", Addr: addr("192.0.2.1")}, `
container web, 10.1.0.2 on eth0, MTU 1450
host host1, 192.0.2.1`},
		{"this host, which is the gateway", own(6), trace.End{Name: "host1", Host: "host1", Addr: addr("192.0.2.1")}, `
container web, 10.6.0.2 on eth0, MTU 1450
veth VETH, MTU 1450
bridge is-b4100, MTU 1450
neighbour 10.6.0.2 is at 02:00:00:00:00:06
gateway is-b4100 forwards packets
host host1, 192.0.2.1`},
		{"from the host to its overlay", trace.End{Name: "host1", Host: "host1", Addr: addr("192.0.2.1")}, peer(6), `
host host1, 192.0.2.1
route 10.6.0.0/24 dev is-b4100
vxlan is-v4100, VNI 4100, MTU 1450
neighbour 10.6.0.10 is at 02:00:00:00:00:6a
fdb 02:00:00:00:00:6a via 192.0.2.2
underlay eth0 to 192.0.2.2, MTU 1500`},
	} {
		t.Run(c.name, func(t *testing.T) {
			h := host1(!strings.HasPrefix(c.name, "fallback"))
			h.Namespace = inside()
			var got strings.Builder
			for _, hop := range trace.Make(h, c.own, c.peer).Hops {
				fmt.Fprintf(&got, "\n%s %s", hop.Kind, hop.Text)
				if hop.Fault != "" || hop.Host != "host1" {
					t.Errorf("%+v", hop)
				}
			}
			text := got.String()
			for _, s := range h.Plan.Segments { // replace names and addresses that are derived from hashes
				if s.Cluster == c.own.Network && s.Kind() == intent.Routed {
					text = strings.ReplaceAll(text, s.Device, "BRIDGE")
				}
			}
			text = strings.ReplaceAll(text, intent.DeriveMAC("host2", "fallback 4099").String(), "FALLBACK")
			text = strings.ReplaceAll(text, intent.Endpoint{ID: fmt.Sprint("web", c.own.Network)}.PeerName(), "VETH")
			if text != c.want {
				t.Errorf("got%s\nwant%s", text, c.want)
			}
		})
	}
}

// TestFirstFault checks that each fault is detected and attributed to the correct hop.
func TestFirstFault(t *testing.T) {
	gone := func(o kernel.Object) func(*trace.Snapshot) {
		return func(h *trace.Snapshot) { delete(h.Kernel, o.Key()) }
	}
	for _, c := range []struct {
		name      string
		own, peer trace.End
		fault     func(*trace.Snapshot)
		want      string // kind of hop, cause and remedy
	}{
		{"no FDB entry", own(1), peer(1), gone(kernel.FDB{Dev: "is-v4097", MAC: mac(101)}), "fdb: The kernel object for this hop is missing. Wait up to 15 seconds for isthmus to repair it."},
		{"no neighbour", own(1), peer(1), gone(kernel.Neighbor{Dev: "is-v4097", IP: at(1, 10)}), "neighbour: The kernel object for this hop is missing."},
		{"another neighbour", own(1), peer(1), func(h *trace.Snapshot) { h.Kernel.Put(kernel.Neighbor{Dev: "is-v4097", IP: at(1, 10), MAC: mac(66)}) }, "neighbour: The kernel object for this hop differs from the desired state; the kernel has neigh 10.1.0.10 dev is-v4097 lladdr 02:00:00:00:00:42"},
		{"no route", own(3), peer(3), gone(kernel.Route{Dst: prefix("10.3.0.8/29")}), "route: The kernel object for this hop is missing."},
		{"no device", own(1), peer(1), gone(kernel.Link{Name: "is-v4097"}), "vxlan: The kernel object for this hop is missing."},
		{"repair fails", own(1), peer(1), func(h *trace.Snapshot) {
			delete(h.Kernel, kernel.Link{Name: "is-v4097"}.Key())
			h.Problems = trace.Problems{problem.New(problem.KernelRefuses, problem.Facts{Seen: "no memory"})}
		}, "vxlan: Interfaces, routes or firewall rules for local containers may be missing because the kernel rejected a change: no memory"},
		{"missing rule for the peer's tunnel", own(1), peer(1), gone(kernel.Guard{Rule: kernel.AllowVTEP, Peer: addr("192.0.2.2")}), "firewall: The kernel object for this hop is missing."},
		{"no WireGuard peer", own(2), peer(2), func(h *trace.Snapshot) {
			maps.DeleteFunc(h.Kernel, func(k kernel.Key, _ kernel.Object) bool { return k.Type == "peer" })
		}, "peer: The kernel object for this hop is missing."},
		{"third-party rule", own(4), peer(4), func(h *trace.Snapshot) {
			h.Drops = []problem.Problem{problem.New(problem.RuleDrops, problem.Facts{Address: "10.4.0.0/24", Words: problem.Words{"program": "iptables"}})}
		}, "firewall: Local containers in 10.4.0.0/24 receive no traffic from other hosts: a rule in the DOCKER-USER chain"},
		{"unreachable host", own(1), peer(1), func(h *trace.Snapshot) { h.Ping = trace.Ping{Attempted: true} }, "underlay: The remote host host2 is not responding. Check that it is running, and allow UDP ports 8475 and 8476"},
		{"no route on the host", own(1), external, func(h *trace.Snapshot) { h.NextHopErr = "network is unreachable" }, "underlay: The host has no route to the destination: network is unreachable"},
		{"an interface that is down", own(1), peer(1), func(h *trace.Snapshot) { h.Namespace.Up = false }, "container: Interface eth0 in the container is down"},
		{"no interface", own(1), peer(1), func(h *trace.Snapshot) { h.Namespace = trace.Namespace{} }, "container: No interface in the container has that address"},
		{"no route in the container", own(1), external, func(h *trace.Snapshot) { h.Namespace.Dev = "" }, "container: The container has no route to 198.51.100.7"},
		{"route via another interface", own(1), peer(1), func(h *trace.Snapshot) { h.Namespace.Dev = "eth1" }, "container: The container sends packets for 10.1.0.10 through a different interface, eth1"},
		{"invisible namespace", own(1), peer(1), func(h *trace.Snapshot) { h.Namespace = trace.Namespace{Err: "nothing is mounted"} }, "container: The network namespace of web cannot be inspected: nothing is mounted"},
		{"a container that is not here", trace.End{Name: "old", Host: "host1", Network: 1, Addr: at(1, 5)}, peer(1), func(*trace.Snapshot) {}, "container: No container on the host has the address 10.1.0.5"},
		{"peer without a record", own(1), trace.End{Name: "new", Host: "host2", Network: 1, Addr: at(1, 12)}, func(*trace.Snapshot) {}, "neighbour: The host has not learned about new"},
		{"two networks", own(1), peer(3), func(*trace.Snapshot) {}, "network: The source and the destination have no network in common"},
		{"unassigned address", own(1), trace.End{Network: 1, Addr: at(1, 99)}, func(*trace.Snapshot) {}, "neighbour: No container in the cluster has that address"},
		{"a LAN and an overlay", own(5), peer(1), func(*trace.Snapshot) {}, "network: The source and the destination have no network in common"},
		{"a parent that is down", own(5), peer(5), func(h *trace.Snapshot) { h.Input.Links[0].Up = false }, "parent: Local containers on this network have no connectivity: parent interface eth0 is down"},
		{"a parent without a cable", own(5), peer(5), func(h *trace.Snapshot) { h.Input.Links[0].Carrier = false }, "parent: Local containers on this network cannot reach anything outside this host: parent interface eth0 has no carrier"},
		{"the host itself in an overlay", trace.End{Host: "host1", Addr: addr("192.0.2.1")}, peer(1), func(*trace.Snapshot) {}, "route: The host itself is not attached to the network 10.1.0.0/24. Publish a port"},
	} {
		t.Run(c.name, func(t *testing.T) {
			h := host1(true)
			h.Namespace = inside()
			c.fault(&h)
			hops := trace.Make(h, c.own, c.peer).Hops
			i := trace.FirstFault(hops)
			if i < 0 {
				t.Fatalf("all is well: %+v", hops)
			}
			if got := fmt.Sprintf("%s: %s %s", hops[i].Kind, hops[i].Fault, hops[i].Remedy); !strings.HasPrefix(got, c.want) {
				t.Errorf("got  %s\nwant %s", got, c.want)
			}
			if hops[i].Code.Kind().Code == "" {
				t.Errorf("no code: %+v", hops[i])
			}
		})
	}
}

// TestJoin checks that hops shared by two containers on the same host appear once, with the fault from either side.
func TestJoin(t *testing.T) {
	hop := func(host, kind, fault string) trace.Hop { return trace.Hop{Host: host, Kind: kind, Fault: fault} }
	got := trace.Join(
		[]trace.Hop{hop("a", "container", ""), hop("a", "bridge", ""), hop("a", "underlay", "")},
		[]trace.Hop{hop("b", "container", ""), hop("a", "bridge", "gone"), hop("b", "underlay", "")},
	)
	want := []trace.Hop{hop("a", "container", ""), hop("a", "bridge", "gone"), hop("a", "underlay", ""), hop("b", "underlay", ""), hop("b", "container", "")}
	if fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("got  %v\nwant %v", got, want)
	}
}

// TestProbeSize checks that the large probe fits every interface of this host through which it passes.
func TestProbeSize(t *testing.T) {
	host := trace.End{Name: "host1", Host: "host1", Addr: addr("192.0.2.1")}
	for _, c := range []struct {
		name      string
		own, peer trace.End
		inside    trace.Namespace
		want      int
	}{
		{"host to a container in an overlay", host, peer(6), trace.Namespace{MTU: 1500, Dev: "overlay", DevMTU: 1450}, 1450},
		{"host with its address on the loopback", host, external, trace.Namespace{MTU: 65536, Dev: "eth0", DevMTU: 1500}, 1500},
		{"container through docker_gwbridge", own(1), external, trace.Namespace{MTU: 8950, Dev: "eth1", DevMTU: 1400}, 1400},
		{"container through a smaller uplink", own(6), external, trace.Namespace{MTU: 8950, Dev: "eth0", DevMTU: 8950}, 1500},
		{"container to container", own(1), peer(1), trace.Namespace{MTU: 1450, Dev: "eth0", DevMTU: 1450}, 1450},
	} {
		h := host1(true)
		h.Namespace = c.inside
		h.Namespace.Name, h.Namespace.Up = "eth0", true
		if got := trace.Make(h, c.own, c.peer).MTU; got != c.want {
			t.Errorf("%s: the probe has %d bytes, want %d", c.name, got, c.want)
		}
	}
}

// TestFast checks for which traces the pings can take the fast path.
func TestFast(t *testing.T) {
	for _, c := range []struct {
		name      string
		own, peer trace.End
		want      bool
	}{
		{"overlay", own(1), peer(1), true},
		{"encrypted overlay", own(2), peer(2), true},
		{"overlay on the kernel path", own(6), peer(6), false},
		{"same host", own(1), own(1), false},
		{"external destination", own(1), external, false},
		{"host-gw", own(3), peer(3), false},
	} {
		h := host1(true)
		h.Namespace = inside()
		h.FastNetworks = map[uint32]bool{1: true, 2: true, 3: true}

		if got := trace.Make(h, c.own, c.peer).Fast; got != c.want {
			t.Errorf("%s: got %t, want %t", c.name, got, c.want)
		}
	}
}

// TestRouteOfKernel checks that a trace shows the route that the kernel uses, even if the plan has another.
func TestRouteOfKernel(t *testing.T) {
	vpn := kernel.OtherRoute{Dst: prefix("0.0.0.0/0"), Dev: "tailscale0", Table: 52, Protocol: "boot"}
	local := trace.End{Host: "host1", Network: 3, Addr: at(3, 2)}

	for name, c := range map[string]struct {
		own, peer trace.End
		text      string
		code      problem.Code
	}{
		"remote container": {own(3), peer(3), vpn.String(), problem.RouteForeign},
		"local container":  {own(3), local, vpn.String(), problem.RouteForeign},
		"from the host":    {trace.End{Host: "host1", Addr: addr("192.0.2.1")}, peer(3), vpn.String(), problem.RouteForeign},
		"external address": {own(3), external, "tailscale0 to 198.51.100.7", ""},
		"tunnel":           {own(1), peer(1), "tailscale0 to 192.0.2.2", ""},
	} {
		h := host1(true)
		h.Ping.PeerReplied = c.code == ""
		h.LookupRoute = func(kernel.RouteQuery) (kernel.UsedRoute, error) { return kernel.UsedRoute{OtherRoute: vpn}, nil }

		hops := trace.Make(h, c.own, c.peer).Hops
		if last := hops[len(hops)-1]; last.Text != c.text || last.Code != c.code {
			t.Errorf("%s: the last hop is %+v, want %q with the code %q", name, last, c.text, c.code)
		}
	}
}
