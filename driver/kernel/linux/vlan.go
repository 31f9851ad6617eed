package linux

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/sirupsen/logrus"
	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/ipconv"
)

// A host can have only one interface for each VLAN of a parent. Unlike our other interfaces, a VLAN interface that
// isthmus created is therefore shared with the administrator and with other programs.

// removeVLAN deletes one of our VLAN interfaces. If a third party uses the interface, removeVLAN only removes the marks
// of isthmus from it.
func (k *Kernel) removeVLAN(ctx context.Context, name string) error {
	vlan, err := k.ownLink(name)
	if err != nil || vlan == nil {
		return err
	}

	if err := k.removeOwnChildren(ctx, vlan); err != nil {
		return fmt.Errorf("delete child interfaces: %w", err)
	}

	user, err := k.otherUser(ctx, vlan)
	if err != nil {
		return fmt.Errorf("check whether the interface is in use: %w", err)
	}
	if user == "" {
		return k.removeLink(name)
	}

	if err := k.handle.LinkSetAlias(vlan, ""); err != nil {
		return fmt.Errorf("remove alias: %w", err)
	}
	if err := k.handle.LinkSetGroup(vlan, 0); err != nil {
		return fmt.Errorf("reset group: %w", err)
	}

	k.log.WithFields(logrus.Fields{"interface": name, "user": user}).Info("kept a VLAN interface that is still in use; isthmus no longer manages it")
	return nil
}

// removeOwnChildren deletes our macvlan and ipvlan interfaces of parent in the host's network namespace. The kernel
// would delete them with the parent, but hasChildren cannot distinguish them from third-party interfaces.
func (k *Kernel) removeOwnChildren(ctx context.Context, parent netlink.Link) error {
	links, err := k.listLinks(ctx)
	if err != nil {
		return err
	}

	for _, l := range links {
		kind := kernel.Kind(l.Type())
		isChild := (kind == kernel.Macvlan || kind == kernel.IPvlan) && lowerIndex(l) == parent.Attrs().Index
		if !isChild || !isOurs(l, nil) {
			continue
		}

		if err := k.removeLink(l.Attrs().Name); err != nil {
			return err
		}
	}

	return nil
}

// otherUser describes a third-party object that depends on a VLAN interface. It returns "" if there is none.
func (k *Kernel) otherUser(ctx context.Context, vlan netlink.Link) (string, error) {
	if vlan.Attrs().MasterIndex != 0 {
		return "a bridge, bond or VRF", nil
	}

	for _, find := range []func(context.Context, netlink.Link) (string, error){k.otherRoute, k.otherAddress, k.otherUpperLink, k.otherChild} {
		if user, err := find(ctx, vlan); user != "" || err != nil {
			return user, err
		}
	}
	return "", nil
}

// otherAddress describes an address of l that the kernel did not generate itself.
func (k *Kernel) otherAddress(ctx context.Context, l netlink.Link) (string, error) {
	addrs, err := retry(ctx, func() ([]netlink.Addr, error) { return k.handle.AddrList(l, netlink.FAMILY_ALL) })
	if err != nil {
		return "", err
	}

	for _, a := range addrs {
		if ip := ipconv.Addr(a.IP); ip.Is4() || !ip.IsLinkLocalUnicast() {
			return "address " + ip.String(), nil
		}
	}
	return "", nil
}

// otherRoute describes a third-party route through l, in any table.
func (k *Kernel) otherRoute(ctx context.Context, l netlink.Link) (string, error) {
	routes, err := k.routes(ctx, netlink.FAMILY_ALL, unix.RT_TABLE_UNSPEC)
	if err != nil {
		return "", err
	}

	for _, r := range routes {
		if routeIndex(r) == l.Attrs().Index && r.Protocol != kernel.Protocol && r.Protocol != unix.RTPROT_KERNEL {
			return "route " + ipconv.Prefix(r.Dst).String(), nil
		}
	}
	return "", nil
}

