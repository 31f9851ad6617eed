package plan

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
)

// This file checks whether a host can route the subnets of a default overlay. See intent.Network.HasLocalGateway.

// LocalGatewayConflict describes what this host would no longer reach, or returns "". As with a bridge of Docker, the subnet may
// lie inside the destination of a larger route, unless a routing rule can give that route precedence.
func (s CheckInput) LocalGatewayConflict(n intent.Network) string {
	for _, h := range s.hostSubnets(slices.DeleteFunc(slices.Clone(s.Links), kernel.Device.Internal)) {
		if p := overlapping(n, h.Prefix); p.IsValid() {
			return fmt.Sprintf("subnet %s overlaps %s", p, s.hostSubnetText(h))
		}
	}

	for _, r := range s.OtherRoutes {
		if p := overlapping(n, r.Dst); p.IsValid() && (p.Bits() <= r.Dst.Bits() || r.Table != 0) {
			return fmt.Sprintf("subnet %s overlaps a route of this host (%s)", p, r)
		}
	}

	if s.OverlapsOtherSpace(n) {
		return "the subnets overlap another network on this host"
	}

	return ""
}

// OverlapsOtherSpace reports whether the host has other uses for the addresses of a network in another address space.
func (s CheckInput) OverlapsOtherSpace(n intent.Network) bool {
	return slices.ContainsFunc(s.Networks, func(other intent.Merged) bool {
		overlaps := func(p netip.Prefix) bool { return overlapping(n, p).IsValid() }
		isOnHost := other.IsHostRouted() || other.Kind() == intent.LAN

		return isOnHost && !slices.Equal(other.Pools, n.Pools) && slices.ContainsFunc(other.Prefixes(), overlaps)
	})
}

// checkBridgeSubnets refuses a new default overlay that overlaps one of the host's bridges, as Docker refuses a second bridge.
func (s CheckInput) checkBridgeSubnets(n intent.Network) error {
	if !n.HasLocalGateway || s.ClusterState == nil {
		return nil
	}
	if _, isKnown := s.ClusterState.NetworkOf(n.Pools); isKnown {
		return nil
	}

	_, bridges := Uplinks(s.Links, s.VTEP)
	for _, h := range s.hostSubnets(bridges) {
		if p := overlapping(n, h.Prefix); p.IsValid() && h.link != "" {
			return fmt.Errorf("subnet %s overlaps %s; choose another --subnet, or add -o overlap=on to use docker_gwbridge", p, s.hostSubnetText(h))
		}
	}

	return nil
}

// AgreedGateways returns the gateway addresses that the cluster has reserved in the subnets of a network.
func (c Cluster) AgreedGateways(n intent.Network) (out []netip.Addr) {
	for _, p := range n.Pools {
		if c.ClusterState != nil && c.ClusterState.Pools[p].Gateway.IsValid() {
			out = append(out, c.ClusterState.Pools[p].Gateway)
		}
	}

	return out
}

// withGateways completes a network whose options are lost. An earlier process may have been the gateway of a default overlay.
func (input Input) withGateways(n intent.Network) intent.Network {
	gateways := input.AgreedGateways(n)

	if link, _ := input.Link(GatewayLink(n.Def.VNI)); !intent.HostGateway(n.Def) {
		n.HasLocalGateway = slices.ContainsFunc(gateways, func(a netip.Addr) bool { return hasAddr(link, a) })
	}
	if n.IsHostRouted() {
		n.Gateways = gateways
	}

	return n
}
