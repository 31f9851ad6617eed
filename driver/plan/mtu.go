package plan

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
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

// planMTU chooses the MTU of a network's links. Nobody tells a container that a frame does not
// fit an overlay, so there the smallest underlay link and the narrowest path decide for all hosts
// that have the network. Where hosts route, each has its own MTU, and the routes to others say theirs.
func (w World) planMTU(s *Segment, plan *Plan) {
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
	report := func(carries int, cause string, args ...any) {
		mtu := w.room(s.Def, carries, widest)
		remedy := fmt.Sprintf("remove the network on all hosts and create it with -o mtu=%d", mtu)
		switch {
		case s.HasFamily(false) && mtu < leastIPv6:
			remedy = fmt.Sprintf("have it carry %d, which IPv6 needs", w.onWire(s.Def, leastIPv6))
		case s.MTU <= mtu:
			remedy = fmt.Sprintf("the network makes do with mtu=%d; mend the path, or give the link of the host behind it an MTU of %d", s.MTU, carries)
		}
		plan.Problems = append(plan.Problems, Problem{Network: intent.PoolText(s.Pools), Cause: fmt.Sprintf(cause, args...), Remedy: remedy})
	}
	if s.MTU > link-over {
		report(link, "its MTU of %d does not fit an underlay of %d", s.MTU, link)
	} else if s.Kind() == intent.Overlay {
		least = max(least, w.onWire(s.Def, s.MTU))
	}
	narrow := map[int][]string{} // names, by what the paths carry
	for _, host := range hosts {
		if carries := w.pathMTU(host); host != w.Host && carries < least && w.StateOf(host) == cluster.Alive {
			narrow[carries] = append(narrow[carries], w.HostName(host))
		}
	}
	for _, carries := range slices.Sorted(maps.Keys(narrow)) {
		slices.Sort(narrow[carries])
		report(carries, "path to %s carries %d bytes, not %d", cluster.Listed(narrow[carries]), carries, least)
	}
}

// PathNeeded is what paths have to carry for a network that cannot follow them, and why, with the remedy; 0 for one that can.
func (w World) PathNeeded(n intent.Network) (size int, why string) {
	const remedy = ": have it carry them, or create the network on all hosts "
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
