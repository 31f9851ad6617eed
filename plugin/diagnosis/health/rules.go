package health

import (
	"context"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// RuleReader reads the host's own firewall rules.
type RuleReader interface {
	BypassedRules(ctx context.Context, bridge string, bridgeSubnet netip.Prefix, subnets []netip.Prefix) (map[netip.Prefix]string, error)
}

// findBypassedRules reports the host's rules for the subnets of default overlays. The containers use their addresses on
// docker_gwbridge for external traffic, so a rule that was written for a bridge network with that subnet no longer applies.
func findBypassedRules(ctx context.Context, k RuleReader, networks []engine.Network, s *report.Status) (problems []problem.Problem, err error) {
	var subnets []netip.Prefix
	networkOf := map[netip.Prefix]string{}

	for _, n := range s.Networks {
		for _, pool := range n.Pools {
			if n.UsesDockerGateway() && pool.Prefix.Addr().Is4() {
				subnets = append(subnets, pool.Prefix)
				networkOf[pool.Prefix] = report.PoolsText(n.Pools)
			}
		}
	}

	if len(subnets) == 0 {
		return nil, nil
	}

	// Until Docker creates the bridge, any address can stand for it.
	bridge := Bridge{GatewayNetwork, netip.PrefixFrom(netip.IPv4Unspecified(), 32)}
	if i := slices.IndexFunc(networks, isAddressedGateway); i >= 0 {
		if existing, hasSubnet := bridgeOf(networks[i]); hasSubnet {
			bridge = existing
		}
	}

	chains, err := k.BypassedRules(ctx, bridge.Name, bridge.Subnet, subnets)

	for _, subnet := range subnets {
		if chains[subnet] != "" {
			facts := problem.Facts{Network: networkOf[subnet], Address: subnet.String(), Subject: chains[subnet]}
			problems = append(problems, problem.New(problem.RuleBypassed, facts))
		}
	}

	return problems, err
}
