package plan

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"net/netip"
	"slices"
	"strconv"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// leastIPv6 is the smallest MTU of a link that carries IPv6 (RFC 8200, section 5).
const leastIPv6 = 1280

// leastIPv4 is the packet that every host must take (RFC 791).
const leastIPv4 = 576

// UnderlayMTU returns the largest packet that the underlay links of this host and of others
// carry. Only hosts of our address family count.
func (w World) UnderlayMTU(others ...cluster.HostID) int {
	least := cmp.Or(w.MTU, w.Member(w.Host).Info.MTU, 1500)
	for _, host := range others {
		if m := w.Member(host); m.State != cluster.Left && m.Info.MTU > 0 && intent.Family(w.VtepOf(host)) == intent.Family(w.VTEP) {
			least = min(least, m.Info.MTU)
		}
	}
	return least
}

// pathMTU returns the largest packet that reaches another host without a tunnel.
func (w World) pathMTU(host cluster.HostID) int {
	return min(w.UnderlayMTU(host), cmp.Or(w.PathMTU[host], math.MaxInt))
}

// chooseMTU chooses the MTU of a network's links. Nobody tells a container that a frame does not
// fit an overlay, so there the smallest underlay link and the narrowest path decide for all hosts
// that have the network. Where hosts route, each has its own MTU, and the routes to others say theirs.
func (plan *Plan) chooseMTU(s *Segment, w World) {
	var hosts []cluster.HostID // by the registry, since a new interface is planned without the streams
	if w.Registry != nil {
		hosts = w.Registry.Networks[s.Cluster].Holders
	}
	link, over := w.UnderlayMTU(), overhead(s.Def, w.VTEP)
	widest, least := link, 0 // least is what the paths should carry
	s.MTU = cmp.Or(s.Def.MTU, link-over)
	if s.HasFamily(false) {
		least = min(link, w.onWire(s.Def, leastIPv6))
	}
	if s.Kind() == intent.Overlay {
		link = w.UnderlayMTU(hosts...)
		for _, host := range hosts {
			if m := w.Member(host); host != w.Host && m.State != cluster.Left {
				widest = max(widest, m.Info.MTU)
			}
		}
		s.MTU, least = cmp.Or(s.Def.MTU, w.room(s.Def, w.narrowest(s, hosts, link), widest)), link
		if s.Def.MTU > 0 && s.Def.MTU <= link-over {
			least = w.onWire(s.Def, s.Def.MTU)
		}
	}
	if s.HasFamily(false) { // a smaller one would take IPv6 from running containers for good
		s.MTU = max(s.MTU, leastIPv6)
	}
	// report says that links, or the paths to some hosts, carry less than they should.
	report := func(carries int, narrow []cluster.HostID) {
		fits, way, about := w.room(s.Def, carries, widest), "the smallest link", w.aboutAll(narrow)
		if len(narrow) > 0 {
			way = "the path to " + hostNames(about)
		}
		switch {
		case s.HasFamily(false) && fits < leastIPv6:
			plan.report(s.Pools, problem.New(problem.MTUIPv6, problem.Facts{
				Hosts: about, Words: problem.Words{"needs": w.onWire(s.Def, leastIPv6), "way": way, "carries": carries},
			}))
		case s.MTU > fits:
			plan.report(s.Pools, problem.New(problem.MTUFixed, problem.Facts{
				Hosts: about, Words: problem.Words{"mtu": s.MTU, "needs": w.onWire(s.Def, s.MTU), "way": way, "carries": carries, "fits": fits},
			}))
		default:
			for _, host := range narrow {
				plan.narrow[host] = true
			}
		}
	}
	if s.MTU > link-over {
		report(link, nil)
	} else if s.Kind() == intent.Overlay {
		least = max(least, w.onWire(s.Def, s.MTU))
	}
	narrow := map[int][]cluster.HostID{} // by what the paths carry
	for _, host := range hosts {
		if carries := w.pathMTU(host); host != w.Host && carries < least && w.StateOf(host) == cluster.Alive {
			narrow[carries] = append(narrow[carries], host)
		}
	}
	for carries, hosts := range narrow {
		report(carries, hosts)
	}
}

