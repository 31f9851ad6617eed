package plan

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
)

// externalVXLANParent returns the parent of a network with external VTEPs. The parent is a VXLAN device that floods to
// a multicast group or to the known VTEPs, and learns which VTEP has each MAC. The host itself does not take part in
// the network.
func (input Input) externalVXLANParent(n intent.Network) Parent {
	o := n.Options
	parent := Parent{Link: o.Parent, Base: o.MulticastParent, Watch: []string{o.Parent}}
	i := slices.IndexFunc(input.Links, func(l kernel.Device) bool {
		return l.Name == o.MulticastParent || (o.MulticastParent == "" && hasAddr(l, input.VTEP))
	})
	switch {
	case i < 0 && o.MulticastParent != "":
		parent.Fault = newFault("use "+input.SuggestParent()+", and add -o parent.HOST= for hosts whose interface has another name", "parent %s does not exist on this host", o.MulticastParent).withMissing(o.MulticastParent)
	case i < 0:
		parent.Fault = newFault("wait until the address is configured, or set ADVERTISE", "no interface has this host's underlay address %s", input.VTEP)
	case o.Port == input.Port:
		parent.Fault = newFault("choose another port with -o port", "UDP port %d is used by the cluster's own tunnels, which do not accept external VTEPs", o.Port)
	}
	if parent.Fault != nil {
		return parent
	}
	below := input.Links[i]
	parent.Base, parent.Watch = below.Name, append(parent.Watch, below.Name)
	local := input.vtepOn(below, o)
	switch {
	case below.Loopback && o.Group.IsValid():
		parent.Fault = newFault("set -o parent= to "+input.SuggestParent(), "the underlay address %s is on %s, which cannot send multicast", input.VTEP, below.Name)
		return parent
	case !local.IsValid():
		parent.Fault = newFault("assign such an address, or use a group of the other address family", "%s has no address in the address family of multicast group %s", below.Name, o.Group)
		return parent
	}
	mtu := below.MTU
	if hasAddr(below, input.VTEP) { // the VTEP address may be on the loopback interface
		mtu = input.UnderlayMTU()
	}
	device := kernel.Link{
		Name: o.Parent, Kind: kernel.VXLAN, MAC: intent.DeriveMAC(input.Host, o.Parent), MTU: mtu - vxlanOverhead(local),
		VNI: o.VNI, Local: local, Port: o.Port, Learning: true, Group: o.Group, Down: !below.Up,
	}
	if o.Group.IsValid() {
		device.Parent = below.Name
	}
	parent.Created = []kernel.Object{device, kernel.Guard{Dev: device.Name, Rule: kernel.DropInput}}
	// If the device already exists, keep its children and its index.
	parent.Device, _ = input.Link(device.Name)
	parent.Device.Name, parent.Device.Kind, parent.Device.MTU, parent.Device.MAC = device.Name, device.Kind, device.MTU, device.MAC
	parent.Device.Up, parent.Device.Carrier = below.Up, below.Carrier
	return parent
}

// vtepOn returns this host's VTEP address on the interface l, for a network with external VTEPs. It prefers the
// underlay address. If the network has a multicast group, the address must be of the group's family.
func (input Input) vtepOn(l kernel.Device, o intent.Options) netip.Addr {
	fits := func(a netip.Addr) bool {
		return !o.Group.IsValid() || intent.Family(a) == intent.Family(o.Group)
	}
	if hasAddr(l, input.VTEP) && fits(input.VTEP) {
		return input.VTEP
	}
	var all []netip.Addr
	for _, p := range l.Addrs {
		if fits(p.Addr()) && !p.Addr().IsLinkLocalUnicast() {
			all = append(all, p.Addr())
		}
	}
	if len(all) == 0 {
		return netip.Addr{}
	}
	return slices.MinFunc(all, netip.Addr.Compare)
}

// vxlan returns the VXLAN device if the parent belongs to a network with external VTEPs.
func (parent Parent) vxlan() (kernel.Link, bool) {
	for _, o := range parent.Created {
		if l, is := o.(kernel.Link); is && l.Kind == kernel.VXLAN {
			return l, true
		}
	}
	return kernel.Link{}, false
}

// checkVTEPs returns a fault if none of the network's external VTEPs is in the address family of the local VTEP.
func checkVTEPs(n intent.Network, parent Parent) *fault {
	device, _ := parent.vxlan()
	for _, a := range n.VTEPs {
		if a.Is4() == device.Local.Is4() {
			return nil
		}
	}
	if len(n.VTEPs) == 0 {
		return nil
	}
	return newFault("list the VTEPs by addresses of that family", "none of the VTEPs %s is in the same address family as this host's VTEP address %s", n.Options.VTEPs, device.Local)
}

// addVTEPs adds the flood entries for a network with external VTEPs. The device floods to the VTEPs that the user
// listed and, if there is no multicast group, to the other hosts that have the network.
func (plan *Plan) addVTEPs(s *Segment, parent Parent) {
	device, ok := parent.vxlan()
	if !ok {
		return
	}
	all := slices.Clone(s.VTEPs)
	if !device.Group.IsValid() {
		for _, p := range s.Remotes {
			all = append(all, p.Vtep)
		}
	}
	for _, a := range all {
		if a.IsValid() && a != device.Local && a.Is4() == device.Local.Is4() {
			plan.entries.Put(kernel.FDB{Dev: device.Name, Dst: a})
		}
	}
}

// externalVXLANConflict returns a fault if another local network uses the same VXLAN device with different settings.
func externalVXLANConflict(n, other intent.Network) *fault {
	if a, b := n.Options.ExternalSegment(), other.Options.ExternalSegment(); a != b {
		return newFault("use a different -o vni for one of the networks", "network %s uses the same VNI with different VXLAN settings (%s)", intent.PoolText(other.Pools), cmp.Or(strings.TrimPrefix(b, "vxlan "), "none"))
	}
	return nil
}
