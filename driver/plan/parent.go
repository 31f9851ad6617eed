package plan

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Parent describes the parent interface of a LAN network on this host.
type Parent struct {
	Link     string          // name of the interface that the containers' interfaces are attached to
	Device   kernel.Device   // the state of Link, or its expected state if it must still be created
	Base     string          // the interface underneath those that isthmus creates, or Link itself
	Created  []kernel.Object // interfaces that isthmus creates, lowest first, and their firewall rules
	Isolated bool            // the parent is not connected to any other host
	Watch    []string        // third-party interfaces whose changes affect the parent
	Fault    *fault          // why the parent cannot be used now, or nil
}

// vlans returns the VLAN interfaces that isthmus creates, outer tag first.
func (parent Parent) vlans() (out []kernel.Link) {
	for _, o := range parent.Created {
		if l, is := o.(kernel.Link); is && l.Kind == kernel.VLAN {
			out = append(out, l)
		}
	}
	return out
}

// ParentOf resolves the parent of a network, including the interfaces that must be created for it. It does not check
// for conflicts with other users of the parent; see ParentConflict.
func (input Input) ParentOf(n intent.Network) Parent {
	switch {
	case n.Options.Parent == "":
		return input.isolatedParent(n)
	case n.Options.HasExternalVTEPs():
		return input.externalVXLANParent(n)
	}
	parent := Parent{Link: n.Options.Parent}
	// Walk down from the innermost VLAN to an existing interface that isthmus did not create.
	var tags []kernel.Link
	base := n.Options.Parent
	for {
		parent.Watch = append(parent.Watch, base)
		dev, ok := input.Link(base)
		if ok && !dev.Ours {
			parent.Device = dev
			break
		}
		below, vid, tagged := splitVLAN(base)
		switch {
		case ok && dev.Kind != kernel.VLAN:
			parent.Fault = newFault("use "+input.SuggestParent(), "parent %s is an internal interface of isthmus", base)
			return parent
		case !tagged && len(tags) == 0:
			parent.Fault = newFault("use "+input.SuggestParent()+", and add -o parent.HOST= for hosts whose interface has another name", "parent %s does not exist on this host", base).withMissing(base)
			return parent
		case !tagged:
			parent.Fault = newFault("use a VLAN of "+input.SuggestParent()+", and add -o parent.HOST= for hosts whose interface has another name", "parent %s does not exist on this host, and neither does %s", parent.Link, base).withMissing(base)
			return parent
		case vid < 1 || vid > 4094:
			parent.Fault = newFault("use a VLAN ID from 1 to 4094", "parent %s does not exist on this host, and %d is not a valid VLAN ID to create on %s", base, vid, below)
			return parent
		}
		tags = append(tags, kernel.Link{Name: base, Kind: kernel.VLAN, Parent: below, VID: uint16(vid)})
		base = below
	}
	slices.Reverse(tags)
	for i := range tags {
		tags[i].MTU, tags[i].Down = parent.Device.MTU, !parent.Device.Up
		if i == 0 {
			tags[i].Proto = n.Options.VLANProtocol
		}
		parent.Created = append(parent.Created, tags[i])
	}
	parent.Base = base
	if len(tags) == 0 {
		return parent
	}
	base0 := parent.Device
	if f := portOf(base0, strings.TrimPrefix(parent.Link, base0.Name)); f != nil && base0.MasterKind != kernel.Bridge {
		parent.Fault = f
	}
	if f := unusable(base0); f != nil {
		parent.Fault = f
	}
	// If the VLAN interface already exists, keep its children and its index. The other properties come from the
	// underlying interface.
	dev, _ := input.Link(parent.Link)
	dev.Name, dev.Kind, dev.Parent = parent.Link, kernel.VLAN, tags[len(tags)-1].Parent
	dev.VID = tags[len(tags)-1].VID
	dev.MTU, dev.MAC, dev.Up, dev.Carrier = base0.MTU, base0.MAC, base0.Up, base0.Carrier
	dev.Wireless, dev.Driver = base0.Wireless, base0.Driver
	parent.Device = dev
	return parent
}

