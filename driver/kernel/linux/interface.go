package linux

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// CreateInterface implements Kernel.
func (k *Kernel) CreateInterface(ctx context.Context, h kernel.Interface) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	if err := ctx.Err(); err != nil {
		return err
	}
	if err := k.createInterface(h); err != nil {
		return fmt.Errorf("create interface %s: %w", h.Link.Name, err)
	}
	return nil
}

func (k *Kernel) createInterface(h kernel.Interface) error {
	if err := k.removeLeftover(h); err != nil {
		return err
	}
	link, err := k.containerLink(h, h.Link.Name, kernel.Group)
	if err != nil {
		return err
	}
	if err := k.handle.LinkAdd(link); err != nil {
		return k.explainCreateError(h.Link, err)
	}
	if h.Link.Kind == kernel.Veth {
		err = k.setUpHostEnd(h)
	} else {
		err = k.completeLink(h)
	}
	if err != nil {
		return errors.Join(err, k.removeLink(h.Link.Name))
	}
	return nil
}

// completeLink applies the settings that cannot be specified at creation time to a new interface in the host's network
// namespace.
func (k *Kernel) completeLink(h kernel.Interface) error {
	l, err := k.handle.LinkByName(h.Link.Name)
	if err != nil {
		return err
	}
	return setAliasAndMode(k.request, k.handle, l, h.Link)
}

// setAliasAndMode sets the alias by which findInterface recognizes a new interface, and the interface's mode and source
// MAC addresses.
func setAliasAndMode(newRequest requestFunc, in *netlink.Handle, l netlink.Link, want kernel.Link) error {
	if want.MAC.IsZero() && l.Attrs().Alias != want.Name {
		if err := in.LinkSetAlias(l, want.Name); err != nil {
			return fmt.Errorf("set alias: %w", err)
		}
	}
	have, _ := linkOf(l, nil)
	return setMode(newRequest, in, l, have, want)
}

// removeLeftover deletes our leftover interfaces in the host's network namespace that have the names h needs.
func (k *Kernel) removeLeftover(h kernel.Interface) error {
	for _, name := range []string{h.Link.Name, h.Host.Name} {
		if name == "" {
			continue
		}
		l, err := k.handle.LinkByName(name)
		if isNotFound(err) {
			continue
		}
		if err != nil {
			return err
		}
		if g := l.Attrs().Group; g != kernel.Group && g != unfinishedGroup {
			return fmt.Errorf("an interface named %s already exists and was not created by isthmus; delete it (ip link delete %s) or rename it", name, name)
		}
		if err := k.handle.LinkDel(l); err != nil && !isNotFound(err) {
			return err
		}
	}
	return nil
}

// containerLink returns the netlink description of h's container end, with the given name and link group and in the
// down state. For a veth pair, the description includes the host end.
func (k *Kernel) containerLink(h kernel.Interface, name string, group uint32) (netlink.Link, error) {
	a := netlink.NewLinkAttrs()
	a.Name, a.MTU, a.Group = name, h.Link.MTU, group
	if !h.Link.MAC.IsZero() {
		a.HardwareAddr = net.HardwareAddr(h.Link.MAC[:])
	}
	switch h.Link.Kind {
	case kernel.Macvlan, kernel.IPvlan:
		parent, err := k.handle.LinkByName(h.Link.Parent)
		if err != nil {
			return nil, fmt.Errorf("find parent %s: %w", h.Link.Parent, err)
		}
		a.ParentIndex = parent.Attrs().Index
		return macvlanOf(h.Link, a)
	case kernel.Veth:
		v := netlink.NewVeth(a)
		v.PeerName = h.Host.Name
		v.PeerMTU = uint32(h.Host.MTU)
		if !h.Host.MAC.IsZero() {
			v.PeerHardwareAddr = net.HardwareAddr(h.Host.MAC[:])
		}
		return v, nil
	}
	return nil, fmt.Errorf("cannot create a container interface of type %q", h.Link.Kind)
}

