package linux

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ipconv"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// addrGenNone prevents the kernel from generating an IPv6 link-local address for an interface. Without that address,
// the host does not participate in the attached network.
const addrGenNone = 1 // IN6_ADDR_GEN_MODE_NONE

// isOurs reports whether l is marked as managed by isthmus. names maps interface indexes to names.
//
// A VLAN device must have our link group and either our alias or a name of the form PARENT.VID. Both checks are needed:
// the name is already set before the alias is, and the alias still matches after the parent is renamed.
func isOurs(l netlink.Link, names map[int]string) bool {
	a := l.Attrs()
	if a.Group != kernel.Group {
		return false
	}
	if v, ok := l.(*netlink.Vlan); ok {
		return a.Alias == kernel.Alias || a.Name == fmt.Sprintf("%s.%d", names[a.ParentIndex], v.VlanId)
	}
	return strings.HasPrefix(a.Name, kernel.Prefix)
}

// linkNames maps interface indexes to names, for the later steps of a dump.
type linkNames struct {
	all     map[int]string
	ours    map[int]string // excludes VLAN interfaces, whose addresses and entries belong to third parties
	tunnels map[int]string // our VXLAN devices
}

func namesByIndex(links []netlink.Link) map[int]string {
	names := make(map[int]string, len(links))
	for _, l := range links {
		names[l.Attrs().Index] = l.Attrs().Name
	}

	return names
}

// dumpLinks adds our interfaces among links to state.
func dumpLinks(links []netlink.Link, state kernel.State) linkNames {
	names := namesByIndex(links)

	found := linkNames{names, map[int]string{}, map[int]string{}}
	for _, l := range links {
		if !isOurs(l, names) {
			continue
		}
		o, ok := linkOf(l, names)
		if !ok {
			continue
		}

		if o.Kind != kernel.VLAN {
			o.BlockingFlags = portFlagsOf(l).blocking()
			found.ours[l.Attrs().Index] = o.Name
		}
		if o.Kind == kernel.VXLAN {
			found.tunnels[l.Attrs().Index] = o.Name
		}

		state.Put(o)
	}

	return found
}

// linkOf converts a netlink.Link to a kernel.Link, and reports whether its type is supported. names maps interface
// indexes to names.
func linkOf(l netlink.Link, names map[int]string) (kernel.Link, bool) {
	a := l.Attrs()
	o := kernel.Link{Name: a.Name, MTU: a.MTU, Master: names[a.MasterIndex], Down: a.RawFlags&unix.IFF_UP == 0}
	if len(a.HardwareAddr) == len(o.MAC) {
		o.MAC = cluster.MAC(a.HardwareAddr)
	}
	switch l := l.(type) {
	case *netlink.Vxlan:
		o.Kind = kernel.VXLAN
		o.VNI = uint32(l.VxlanId)
		o.Port = uint16(l.Port)
		o.Proxy = l.Proxy
		o.Local = ipconv.Addr(l.SrcAddr)
		o.Learning, o.Group, o.Parent = l.Learning, ipconv.Addr(l.Group), names[l.VtepDevIndex]
	case *netlink.Bridge:
		o.Kind = kernel.Bridge
	case *netlink.Macvlan:
		o.Kind = kernel.Macvlan
		o.Parent = names[a.ParentIndex]
		readMode(l, &o)
	case *netlink.IPVlan:
		o.Kind = kernel.IPvlan
		o.Parent = names[a.ParentIndex]
		readMode(l, &o)
	case *netlink.Vlan:
		o.Kind = kernel.VLAN
		o.Parent = names[a.ParentIndex]
		o.VID, o.Proto = uint16(l.VlanId), nameOf(vlanProtos, l.VlanProtocol)
		o.Master = "" // only a third party attaches a VLAN interface to a bridge or VRF
		o = o.Normalize()
	case *netlink.Dummy:
		o.Kind = kernel.Dummy
	case *netlink.Iptun:
		o.Kind, o.Local, o.Remote, o.MAC = kernel.IPIP, ipconv.Addr(l.Local), ipconv.Addr(l.Remote), cluster.MAC{}
	case *netlink.Ip6tnl:
		o.Kind, o.Local, o.Remote, o.MAC = kernel.IPIP, ipconv.Addr(l.Local), ipconv.Addr(l.Remote), cluster.MAC{}
	case *netlink.Gretun:
		o.Kind, o.Local, o.Remote, o.MAC = kernel.GRE, ipconv.Addr(l.Local), ipconv.Addr(l.Remote), cluster.MAC{}
	case *netlink.Wireguard, *netlink.Tuntap:
		o.Kind, o.MAC = kernel.WireGuard, cluster.MAC{}
	case *netlink.Veth:
		o.Kind = kernel.Veth
		if a.NetNsID < 0 { // otherwise, the index belongs to another namespace
			o.Peer = names[a.ParentIndex]
		}
	default:
		return kernel.Link{}, false
	}
	return o, true
}

