package plan

import (
	"cmp"
	"fmt"
	"math"
	"net/netip"
	"slices"
	"strconv"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// minIPv6MTU is the minimum MTU of a link that carries IPv6 (RFC 8200, section 5).
const minIPv6MTU = 1280

// minIPv4MTU is the packet size that every IPv4 host must accept (RFC 791).
const minIPv4MTU = 576

// UnderlayMTU returns the lowest underlay interface MTU among this host and the given hosts. Hosts whose underlay is in
// another address family are ignored.
func (input Input) UnderlayMTU(others ...cluster.HostID) int {
	least := cmp.Or(input.MTU, input.Member(input.Host).Info.MTU, 1500)
	for _, host := range others {
		if m := input.Member(host); m.State != cluster.Left && m.Info.MTU > 0 && intent.Family(input.VtepOf(host)) == intent.Family(input.VTEP) {
			least = min(least, m.Info.MTU)
		}
	}
	return least
}

// pathMTU returns the size of the largest packet that reaches another host without a tunnel.
func (input Input) pathMTU(host cluster.HostID) int {
	return min(input.UnderlayMTU(host), cmp.Or(input.PathMTU[host], math.MaxInt))
}

// chooseMTU sets the MTU of a network's interfaces.
//
// In an overlay, a container is not notified when a frame is too large. The lowest underlay MTU and the lowest path MTU
// therefore determine the MTU for all hosts that have the network. In a routed network, each host has its own MTU, and
// each route to another host has the MTU of that path.
func (plan *Plan) chooseMTU(s *Segment, input Input) {
	var hosts []cluster.HostID // from the cluster state, because new interfaces are planned without Streams
	if input.ClusterState != nil {
		hosts = input.ClusterState.Networks[s.Cluster].Holders
	}
	link, over := input.UnderlayMTU(), overhead(s.Def, input.VTEP)
	widest, required := link, 0 // required is the path MTU that the network needs
	s.MTU = cmp.Or(s.Def.MTU, min(link-over, input.daemonMTU(s)))
	if s.HasFamily(false) {
		required = min(link, input.wireSize(s.Def, minIPv6MTU))
	}
	if s.Kind() == intent.Overlay {
		link = input.UnderlayMTU(hosts...)
		for _, host := range hosts {
			if m := input.Member(host); host != input.Host && m.State != cluster.Left {
				widest = max(widest, m.Info.MTU)
			}
		}
		s.MTU, required = cmp.Or(s.Def.MTU, input.maxPacket(s.Def, input.minPathMTU(s, hosts, link), widest)), link
		if s.Def.MTU > 0 && s.Def.MTU <= link-over {
			required = input.wireSize(s.Def, s.Def.MTU)
		}
		if before := input.overlays[s.Cluster].mtu; before > 0 && input.GossipPending && s.Def.MTU == 0 {
			s.MTU = min(s.MTU, before) // The path MTUs of other hosts are not known yet.
		}
	}
	if s.HasFamily(false) { // a lower MTU would permanently remove IPv6 from running containers
		s.MTU = max(s.MTU, minIPv6MTU)
	}
	// report reports that the underlay interfaces, or the paths to the given hosts, have a lower MTU than required.
	report := func(mtuLimit int, narrow []cluster.HostID) {
		fits, way, about := input.maxPacket(s.Def, mtuLimit, widest), "the interface with the lowest MTU", input.problemHosts(narrow)
		if len(narrow) > 0 {
			way = "the path to " + hostNames(about)
		}
		switch {
		case s.HasFamily(false) && fits < minIPv6MTU:
			plan.report(s.Pools, problem.New(problem.MTUIPv6, problem.Facts{
				Hosts: about, Words: problem.Words{"needs": input.wireSize(s.Def, minIPv6MTU), "way": way, "carries": mtuLimit},
			}))
		case s.MTU > fits:
			plan.report(s.Pools, problem.New(problem.MTUFixed, problem.Facts{
				Hosts: about, Words: problem.Words{"mtu": s.MTU, "needs": input.wireSize(s.Def, s.MTU), "way": way, "carries": mtuLimit, "fits": fits},
				Settings: fmt.Sprint("mtu=", fits),
			}))
		default:
			for _, host := range narrow {
				plan.lowPathMTU[host] = true
			}
		}
	}
	if s.MTU > link-over {
		report(link, nil)
	} else if s.Kind() == intent.Overlay {
		required = max(required, input.wireSize(s.Def, s.MTU))
	}
	narrow := map[int][]cluster.HostID{} // hosts by path MTU
	for _, host := range hosts {
		if mtuLimit := input.pathMTU(host); host != input.Host && mtuLimit < required && s.useLiveness(input, host).isAlive {
			narrow[mtuLimit] = append(narrow[mtuLimit], host)
		}
	}
	for mtuLimit, hosts := range narrow {
		report(mtuLimit, hosts)
	}
}

// daemonMTU returns the limit that the MTU in daemon.json sets for a network, or math.MaxInt if there is none. The limit
// leaves room for the minimum MTU of IP in a fallback tunnel.
func (input Input) daemonMTU(s *Segment) int {
	if input.Daemon.MTU <= 0 || s.Def.MTU > 0 {
		return math.MaxInt
	}

	least := minIPv4MTU
	if s.HasFamily(false) {
		least = minIPv6MTU
	}

	return max(input.Daemon.MTU, least+input.FallbackOverhead(s.fallback()))
}

// clampOverlays applies the MTU in daemon.json to the external TCP connections of host-routed overlays. It cannot lower the
// MTU of an overlay, which must be the same on all hosts.
func (plan *Plan) clampOverlays(input Input) {
	for _, s := range plan.Segments {
		limit := input.daemonMTU(s)
		if s.Kind() != intent.Overlay || limit >= s.MTU {
			continue
		}

		for _, dev := range s.GatewayLinks {
			plan.State.Put(kernel.Guard{Rule: kernel.ClampExternal, Dev: dev, MTU: uint16(limit)})
		}
	}
}

// reportLowPathMTU reports the paths whose MTU is below the MTU of the underlay interfaces, once for all networks.
// Lowering the MTU of this host's interface resolves the problem regardless of where the bottleneck is, because a path
// is probed with the lower MTU of its two ends.
func (plan *Plan) reportLowPathMTU(input Input) {
	byWidth := map[int][]cluster.HostID{}
	for host := range plan.lowPathMTU {
		byWidth[input.pathMTU(host)] = append(byWidth[input.pathMTU(host)], host)
	}
	own := slices.IndexFunc(input.Links, func(l kernel.Device) bool { return !l.Loopback && l.Kind != kernel.Dummy && hasAddr(l, input.VTEP) })
	for mtuLimit, hosts := range byWidth {
		about, size, links := input.problemHosts(hosts), strconv.Itoa(mtuLimit), input.UnderlayMTU(hosts...)
		if own >= 0 && mtuLimit >= minIPv6MTU {
			plan.report(nil, problem.New(problem.PathNarrow, problem.Facts{Hosts: about, Link: input.Links[own].Name, Subject: size, Words: problem.Words{"links": links}}))
		} else {
			plan.report(nil, problem.New(problem.PathSmall, problem.Facts{Hosts: about, Subject: size, Words: problem.Words{"links": links}}))
		}
	}
}

// RequiredPathMTU returns the path MTU that a network needs if it cannot adapt its MTU to the paths, along with an
// explanation and a remedy. It returns 0 if the network can adapt.
func (input Input) RequiredPathMTU(n intent.Network, agreed cluster.Network) (size int, why string) {
	const remedy = "; raise the path MTU, or create the network on all hosts "
	switch overlay := n.Kind() == intent.Overlay; {
	case overlay && n.Def.MTU > 0 && agreed.IsUpdatable():
		return input.wireSize(n.Def, n.Def.MTU), fmt.Sprintf("which mtu=%d needs; raise the path MTU, or run %s", n.Def.MTU, problem.UpdateCommand(agreed, "--unset mtu"))
	case overlay && n.Def.MTU > 0:
		return input.wireSize(n.Def, n.Def.MTU), fmt.Sprintf("which mtu=%d needs%swith a lower MTU", n.Def.MTU, remedy)
	case n.HasFamily(false) && (overlay || intent.Encrypted(n.Def)):
		return input.wireSize(n.Def, minIPv6MTU), "which IPv6 needs" + remedy + "without an IPv6 subnet"
	}
	return 0, ""
}

// minPathMTU returns the lowest path MTU between any two hosts of an overlay, given their lowest interface MTU in link.
// It also stores in s the local measurement that this host must publish. All hosts must arrive at the same value,
// because a bridge drops the frames from a host with a larger MTU.
func (input Input) minPathMTU(s *Segment, hosts []cluster.HostID, link int) int {
	least := link
	for _, host := range hosts {
		if mtuLimit := input.PathMTU[host]; mtuLimit > 0 && mtuLimit < least && !s.useLiveness(input, host).hasFailed {
			least, s.pathMTU = mtuLimit, uint16(mtuLimit)
		}
	}
	for _, r := range s.Remotes {
		if r.PathMTU >= minIPv4MTU && !s.useLiveness(input, r.Host).hasFailed {
			least = min(least, int(r.PathMTU))
		}
	}
	return least
}

// PathMTUStreams returns the streams reduced to the records that affect the MTU of a network.
func (input Input) PathMTUStreams(network uint32) (out []cluster.Stream) {
	key := cluster.RecordKey{Network: network}
	for _, s := range input.Streams {
		if r := s.Records[key]; r.PathMTU > 0 {
			s.Records = map[cluster.RecordKey]cluster.Record{key: r}
			out = append(out, s)
		}
	}
	return out
}

// FallbackOverhead returns the encapsulation overhead of a fallback tunnel in bytes.
func (input Input) FallbackOverhead(fallback string) int {
	switch fallback {
	case "vxlan":
		return vxlanOverhead(input.VTEP)
	case "ipip", "gre":
		return tunnelOverhead(fallback, input.VTEP)
	}
	return 0
}

// vxlanOverhead returns the bytes that VXLAN adds to a packet: the inner Ethernet header (14), VXLAN (8), UDP (8) and
// the outer IP header.
func vxlanOverhead(vtep netip.Addr) int {
	if intent.Family(vtep) == "ipv4" {
		return 14 + 8 + 8 + 20
	}
	return 14 + 8 + 8 + 40
}

// tunnelOverhead returns the bytes that IPIP or GRE adds to a packet: the outer IP header and the GRE header (RFC
// 2784). GRE over IPv6 also has an 8-byte destination option (RFC 2473, section 5.1).
func tunnelOverhead(kind string, vtep netip.Addr) int {
	v6 := intent.Family(vtep) == "ipv6"
	switch {
	case v6 && kind == "gre":
		return 40 + 8 + 4
	case v6:
		return 40
	case kind == "gre":
		return 20 + 4
	}
	return 20
}