// setUpHostEnd marks the host end of a new veth pair as ours and brings it up. The library cannot set the peer's link
// group at creation time.
func (k *Kernel) setUpHostEnd(h kernel.Interface) error {
	host, err := k.handle.LinkByName(h.Host.Name)
	if err != nil {
		return err
	}
	if err := k.handle.LinkSetGroup(host, kernel.Group); err != nil {
		return fmt.Errorf("set group of %s: %w", h.Host.Name, err)
	}
	if err := k.setLink(h.Host); err != nil {
		return fmt.Errorf("configure %s: %w", h.Host.Name, err)
	}
	if h.Host.Master == "" || h.Link.MAC.IsZero() {
		return nil
	}
	// A container may have moved here from another host with the same MAC address, which the bridge has learned on its
	// tunnel port. Add an FDB entry so that the container is reachable before it has sent a frame.
	if err := k.handle.NeighSet(&netlink.Neigh{
		LinkIndex: host.Attrs().Index, Family: unix.AF_BRIDGE, Flags: netlink.NTF_MASTER, State: netlink.NUD_NOARP, HardwareAddr: net.HardwareAddr(h.Link.MAC[:]),
	}); err != nil {
		return fmt.Errorf("add forwarding entry for %s on %s: %w", h.Link.MAC, h.Host.Name, err)
	}
	return nil
}

// unfinishedGroup is the link group of an interface that RestoreInterface is still configuring. The last step changes
// it to kernel.Group. This lets a later call resume the work if the process was killed partway, without touching
// interfaces that Docker is still configuring.
const unfinishedGroup = kernel.Group + 1

// RestoreInterface implements Kernel.
func (k *Kernel) RestoreInterface(ctx context.Context, h kernel.Interface) (bool, error) {
	made := false
	err := k.inSandbox(h.Sandbox, func(ns *os.File, in *netlink.Handle) error {
		l, err := findInterface(ctx, in, h)
		if err != nil {
			return err
		}
		if l != nil && l.Attrs().Group != unfinishedGroup {
			return errors.Join(k.refreshInterface(in, l, h), addExtraRoutes(in, l, h))
		}
		if h.Link.Down {
			return nil // completing the interface would bring it up
		}
		if l == nil {
			if l, err = k.addSuccessor(ctx, in, ns, h); err != nil {
				return err
			}
		}
		if h.Link.Kind == kernel.Veth {
			k.mu.Lock()
			err = k.setUpHostEnd(h)
			k.mu.Unlock()
			if err != nil {
				return err
			}
		}
		made = true
		if h.Link.MTU != 0 && h.Link.MTU < minIPv6MTU {
			h = inFamily(h, netip.Addr.Is4) // refreshInterface adds the rest when the MTU allows it
		}

		saved, isSaved := h.Saved.(*settings)
		if !isSaved {
			return errors.Join(k.autoconf.restore(h, l.Attrs().Name), configure(in, l, h))
		}

		k.warnLost(h, saved.restoreBeforeUp(in, l))

		if err := configure(in, l, h); err != nil {
			return err
		}

		k.warnLost(h, saved.restoreAfterUp(in, l))

		return nil
	})
	if err != nil {
		return false, fmt.Errorf("recreate interface %s in network namespace %s: %w", h.Link.Name, h.Sandbox, err)
	}
	return made, nil
}

// addSuccessor creates a missing interface in its sandbox, with the index of its predecessor if that is known.
func (k *Kernel) addSuccessor(ctx context.Context, in *netlink.Handle, ns *os.File, h kernel.Interface) (netlink.Link, error) {
	if err := k.addToSandbox(h, ns); err != nil {
		return nil, err
	}

	l, err := findInterface(ctx, in, h)
	if saved, isSaved := h.Saved.(*settings); isSaved && l != nil {
		k.warnLost(h, saved.restoreIndex(in, l, h))
		l, err = findInterface(ctx, in, h)
	}

	if err == nil && l == nil {
		return nil, errors.New("the new interface disappeared")
	}

	return l, err
}

// warnLost logs the settings that could not be restored. They must not keep the container disconnected.
func (k *Kernel) warnLost(h kernel.Interface, err error) {
	if err != nil {
		k.log.WithError(err).WithField("sandbox", h.Sandbox).Warn("a recreated interface lacks some of its settings; restart the container if it needs them")
	}
}

