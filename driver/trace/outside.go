package trace

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// This file has the ways that do not lead through tunnels and routes of the cluster alone.

// lan is the way by the parent, behind which the LAN delivers.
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

// byDocker is the way to the world through a bridge of Docker's own.
func (w *walk) byDocker() {
	if w.Inside.Dev == "" { // container said so
		return
	}
	if w.Inside.Via.IsValid() {
		w.add("gateway", fmt.Sprintf("%s on %s, managed by Docker", w.Inside.Via, w.Inside.Dev))
	}
	w.forwards()
	w.masquerades()
	w.underlay()
}

// masquerades reports that Docker's masquerade rule for the container's gateway is missing, unless a ping was answered.
func (w *walk) masquerades() {
	hasGateway := func(p problem.Problem) bool {
		subnet, err := netip.ParsePrefix(p.Address)
		return err == nil && subnet.Contains(w.Inside.Via)
	}
	if p, ok := w.Known.find(hasGateway, problem.MasqueradeMissing); ok && !w.here() && !w.Echo.End {
		w.wrong("nat", "Docker masquerades "+p.Address, p)
	}
}

// forwards says why this host forwards nothing to the world, unless an echo shows that it does.
func (w *walk) forwards() {
	if p, ok := w.Known.Unforwarded(); ok && !w.here() && !w.Echo.End {
		w.wrong("gateway", "forwarding on this host", p)
	}
}

// nat says with which address packets leave the cluster.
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

// fromHost is the way of what this host itself sends.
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

// Published is the way from a published port of this host to the container that has it.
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

// Outside says what keeps everybody outside from the published ports of a host, if anything does. dropped are the chains that drop
// all of their packets.
func Outside(known Known, dropped []problem.Problem) (Hop, bool) {
	p, ok := known.Unforwarded()
	if !ok && len(dropped) > 0 {
		p, ok = dropped[0], true
	}
	return Hop{Kind: "gateway", Text: "forwarding on this host"}.With(p), ok
}
