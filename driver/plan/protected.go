package plan

import (
	"net/netip"
	"slices"

	"go4.org/netipx"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/policy"
)

// This file decides which containers must be kept from posing as other containers, and which addresses that concerns.

func (s *Segment) hasLocalLists() bool { return s.HasLists() || !s.Options.Allow.IsZero() }

// findLists reports whether the network has a list on any host. Hosts of release 0.9.0 publish only Restricted.
func (s *Segment) findLists() bool {
	return s.hasLocalLists() || slices.ContainsFunc(s.Remotes, func(r remote) bool { return r.HasLists || r.Restricted })
}

// NetworksWithLists returns the local networks whose containers can reach a container with a list: those that have a list on
// some host, and those that route_to connects to such a network.
func (input Input) NetworksWithLists(segments []*Segment) map[uint32]bool {
	own := map[uint32]bool{}
	for _, s := range segments {
		own[s.Cluster] = s.hasListsAnywhere
	}

	hasLists := func(network uint32) bool {
		if has, isLocal := own[network]; isLocal {
			return has
		}

		return slices.ContainsFunc(input.Streams, func(s cluster.Stream) bool {
			return s.Owner != input.Host && s.Records[cluster.RecordKey{Network: network}].HasLists
		})
	}

	connected := input.connectedNetworks()
	out := map[uint32]bool{}

	for network, has := range own {
		if has || slices.ContainsFunc(connected[network], hasLists) {
			out[network] = true
		}
	}

	return out
}

// connectedNetworks returns, for each network, the networks to which route_to connects it.
func (input Input) connectedNetworks() map[uint32][]uint32 {
	if input.ClusterState == nil {
		return nil
	}

	var byPool map[cluster.PoolKey]uint32

	out := map[uint32][]uint32{}
	for _, from := range input.ClusterState.Networks {
		if from.Def.RouteTo == "" {
			continue
		}
		if byPool == nil {
			byPool = input.routedNetworksByPool()
		}

		for _, subnet := range intent.SplitPrefixes(from.Def.RouteTo) {
			if to, exists := byPool[cluster.PoolKey{Space: from.Pools[0].Space, Prefix: subnet}]; exists {
				out[from.ID] = append(out[from.ID], to)
				out[to] = append(out[to], from.ID)
			}
		}
	}

	return out
}

func (input Input) routedNetworksByPool() map[cluster.PoolKey]uint32 {
	out := map[cluster.PoolKey]uint32{}

	for _, n := range input.ClusterState.Networks {
		for _, pool := range n.Pools {
			if intent.HostGateway(n.Def) {
				out[pool] = n.ID
			}
		}
	}

	return out
}

// ProtectedAddrs returns the addresses that the containers of each network must not claim. usesDHCP is called for LAN networks.
func (input Input) ProtectedAddrs(segments []*Segment, usesDHCP func([]cluster.PoolKey) bool) map[uint32]policy.Protected {
	connected := input.connectedNetworks()
	out := map[uint32]policy.Protected{}

	for _, s := range segments {
		pools := slices.Clone(s.Pools)

		// A list in a connected network can also have entries for the other networks that are connected to it.
		for _, near := range connected[s.Cluster] {
			for _, network := range append([]uint32{near}, connected[near]...) {
				pools = append(pools, input.ClusterState.Networks[network].Pools...)
			}
		}

		var sources netipx.IPSetBuilder
		for _, pool := range pools {
			sources.AddPrefix(pool.Prefix)
		}

		isShared := s.Kind() == intent.LAN && !s.Options.Foreign && !usesDHCP(s.Pools)
		out[s.Cluster] = policy.Protected{Sources: prefixesIn(&sources), Announced: input.assignable(s, isShared)}
	}

	return out
}

// assignable returns the addresses of a network that containers can get. Any other address may be a floating address, which
// keepalived announces before the rules can follow, and also while the plugin is stopped. If the subnets are shared with other
// machines, only the leased blocks count.
func (input Input) assignable(s *Segment, isShared bool) []netip.Prefix {
	var set netipx.IPSetBuilder

	for _, pool := range s.Pools {
		if !isShared || input.ClusterState == nil {
			set.AddPrefix(pool.Prefix)
		}
		if input.ClusterState == nil {
			continue
		}

		if isShared {
			for lease := range input.ClusterState.Leases.InPool(pool) {
				set.AddPrefix(lease.Block)
			}
		}

		for _, a := range input.ClusterState.Pools[pool].Reserved {
			set.Remove(a)
		}
	}

	return prefixesIn(&set)
}

func prefixesIn(b *netipx.IPSetBuilder) []netip.Prefix {
	set, _ := b.IPSet() // The error only names invalid prefixes, which the set omits.

	return set.Prefixes()
}
