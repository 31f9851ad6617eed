package trace

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// This file traces paths that involve more than the cluster's own tunnels and routes: LANs, Docker bridges, NAT,
// traffic from the host itself, and published ports.

// lan adds the hops through the parent interface. Beyond that interface, the LAN delivers the packets.
func (w *builder) lan() {
	s, use := w.segment, intent.ParentUseOf(w.segment.Def)
	text := fmt.Sprintf("%s on %s", use.Kind, s.Device)
	if s.Def.VLAN != "" {
		text += ", VLAN " + s.Def.VLAN
	}
	dev, exists := w.Input.Link(s.Device)
	private := use.Mode == "private" || use.Flag == "private"

	codes := []problem.Code{problem.ParentMissing, problem.ParentUnfit}
	if !w.peerIsLocal() {
		codes = append(codes, problem.BridgeVLANMissing, problem.PortVLANMissing)
	}

	switch p, unfit := w.networkProblem(func(problem.Problem) bool { return true }, codes...); {
	case unfit:
		w.addFault("parent", text, p)
	case !exists:
		w.addFault("parent", text, problem.New(problem.ParentMissing, problem.Facts{Link: s.Device}))
	case !dev.Up:
		w.addFault("parent", text, problem.New(problem.ParentDown, problem.Facts{Link: s.Device}))
	case !dev.Carrier:
		w.addFault("parent", text, problem.New(problem.ParentUnplugged, problem.Facts{Link: s.Device}))
	case w.peerIsLocal() && private && w.peer.Network == s.Cluster:
		w.addFault("parent", text, problem.New(problem.TracePrivate, problem.Facts{}))
	case w.peerIsLocal() && w.peer.Network == 0 && !s.Options.HostAccess && !s.L3():
		w.addFault("parent", text, problem.New(problem.TraceHostInLAN, problem.Facts{}))
	default:
		w.Hops = append(w.Hops, Hop{Kind: "parent", Text: fmt.Sprintf("%s, MTU %d", text, dev.MTU)}.WithProblem(w.loss(s.Device)))
	}
	if r, ok := w.longestMatch(); ok && s.L3() && !w.peerIsLocal() {
		w.addObject("route", routeText(r), r)
	}
	if w.peer.Network != s.Cluster && w.Namespace.Via.IsValid() {
		w.Router = w.Namespace.Via
		w.add("router", fmt.Sprintf("%s in the LAN", w.Router))
	}
}

// viaDockerBridge adds the hops to an external network through a bridge that Docker manages.
func (w *builder) viaDockerBridge() {
	if w.Namespace.Dev == "" { // the container hop has already reported the missing route
		return
	}
	if w.Namespace.Via.IsValid() {
		hop := w.Problems.DockerGatewayHop(w.Namespace)
		if w.Ping.PeerReplied { // A known problem with the bridge has just been resolved.
			hop = Hop{Kind: hop.Kind, Text: hop.Text}
		}
		w.Hops = append(w.Hops, hop)
	}
	w.checkForwarding()
	w.checkMasquerade()
	w.underlay()
}

// DockerGatewayHop returns the hop for a container's gateway on a Docker bridge, with a fault if the bridge is broken.
func (k Problems) DockerGatewayHop(ns Namespace) Hop {
	p, _ := k.forGateway(ns.Via, problem.GatewayBridgeDown)
	return Hop{Kind: "gateway", Text: fmt.Sprintf("%s on %s, managed by Docker", ns.Via, ns.Dev)}.WithProblem(p)
}

// forGateway returns the problem with the given code whose subnet contains gateway.
func (k Problems) forGateway(gateway netip.Addr, code problem.Code) (problem.Problem, bool) {
	hasGateway := func(p problem.Problem) bool {
		subnet, err := netip.ParsePrefix(p.Address)
		return err == nil && subnet.Contains(gateway)
	}
	return k.find(hasGateway, code)
}

// checkMasquerade adds a fault if Docker's masquerade rule for the container's gateway is missing, unless a ping was
// answered.
func (w *builder) checkMasquerade() {
	if p, ok := w.Problems.forGateway(w.Namespace.Via, problem.MasqueradeMissing); ok && !w.peerIsLocal() && !w.Ping.PeerReplied {
		w.addFault("nat", "Docker masquerades "+p.Address, p)
	}
}

