package trace_test

import (
	"net/netip"
	"testing"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/trace"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// about returns a problem without a message that concerns the given host, or the local host if host is empty.
func about(code problem.Code, host cluster.HostID) problem.Problem {
	p := problem.Problem{Code: code}
	p.Cause = string(code)
	if host != "" {
		p.Hosts = []problem.Host{{ID: host, Name: string(host)}}
	}
	return p
}

// TestKnownProblems checks that a trace reports a problem from the host's diagnosis if it concerns this path and is
// consistent with the ping results.
func TestKnownProblems(t *testing.T) {
	answered, silent, dead := trace.Ping{Attempted: true, PeerReplied: true, HostReplied: true}, trace.Ping{Attempted: true, HostReplied: true}, trace.Ping{Attempted: true}
	unmasqueraded := func(subnet string) []problem.Problem {
		return []problem.Problem{problem.New(problem.MasqueradeMissing, problem.Facts{Link: "docker_gwbridge", Address: subnet})}
	}
	bridgeDown := []problem.Problem{problem.New(problem.GatewayBridgeDown, problem.Facts{Address: "172.18.0.0/16"})}
	lossy := func(lost int) trace.Ping {
		return trace.Ping{Attempted: true, PeerReplied: true, HostReplied: true, Sent: 100, Lost: lost}
	}
	for _, c := range []struct {
		name  string
		peer  trace.End
		echo  trace.Ping
		known []problem.Problem
		want  problem.Code
	}{
		{"a cut tunnel", peer(1), silent, []problem.Problem{about(problem.TunnelCut, "host2")}, problem.TunnelCut},
		{"one to another host", peer(1), silent, []problem.Problem{about(problem.TunnelCut, "host22")}, ""},
		{"a tunnel that has recovered", peer(1), answered, []problem.Problem{about(problem.TunnelCut, "host2")}, ""},
		{"a rule here", peer(1), silent, []problem.Problem{about(problem.TunnelCut, "host2"), about(problem.PortDropped, "host2")}, problem.PortDropped},
		{"a dead host", peer(1), dead, []problem.Problem{about(problem.HostOff, "host2")}, problem.HostOff},
		{"a wrong route", peer(1), dead, []problem.Problem{about(problem.HostOff, "host2"), about(problem.RouteDead, "host2")}, problem.RouteDead},
		{"a dead host that is not diagnosed yet", peer(1), dead, nil, problem.TraceSilent},
		{"the cable of this host", peer(1), dead, []problem.Problem{about(problem.HostOff, "host2"), about(problem.LinkDown, "")}, problem.LinkDown},
		{"low path MTU", peer(1), answered, []problem.Problem{about(problem.PathNarrow, "host2")}, problem.PathNarrow},
		{"loss that is known", peer(1), lossy(19), []problem.Problem{about(problem.PacketsLost, "host2")}, problem.PacketsLost},
		{"loss that is new", peer(1), lossy(19), nil, problem.TraceLoss},
		{"one lost echo", peer(1), lossy(1), nil, ""},
		{"no forwarding, external address", external, silent, []problem.Problem{about(problem.ForwardOff, "")}, problem.ForwardOff},
		{"Docker's bridge is down", external, silent, bridgeDown, problem.GatewayBridgeDown},
		{"Docker's bridge has recovered", external, answered, bridgeDown, ""},
		{"Docker's bridge is down, inside of an overlay", peer(1), silent, bridgeDown, ""},
		{"no masquerade rule", external, silent, unmasqueraded("172.18.0.0/16"), problem.MasqueradeMissing},
		{"no masquerade rule, but the router has a return route", external, answered, unmasqueraded("172.18.0.0/16"), ""},
		{"no masquerade rule for another bridge", external, silent, unmasqueraded("172.19.0.0/16"), ""},
		{"no masquerade rule, inside of an overlay", peer(1), silent, unmasqueraded("172.18.0.0/16"), ""},
		{"no forwarding, inside of an overlay", peer(1), answered, []problem.Problem{about(problem.ForwardOff, "")}, ""},
	} {
		h := host1(true)
		h.Namespace, h.Ping, h.Problems = inside(), c.echo, problem.Explain(c.known)
		if c.peer == external {
			h.Namespace.Dev, h.Namespace.Via = "eth1", addr("172.18.0.1")
		}
		if got := firstCode(trace.Make(h, own(1), c.peer)); got != c.want {
			t.Errorf("%s: %q, want %q", c.name, got, c.want)
		}
	}
}

func firstCode(w trace.Path) problem.Code {
	if i := trace.FirstFault(w.Hops); i >= 0 {
		return w.Hops[i].Code
	}
	return ""
}

// TestGatewayOverridden checks that a replaced default route is reported unless it works.
func TestGatewayOverridden(t *testing.T) {
	for _, c := range []struct {
		network  uint32
		dev, via string
		answered bool
		want     problem.Code
	}{
		{1, "eth1", "172.18.0.1", false, ""},
		{1, "eth1", "172.18.0.99", false, problem.TraceOtherGateway},
		{1, "eth2", "192.0.2.254", false, ""}, // a network with another driver
		{1, "eth0", "10.1.0.99", false, problem.TraceOtherGateway},
		{1, "eth0", "10.1.0.99", true, ""},
		{4, "eth0", "10.4.0.1", false, ""},
		{4, "eth0", "10.4.0.5", false, problem.TraceOtherGateway},
		{5, "eth0", "10.5.0.254", false, ""}, // the container was not assigned a gateway
		{6, "eth0", "10.6.0.1", false, ""},
		{6, "eth0", "10.6.0.99", false, problem.TraceOtherGateway},
	} {
		h := host1(true)
		h.Input.Links = append(h.Input.Links, kernel.Device{Name: "gwbridge", Kind: kernel.Bridge, Up: true, Addrs: []netip.Prefix{prefix("172.18.0.1/16")}})
		h.Namespace, h.Ping = inside(), trace.Ping{Attempted: true, HostReplied: true, PeerReplied: c.answered}
		h.Namespace.Dev, h.Namespace.Via = c.dev, addr(c.via)
		if got := firstCode(trace.Make(h, own(c.network), external)); got != c.want {
			t.Errorf("%+v: %q", c, got)
		}
	}
	// The assigned routes are never reported as a fault in any mode.
	for id := range definitions {
		h := host1(true)
		h.Namespace, h.Ping = inside(), trace.Ping{Attempted: true, HostReplied: true}
		for _, s := range h.Plan.Segments {
			if s.Cluster == id && s.Kind() == intent.Routed {
				h.Namespace.Via = s.GatewayOf(at(id, 2))
			}
		}
		if got := firstCode(trace.Make(h, own(id), peer(id))); got != "" {
			t.Errorf("network %d: %q", id, got)
		}
	}
}

// TestInboundFault checks that a published port has a fault if the host does not forward packets to it.
func TestInboundFault(t *testing.T) {
	rule := []problem.Problem{about(problem.TraceUnforwarded, "")}
	for _, c := range []struct {
		known   problem.Code
		dropped []problem.Problem
		want    problem.Code
	}{
		{problem.DiskFull, nil, ""},
		{problem.ForwardOff, nil, problem.ForwardOff},
		{problem.ForwardDropped, rule, problem.ForwardDropped},
		{problem.DiskFull, rule, problem.TraceUnforwarded},
	} {
		if hop, wrong := trace.InboundFault(trace.Problems{about(c.known, "")}, c.dropped); hop.Code != c.want || wrong != hop.Failed() || wrong != (c.want != "") {
			t.Errorf("%s: %+v, %t, want %q", c.known, hop, wrong, c.want)
		}
	}
}

// TestBlockedRouteTo checks that route-to-blocked explains only the losses between the networks that it names.
func TestBlockedRouteTo(t *testing.T) {
	for blocked, want := range map[string]problem.Code{"10.4.0.0/24": problem.RouteToBlocked, "10.8.0.0/24": ""} {
		h := host1(true)
		passage := kernel.Passage{A: 3, B: 4}
		h.Plan.State.Put(passage)
		h.Kernel.Put(passage)

		h.Namespace = inside()
		h.Namespace.Via = at(3, 1)
		h.Ping = trace.Ping{Attempted: true, HostReplied: true}
		h.Problems = []problem.Problem{problem.New(problem.RouteToBlocked, problem.Facts{Network: "10.3.0.0/24", Address: blocked})}

		if got := firstCode(trace.Make(h, own(3), peer(4))); got != want {
			t.Errorf("%s is blocked: got %q, want %q", blocked, got, want)
		}
	}
}