// isolatedParent returns the parent for a network that is local to this host. It is a dummy or veth interface that is
// not connected to anything.
func (input Input) isolatedParent(n intent.Network) Parent {
	name, end := IsolatedDevice(n.Pools)
	dummy := kernel.Link{Name: name, Kind: kernel.Dummy, MAC: intent.DeriveMAC(input.Host, name), MTU: cmp.Or(n.Def.MTU, 1500)}
	parent := Parent{Link: name, Isolated: true, Device: kernel.Device{Name: name, Kind: kernel.Dummy, MTU: dummy.MTU, MAC: dummy.MAC, Up: true, Carrier: true, Ours: true}}
	if dev, ok := input.Link(name); ok {
		parent.Device.Children, parent.Device.Index = dev.Children, dev.Index
	}
	if n.Options.Attach != "veth" {
		parent.Created = []kernel.Object{dummy}
		return parent
	}
	dummy.Kind, dummy.Peer = kernel.Veth, end
	other := dummy
	other.Name, other.Peer, other.MAC = end, name, intent.DeriveMAC(input.Host, end)
	// Frames from containers arrive at the other end of the veth pair, where they must not enter the host's stack.
	parent.Created = []kernel.Object{dummy, other, kernel.Guard{Dev: end, Rule: kernel.DropInput}}
	return parent
}

// splitVLAN splits a name such as "eth0.50" into the underlying interface and the VLAN ID.
func splitVLAN(name string) (below string, vid int, ok bool) {
	below, id, found := strings.CutLast(name, ".")
	if !found || below == "" {
		return "", 0, false
	}
	n, err := strconv.Atoi(id)
	if err != nil {
		return "", 0, false
	}

	hasLeadingZero := id[0] == '0' && n != 0
	if hasLeadingZero || id[0] == '+' {
		return "", 0, false
	}

	return below, n, true
}

// VLANOf returns the VLAN tags that this host adds to frames on the parent, separated by dots, outer tag first.
func (input Input) VLANOf(parent Parent) string {
	var ids []string
	name, made := parent.Link, parent.vlans()
	for _, l := range made {
		ids = append(ids, fmt.Sprint(l.VID))
	}
	if len(made) > 0 {
		name = made[0].Parent
	}
	for range 8 { // the kernel nests at most 8 interfaces
		dev, ok := input.Link(name)
		if !ok || dev.Kind != kernel.VLAN {
			break
		}
		ids = slices.Insert(ids, 0, fmt.Sprint(dev.VID))
		name = dev.Parent
	}
	return strings.Join(ids, ".")
}

// SuggestParent returns a phrase for error messages that lists the local interfaces that could be a parent.
func (input Input) SuggestParent() string {
	var names []string
	for _, d := range input.Links {
		if !d.Ours && unusable(d) == nil && d.Master == "" && !strings.HasPrefix(d.Name, "veth") && d.Kind != kernel.Bridge && d.Kind != kernel.Dummy {
			names = append(names, d.Name)
		}
	}
	switch len(names) {
	case 0:
		return "an Ethernet interface of this host"
	case 1:
		return names[0]
	}
	return "one of " + strings.Join(names, ", ")
}

// suggestVLAN returns the remedy for a parent that is in use. The example is a VLAN that has no interface yet.
func (input Input) suggestVLAN(parent kernel.Device) string {
	base := parent.Name
	remedy := "use another parent, or a VLAN on this one"
	if parent.Kind == kernel.VLAN && parent.Parent != "" {
		base = parent.Parent
		remedy = "use another parent, or another VLAN"
	}

	vid := uint16(50)
	taken := func(d kernel.Device) bool { return d.Parent == base && d.VID == vid }
	for taken(parent) || slices.ContainsFunc(input.Links, taken) {
		vid++
	}
	return fmt.Sprintf("%s, such as -o parent=%s.%d", remedy, base, vid)
}

