package driver

import (
	"net/netip"
	"testing"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

func TestTrafficOf(t *testing.T) {
	const (
		underlay = problem.OnUplink | problem.ViaUnderlay
		routed   = underlay | problem.Forwarded | problem.Filtered
	)

	type def = cluster.Definition

	bgp := intent.Options{BGP: true}
	neighbor, router, blocked := plan.Path{Native: true}, plan.Path{Native: true, Routed: true}, plan.Path{Routed: true}

	for name, c := range map[string]struct {
		def     def
		options intent.Options
		path    plan.Path
		want    problem.Traffic
	}{
		"overlay":            {def{Mode: "vxlan"}, intent.Options{}, router, underlay | problem.ViaVXLAN},
		"overlay on bridge":  {def{Mode: "vxlan"}, intent.Options{Attach: "bridge"}, router, underlay | problem.ViaVXLAN | problem.Filtered},
		"encrypted overlay":  {def{Mode: "vxlan", Encrypt: "wireguard"}, intent.Options{}, router, underlay | problem.ViaWireGuard | problem.ViaEncryptedVXLAN},
		"encrypted host-gw":  {def{Mode: "host-gw", Encrypt: "wireguard"}, intent.Options{}, neighbor, routed | problem.ViaWireGuard},
		"BGP in one subnet":  {def{Mode: "host-gw", Fallback: "vxlan"}, bgp, neighbor, routed | problem.Direct},
		"BGP through router": {def{Mode: "host-gw", Fallback: "vxlan"}, bgp, router, routed | problem.Direct | problem.ViaBGP},
		"fallback":           {def{Mode: "host-gw", Fallback: "gre"}, bgp, blocked, routed | problem.ViaGRE},
		"no fallback":        {def{Mode: "routed"}, bgp, blocked, routed | problem.Direct | problem.ViaBGP},
		"macvlan on a VLAN":  {def{Mode: "macvlan"}, intent.Options{Parent: "eth1.50"}, router, problem.OnUplink},
		"macvlan elsewhere":  {def{Mode: "macvlan"}, intent.Options{Parent: "eth10"}, router, 0},
		"ipvlan l3":          {def{Mode: "ipvlan", Submode: "l3"}, intent.Options{Parent: "eth1", BGP: true}, router, underlay | problem.ViaBGP},
	} {
		to := plan.Target{Host: "b", V4: true}

		var input plan.Input
		input.UnderlayLink = "eth1"
		input.Paths = map[plan.Target]plan.Path{to: c.path, {Host: "b", V4: true, Network: 7}: c.path}
		c.options.Mode = c.def.Mode

		if got := trafficOf(intent.Network{Cluster: 7, Def: c.def, Options: c.options}, input, to); got != c.want {
			t.Errorf("%s: got %015b, want %015b", name, got, c.want)
		}
	}
}

// TestFirewallExplainsLosses checks that a rule replaces only the losses of the traffic that it drops.
func TestFirewallExplainsLosses(t *testing.T) {
	h := startHost(t)
	h.ok(h.create("app", []string{"10.1.0.0/16"}))
	h.ok(h.create("rt", []string{"10.2.0.0/16"}, "mode=routed"))
	h.ok(h.create("rt2", []string{"10.3.0.0/16"}, "mode=routed"))

	peer, remote := problem.Host{ID: "host2"}, netip.MustParseAddr("192.168.202.2")
	port := func(p kernel.Packet) []problem.Problem {
		p.In, p.Src, p.Chain = "eth0", remote, "inet own input"
		return droppedPorts([]kernel.Packet{p}, map[netip.Addr]problem.Host{remote: peer}, "eth0")
	}
	chain := func(pools ...string) []problem.Problem {
		var dropped []kernel.Packet
		for _, pool := range prefixes(pools...) {
			dropped = append(dropped, kernel.Packet{In: "eth0", Out: "is-r", Src: pool.Addr(), Pool: pool, Chain: "inet own forward"})
		}

		return rejectionProblems(h.planInput(), dropped, "eth0")
	}

	for _, c := range []struct {
		name, network string
		causes        []problem.Problem
		isExplained   bool
	}{
		{"VXLAN port", "10.1.0.0/16", port(kernel.Packet{Port: 8475, Untracked: true}), true},
		{"VXLAN port", "10.2.0.0/16", port(kernel.Packet{Port: 8475, Untracked: true}), false},
		{"WireGuard port", "10.1.0.0/16", port(kernel.Packet{Port: 8476}), false},
		{"control port", "10.1.0.0/16", port(kernel.Packet{Port: 7950, Control: true}), false},
		{"chain for one subnet", "10.3.0.0/16", chain("10.2.0.0/16"), false},
		{"chain for two subnets", "10.3.0.0/16", chain("10.2.0.0/16", "10.3.0.0/16"), true},
	} {
		end := netip.MustParsePrefix(c.network).Addr().Next()
		found := append(c.causes, problem.New(problem.TrafficLost, problem.Facts{
			Network: c.network, Hosts: []problem.Host{peer}, Traffic: problem.OverIPv4, Ends: []netip.Addr{end},
		}))
		h.Inspector().DescribeLosses(found)

		if _, remains := problem.Find(problem.SummarizeLosses(found), problem.TrafficLost); remains == c.isExplained {
			t.Errorf("%s: the loss in %s remains: %t", c.name, c.network, remains)
		}
	}
}
