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
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// addrGenNone keeps IPv6 link-local addresses off a link: without one, the host
// takes no part in what happens there.
const addrGenNone = 1

// IN6_ADDR_GEN_MODE_NONE

// ours reports whether l bears our marks. names are by index: a VLAN device is
// ours by its group with its alias, or with its name, which is complete before
// the alias is and stays when its parent is renamed.
func ours(l netlink.Link, names map[int]string) bool {
	a := l.Attrs()
	if a.Group != kernel.Group {
		return false
	}
	if v, ok := l.(*netlink.Vlan); ok {
		return a.Alias == kernel.Alias || a.Name == fmt.Sprintf("%s.%d", names[a.ParentIndex], v.VlanId)
	}
	return strings.HasPrefix(a.Name, kernel.Prefix)
}

// indexed is what the rest of a dump needs of the links: names by index.
type indexed struct {
	all     map[int]string
	ours    map[int]string
	tunnels map[int]string // our VXLAN devices
}

// dumpLinks adds our links to state.
func (k *Kernel) dumpLinks(ctx context.Context, state kernel.State) (indexed, error) {
	links, err := retry(ctx, k.handle.LinkList)
	if err != nil {
		return indexed{}, fmt.Errorf("list interfaces: %w", err)
	}
	names := make(map[int]string, len(links))
	for _, l := range links {
		names[l.Attrs().Index] = l.Attrs().Name
	}
	found, ports := indexed{names, map[int]string{}, map[int]string{}}, false
	for _, l := range links {
		if !ours(l, names) {
			continue
		}
		if o, ok := linkOf(l, names); ok {
			state.Put(o)
			found.ours[l.Attrs().Index], ports = o.Name, ports || o.Master != ""
			if o.Kind == kernel.VXLAN {
				found.tunnels[l.Attrs().Index] = o.Name
			}
		}
	}
	if ports {
		err = k.dumpPorts(ctx, state, found.ours)
	}
	return found, err
}

// linkOf reads a link of the library; names are by index.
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
		o.Local = addrOf(l.SrcAddr)
		o.Learns, o.Group, o.Parent = l.Learning, addrOf(l.Group), names[l.VtepDevIndex]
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
		o = o.Normal()
	case *netlink.Dummy:
		o.Kind = kernel.Dummy
	case *netlink.Iptun:
		o.Kind, o.Local, o.Remote, o.MAC = kernel.IPIP, addrOf(l.Local), addrOf(l.Remote), cluster.MAC{}
	case *netlink.Ip6tnl:
		o.Kind, o.Local, o.Remote, o.MAC = kernel.IPIP, addrOf(l.Local), addrOf(l.Remote), cluster.MAC{}
	case *netlink.Gretun:
		o.Kind, o.Local, o.Remote, o.MAC = kernel.GRE, addrOf(l.Local), addrOf(l.Remote), cluster.MAC{}
	case *netlink.Wireguard, *netlink.Tuntap:
		o.Kind, o.MAC = kernel.WireGuard, cluster.MAC{}
	case *netlink.Veth:
		o.Kind = kernel.Veth
		if a.NetNsID < 0 { // else the index is of another namespace
			o.Peer = names[a.ParentIndex]
		}
	default:
		return kernel.Link{}, false
	}
	return o, true
}

// ownLink finds a link of ours by name; nil when there is none.
func (k *Kernel) ownLink(name string) (netlink.Link, error) {
	l, err := k.handle.LinkByName(name)
	if isNotFound(err) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	names, err := k.namesOf(l.Attrs().ParentIndex)
	if err != nil || !ours(l, names) {
		return nil, err
	}
	return l, nil
}

// link does one operation on a link.
func (k *Kernel) link(action kernel.Action, l kernel.Link) error {
	switch action {
	case kernel.Add:
		return k.explainSocket(l, k.addLink(l))
	case kernel.Set:
		return k.explainSocket(l, k.setLink(l))
	case kernel.Remove:
		return k.removeLink(l.Name)
	}
	return fmt.Errorf("unknown action %q", action)
}

func (k *Kernel) addLink(l kernel.Link) error {
	made, err := k.describe(l)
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
		if _, gone := k.handle.LinkByName(l.Name); gone == nil {
			return k.setLink(l) // present already
		}
		if l.Kind == kernel.VLAN {
			return fmt.Errorf("VLAN %d of %s is in use by another interface on this host; use that interface as the parent (ip -d link show type vlan), or delete it: %w", l.VID, l.Parent, err)
		}
		if l.Kind == kernel.VXLAN {
			return fmt.Errorf("VNI %d on UDP port %d is in use by another VXLAN device on this host; delete that device (ip -d link show type vxlan), or choose another vni: %w", l.VNI, l.Port, err)
		}
	}
	if err != nil {
		return k.explain(l, err)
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
		// Better absent than half made: the next pass starts anew.
		return errors.Join(err, k.removeLink(l.Name))
	}
	return nil
}