// ParentConflict returns a fault if a network cannot use its parent now. before lists the networks that take
// precedence. fresh indicates that the network has no interfaces yet, so all existing children of the parent belong to
// other users.
func (input Input) ParentConflict(n intent.Network, parent Parent, before []intent.Merged, fresh bool) *fault {
	if parent.Fault != nil {
		return parent.Fault
	}
	if parent.Isolated {
		return nil
	}
	want, dev := intent.ParentUseOf(n.Def), parent.Device
	if f := unusable(dev); f != nil {
		return f
	}
	if f := portOf(dev, ""); f != nil {
		return f
	}
	elsewhere := input.suggestVLAN(dev)
	// conflict checks the requested use of the parent against an existing use.
	conflict := func(have intent.ParentUse, who string) *fault {
		switch {
		case have.Kind != want.Kind:
			return newFault(elsewhere, "parent %s is in use for %s by %s, and cannot also be used for %s", dev.Name, have.Kind, who, want.Kind)
		case have.Exclusive():
			return newFault(elsewhere, "parent %s is used exclusively by %s, with macvlan_mode=passthru", dev.Name, who)
		case want.Exclusive():
			return newFault(elsewhere, "macvlan_mode=passthru needs exclusive use of its parent, but %s is already used by %s", dev.Name, who)
		case want.Kind == kernel.IPvlan && have != want:
			words := "-o ipvlan_mode=" + have.Mode
			if have.Flag != "bridge" || want.Flag != "bridge" {
				words += " -o ipvlan_flag=" + have.Flag
			}
			return newFault("use "+words+", or another parent", "parent %s is in use with %s by %s; all interfaces on a parent share one mode, so %s would change it for them", dev.Name, have, who, want)
		}
		return nil
	}
	for _, other := range before {
		isSameNetwork := other.Cluster == n.Cluster && slices.Equal(other.Pools, n.Pools)
		if isSameNetwork || other.Kind() != intent.LAN {
			continue
		}
		otherParent := input.ParentOf(other.Network)
		if otherParent.Link != parent.Link {
			if l := vlanConflict(parent, otherParent); l != "" {
				return newFault("use the same -o vlan_protocol", "VLAN interface %s uses the other VLAN protocol in network %s", l, intent.PoolText(other.Pools))
			}
			continue
		}
		if f := externalVXLANConflict(n, other.Network); f != nil {
			return f
		}
		if f := conflict(intent.ParentUseOf(other.Def), "network "+intent.PoolText(other.Pools)); f != nil {
			return f
		}
		if l := vlanConflict(parent, otherParent); l != "" {
			return newFault("use the same -o vlan_protocol", "VLAN interface %s uses the other VLAN protocol in network %s", l, intent.PoolText(other.Pools))
		}
	}
	for _, c := range dev.Children {
		have := intent.ParentUse{Kind: c.Kind, Mode: c.Mode, Flag: c.Flag}
		if !fresh && c.Ours && have.Kind == want.Kind {
			continue
		}
		if f := conflict(have, childText(c)); f != nil {
			return f
		}
	}
	if want.Kind == kernel.Macvlan && !want.Exclusive() {
		return macFilterFault(dev)
	}
	if want.Exclusive() {
		for _, p := range dev.Addrs {
			if p.Addr() == input.VTEP {
				return newFault("use an interface that can be dedicated to the container", "macvlan_mode=passthru takes over all frames of parent %s, which this host uses to reach the other hosts (%s)", dev.Name, input.VTEP)
			}
		}
	}
	return nil
}

// vlanConflict returns the name of a VLAN interface that both parents need with different VLAN protocols, or "".
func vlanConflict(a, b Parent) string {
	for _, x := range a.vlans() {
		for _, y := range b.vlans() {
			if x.Name == y.Name && strings.TrimPrefix(x.Proto, "802.1q") != strings.TrimPrefix(y.Proto, "802.1q") {
				return x.Name
			}
		}
	}
	return ""
}

// childText describes a child interface of a parent for error messages.
func childText(c kernel.Child) string {
	if c.Sandbox != "" {
		return fmt.Sprintf("a container (interface %s in %s)", c.Name, c.Sandbox)
	}
	return "interface " + c.Name + " on this host"
}

// unusable returns a fault if the interface can never be a parent.
func unusable(dev kernel.Device) *fault {
	switch {
	case dev.Loopback:
		return newFault("use an Ethernet interface", "parent %s is the loopback interface, which is not connected to a LAN", dev.Name)
	case dev.MAC.IsZero():
		return newFault("use an Ethernet interface", "parent %s is not an Ethernet interface", dev.Name)
	case (dev.Kind == kernel.Macvlan || dev.Kind == kernel.IPvlan) && dev.Parent != "":
		return newFault("use -o parent="+dev.Parent, "parent %s is itself a %s interface on another parent", dev.Name, dev.Kind)
	}
	return nil
}