// lowerIndex returns the index of the interface on which l is stacked, or 0 if there is none.
func lowerIndex(l netlink.Link) int {
	if v, ok := l.(*netlink.Vxlan); ok {
		return v.VtepDevIndex
	}
	return l.Attrs().ParentIndex
}

// ownLink looks up one of our interfaces by name. It returns nil if the interface does not exist or is not ours.
func (k *Kernel) ownLink(name string) (netlink.Link, error) {
	l, err := k.handle.LinkByName(name)
	if isNotFound(err) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	names, err := k.namesOf(l.Attrs().ParentIndex)
	if err != nil || !isOurs(l, names) {
		return nil, err
	}
	return l, nil
}

// link performs one operation on an interface.
func (k *Kernel) link(ctx context.Context, action kernel.Action, l kernel.Link) error {
	switch action {
	case kernel.Add:
		return k.explainSocket(l, k.addLink(l))
	case kernel.Set:
		return k.explainSocket(l, k.setLink(l))
	case kernel.Remove:
		if l.Kind == kernel.VLAN {
			return k.removeVLAN(ctx, l.Name)
		}
		return k.removeLink(l.Name)
	}
	return fmt.Errorf("unknown action %q", action)
}

func (k *Kernel) addLink(l kernel.Link) error {
	made, err := k.netlinkLink(l)
	if err != nil {
		return err
	}
	switch l.Kind {
	case kernel.Veth:
		err = k.addPair(made)
	case kernel.WireGuard:
		err = k.addWireGuardLink(made)
	default:
		err = k.handle.LinkAdd(made)
	}
	if errors.Is(err, unix.EEXIST) {
		if _, lookupErr := k.handle.LinkByName(l.Name); lookupErr == nil {
			return k.setLink(l) // the interface already exists
		}
		if l.Kind == kernel.VLAN {
			return fmt.Errorf("VLAN %d of %s is in use by another interface on this host; use that interface as the parent (ip -d link show type vlan), or delete it: %w", l.VID, l.Parent, err)
		}
		if l.Kind == kernel.VXLAN {
			return fmt.Errorf("VNI %d on UDP port %d is in use by another VXLAN device on this host; delete that device (ip -d link show type vxlan), or choose another vni: %w", l.VNI, l.Port, err)
		}
	}
	if err != nil {
		return k.explainCreateError(l, err)
	}
	err = k.ignoreRouters(l)
	if err == nil && strings.HasPrefix(l.Name, kernel.HostLinkPrefix) {
		err = sandbox.Enter(int(k.ns), func() error { return announceOwnAddrs(l.Name) })
	}
	if err == nil && l.Kind == kernel.WireGuard {
		err = k.newWireGuardKeys(l.Port)
	}
	if err == nil {
		err = k.setLink(l)
	}
	if err != nil {
		// Do not leave a partly configured interface behind. The next reconcile starts over.
		return errors.Join(err, k.removeLink(l.Name))
	}
	return nil
}

// groupTTL is the TTL of VXLAN packets sent to a multicast group. It allows routers to forward them, unlike the
// kernel's default of 1 (vxlan_xmit_one in drivers/net/vxlan/vxlan_core.c).
const groupTTL = 64

