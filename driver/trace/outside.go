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
func (w *walk) lan() {
	s, use := w.segment, intent.ParentUseOf(w.segment.Def)
	text := fmt.Sprintf("%s on %s", use.Kind, s.Device)
	if s.Def.VLAN != "" {
		text += ", VLAN " + s.Def.VLAN
	}
	dev, there := w.World.Link(s.Device)
	private := use.Mode == "private" || use.Flag == "private"
	switch p, unfit := w.ofNetwork(func(problem.Problem) bool { return true }, problem.ParentMissing, problem.ParentUnfit); {
	case unfit:
		w.wrong("parent", text, p)
	case !there:
		w.wrong("parent", text, problem.New(problem.ParentMissing, problem.Facts{Link: s.Device}))
	case !dev.Up:
		w.wrong("parent", text, problem.New(problem.ParentDown, problem.Facts{Link: s.Device}))
	case !dev.Carrier:
		w.wrong("parent", text, problem.New(problem.ParentUnplugged, problem.Facts{Link: s.Device}))
	case w.here() && private && w.peer.Network == s.Cluster:
		w.wrong("parent", text, problem.New(problem.TracePrivate, problem.Facts{}))
	case w.here() && w.peer.Network == 0 && !s.Options.HostAccess && !s.L3():
		w.wrong("parent", text, problem.New(problem.TraceHostInLAN, problem.Facts{}))
	default:
		w.Hops = append(w.Hops, Hop{Kind: "parent", Text: fmt.Sprintf("%s, MTU %d", text, dev.MTU)}.With(w.loss(s.Device)))
	}
	if r, ok := w.longest(); ok && s.L3() && !w.here() {
		w.object("route", routeText(r), r)
	}
	if w.peer.Network != s.Cluster && w.Inside.Via.IsValid() {
		w.Router = w.Inside.Via
		w.add("router", fmt.Sprintf("%s in the LAN", w.Router))
	}
}

// viaDockerBridge adds the hops to an external network through a bridge that Docker manages.
func (w *walk) byDocker() {
	if w.Inside.Dev == "" { // the container hop has already reported the missing route
		return
	}
	if w.Inside.Via.IsValid() {
		w.add("gateway", fmt.Sprintf("%s on %s, managed by Docker", w.Inside.Via, w.Inside.Dev))
	}
	w.forwards()
	w.masquerades()
	w.underlay()
}

// checkMasquerade adds a fault if Docker's masquerade rule for the container's gateway is missing, unless a ping was
// answered.
func (w *walk) masquerades() {
	hasGateway := func(p problem.Problem) bool {
		subnet, err := netip.ParsePrefix(p.Address)
		return err == nil && subnet.Contains(w.Inside.Via)
	}
	if p, ok := w.Known.find(hasGateway, problem.MasqueradeMissing); ok && !w.here() && !w.Echo.End {
		w.wrong("nat", "Docker masquerades "+p.Address, p)
	}
}

// checkForwarding adds a fault if this host does not forward packets to external networks, unless a ping was answered.
func (w *walk) forwards() {
	if p, ok := w.Known.Unforwarded(); ok && !w.here() && !w.Echo.End {
		w.wrong("gateway", "forwarding on this host", p)
	}
}

// nat adds a hop that shows whether packets that leave the cluster are masqueraded.
func (w *walk) nat() {
	key, _ := w.segment.PoolOf(w.own.Addr)
	pool, ok := w.Plan.State[kernel.Pool{Prefix: key.Prefix}.Key()].(kernel.Pool)
	switch {
	case !ok || w.Back:
	case pool.NAT || pool.Hosts && w.peer.Host != "":
		w.object("nat", "masquerades packets with this host's address", pool)
	default:
		w.object("nat", fmt.Sprintf("off; external networks need a route to %s", key.Prefix), pool)
	}
	if up, ok := w.Plan.State[kernel.Uplink{Dev: w.Next.Dev}.Key()]; ok {
		w.object("gateway", w.Next.Dev+" forwards packets", up)
	}
}

// fromHost adds the hops for packets that originate on the host itself.
func (w *walk) fromHost() {
	name := w.World.HostName(w.World.Host)
	w.add("host", fmt.Sprintf("%s, %s", name, w.own.Addr))
	w.limitMTU(w.Inside.MTU, w.Inside.DevMTU)
	if w.peer.Network == 0 {
		w.underlay()
		return
	}
	r, routed := w.longest()
	there := w.World.Registry.Networks[w.peer.Network]
	switch {
	case routed && r.Dev != "":
		w.object("route", routeText(r), r)
		w.limitMTU(r.MTU)
		if s := w.Plan.Devices[r.Dev]; s != nil && s.Kind() == intent.Overlay && !w.here() {
			w.bridged(s)
		} else if !w.here() {
			w.underlay()
		}
	case intent.KindOf(there.Def.Mode) == intent.LAN && !w.here():
		w.underlay()
	default:
		w.Apart = true
		p := problem.New(problem.TraceHostOutside, problem.Facts{Address: intent.PoolText(there.Pools)})
		if intent.KindOf(there.Def.Mode) == intent.LAN {
			p = problem.New(problem.TraceHostInLAN, problem.Facts{})
		}
		w.wrong("route", fmt.Sprintf("no route to %s", w.peer.Addr), p)
	}
}

// Published returns the path from a published port of this host to its container.
func Published(h Snapshot, port kernel.PublishedPort, own End) Way {
	w := begin(h, own, End{Host: h.World.Host, Addr: h.World.VTEP})
	w.published = true
	if w.container() {
		w.Delivers = w.delivery()
	}
	slices.Reverse(w.Hops)
	inside := w.Hops
	w.Hops = nil
	w.object("port", fmt.Sprintf("%s %s is forwarded to %s", port.Proto, port.Host, port.To), port)
	w.Hops = append(w.Hops, inside...)
	return w.end()
}

// InboundFault returns the hop that blocks all external access to the published ports of a host, if there is one.
// dropped contains the problems for the chains that drop all such packets.
func Outside(known Known, dropped []problem.Problem) (Hop, bool) {
	p, ok := known.Unforwarded()
	if !ok && len(dropped) > 0 {
		p, ok = dropped[0], true
	}
	return Hop{Kind: "gateway", Text: "forwarding on this host"}.With(p), ok
}
