package driver

import (
	"cmp"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TrafficEnd is an address of a running local container that containers on other hosts should be able to reach.
type TrafficEnd struct {
	Network    uint32
	Addr       netip.Addr
	Sandbox    string
	Interface  string
	Parent     string // set if incoming packets appear only on this interface of the host
	HasAllowTo bool   // an allow list of any of the container's networks restricts what the container sends

	HasAllowFrom bool // the same for what the container receives

	// IsShielded is set in an overlay whose frames bypass the host's firewall. Only the container's own firewall then
	// sees the ports of packets to other containers in the network.
	IsShielded bool
}

// TrafficEnds returns the ends of all local containers, except those that are fenced or confined to this host.
func (i *Inspector) TrafficEnds() (out []TrafficEnd) {
	in := i.store.Intent()
	if fenced, _ := i.fence.state(); fenced != "" || len(in.Endpoints) == 0 {
		return nil
	}

	hasAllowTo := map[string]bool{}
	hasAllowFrom := map[string]bool{}
	for _, e := range in.Endpoints {
		hasAllowTo[e.Sandbox] = hasAllowTo[e.Sandbox] || e.Allow.To != ""
		hasAllowFrom[e.Sandbox] = hasAllowFrom[e.Sandbox] || e.Allow.From != ""
	}

	unleased := i.unleased()
	for _, e := range in.Endpoints {
		n := in.Networks[e.Network]
		if !e.Joined() || e.SandboxIfname == "" || isConfined(n) {
			continue
		}

		end := TrafficEnd{Network: n.Cluster, Sandbox: e.Sandbox, Interface: e.SandboxIfname, HasAllowTo: hasAllowTo[e.Sandbox]}
		end.HasAllowFrom = hasAllowFrom[e.Sandbox]
		end.IsShielded = n.Kind() == intent.Overlay && n.Options.Attach == "macvlan"

		if bypassesPolicy(n.Def) {
			end.Parent = n.Options.Parent
		}

		for addr, pool := range n.PoolsOf(e) {
			if _, isFenced := unleased[pool][addr]; !isFenced {
				end.Addr = addr
				out = append(out, end)
			}
		}
	}

	return out
}

// isConfined reports whether isthmus gives a network no path to other hosts, because the user has asked for that.
func isConfined(n intent.Network) bool {
	hasNoParent := n.Kind() == intent.LAN && n.Options.Parent == ""
	hasNoRoutes := n.L3() && n.Options.Internal

	return hasNoParent || hasNoRoutes
}

// ConnectedNetworks returns, for each local network, the other local networks that route_to connects to it. Networks
// are identified by their cluster IDs.
func (i *Inspector) ConnectedNetworks() map[uint32][]uint32 {
	networks := i.store.Intent().Networks

	routed := map[cluster.PoolKey]uint32{}
	for _, n := range networks {
		for _, pool := range n.Pools {
			if intent.HostGateway(n.Def) {
				routed[pool] = n.Cluster
			}
		}
	}

	out := map[uint32][]uint32{}
	for _, n := range networks {
		for _, subnet := range intent.SplitPrefixes(n.Def.RouteTo) {
			other, isRouted := routed[cluster.PoolKey{Space: n.Pools[0].Space, Prefix: subnet}]
			if isRouted && other != n.Cluster && !slices.Contains(out[other], n.Cluster) {
				out[other] = append(out[other], n.Cluster)
				out[n.Cluster] = append(out[n.Cluster], other)
			}
		}
	}

	return out
}

// NetworkText returns the subnets of a network in the form of problem.Facts.Network.
func (i *Inspector) NetworkText(network uint32) string {
	return cmp.Or(intent.PoolText(i.state().Networks[network].Pools), "unknown")
}

// AreConnected reports whether route_to connects two networks.
func AreConnected(a, b cluster.Network) bool { return plan.Connected(a, b) }
