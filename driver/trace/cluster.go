package trace

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// The following methods trace the path from one host to another: through a tunnel, which may be encrypted, and across
// the underlay.

// bridged adds the hops for Ethernet frames in an overlay.
func (w *builder) bridged(s *plan.Segment) {
	w.addLink("vxlan", s.Device)
	if w.peerIsLocal() {
		if s.Options.Attach == "bridge" && w.own.Network == w.peer.Network {
			w.checkForward(s.Announcer, s.Announcer)
		}
		return
	}
	mac, known := w.Plan.Owners[plan.Address{Network: s.Cluster, IP: w.peer.Addr}]
	if !known {
		w.addUnknownPeer()
		return
	}
	if n, ok := w.Plan.State[kernel.Neighbor{Dev: s.Device, IP: w.peer.Addr}.Key()]; ok {
		w.addObject("neighbour", fmt.Sprintf("%s is at %s", w.peer.Addr, mac), n)
	}
	w.forwarding(s.Device, mac)
	if s.Options.Attach == "bridge" {
		w.checkForward(s.Announcer, s.Announcer)
	}
	w.tunnel(intent.Encrypted(s.Def))
	if intent.Encrypted(s.Def) {
		w.Packets = append(w.Packets, w.Input.InsideWireGuard(w.peer.Host, w.Input.EncryptedTunnel())...)
		w.firewall()
	}
}

// forwarding adds the FDB entry that sends frames for a MAC address to a remote host.
func (w *builder) forwarding(device string, mac cluster.MAC) {
	f, ok := w.Plan.State[kernel.FDB{Dev: device, MAC: mac}.Key()].(kernel.FDB)
	if !ok {
		w.addUnknownPeer()
		return
	}
	via := f.Dst.String()
	if f.Dst == cluster.WireGuardAddr(w.peer.Host) {
		via = w.Input.HostName(w.peer.Host) + ", encrypted"
	}
	w.addObject("fdb", fmt.Sprintf("%s via %s", mac, via), f)
}

// addUnknownPeer adds a fault for a peer to which this host has no forwarding entry.
func (w *builder) addUnknownPeer() {
	p, ok := w.addressProblem(w.peer.Addr, problem.ContainerIgnored, problem.ContainerTwice)
	if !ok {
		p, ok = w.Problems.ForHost(w.peer.Host, ignoredHostCodes...)
	}
	if !ok {
		p = problem.New(problem.TraceUnheard, problem.Facts{Subject: w.peer.String()})
	}
	w.addFault("neighbour", w.peer.Addr.String(), p)
}

// ignoredHostCodes lists the problems that cause this host to send no traffic to another host.
var ignoredHostCodes = []problem.Code{problem.HostRemoved, problem.HostUnconfirmed, problem.HostAddressless, problem.HostSameAddress, problem.HostOtherFamily}

// addUnassigned adds a hop for a peer address that is not assigned to any container. With arp=flood the result is
// inconclusive, because a container may have added the address to its interface itself.
func (w *builder) addUnassigned() {
	w.Disjoint = w.segment.Def.ARP != "flood"
	if w.Disjoint {
		w.addFault("neighbour", w.peer.Addr.String(), problem.New(problem.TraceNobody, problem.Facts{}))
	} else {
		w.addUnknown("neighbour", w.peer.Addr.String(), problem.New(problem.TraceUngiven, problem.Facts{}))
	}
}

// tunnel adds the hops for a tunnel between hosts, including WireGuard if encrypted is true.
func (w *builder) tunnel(encrypted bool) {
	port := w.Input.Port
	if encrypted {
		port = plan.WireGuardPort(port)
		w.wireguard()
	}
	local, remote := w.Input.VTEP, w.Input.VtepOf(w.peer.Host)
	if !cluster.Relayed(local) && !cluster.Relayed(remote) && remote.IsValid() {
		if !encrypted { // WireGuard chooses its source address by the route.
			w.followRoute(kernel.RouteQuery{Src: local, Dst: remote})
		}

		w.Packets = append(w.Packets, kernel.Packet{In: w.Next.Dev, Src: remote, Dst: local, Port: port})
		if admit, ok := w.Plan.State[kernel.Guard{Rule: kernel.AllowVTEP, Peer: remote}.Key()]; ok && !encrypted {
			if p, differs := w.differs(admit); differs {
				w.addFault("firewall", fmt.Sprintf("accepts tunnel traffic from %s", remote), p)
			}
		}
		w.firewall()
	}
	w.underlay()
}

