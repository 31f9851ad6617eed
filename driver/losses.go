package driver

import (
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// DescribeLosses adds to each loss in found how its packets travel. It computes no plan, because events and metrics
// need the same result as the status.
func (i *Inspector) DescribeLosses(found []problem.Problem) {
	if _, hasLoss := problem.Find(found, problem.TrafficLost); !hasLoss {
		return
	}

	input := i.planInput()
	networks := map[string]intent.Network{}
	for _, n := range i.store.Intent().Networks {
		networks[intent.PoolText(n.Pools)] = n
	}

	for at, p := range found {
		if n, exists := networks[p.Network]; exists && p.Code == problem.TrafficLost {
			to := plan.Target{Host: p.Hosts[0].ID, V4: p.Traffic&problem.OverIPv4 != 0}
			found[at].Traffic |= trafficOf(n, input, to)

			if connected, exists := networks[p.Subject]; exists {
				found[at].Traffic |= trafficOf(connected, input, to) | problem.Forwarded
			}
		}
	}
}

// trafficOf returns how the packets of a network travel to another host.
func trafficOf(n intent.Network, input plan.Input, to plan.Target) (t problem.Traffic) {
	isBehindRouter := input.Paths[to].Routed
	if isBehindRouter {
		to.Network = n.Cluster
	}

	tunnel := problem.Tunnels[n.Def.Fallback]
	switch {
	case n.Kind() == intent.LAN && !n.L3():
	case n.Kind() == intent.LAN:
		t = problem.ViaUnderlay
	case intent.Encrypted(n.Def) && n.Kind() == intent.Overlay:
		t = problem.ViaWireGuard | problem.ViaEncryptedVXLAN
	case intent.Encrypted(n.Def):
		t = problem.ViaWireGuard | problem.Forwarded
	case n.Kind() == intent.Overlay:
		t = problem.ViaVXLAN
	case tunnel != 0 && !input.Paths[to].Native:
		t = tunnel | problem.Forwarded
	default:
		t = problem.Direct | problem.Forwarded
	}

	hasNoTunnel := n.L3() || t&problem.Direct != 0
	if isBehindRouter && n.UsesBGP() && hasNoTunnel {
		t |= problem.ViaBGP
	}
	if n.Kind() == intent.Routed || n.Options.Attach == "bridge" {
		t |= problem.Filtered
	}

	if n.Kind() != intent.LAN {
		t |= problem.ViaUnderlay | problem.OnUplink
	} else if strings.HasPrefix(n.Options.Parent+".", input.UnderlayLink+".") { // The parent may be a VLAN interface.
		t |= problem.OnUplink
	}

	return t
}