// portOf returns a fault if the interface is a port of a bridge, bond or similar device, which receives all of its
// frames. tail is the VLAN suffix of the requested parent, if any.
func portOf(dev kernel.Device, tail string) *fault {
	if dev.Master == "" || dev.MasterKind == "vrf" {
		return nil
	}
	return newFault(fmt.Sprintf("use -o parent=%s%s", dev.Master, tail), "parent %s is a port of %s %s, which receives all of its frames", dev.Name, cmp.Or(string(dev.MasterKind), "interface"), dev.Master)
}

// macFilters lists the drivers of virtual NICs whose virtual switch drops frames from MACs that it did not assign. Some
// switches always do this, and others can be configured to allow such frames.
var macFilters = []struct {
	driver, where string
	always        bool
}{
	{"ena", "AWS", true},
	{"gve", "Google Cloud", true},
	{"hv_netvsc", "Hyper-V or Azure", false},
	{"vmxnet3", "VMware", false},
}

// macFilterFault returns a fault if frames with the containers' own MACs can never pass through the interface.
func macFilterFault(dev kernel.Device) *fault {
	const remedy = "use -o mode=ipvlan, whose containers share the host's MAC address, or mode vxlan"
	if dev.Wireless {
		return newFault(remedy, "parent %s is wireless, and an access point accepts only one source MAC address per station", dev.Name)
	}
	for _, f := range macFilters {
		if f.driver == dev.Driver && f.always {
			return newFault(remedy+", which needs no addresses from the cloud network", "parent %s is a virtual NIC of %s (driver %s), which drops frames from MAC addresses that it did not assign", dev.Name, f.where, f.driver)
		}
	}
	return nil
}

// warnings returns the problems that impair a LAN network but do not prevent its creation.
func (parent Parent) warnings(n intent.Network) (out []problem.Problem) {
	dev, want := parent.Device, intent.ParentUseOf(n.Def)
	if parent.Isolated || dev.Name == "" {
		return nil
	}
	switch {
	case !dev.Up:
		out = append(out, problem.New(problem.ParentDown, problem.Facts{Link: parent.Base}))
	case !dev.Carrier:
		out = append(out, problem.New(problem.ParentUnplugged, problem.Facts{Link: parent.Base}))
	}
	// With external VTEPs, the underlying interface must also carry the VXLAN headers.
	headers := 0
	if vxlan, ok := parent.vxlan(); ok {
		headers = vxlanOverhead(vxlan.Local)
	}
	if n.Def.MTU > dev.MTU && dev.MTU > 0 {
		out = append(out, problem.New(problem.ParentNarrow, problem.Facts{
			Link: dev.Name, Words: problem.Words{"mtu": n.Def.MTU, "carries": dev.MTU, "base": parent.Base, "needs": n.Def.MTU + headers},
			Settings: fmt.Sprint("mtu=", dev.MTU),
		}))
	}
	if parent.withoutIPv6(n) {
		out = append(out, problem.New(problem.ParentWithoutIPv6, problem.Facts{
			Link: parent.Link, Words: problem.Words{"carries": dev.MTU, "base": parent.Base, "needs": minIPv6MTU + headers},
		}))
	}
	for _, f := range macFilters {
		if f.driver == dev.Driver && !f.always && want.Kind == kernel.Macvlan && !want.Exclusive() {
			out = append(out, problem.New(problem.ParentFilters, problem.Facts{Link: dev.Name, Words: problem.Words{"where": f.where}}))
		}
	}
	return out
}

// vlanFilterProblem returns a problem if a bridge drops the frames of a VLAN interface, or of a VLAN interface below it.
func (input Input) vlanFilterProblem(name string) (problem.Problem, bool) {
	dev, ok := input.Link(name)
	if !ok || dev.Kind != kernel.VLAN {
		return problem.Problem{}, false
	}

	facts := problem.Facts{Link: dev.Parent, Words: problem.Words{"vlan": dev.VID}}
	switch dev.Filtered {
	case kernel.FilteredByBridge:
		return problem.New(problem.BridgeVLANMissing, facts), true
	case kernel.FilteredByPorts:
		return problem.New(problem.PortVLANMissing, facts), true
	}
	return input.vlanFilterProblem(dev.Parent)
}

// withoutIPv6 reports whether the network has an IPv6 subnet that its containers cannot use because the parent's MTU is
// too small.
func (parent Parent) withoutIPv6(n intent.Network) bool {
	return n.HasFamily(false) && parent.Device.MTU > 0 && parent.Device.MTU < minIPv6MTU
}