func (w *builder) wireguard() {
	w.addLink("tunnel", kernel.WireGuardLink)
	at := cluster.WireGuardAddr(w.peer.Host)
	for _, o := range w.Plan.State {
		if p, ok := o.(kernel.Peer); ok && slices.Contains(strings.Split(p.Allowed, ","), at.String()+"/128") {
			w.addObject("peer", fmt.Sprintf("%s at %s", w.Input.HostName(w.peer.Host), endpointText(p.Endpoint)), p)
			return
		}
	}
	w.addFault("peer", w.Input.HostName(w.peer.Host), problem.New(problem.HostKeyless, problem.Facts{Hosts: w.Input.ProblemHost(w.peer.Host)}))
}

func endpointText(at netip.AddrPort) string {
	if !at.IsValid() {
		return "an address learned from its packets"
	}
	return at.String()
}

// underlay adds the hop across the underlay to the remote host or to an external address.
func (w *builder) underlay() {
	if w.peerIsLocal() {
		w.add("host", fmt.Sprintf("%s, %s", w.Input.HostName(w.peer.Host), w.peer.Addr))
		return
	}
	to, host := w.peer.Addr, ""
	if w.peer.Host != "" {
		to, host = w.Input.VtepOf(w.peer.Host), w.Input.HostName(w.peer.Host)
	}
	if by, relayed := w.Plan.Relayed[w.peer.Host]; relayed {
		w.add("underlay", fmt.Sprintf("relayed by %s", w.Input.HostName(by)))
		return
	}
	if cluster.Relayed(to) {
		w.add("underlay", host+" is behind NAT and initiates the connection")
		return
	}
	text := fmt.Sprintf("%s to %s", w.Next.Dev, to)
	if w.peer.Host == "" {
		w.Router = w.Next.Via
	}
	if w.Next.Via.IsValid() {
		text += fmt.Sprintf(" via router %s", w.Next.Via)
	}
	if dev, ok := w.Input.Link(w.Next.Dev); ok {
		text += fmt.Sprintf(", MTU %d", cmp.Or(w.Input.PathMTU[w.peer.Host], dev.MTU))
		if w.peer.Network == 0 { // A probe to a container has the network's MTU, which the underlay must carry.
			w.limitMTU(dev.MTU)
		}
	}
	if w.NextHopErr != "" {
		p, ok := problem.Find(w.Problems, problem.LinkDown)
		if !ok {
			p = problem.New(problem.TraceNoWay, problem.Facts{Address: to.String(), Seen: w.NextHopErr})
		}
		w.addFault("underlay", fmt.Sprintf("to %s", to), p)
		return
	}
	w.Hops = append(w.Hops, Hop{Kind: "underlay", Text: text}.WithProblem(w.underlayProblem()))
}

// underlayProblem returns the problem on the path to the peer's host, or the zero Problem if there is none. A known
// connectivity problem counts only if the pings also failed, because it may concern another type of tunnel or may have
// just been resolved.
func (w *builder) underlayProblem() problem.Problem {
	host := w.peer.Host
	if host == "" {
		return problem.Problem{}
	}
	if w.Ping.Attempted && !w.Ping.PeerReplied {
		codes := []problem.Code{problem.HostOff, problem.HostFiltered, problem.RouteDead, problem.RouteMissing, problem.Translated, problem.HostSilent, problem.TunnelCut, problem.NoRelay, problem.GossipSilent}
		if p, ok := w.Problems.ForHost(host, codes...); ok {
			return p
		}
		if p, ok := w.networkProblem(func(p problem.Problem) bool { return p.About(host) }, problem.Unreached, problem.FallbackFails); ok {
			return p
		}
		if p, ok := w.networkProblem(w.concernsPeerNetwork, problem.RouteToBlocked); ok {
			return p
		}
		if p, ok := problem.Find(w.Problems, problem.LinkDown, problem.AddressLost, problem.RouterSilent, problem.Alone); ok {
			return p
		}
		if !w.Ping.HostReplied {
			return problem.New(problem.TraceSilent, problem.Facts{
				Hosts: w.Input.ProblemHost(host), Words: problem.Words{"vxlan": w.Input.Port, "wireguard": plan.WireGuardPort(w.Input.Port)},
			})
		}
	}
	if p, ok := w.networkProblem(func(p problem.Problem) bool { return len(p.Hosts) == 0 || p.About(host) }, problem.MTUFixed, problem.MTUIPv6); ok {
		return p
	}
	if p, ok := w.Problems.ForHost(host, problem.PacketsLost, problem.Offload, problem.PathNarrow, problem.PathSmall); ok {
		return p
	}
	return w.loss(w.Next.Dev)
}