// otherUpperLink describes a third-party interface in the host's network namespace that is stacked on lower.
func (k *Kernel) otherUpperLink(ctx context.Context, lower netlink.Link) (string, error) {
	links, err := k.listLinks(ctx)
	if err != nil {
		return "", err
	}

	for _, l := range links {
		a := l.Attrs()
		if lowerIndex(l) == lower.Attrs().Index && a.NetNsID < 0 && a.Group != kernel.Group {
			return "interface " + a.Name, nil
		}
	}
	return "", nil
}

// otherChild describes a third-party macvlan or ipvlan interface of parent in another network namespace.
func (k *Kernel) otherChild(ctx context.Context, parent netlink.Link) (string, error) {
	byParent, err := k.SandboxChildren(ctx)
	if err != nil {
		return "", err
	}

	children := byParent[parent.Attrs().Index]
	for _, c := range children {
		if !c.Ours {
			return "interface " + c.Name + " in " + c.Sandbox, nil
		}
	}

	if len(children) == 0 && k.hasChildren(parent) {
		return "an interface in a network namespace that Docker does not manage", nil
	}
	return "", nil
}

// hasChildren reports whether parent has a macvlan or ipvlan interface in any network namespace. Netlink cannot list
// these interfaces, but the kernel refuses a passthru interface next to them (macvlan_common_newlink in
// drivers/net/macvlan.c).
func (k *Kernel) hasChildren(parent netlink.Link) bool {
	probe := &netlink.Macvlan{LinkAttrs: netlink.NewLinkAttrs(), Mode: netlink.MACVLAN_MODE_PASSTHRU}
	probe.Name = kernel.Prefix + "probe"
	probe.Group = kernel.Group
	probe.ParentIndex = parent.Attrs().Index

	err := k.handle.LinkAdd(probe)
	if err == nil {
		_ = k.handle.LinkDel(probe) // otherwise, the probe is deleted with its parent
	}
	return errors.Is(err, unix.EINVAL) || errors.Is(err, unix.EBUSY)
}

// filteredVLANs finds the VLAN interfaces whose frames are dropped by the VLAN filter of the bridge below them. The
// result is keyed by interface index.
func (k *Kernel) filteredVLANs(ctx context.Context, links []netlink.Link) (map[int]kernel.VLANFilter, error) {
	vlans := vlansOnFilteringBridges(links)
	if len(vlans) == 0 {
		return nil, nil
	}

	allowed, err := retry(ctx, k.handle.BridgeVlanList)
	if err != nil {
		return nil, fmt.Errorf("list the VLANs of bridges: %w", err)
	}

	filtered := map[int]kernel.VLANFilter{}
	for _, vlan := range vlans {
		allows := func(index int) bool {
			return slices.ContainsFunc(allowed[int32(index)], func(v *nl.BridgeVlanInfo) bool { return int(v.Vid) == vlan.VlanId })
		}
		isAllowingPort := func(l netlink.Link) bool {
			return l.Attrs().MasterIndex == vlan.ParentIndex && allows(l.Attrs().Index)
		}

		switch {
		case !allows(vlan.ParentIndex):
			filtered[vlan.Index] = kernel.FilteredByBridge
		case !slices.ContainsFunc(links, isAllowingPort):
			filtered[vlan.Index] = kernel.FilteredByPorts
		}
	}
	return filtered, nil
}

// vlansOnFilteringBridges returns the VLAN interfaces whose parent is a bridge with VLAN filtering.
func vlansOnFilteringBridges(links []netlink.Link) (vlans []*netlink.Vlan) {
	filtering := map[int]bool{}
	for _, l := range links {
		if bridge, ok := l.(*netlink.Bridge); ok && bridge.VlanFiltering != nil {
			filtering[bridge.Index] = *bridge.VlanFiltering
		}
	}

	for _, l := range links {
		if vlan, ok := l.(*netlink.Vlan); ok && vlan.NetNsID < 0 && filtering[vlan.ParentIndex] {
			vlans = append(vlans, vlan)
		}
	}
	return vlans
}