// groupTTL lets routers pass on what is for a multicast group. The kernel's own is 1 (vxlan_xmit_one in
// drivers/net/vxlan/vxlan_core.c).
const groupTTL = 64

// describe turns l into what the library creates, down.
func (k *Kernel) describe(l kernel.Link) (netlink.Link, error) {
	a := netlink.NewLinkAttrs()
	a.Name, a.MTU, a.Group = l.Name, l.MTU, kernel.Group
	if !l.MAC.IsZero() {
		a.HardwareAddr = net.HardwareAddr(l.MAC[:])
	}
	switch l.Kind {
	case kernel.VXLAN:
		// Among the cluster's hosts there is no lower device: the tunnel would die
		// with it, and be clamped to its MTU. TTL 0 is the host's default. Learning
		// and miss notifications stay off: what the device knows, it knows from us.
		v := &netlink.Vxlan{LinkAttrs: a, VxlanId: int(l.VNI), SrcAddr: l.Local.AsSlice(), Port: int(l.Port), Proxy: l.Proxy, UDPCSum: true}
		if l.Learns { // from others, some of which send no checksum (RFC 7348, section 5)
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
		// Its MTU follows the smallest of its ports until somebody sets it;
		// given in the act of creation, it does not count as set.
		a.MTU = 0
		snooping := false // multicast reaches all, with or without a querier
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

// addPair makes a veth pair that stays in the host's namespace. The near end
// becomes ours last, so that a pair of which only one end is marked is made anew.
func (k *Kernel) addPair(made netlink.Link) error {
	v := made.(*netlink.Veth)
	group := v.Group
	v.Group = unfinished
	if half, err := k.handle.LinkByName(v.Name); err == nil && half.Attrs().Group == unfinished {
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

// ignoreRouters keeps a fresh link on somebody's LAN from taking part there by itself: a
// router's advertisement must not give the host a route through it.
func (k *Kernel) ignoreRouters(l kernel.Link) error {
	switch l.Kind {
	case kernel.VLAN, kernel.Macvlan, kernel.IPvlan:
		return sandbox.Enter(int(k.ns), func() error { return setIPv6(l.Name, "accept_ra", "0") })
	}
	return nil
}

// setLink makes the existing link like l, up or down. It touches only
// what differs: setting the MAC that a device has already would flush its
// neighbours.
func (k *Kernel) setLink(l kernel.Link) error {
	cur, err := k.handle.LinkByName(l.Name)
	if err != nil {
		return err
	}
	below := cur.Attrs().ParentIndex
	if v, ok := cur.(*netlink.Vxlan); ok {
		below = v.VtepDevIndex
	}
	names, err := k.namesOf(below, cur.Attrs().MasterIndex)
	if err != nil {
		return err
	}
	if !ours(cur, names) {
		return fmt.Errorf("an interface with this name already exists and was not created by isthmus; delete it (ip link delete %s) or rename it", l.Name)
	}
	have, ok := linkOf(cur, names)
	if l.Kind == kernel.WireGuard {
		have.Port = l.Port // which the caller knows
	}
	if !ok || !kernel.Changeable(have, l) {
		return fmt.Errorf("existing %s cannot be changed in place", have)
	}
	if err := k.handle.LinkSetIP6AddrGenMode(cur, addrGenNone); err != nil &&
		!errors.Is(err, unix.EAFNOSUPPORT) && !errors.Is(err, unix.EOPNOTSUPP) { // a host without IPv6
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
		k.wg.resized(l)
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
		if err := k.letPass(cur.Attrs().Index); err != nil {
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

// removeLink deletes a link of ours; any other one of this name is left alone.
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

// tunnelTTL is that of the outer packets, as of the host's own.
const tunnelTTL = 64

// Flags of linux/ip6_tunnel.h: no destination option of 8 bytes in each packet, and
// its traffic class is that of the packet inside.
const (
	ignoreEncapLimit = 0x1 // IP6_TNL_F_IGN_ENCAP_LIMIT
	keepClass        = 0x2 // IP6_TNL_F_USE_ORIG_TCLASS
)

// tunnelOf turns an IPIP or GRE link into what the library creates. Traffic class
// is that of the packet inside, but for GRE over IPv6, of which the library cannot say
// it; a packet that is too large is an ICMP error, and no fragments.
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