// netlinkLink converts l to the netlink library's type, for creating the interface in the down state.
func (k *Kernel) netlinkLink(l kernel.Link) (netlink.Link, error) {
	a := netlink.NewLinkAttrs()
	a.Name, a.MTU, a.Group = l.Name, l.MTU, kernel.Group
	if !l.MAC.IsZero() {
		a.HardwareAddr = net.HardwareAddr(l.MAC[:])
	}
	switch l.Kind {
	case kernel.VXLAN:
		// A tunnel between cluster hosts has no lower device, because it would be deleted with that device and limited
		// by its MTU. TTL 0 selects the host's default. Learning and miss notifications stay disabled, because isthmus
		// installs all entries.
		v := &netlink.Vxlan{LinkAttrs: a, VxlanId: int(l.VNI), SrcAddr: l.Local.AsSlice(), Port: int(l.Port), Proxy: l.Proxy, UDPCSum: true}
		if l.Learning { // some external VTEPs send no UDP checksum (RFC 7348, section 5)
			v.Learning, v.UDP6ZeroCSumRx = true, l.Local.Is6()
		}
		if l.Group.IsValid() {
			below, err := k.handle.LinkByName(l.Parent)
			if err != nil {
				return nil, fmt.Errorf("find parent %s: %w", l.Parent, err)
			}
			v.Group, v.VtepDevIndex, v.TTL = l.Group.AsSlice(), below.Attrs().Index, groupTTL
		}
		return v, nil
	case kernel.Bridge:
		// A bridge follows the smallest MTU of its ports until its MTU is set explicitly. A value given at creation
		// time does not count as explicit, so setLink sets it afterward.
		a.MTU = 0
		snooping := false // flood multicast to all ports, with or without a querier
		return &netlink.Bridge{LinkAttrs: a, MulticastSnooping: &snooping}, nil
	case kernel.Macvlan, kernel.IPvlan, kernel.VLAN:
		parent, err := k.handle.LinkByName(l.Parent)
		if err != nil {
			return nil, fmt.Errorf("find parent %s: %w", l.Parent, err)
		}
		a.ParentIndex = parent.Attrs().Index
		if l.Kind != kernel.VLAN {
			return macvlanOf(l, a)
		}
		proto, ok := vlanProtos[cmp.Or(l.Proto, "802.1q")]
		if !ok {
			return nil, fmt.Errorf("unknown VLAN protocol %q", l.Proto)
		}
		return &netlink.Vlan{LinkAttrs: a, VlanId: int(l.VID), VlanProtocol: proto}, nil
	case kernel.Dummy:
		return &netlink.Dummy{LinkAttrs: a}, nil
	case kernel.WireGuard:
		return &netlink.Wireguard{LinkAttrs: a}, nil
	case kernel.IPIP, kernel.GRE:
		return tunnelOf(l, a)
	case kernel.Veth:
		if l.Peer != "" {
			v := netlink.NewVeth(a)
			v.PeerName, v.PeerMTU = l.Peer, uint32(l.MTU)
			return v, nil
		}
	}
	return nil, fmt.Errorf("cannot create a standalone interface of type %q", l.Kind)
}

// addPair creates a veth pair with both ends in the host's network namespace. The primary end is marked as ours last,
// so that a pair with only one marked end is recreated.
func (k *Kernel) addPair(made netlink.Link) error {
	v := made.(*netlink.Veth)
	group := v.Group
	v.Group = unfinishedGroup
	if half, err := k.handle.LinkByName(v.Name); err == nil && half.Attrs().Group == unfinishedGroup {
		if err := k.handle.LinkDel(half); err != nil {
			return err
		}
	}
	if err := k.handle.LinkAdd(v); err != nil {
		return err
	}
	for _, end := range []string{v.PeerName, v.Name} {
		l, err := k.handle.LinkByName(end)
		if err == nil {
			err = k.handle.LinkSetGroup(l, int(group))
		}
		if err != nil {
			return fmt.Errorf("set group of %s: %w", end, err)
		}
	}
	return nil
}

// ignoreRouters disables router advertisements on a new interface that is attached to a LAN, so that the host does not
// learn routes through it.
func (k *Kernel) ignoreRouters(l kernel.Link) error {
	switch l.Kind {
	case kernel.VLAN, kernel.Macvlan, kernel.IPvlan:
		return sandbox.Enter(int(k.ns), func() error { return setIPv6(l.Name, "accept_ra", "0") })
	}
	return nil
}

// setLink updates an existing interface to match l, including its up or down state. It changes only the attributes that
// differ, because even setting the same MAC address again would flush the neighbor entries.
func (k *Kernel) setLink(l kernel.Link) error {
	cur, err := k.handle.LinkByName(l.Name)
	if err != nil {
		return err
	}
	names, err := k.namesOf(lowerIndex(cur), cur.Attrs().MasterIndex)
	if err != nil {
		return err
	}
	if !isOurs(cur, names) {
		return fmt.Errorf("an interface with this name already exists and was not created by isthmus; delete it (ip link delete %s) or rename it", l.Name)
	}
	have, ok := linkOf(cur, names)
	if l.Kind == kernel.WireGuard {
		have.Port = l.Port // netlink does not report the port; Diff has already compared it
	}
	if !ok || !kernel.Changeable(have, l) {
		return fmt.Errorf("existing %s cannot be changed in place", have)
	}
	if err := k.handle.LinkSetIP6AddrGenMode(cur, addrGenNone); err != nil &&
		!errors.Is(err, unix.EAFNOSUPPORT) && !errors.Is(err, unix.EOPNOTSUPP) { // IPv6 is unavailable on this host
		return fmt.Errorf("set addrgenmode none: %w", err)
	}
	if !l.MAC.IsZero() && have.MAC != l.MAC {
		if err := k.handle.LinkSetHardwareAddr(cur, net.HardwareAddr(l.MAC[:])); err != nil {
			return fmt.Errorf("set address %s: %w", l.MAC, err)
		}
	}
	if l.MTU != 0 && have.MTU != l.MTU {
		if err := k.handle.LinkSetMTU(cur, l.MTU); err != nil {
			return fmt.Errorf("set mtu %d: %w", l.MTU, err)
		}
		k.wg.setMTU(l)
	}
	if l.Kind == kernel.VLAN && cur.Attrs().Alias != kernel.Alias {
		if err := k.handle.LinkSetAlias(cur, kernel.Alias); err != nil {
			return fmt.Errorf("set alias: %w", err)
		}
	}
	if err := setMode(k.request, k.handle, cur, have, l); err != nil {
		return err
	}
	if have.Local != l.Local {
		if err := k.setLocal(cur.Attrs().Index, l.Local); err != nil {
			return fmt.Errorf("set local %s: %w", l.Local, err)
		}
	}
	if have.Master != l.Master {
		if err := k.setMaster(cur, l.Master); err != nil {
			return fmt.Errorf("set master %q: %w", l.Master, err)
		}
	} else if l.Master != "" {
		if err := k.resetPortFlags(cur.Attrs().Index); err != nil {
			return fmt.Errorf("set bridge port flags: %w", err)
		}
	}
	switch {
	case have.Down && !l.Down:
		err := k.handle.LinkSetUp(cur)
		if errors.Is(err, unix.ENETDOWN) && l.Kind == kernel.VLAN {
			return fmt.Errorf("bring interface up: parent interface %[1]s is down; bring it up (ip link set %[1]s up): %[2]w", l.Parent, err)
		}
		if err != nil {
			return fmt.Errorf("bring interface up: %w", err)
		}
	case l.Down && !have.Down:
		if err := k.handle.LinkSetDown(cur); err != nil {
			return fmt.Errorf("take interface down: %w", err)
		}
	}
	return nil
}