// concernsPeerNetwork reports whether a problem of route_to concerns the network of the peer.
func (w *builder) concernsPeerNetwork(p problem.Problem) bool {
	other := w.segmentOf(w.peer.Network)

	return other != nil && p.Address == intent.PoolText(other.Pools)
}

// lossTolerance is the number of lost pings that is attributed to chance.
const lossTolerance = 2

// loss returns a problem if many of the pings sent through an interface were lost. The host's continuous diagnosis
// needs about 30 s to confirm packet loss, so the trace measures it separately.
func (w *builder) loss(link string) problem.Problem {
	if w.Ping.Lost <= lossTolerance {
		return problem.Problem{}
	}
	return problem.New(problem.TraceLoss, problem.Facts{Subject: w.peer.String(), Link: link, Words: problem.Words{"lost": w.Ping.Lost, "sent": w.Ping.Sent}})
}

// The following methods trace packets that this host routes.

// delivery adds the hops that deliver routed packets to the local container, and returns the interface that leads to
// the container.
func (w *builder) delivery() (dev string) {
	one := netip.PrefixFrom(w.own.Addr, w.own.Addr.BitLen())
	r, ok := w.Plan.State[kernel.Route{Dst: one}.Key()].(kernel.Route)
	if dev = r.Dev; !ok {
		dev = w.segment.Announcer
	}
	if n, ok := w.Plan.State[kernel.Neighbor{Dev: dev, IP: w.own.Addr}.Key()].(kernel.Neighbor); ok {
		w.addObject("neighbour", fmt.Sprintf("%s is at %s", w.own.Addr, n.MAC), n)
	}
	if ok {
		w.addObject("route", routeText(r), r)
	}
	if g, ok := w.Plan.State[kernel.Gateway{Dev: dev}.Key()]; ok {
		w.addObject("gateway", dev+" forwards packets", g)
	}
	return dev
}

// gateway adds the hops for packets that the container sends through its gateway.
func (w *builder) gateway() {
	s := w.segment
	if host := s.GatewayHost; host != "" && host != w.Input.Host {
		w.add("gateway", "host "+w.Input.HostName(host)+", which routes all traffic that leaves the network")
		return
	}
	w.routed(w.delivery())
}

// routed follows this host's routes for packets that arrive on interface in.
func (w *builder) routed(in string) {
	r, ok := w.longestMatch()
	switch {
	case w.peer.Network == 0 && w.peerIsLocal():
		w.underlay()
		return
	case w.peer.Network == 0 && !ok:
		w.followRoute(kernel.RouteQuery{Src: w.own.Addr, Dst: w.peer.Addr, In: in})
		w.nat()
		w.checkForward(in, w.Next.Dev)
		w.underlay()
		return
	case ok && w.addDiversion(in):
		return
	case !ok || r.Dev == "":
		w.unrouted()
		return
	}
	w.limitMTU(r.MTU)
	w.addObject("route", routeText(r), r)
	if other := w.segmentOf(w.peer.Network); other != nil && other.Kind() == intent.Overlay && r.Dev == other.Announcer {
		w.checkForward(in, r.Dev)
		w.bridged(other)
		return
	}
	w.checkForward(in, r.Dev)
	if w.peerIsLocal() {
		return
	}
	if up, ok := w.Plan.State[kernel.Uplink{Dev: r.Dev}.Key()]; ok {
		w.addObject("gateway", r.Dev+" forwards packets", up)
	}
	switch l, _ := w.Plan.State[kernel.Link{Name: r.Dev}.Key()].(kernel.Link); l.Kind {
	case kernel.VXLAN:
		w.addLink("vxlan", l.Name)
		if n, ok := w.Plan.State[kernel.Neighbor{Dev: l.Name, IP: r.Via}.Key()].(kernel.Neighbor); ok {
			w.addObject("neighbour", fmt.Sprintf("%s is at %s", n.IP, n.MAC), n)
			w.forwarding(l.Name, n.MAC)
		}
		w.tunnel(false)
	case kernel.IPIP, kernel.GRE:
		w.addLink("tunnel", l.Name)
		w.underlay()
	case kernel.WireGuard:
		w.tunnel(true)
	default:
		w.underlay()
	}
}

