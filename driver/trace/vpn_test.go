package trace_test

import (
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/trace"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

func TestVPN(t *testing.T) {
	noTunnel := problem.VPNFaulty(problem.Facts{Network: "10.1.0.0/24"}, "db on host2", cluster.VPNFault{Kind: cluster.NoTunnel})
	otherClient := problem.VPNDropsDNS(problem.Facts{Network: "10.1.0.0/24", Container: "other"})

	for name, c := range map[string]struct {
		gateway      int
		to           trace.End
		known        problem.Problem
		kinds, fault string
	}{
		"healthy":   {10, external, otherClient, "container vxlan neighbour fdb underlay gateway", ""},
		"no tunnel": {10, external, noTunnel, "container vxlan neighbour fdb underlay gateway", "has no tunnel"},
		"missing":   {99, external, otherClient, "container gateway", "no container has that address"},
		"IPv6":      {10, trace.End{Addr: addr("2001:db8::7")}, otherClient, "container", "only IPv4"},
	} {
		t.Run(name, func(t *testing.T) {
			h := host1(true)
			h.Plan.Segments[0].Options.Gateway = "vpn:" + at(1, c.gateway).String()
			h.Problems = trace.Problems{c.known}
			h.Ping.PeerReplied = false

			h.Namespace = inside()
			h.Namespace.Via = at(1, c.gateway)
			if c.to.Addr.Is6() {
				h.Namespace = trace.Namespace{Name: "eth0", Up: true}
			}

			var kinds, faults []string
			for _, hop := range trace.Make(h, own(1), c.to).Hops {
				kinds = append(kinds, hop.Kind)
				if hop.Fault != "" {
					faults = append(faults, hop.Fault)
				}
			}

			fault := strings.Join(faults, " ")
			if strings.Join(kinds, " ") != c.kinds || !strings.Contains(fault, c.fault) || (fault == "") != (c.fault == "") {
				t.Errorf("got the hops %v with the faults %q", kinds, faults)
			}
		})
	}
}
