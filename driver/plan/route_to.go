package plan

import (
	"fmt"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// A packet between two networks that route_to connects travels to the other host like any packet of its destination
// network. The encryption of that network therefore decides whether the packet is encrypted. If the destination is an
// encrypted routed network, WireGuard also checks that the sending host leases the source address in an encrypted network.

// RouteConflict is a reason why route_to cannot carry encrypted traffic between two networks.
type RouteConflict int

const (
	NoConflict RouteConflict = iota
	// MixedEncryption means that only one of the networks is encrypted.
	MixedEncryption
	// SingleGateway means that the gateway of an overlay sends the packets of other hosts into an encrypted routed network.
	SingleGateway
)

// Connected reports whether route_to connects two networks, regardless of which network has the option.
func Connected(a, b cluster.Network) bool {
	areRouted := intent.HostGateway(a.Def) && intent.HostGateway(b.Def)

	return areRouted && !slices.Equal(a.Pools, b.Pools) && (routesTo(a, b) || routesTo(b, a))
}

func routesTo(from, to cluster.Network) bool {
	for _, subnet := range intent.SplitPrefixes(from.Def.RouteTo) {
		if slices.Contains(to.Pools, cluster.PoolKey{Space: from.Pools[0].Space, Prefix: subnet}) {
			return true
		}
	}

	return false
}

// ConflictBetween returns the conflict between two networks. Networks that are not connected have none.
func ConflictBetween(a, b cluster.Network) RouteConflict {
	hasSingleGateway := intent.GatewayHost(a.Def) != "" || intent.GatewayHost(b.Def) != ""

	switch {
	case !Connected(a, b):
		return NoConflict
	case intent.Encrypted(a.Def) != intent.Encrypted(b.Def):
		return MixedEncryption
	case hasSingleGateway && (checksSources(a.Def) || checksSources(b.Def)):
		return SingleGateway
	}

	return NoConflict
}

// checksSources reports whether WireGuard sees the source addresses of the packets to a network.
func checksSources(def cluster.Definition) bool {
	return intent.Encrypted(def) && intent.KindOf(def.Mode) == intent.Routed
}

// reportRouteConflicts reports the connected networks on this host whose traffic is blocked or unencrypted. The driver
// refuses to create such pairs, but simultaneous commands can, and the cluster state may already contain them.
func (plan *Plan) reportRouteConflicts(input Input) {
	for _, from := range plan.Segments {
		if from.Def.RouteTo == "" {
			continue
		}

		for _, to := range plan.Segments {
			if Connected(from.definition(), to.definition()) {
				plan.reportRouteConflict(input, from, to)
				plan.reportRouteConflict(input, to, from)
			}
		}
	}
}

// reportRouteConflict reports a problem for s if a change of s would repair the traffic between s and other.
func (plan *Plan) reportRouteConflict(input Input, s, other *Segment) {
	leavesHost := input.isOnOtherHosts(s) || input.isOnOtherHosts(other)
	if !intent.Encrypted(other.Def) || !leavesHost {
		return
	}

	facts := problem.Facts{Address: intent.PoolText(other.Pools), Subnets: other.Prefixes()}
	isBlocked := checksSources(other.Def)

	switch {
	case !intent.Encrypted(s.Def) && !isBlocked:
		facts.Settings = problem.EncryptionSettings(s.Def)
		plan.report(s.Pools, problem.New(problem.RouteToPlaintext, facts))

		return
	case !isBlocked:
		return
	case intent.GatewayHost(s.Def) != "":
		facts.Seen = fmt.Sprintf("this network has gateway=%s", s.Def.Gateway)
	case !intent.Encrypted(s.Def):
		facts.Seen = "this network is not encrypted"
		facts.Settings = problem.EncryptionSettings(s.Def)
	case s.Kind() == intent.Overlay && overlapsOther(s, plan.Segments): // See encryptedBlocks.
		facts.Seen = "this network overlaps another network on this host"
	default:
		return
	}

	plan.report(s.Pools, problem.New(problem.RouteToBlocked, facts))
}

// definition returns the network as this host has stored it, which can differ from the cluster state.
func (s *Segment) definition() cluster.Network { return cluster.Network{Pools: s.Pools, Def: s.Def} }

func (input Input) isOnOtherHosts(s *Segment) bool {
	if input.ClusterState == nil {
		return false
	}

	return slices.ContainsFunc(input.ClusterState.Networks[s.Cluster].Holders, func(h cluster.HostID) bool { return h != input.Host })
}