// usedRoute returns the route that the kernel uses for a packet, if it is known.
func (w *builder) usedRoute(q kernel.RouteQuery) (kernel.UsedRoute, bool) {
	if w.LookupRoute == nil {
		return kernel.UsedRoute{}, false
	}

	r, err := w.LookupRoute(q)

	return r, err == nil
}

// followRoute replaces the next hop, because routing rules can select by source address and by incoming interface.
func (w *builder) followRoute(q kernel.RouteQuery) {
	if r, ok := w.usedRoute(q); ok {
		w.Next, w.NextHopErr = kernel.NextHop{Via: r.Via, Dev: r.Dev}, ""
	}
}

// addDiversion adds a hop if the kernel prefers a third-party route to the planned one, and reports whether it does. The
// packets arrive on interface in, which is empty if the host itself sends them.
func (w *builder) addDiversion(in string) bool {
	q := kernel.RouteQuery{Dst: w.peer.Addr}
	if in != "" {
		q.Src, q.In = w.own.Addr, in
	}

	r, ok := w.usedRoute(q)
	if !ok || r.IsOurs {
		return false
	}

	// A missing route has its own fault.
	planned, _ := w.longestMatch()
	if w.Kernel[planned.Key()] == nil {
		return false
	}

	if w.Ping.PeerReplied {
		w.add("route", r.String())
	} else {
		taken, _ := kernel.Intersection(r.Dst, planned.Dst)
		w.addFault("route", r.String(), problem.New(problem.RouteForeign, problem.Facts{Address: taken.String(), Subject: r.String()}))
	}

	return true
}

// longestMatch returns the planned route with the longest prefix that matches the peer's address.
func (w *builder) longestMatch() (best kernel.Route, ok bool) {
	for _, o := range w.Plan.State {
		if r, is := o.(kernel.Route); is && !r.HostOnly && r.Dst.Contains(w.peer.Addr) && (!ok || r.Dst.Bits() > best.Dst.Bits()) {
			best, ok = r, true
		}
	}
	return best, ok
}

func (w *builder) unrouted() {
	p, ok := w.networkProblem(func(p problem.Problem) bool { return p.About(w.peer.Host) }, problem.Unreached, problem.FallbackFails, problem.HostKeyless)
	if !ok {
		p, ok = w.Problems.ForHost(w.peer.Host, ignoredHostCodes...)
	}
	if !ok {
		p = problem.New(problem.TraceUnrouted, problem.Facts{Hosts: w.Input.ProblemHost(w.peer.Host)})
	}
	w.addFault("route", fmt.Sprintf("no route to %s", w.peer.Addr), p)
}

// checkForward records the first packet of a forwarded connection for the firewall check, and adds any firewall faults.
func (w *builder) checkForward(in, out string) {
	var pool netip.Prefix
	if w.segment != nil && w.own.Network == w.peer.Network {
		key, _ := w.segment.PoolOf(w.own.Addr)
		pool = key.Prefix
	}
	first := kernel.Packet{In: in, Out: out, Src: w.own.Addr, Dst: w.peer.Addr, Pool: pool, Forward: true}
	if w.Reverse {
		first.In, first.Out, first.Src, first.Dst = first.Out, first.In, first.Dst, first.Src
	}
	w.Packets = append(w.Packets, first)
	w.firewall()
}

// firewall adds a fault for each known firewall drop. It does so only once per path.
func (w *builder) firewall() {
	if w.firewallAdded {
		return
	}
	w.firewallAdded = true
	for _, p := range w.Drops {
		w.addFault("firewall", "drops packets", p)
	}
}

func routeText(r kernel.Route) string {
	text := r.Dst.String()
	if r.Via.IsValid() {
		text += " via " + r.Via.String()
	}
	return text + " dev " + r.Dev + r.ExtraHops
}
