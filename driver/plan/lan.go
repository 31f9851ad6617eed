package plan

import (
	"cmp"
	"fmt"
	"path"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// In a LAN, the LAN delivers the frames, so no forwarding entries are needed. Nor can other hosts
// block a host that was removed: it keeps its blocks until it confirms that its containers are
// cut off.

// defineLAN is the Define of modes in a LAN.
func defineLAN(n intent.Network, w World) cluster.Definition {
	o := n.Options
	if o.HasOthers() && o.UnderlayMTU != 0 {
		o.UnderlayMTU -= vxlanOverhead(w.VTEP)
	}
	return cluster.Definition{
		Mode: o.Mode, MTU: cmp.Or(o.MTU, o.UnderlayMTU), Encrypt: "off",
		Submode: cmp.Or(o.MacvlanMode, o.IPvlanMode), Flag: o.IPvlanFlag, VLAN: cmp.Or(o.Segment(), w.VLANOf(w.ParentOf(n))),
	}
}

// checkLAN is the Check of modes in a LAN.
func checkLAN(n intent.Network, s Site) error {
	parent := s.ParentOf(n)
	if n.Options.Parent == "" && !n.Options.Internal {
		return fmt.Errorf("mode %s needs a parent: add -o parent= with %s, or --internal for a network of this host alone", n.Def.Mode, s.SuggestParent())
	}
	if f := s.ParentConflict(n, parent, s.Networks, !s.has(n)); f != nil {
		return f
	}
	if f := checkVTEPs(n, parent); f != nil {
		return f
	}
	if err := cmp.Or(checkHostAccess(n, s.HostAddrs), s.checkSubnets(n)); err != nil {
		return err
	}
	who, drop := "", "leave it out"
	if s.Creator != "" {
		who, drop = s.Creator+" created the network with ", "raise that of the parent"
	}
	if n.Def.MTU > parent.Device.MTU && parent.Device.MTU > 0 {
		return fmt.Errorf("%smtu=%d is more than parent %s carries, which is %d: use -o mtu=%d or less, or %s", who, n.Def.MTU, parent.Link, parent.Device.MTU, parent.Device.MTU, drop)
	}
	if f := parent.withoutIPv6(n); f != nil {
		return f
	}
	if mtu := n.Def.MTU; n.HasFamily(false) && mtu > 0 && mtu < leastIPv6 {
		return fmt.Errorf("%smtu=%d is too small for IPv6, which needs 1280: use -o mtu=1280 or more, or no IPv6 subnet", who, mtu)
	}
	// The kernel comes last: a module does not help where the host's network is wrong.
	for _, o := range parent.Made {
		if l, is := o.(kernel.Link); is && !parent.Alone {
			if _, made := s.Link(l.Name); !made {
				if err := s.checkMakes(l.Kind); err != nil {
					return err
				}
			}
		}
	}
	return s.checkMakes(intent.ParentUseOf(n.Def).Kind)
}

// CheckAgreed refuses a network in a LAN if this host asks for another one than the cluster
// agreed on. creator is the host that defined it.
func CheckAgreed(n intent.Network, asked cluster.Definition, creator string) error {
	if n.Kind() != intent.LAN {
		return nil
	}
	if err := n.Options.CheckOthers(n.Pools, n.Def, creator); err != nil {
		return err
	}
	if all := intent.Differences(asked, n.Def); len(all) > 0 {
		d := all[0]
		return fmt.Errorf("network %s was created on %s with %s=%s, and this one asks for %s=%s: use -o %s=%s", intent.PoolText(n.Pools), creator, d.Option, d.Has, d.Option, d.Asks, d.Option, d.Has)
	}
	if asked.VLAN != "" && n.Def.VLAN != "" && asked.VLAN != n.Def.VLAN {
		return fmt.Errorf("network %s is in VLAN %s, as created on %s, and parent %s of this host is in VLAN %s: use a parent in VLAN %s here", intent.PoolText(n.Pools), n.Def.VLAN, creator, n.Options.Parent, asked.VLAN, n.Def.VLAN)
	}
	return nil
}

// planLAN is what the modes in a LAN share. link makes the interface of an endpoint, as far as
// that is the mode's own. The checks that refuse a network when it is created are problems
// here; the network then stays as it is, and new interfaces wait.
func planLAN(s *Segment, w World, plan *Plan, link func(intent.Endpoint) kernel.Link) {
	parent := w.ParentOf(s.Network)
	s.Device = parent.Link
	plan.WatchLinks = append(plan.WatchLinks, parent.Watch...)
	s.MTU = cmp.Or(parent.Device.MTU, s.Def.MTU, 1500)
	if s.Def.MTU > 0 {
		s.MTU = min(s.MTU, s.Def.MTU)
	}
	blocked := w.ParentConflict(s.Network, parent, s.earlier, false)
	for _, f := range slices.Concat([]*fault{blocked}, parent.warnings(s.Network)) {
		if f != nil {
			plan.Problems = append(plan.Problems, Problem{Network: intent.PoolText(s.Pools), Cause: f.cause, Remedy: f.remedy, Alarm: true})
		}
	}
	for _, o := range parent.Made {
		dev := o.Key().Dev
		_, made := w.Link(dev)
		if _, taken := plan.State[o.Key()]; !taken && (made || parent.Fault == nil) {
			plan.State.Put(o)
			plan.Devices[dev] = s
		}
	}
	planVTEPs(s, parent, plan)
	w.guardOpenVTEPs(s, parent, plan)
	for _, e := range s.Endpoints {
		l := link(e)
		l.Name, l.Ownership, l.Parent, l.MTU = e.LinkName(), kernel.HandedOver, parent.Link, s.mtuOf(e)
		l.Down = s.CutOff[e.ID] || w.HostCutOff != "" && !parent.Alone
		h := kernel.Interface{Link: l, Sandbox: e.Sandbox, Name: e.Inside, Addrs: e.Addrs(), Routes: s.LANRoutes(e)}
		plan.State.Put(h.Link)
		plan.Devices[h.Link.Name] = s
		plan.addInterface(e, Interface{Interface: h, Blocked: blocked, InLAN: true, InPlace: parent.hasInterface(e), ParentIndex: parent.Device.Index})
	}
	if blocked == nil {
		if parent.Device.Up && !parent.Alone && w.HostCutOff == "" && !s.L3() {
			s.Announcer = parent.Link
		}
		planHostAccess(s, parent, w, plan, link)
	} else {
		// The links here stay as they are: the parent may just have another name now.
		host := HostLink(s.Pools)
		for _, name := range append(slices.Clone(parent.Watch), host) {
			dev, ok := w.Link(name)
			if _, planned := plan.State[kernel.Link{Name: name}.Key()]; ok && !planned && dev.Ours && (dev.Kind == kernel.VLAN || dev.Kind == kernel.VXLAN || name == host) {
				plan.KeepLinks[name] = true
			}
		}
	}
}

// hasInterface reports whether an endpoint's interface was seen in its sandbox.
func (parent Parent) hasInterface(e intent.Endpoint) bool {
	return e.Inside != "" && slices.ContainsFunc(parent.Device.Children, func(c kernel.Child) bool {
		return c.Sandbox != "" && path.Base(c.Sandbox) == path.Base(e.Sandbox) && c.Name == e.Inside
	})
}