// minIPv6MTU is the MTU below which the kernel deletes the IPv6 addresses, routes and sysctls of an interface.
const minIPv6MTU = 1280

// refreshInterface updates an existing interface, and restores what the kernel deleted while the MTU was too low for
// IPv6. Addresses and routes that the container itself deleted stay deleted. It must run inside the sandbox.
func (k *Kernel) refreshInterface(in *netlink.Handle, l netlink.Link, h kernel.Interface) error {
	name := l.Attrs().Name
	if h.Link.Kind != kernel.Veth {
		k.autoconf.save(h, name, k.sandboxes.dir)
	}

	if h.SpansSubnets() { // A container inherits arp_ignore from the host.
		if err := answerARP(name); err != nil {
			k.log.WithError(err).WithField("sandbox", h.Sandbox).Debug("a container ignores ARP requests from other subnets")
		}
	}

	ipv6MTU, _ := strconv.Atoi(readConf("ipv6", name, "mtu"))
	lostIPv6 := ipv6MTU == 0 && readConf("ipv6", "default", "mtu") != ""
	regainsIPv6 := lostIPv6 && h.Link.MTU >= minIPv6MTU

	// A lower IPv6 MTU alone is no reason for a change, because it may come from a router advertisement.
	if regainsIPv6 || h.MTUChanged || ipv6MTU > l.Attrs().MTU {
		if err := announceMTU(in, l); err != nil {
			return err
		}
	}
	if err := update(in, l, h); err != nil || !regainsIPv6 {
		return err
	}

	if err := k.autoconf.restore(h, name); err != nil {
		return err
	}
	h = inFamily(h, netip.Addr.Is6)
	if err := addAddrs(in, l, name, h.Addrs); err != nil {
		return err
	}
	if l.Attrs().RawFlags&unix.IFF_UP == 0 {
		return nil // Reconnect adds the routes of a fenced interface
	}
	return addRoutes(in, l, h)
}

// inFamily returns h with only the addresses and routes of one address family.
func inFamily(h kernel.Interface, is func(netip.Addr) bool) kernel.Interface {
	h.Addrs = slices.DeleteFunc(slices.Clone(h.Addrs), func(p netip.Prefix) bool { return !is(p.Addr()) })
	h.Routes = slices.DeleteFunc(slices.Clone(h.Routes), func(r kernel.SandboxRoute) bool { return !is(r.Dst.Addr()) })
	return h
}

// update applies the settings of h that can change to an existing interface in a sandbox.
//
// A macvlan interface follows decreases of its parent's MTU, and an ipvlan interface follows all changes. A veth
// follows none, and silently drops packets that exceed the MTU of the receiving end.
func update(in *netlink.Handle, l netlink.Link, h kernel.Interface) error {
	have, ok := linkOf(l, nil)
	if !ok {
		return nil // the user replaced it with a different type of interface
	}
	if mtu := h.Link.MTU; mtu != 0 && have.MTU != mtu {
		if err := in.LinkSetMTU(l, mtu); err != nil {
			return fmt.Errorf("set mtu to %d: %w", mtu, err)
		}
	}
	if have.Kind != h.Link.Kind {
		return nil
	}
	return setMode(nl.NewNetlinkRequest, in, l, have, h.Link)
}

// announceMTU updates the IPv6 MTU of an ipvlan interface in a sandbox after its parent's MTU has changed. The kernel
// changes the interface's MTU without notifying the protocols (ipvlan_adjust_mtu in drivers/net/ipvlan/ipvlan_main.c),
// so IPv6 keeps using its cached value. Only an actual change triggers a notification, so this function changes the MTU
// and then changes it back.
func announceMTU(in *netlink.Handle, l netlink.Link) error {
	if l.Type() != string(kernel.IPvlan) {
		return nil
	}

	mtu := l.Attrs().MTU
	if err := errors.Join(in.LinkSetMTU(l, mtu+1), in.LinkSetMTU(l, mtu)); err != nil {
		return fmt.Errorf("apply mtu %d to IPv6: %w", mtu, err)
	}
	return nil
}