// checkForwarding adds a fault if this host does not forward packets to external networks, unless a ping was answered.
func (w *builder) checkForwarding() {
	if p, ok := w.Problems.ForwardingProblem(); ok && !w.peerIsLocal() && !w.Ping.PeerReplied {
		w.addFault("gateway", "forwarding on this host", p)
	}
}

// nat adds a hop that shows whether packets that leave the cluster are masqueraded.
func (w *builder) nat() {
	key, _ := w.segment.PoolOf(w.own.Addr)
	pool, ok := w.Plan.State[kernel.Pool{Prefix: key.Prefix}.Key()].(kernel.Pool)
	switch {
	case !ok || w.Reverse:
	case pool.NAT, pool.NATToHosts && w.peer.Host != "":
		w.addObject("nat", "masquerades packets with this host's address", pool)
	default:
		w.addObject("nat", fmt.Sprintf("off; external networks need a route to %s", key.Prefix), pool)
	}
	if up, ok := w.Plan.State[kernel.Uplink{Dev: w.Next.Dev}.Key()]; ok {
		w.addObject("gateway", w.Next.Dev+" forwards packets", up)
	}
}

// fromHost adds the hops for packets that originate on the host itself.
func (w *builder) fromHost() {
	name := w.Input.HostName(w.Input.Host)
	w.add("host", fmt.Sprintf("%s, %s", name, w.own.Addr))
	w.limitMTU(w.Namespace.MTU, w.Namespace.DevMTU)
	if w.peer.Network == 0 {
		w.underlay()
		return
	}
	r, routed := w.longestMatch()
	peerNetwork := w.Input.ClusterState.Networks[w.peer.Network]

	// The gateway of a default overlay has the same address on each host, so other hosts would keep the replies.
	if s := w.segmentOf(w.peer.Network); s != nil && s.HasLocalGateway && !w.peerIsLocal() {
		routed = false
	}

	switch {
	case routed && w.addDiversion(""):
	case routed && r.Dev != "":
		w.addObject("route", routeText(r), r)
		w.limitMTU(r.MTU)
		if s := w.Plan.Devices[r.Dev]; s != nil && s.Kind() == intent.Overlay && !w.peerIsLocal() {
			w.bridged(s)
		} else if !w.peerIsLocal() {
			w.underlay()
		}
	case intent.KindOf(peerNetwork.Def.Mode) == intent.LAN && !w.peerIsLocal():
		w.underlay()
	default:
		w.Disjoint = true
		p := problem.New(problem.TraceHostOutside, problem.Facts{Address: intent.PoolText(peerNetwork.Pools)})
		if intent.KindOf(peerNetwork.Def.Mode) == intent.LAN {
			p = problem.New(problem.TraceHostInLAN, problem.Facts{})
		}
		w.addFault("route", fmt.Sprintf("no route to %s", w.peer.Addr), p)
	}
}

// Published returns the path from a published port of this host to its container.
func Published(h Snapshot, port kernel.PublishedPort, own End) Path {
	w := newBuilder(h, own, End{Host: h.Input.Host, Addr: h.Input.VTEP})
	w.published = true
	if w.container() {
		w.DeliveryDev = w.delivery()
	}
	slices.Reverse(w.Hops)
	inside := w.Hops
	w.Hops = nil
	w.addObject("port", fmt.Sprintf("%s %s is forwarded to %s", port.Proto, port.Host, port.To), port)
	w.Hops = append(w.Hops, inside...)
	return w.finish()
}

// InboundFault returns the hop that blocks all external access to the published ports of a host, if there is one.
// dropped contains the problems for the chains that drop all such packets.
func InboundFault(known Problems, dropped []problem.Problem) (Hop, bool) {
	p, ok := known.ForwardingProblem()
	if !ok && len(dropped) > 0 {
		p, ok = dropped[0], true
	}
	return Hop{Kind: "gateway", Text: "forwarding on this host"}.WithProblem(p), ok
}