// reportNarrow reports the paths that carry less than their links say, once for all networks. A lower MTU of this host's link
// ends that, whichever end the narrow place is near: paths are tried with the smaller of two links.
func (plan *Plan) reportNarrow(w World) {
	byWidth := map[int][]cluster.HostID{}
	for host := range plan.narrow {
		byWidth[w.pathMTU(host)] = append(byWidth[w.pathMTU(host)], host)
	}
	own := slices.IndexFunc(w.Links, func(l kernel.Device) bool { return !l.Loopback && l.Kind != kernel.Dummy && hasAddr(l, w.VTEP) })
	for carries, hosts := range byWidth {
		about, size, links := w.aboutAll(hosts), strconv.Itoa(carries), w.UnderlayMTU(hosts...)
		if own >= 0 && carries >= leastIPv6 {
			plan.report(nil, problem.New(problem.PathNarrow, problem.Facts{Hosts: about, Link: w.Links[own].Name, Subject: size, Words: problem.Words{"links": links}}))
		} else {
			plan.report(nil, problem.New(problem.PathSmall, problem.Facts{Hosts: about, Subject: size, Words: problem.Words{"links": links}}))
		}
	}
}

// PathNeeded is what paths have to carry for a network that cannot follow them, and why, with the remedy; 0 for one that can.
func (w World) PathNeeded(n intent.Network) (size int, why string) {
	const remedy = "; raise the path MTU, or create the network on all hosts "
	switch overlay := n.Kind() == intent.Overlay; {
	case overlay && n.Def.MTU > 0:
		return w.onWire(n.Def, n.Def.MTU), fmt.Sprintf("which mtu=%d needs%swith a lower MTU", n.Def.MTU, remedy)
	case n.HasFamily(false) && (overlay || intent.Encrypted(n.Def)):
		return w.onWire(n.Def, leastIPv6), "which IPv6 needs" + remedy + "without an IPv6 subnet"
	}
	return 0, ""
}

// narrowest returns what all paths between the hosts of an overlay carry, whose smallest link is given, and notes what this
// host has to tell the others. They must agree, since a bridge drops the frames of a host with a larger MTU.
func (w World) narrowest(s *Segment, hosts []cluster.HostID, link int) int {
	least := link
	for _, host := range hosts {
		if carries := w.PathMTU[host]; carries > 0 && carries < least && w.StateOf(host) == cluster.Alive {
			least, s.pathMTU = carries, uint16(carries)
		}
	}
	for _, r := range s.Remotes {
		if r.alive && r.PathMTU >= leastIPv4 {
			least = min(least, int(r.PathMTU))
		}
	}
	return least
}

// NarrowPaths returns of the streams only what the MTU of a network depends on.
func (w World) NarrowPaths(network uint32) (out []cluster.Stream) {
	key := cluster.RecordKey{Network: network}
	for _, s := range w.Streams {
		if r := s.Records[key]; r.PathMTU > 0 {
			s.Records = map[cluster.RecordKey]cluster.Record{key: r}
			out = append(out, s)
		}
	}
	return out
}

// omitIPv6 takes out of the plan what the kernel cannot hold: on a link whose MTU is too small for
// IPv6, it has no IPv6 addresses, neighbours and routes (ipv6_add_dev in net/ipv6/addrconf.c).
func (plan *Plan) omitIPv6() {
	small := func(dev string) bool {
		l, ok := plan.State[kernel.Link{Name: dev}.Key()].(kernel.Link)
		return ok && l.MTU > 0 && l.MTU < leastIPv6
	}
	maps.DeleteFunc(plan.State, func(_ kernel.Key, o kernel.Object) bool {
		switch o := o.(type) {
		case kernel.Addr:
			return o.Prefix.Addr().Is6() && small(o.Dev)
		case kernel.Neighbour:
			return o.IP.Is6() && small(o.Dev)
		case kernel.Route:
			return o.Dst.Addr().Is6() && small(o.Dev)
		}
		return false
	})
	for _, o := range plan.State {
		if up, ok := o.(kernel.Uplink); ok && up.IPv6 && small(up.Dev) {
			up.IPv6 = false
			plan.State.Put(up)
		}
	}
}

// FallbackOverhead is what a fallback tunnel takes from the MTU of the network's containers.
func (w World) FallbackOverhead(fallback string) int {
	switch fallback {
	case "vxlan":
		return vxlanOverhead(w.VTEP)
	case "ipip", "gre":
		return tunnelOverhead(fallback, w.VTEP)
	}
	return 0
}

// vxlanOverhead counts the inner Ethernet header (14), VXLAN (8), UDP (8) and the outer IP
// header.
func vxlanOverhead(vtep netip.Addr) int {
	if intent.Family(vtep) == "ipv4" {
		return 14 + 8 + 8 + 20
	}
	return 14 + 8 + 8 + 40
}

// tunnelOverhead counts the outer IP header and that of GRE (RFC 2784), which over IPv6 has a
// destination option of 8 bytes (RFC 2473, section 5.1).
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