func (k *Kernel) setMaster(l netlink.Link, master string) error {
	if master == "" {
		return k.handle.LinkSetNoMaster(l)
	}
	m, err := k.handle.LinkByName(master)
	if err != nil {
		return err
	}
	err = k.handle.LinkSetMasterByIndex(l, m.Attrs().Index)
	if errors.Is(err, unix.EXFULL) { // See BR_MAX_PORTS in net/bridge/br_private.h.
		return fmt.Errorf("the bridge has reached the Linux limit of 1,023 ports; run the container on another host or in another network: %w", err)
	}
	return err
}

// removeLink deletes one of our interfaces. It does not touch a third-party interface with the same name.
func (k *Kernel) removeLink(name string) error {
	l, err := k.ownLink(name)
	if err != nil || l == nil {
		return err
	}
	if err := k.handle.LinkDel(l); err != nil && !isNotFound(err) {
		return err
	}
	if name == kernel.WireGuardLink {
		return k.wg.close(true)
	}
	return nil
}

// tunnelTTL is the TTL of outer packets. It is the same as for the host's own packets.
const tunnelTTL = 64

// Flags from linux/ip6_tunnel.h. The first omits the 8-byte encapsulation limit option from each packet, and the second
// copies the traffic class from the inner packet.
const (
	ignoreEncapLimit = 0x1 // IP6_TNL_F_IGN_ENCAP_LIMIT
	keepClass        = 0x2 // IP6_TNL_F_USE_ORIG_TCLASS
)

// tunnelOf converts an IPIP or GRE Link to the netlink library's type. The tunnel copies the traffic class from the
// inner packet, except for GRE over IPv6, for which the library has no such setting. Oversized packets cause an ICMP
// error instead of being fragmented.
func tunnelOf(l kernel.Link, a netlink.LinkAttrs) (netlink.Link, error) {
	if !l.Local.IsValid() || !l.Remote.IsValid() || l.Local.Is4() != l.Remote.Is4() {
		return nil, fmt.Errorf("a tunnel needs two addresses of the same family, got %q and %q", l.Local, l.Remote)
	}
	if !l.MAC.IsZero() {
		return nil, errors.New("a tunnel cannot have a MAC address")
	}
	local, remote := l.Local.AsSlice(), l.Remote.AsSlice()
	switch {
	case l.Kind == kernel.GRE && l.Local.Is4():
		return &netlink.Gretun{LinkAttrs: a, Local: local, Remote: remote, Ttl: tunnelTTL, Tos: 1, PMtuDisc: 1}, nil
	case l.Kind == kernel.GRE:
		return &netlink.Gretun{LinkAttrs: a, Local: local, Remote: remote, Ttl: tunnelTTL}, nil
	case l.Local.Is4():
		return &netlink.Iptun{LinkAttrs: a, Local: local, Remote: remote, Ttl: tunnelTTL, Tos: 1, PMtuDisc: 1}, nil
	}
	return &netlink.Ip6tnl{LinkAttrs: a, Local: local, Remote: remote, Ttl: tunnelTTL, Flags: ignoreEncapLimit | keepClass}, nil
}
