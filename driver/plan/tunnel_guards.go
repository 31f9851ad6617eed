package plan

import (
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// clearTunnels reports whether a network has tunnels between hosts that know each other by their addresses alone.
func clearTunnels(def cluster.Definition) bool {
	return !intent.Encrypted(def) && (intent.UsesVXLAN(def) || def.Fallback == "ipip" || def.Fallback == "gre")
}

// guardTunnels lets only hosts into such tunnels, and of these only those that have some, too: the others have no rules that
// keep their containers out.
func (w World) guardTunnels(plan *Plan) {
	end := netip.AddrPortFrom(w.VTEP, w.Port)
	plan.State.Put(kernel.Guard{Rule: kernel.NoTrack, Tunnel: end}, kernel.Guard{Rule: kernel.DropUnknownVTEPs, Tunnel: end})
	w.isolateBridges(plan.State)
	var idle map[cluster.HostID]bool
	if !plan.keepsVXLAN() { // else nobody knows who has that network
		idle = w.withoutTunnels(plan.Segments)
	}
	vteps, _ := w.vtepsBut(idle)
	all, _ := w.vteps()
	noNAT := slices.ContainsFunc(plan.Segments, func(s *Segment) bool { return s.Options.NoNAT && s.Kind() == intent.Overlay })
	for vtep := range all {
		if vteps[vtep] {
			plan.State.Put(kernel.Guard{Rule: kernel.AllowVTEP, Peer: vtep})
		} else if noNAT {
			plan.State.Put(kernel.Guard{Rule: kernel.IdleVTEP, Peer: vtep})
		}
	}
}

// withoutTunnels lists the hosts of which both the registry and gossip say that they have no network with clearTunnels.
func (w World) withoutTunnels(here []*Segment) map[cluster.HostID]bool {
	if w.Registry == nil {
		return nil
	}
	out := map[cluster.HostID]bool{}
	for id := range w.Registry.Hosts {
		out[id] = true
	}
	tunnels := map[uint32]bool{0: false} // by network; records of none have 0
	for _, s := range here {
		tunnels[s.Cluster] = clearTunnels(s.Def)
	}
	for _, n := range w.Registry.Networks {
		if tunnels[n.ID] = tunnels[n.ID] || clearTunnels(n.Def); tunnels[n.ID] {
			for _, id := range n.Holders {
				delete(out, id)
			}
		}
	}
	for _, s := range w.Streams {
		if !out[s.Owner] {
			continue
		}
		for _, r := range s.Records {
			if has, known := tunnels[r.Network]; has || !known {
				delete(out, s.Owner)
			}
		}
	}
	return out
}

// guardOpenVTEPs keeps the containers of this host from the VTEPs of a network with others, as far as these are known. It does
// not where one of them is on a bridge here, as a virtual machine is: the firewall would take that for a container.
func (w World) guardOpenVTEPs(s *Segment, parent Parent, plan *Plan) {
	device, ok := parent.vxlan()
	if !ok {
		return
	}
	all := append(slices.Clone(s.VTEPs), device.Local)
	for _, p := range s.Remotes {
		all = append(all, p.Vtep)
	}
	_, bridges := Uplinks(w.Links, w.VTEP)
	for _, l := range bridges {
		if slices.ContainsFunc(l.Addrs, func(p netip.Prefix) bool { return slices.ContainsFunc(all, p.Contains) }) {
			return
		}
	}
	w.isolateBridges(plan.State)
	for _, a := range all {
		if a.IsValid() {
			plan.State.Put(kernel.Guard{Rule: kernel.NoContainers, Tunnel: netip.AddrPortFrom(a, device.Port)})
		}
	}
}