// addToSandbox creates h's interface directly inside the sandbox, with the name that it had before Docker renamed it.
// The interface never exists in the host's network namespace, so neither Diff nor the host's udev sees it.
func (k *Kernel) addToSandbox(h kernel.Interface, ns *os.File) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	if err := k.removeLeftover(h); err != nil {
		return err
	}
	l, err := k.containerLink(h, h.Link.Name, unfinishedGroup)
	if err != nil {
		return err
	}
	l.Attrs().Namespace = netlink.NsFd(ns.Fd())
	if v, ok := l.(*netlink.Veth); ok {
		v.PeerNamespace = netlink.NsFd(int(k.ns))
	}
	return k.explainCreateError(h.Link, k.handle.LinkAdd(l))
}

// configure sets the interface's name, addresses and routes, and brings it up. Every step is idempotent.
func configure(in *netlink.Handle, l netlink.Link, h kernel.Interface) error {
	if err := setAliasAndMode(nl.NewNetlinkRequest, in, l, h.Link); err != nil {
		return err
	}
	name, err := freeName(in, l.Attrs().Name, h)
	if err != nil {
		return err
	}
	if name != l.Attrs().Name {
		if err := in.LinkSetName(l, name); err != nil {
			return fmt.Errorf("rename to %s: %w", name, err)
		}
	}
	if err := addAddrs(in, l, name, h.Addrs); err != nil {
		return err
	}
	if err := in.LinkSetUp(l); err != nil {
		return fmt.Errorf("bring interface up: %w", err)
	}
	if err := addRoutes(in, l, h); err != nil {
		return err
	}
	if err := in.LinkSetGroup(l, kernel.Group); err != nil {
		return fmt.Errorf("set group: %w", err)
	}
	return nil
}

// addAddrs assigns addresses to an interface whose current name is name. Addresses that are already assigned are not an
// error.
func addAddrs(in *netlink.Handle, l netlink.Link, name string, addrs []netip.Prefix) error {
	for _, p := range addrs {
		a := netlink.Addr{IPNet: ipNet(p)}
		if p.Addr().Is6() {
			// Docker disables IPv6 for the whole sandbox, and enables it for each interface that has an IPv6 address.
			if err := allowIPv6(name); err != nil {
				return err
			}
			a.Flags = unix.IFA_F_NODAD // the address is still leased to this endpoint, so it cannot be a duplicate
		}
		if err := in.AddrReplace(l, &a); err != nil {
			return fmt.Errorf("add address %s: %w", p, err)
		}
	}
	return nil
}

// freeName chooses the name for h's interface. That is h.Name, unless it is empty or used by another interface.
// Otherwise, it is the first free name with the same prefix, such as eth0 or eth1.
func freeName(in *netlink.Handle, current string, h kernel.Interface) (string, error) {
	prefix := strings.TrimRight(h.Name, "0123456789")
	if prefix == "" {
		prefix = "eth"
	}
	for n := -1; n < 1000; n++ {
		name := h.Name
		if n >= 0 {
			name = fmt.Sprint(prefix, n)
		} else if name == "" {
			continue
		}
		if name == current {
			return name, nil
		}
		if _, err := in.LinkByName(name); isNotFound(err) {
			return name, nil
		} else if err != nil {
			return "", err
		}
	}
	return "", fmt.Errorf("no interface name %sN is free", prefix)
}

// withInterface calls fn for h's interface inside its sandbox. It does nothing if the interface does not exist.
func (s sandboxes) withInterface(ctx context.Context, h kernel.Interface, fn func(*netlink.Handle, netlink.Link) (bool, error)) (changed bool, err error) {
	err = s.inSandbox(h.Sandbox, func(_ *os.File, in *netlink.Handle) error {
		l, err := findInterface(ctx, in, h)
		if err != nil || l == nil {
			return err
		}
		changed, err = fn(in, l)
		return err
	})
	return changed, err
}

// describeInterface identifies h in error messages.
func describeInterface(h kernel.Interface) string {
	if h.Link.MAC.IsZero() {
		return "interface " + h.Link.Name
	}
	return "interface " + h.Link.MAC.String()
}
