package linux

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"strconv"
	"strings"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// MakeInterface implements Kernel.
func (k *Kernel) MakeInterface(ctx context.Context, h kernel.Interface) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	if err := ctx.Err(); err != nil {
		return err
	}
	if err := k.makeInterface(h); err != nil {
		return fmt.Errorf("create interface %s: %w", h.Link.Name, err)
	}
	return nil
}

func (k *Kernel) makeInterface(h kernel.Interface) error {
	if err := k.removeLeftover(h); err != nil {
		return err
	}
	link, err := k.containerLink(h, h.Link.Name, kernel.Group)
	if err != nil {
		return err
	}
	if err := k.handle.LinkAdd(link); err != nil {
		return k.explain(h.Link, err)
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

// completeLink gives a fresh link in the host's namespace what cannot be said in the
// act of creation.
func (k *Kernel) completeLink(h kernel.Interface) error {
	l, err := k.handle.LinkByName(h.Link.Name)
	if err != nil {
		return err
	}
	return setAliasAndMode(k.request, k.handle, l, h.Link)
}

// setAliasAndMode gives a fresh link its alias, by which findInterface knows it, and its sources.
func setAliasAndMode(ask asker, in *netlink.Handle, l netlink.Link, want kernel.Link) error {
	if want.MAC.IsZero() && l.Attrs().Alias != want.Name {
		if err := in.LinkSetAlias(l, want.Name); err != nil {
			return fmt.Errorf("set alias: %w", err)
		}
	}
	have, _ := linkOf(l, nil)
	return setMode(ask, in, l, have, want)
}

// removeLeftover removes what stands in the host's namespace under h's names.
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
		if g := l.Attrs().Group; g != kernel.Group && g != unfinished {
			return fmt.Errorf("an interface named %s already exists and was not created by isthmus; delete it (ip link delete %s) or rename it", name, name)
		}
		if err := k.handle.LinkDel(l); err != nil && !isNotFound(err) {
			return err
		}
	}
	return nil
}

// containerLink describes the container's end of h under some name, down. A veth
// brings its host end along.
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

// setUpHostEnd marks the host end of a fresh veth pair as ours, and sets it up. (The
// library cannot give the peer its group in the act of creation.)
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
	// A container that came from another host with its MAC need not say a word before the
	// bridge, which has seen the MAC at its tunnel, leads to it.
	if err := k.handle.NeighSet(&netlink.Neigh{
		LinkIndex: host.Attrs().Index, Family: unix.AF_BRIDGE, Flags: netlink.NTF_MASTER, State: netlink.NUD_NOARP, HardwareAddr: net.HardwareAddr(h.Link.MAC[:]),
	}); err != nil {
		return fmt.Errorf("add forwarding entry for %s on %s: %w", h.Link.MAC, h.Host.Name, err)
	}
	return nil
}

// unfinished is the link group of an interface that RestoreInterface is still making. It
// becomes Group in the last step, so that a RestoreInterface that was killed half-way is
// taken up again, while an interface that Docker is just configuring is left
// to Docker.
const unfinished = kernel.Group + 1

// RestoreInterface implements Kernel.
func (k *Kernel) RestoreInterface(ctx context.Context, h kernel.Interface) (bool, error) {
	made := false
	err := k.inSandbox(h.Sandbox, func(ns *os.File, in *netlink.Handle) error {
		l, err := findInterface(ctx, in, h)
		if err != nil {
			return err
		}
		if l != nil && l.Attrs().Group != unfinished {
			if h.Link.Kind != kernel.Veth {
				k.autoconf.save(h, l.Attrs().Name, k.sandboxes.dir)
			}
			return errors.Join(announceMTU(ns, in, l), update(in, l, h))
		}
		if h.Link.Down {
			return nil // to finish one would set it up
		}
		if l == nil {
			if err := k.addToSandbox(h, ns); err != nil {
				return err
			}
			if l, err = findInterface(ctx, in, h); err != nil {
				return err
			}
			if l == nil {
				return errors.New("the new interface disappeared")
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
		return errors.Join(k.autoconf.restore(h, l.Attrs().Name), configure(in, l, h))
	})
	if err != nil {
		return false, fmt.Errorf("recreate interface %s in network namespace %s: %w", h.Link.Name, h.Sandbox, err)
	}
	return made, nil
}

// update gives an interface in a sandbox what may have changed of h since. A
// macvlan follows its parent's MTU down, an ipvlan link down and up, a veth does not: it drops
// in silence what is larger than the MTU of the receiving end.
func update(in *netlink.Handle, l netlink.Link, h kernel.Interface) error {
	have, ok := linkOf(l, nil)
	if !ok {
		return nil // the user replaced it by another kind of link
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

// announceMTU has IPv6 in a sandbox follow an ipvlan link that followed its parent down. The kernel changes that link's MTU without
// telling the protocols (ipvlan_adjust_mtu in drivers/net/ipvlan/ipvlan_main.c), and IPv6 goes on sending what it has noted. Only
// a change is announced, so this makes two.
func announceMTU(ns *os.File, in *netlink.Handle, l netlink.Link) error {
	if l.Type() != string(kernel.IPvlan) {
		return nil
	}
	noted, mtu := 0, l.Attrs().MTU
	err := sandbox.Enter(int(ns.Fd()), func() error {
		noted, _ = strconv.Atoi(readConf("ipv6", l.Attrs().Name, "mtu")) // there is none without IPv6
		return nil
	})
	if err == nil && noted > mtu {
		err = errors.Join(in.LinkSetMTU(l, mtu+1), in.LinkSetMTU(l, mtu))
	}
	if err != nil {
		return fmt.Errorf("apply mtu %d to IPv6: %w", mtu, err)
	}
	return nil
}

// addToSandbox makes h's interface directly inside the sandbox, under the name that
// it had when it was handed over. It never exists in the host's namespace, so
// neither Diff nor udev there sees it.
func (k *Kernel) addToSandbox(h kernel.Interface, ns *os.File) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	if err := k.removeLeftover(h); err != nil {
		return err
	}
	l, err := k.containerLink(h, h.Link.Name, unfinished)
	if err != nil {
		return err
	}
	l.Attrs().Namespace = netlink.NsFd(ns.Fd())
	if v, ok := l.(*netlink.Veth); ok {
		v.PeerNamespace = netlink.NsFd(int(k.ns))
	}
	return k.explain(h.Link, k.handle.LinkAdd(l))
}

// configure gives the interface name, addresses and routes, and sets it up. Each
// step may be repeated.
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
	if err := addRoutes(in, l, h.Routes); err != nil {
		return err
	}
	if err := in.LinkSetGroup(l, kernel.Group); err != nil {
		return fmt.Errorf("set group: %w", err)
	}
	return nil
}

// addRoutes gives the interface, which is up, the routes that it had. Where the
// container has another one to a destination, that stays.
func addRoutes(in *netlink.Handle, l netlink.Link, routes []kernel.SandboxRoute) error {
	for _, r := range routes {
		n := netlink.Route{LinkIndex: l.Attrs().Index, Dst: ipNet(r.Dst), Scope: netlink.SCOPE_LINK}
		if r.Via.IsValid() {
			n.Gw, n.Scope = r.Via.AsSlice(), netlink.SCOPE_UNIVERSE
		}
		if err := in.RouteAdd(&n); err != nil && !errors.Is(err, unix.EEXIST) {
			return fmt.Errorf("add route %s: %w", r.Dst, err)
		}
	}
	return nil
}

// addAddrs gives the interface, of that name by now, addresses that it has
// already or had before.
func addAddrs(in *netlink.Handle, l netlink.Link, name string, addrs []netip.Prefix) error {
	for _, p := range addrs {
		a := netlink.Addr{IPNet: ipNet(p)}
		if p.Addr().Is6() {
			// Docker switches IPv6 off for a sandbox as a whole, and on for each
			// interface that has an IPv6 address.
			if err := allowIPv6(name); err != nil {
				return err
			}
			a.Flags = unix.IFA_F_NODAD // the address never left: it is leased to this endpoint
		}
		if err := in.AddrReplace(l, &a); err != nil {
			return fmt.Errorf("add address %s: %w", p, err)
		}
	}
	return nil
}

// freeName is the name that h's interface shall have: its own, or, when that
// is unknown or taken by another interface, the first free one of its row.
func freeName(in *netlink.Handle, current string, h kernel.Interface) (string, error) {
	row := strings.TrimRight(h.Name, "0123456789")
	if row == "" {
		row = "eth"
	}
	for n := -1; n < 1000; n++ {
		name := h.Name
		if n >= 0 {
			name = fmt.Sprint(row, n)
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
	return "", fmt.Errorf("no interface name %sN is free", row)
}

// cutOffMark ends the alias of a link that CutOff took down. Reconnect leaves links
// without it down.
const cutOffMark = " isthmus: cut off"

// CutOff implements Kernel. The mark comes first and goes last, so that one that
// was killed half-way is taken up again.
func (s sandboxes) CutOff(ctx context.Context, h kernel.Interface) (bool, error) {
	changed, err := s.withInterface(ctx, h, func(in *netlink.Handle, l netlink.Link) (bool, error) {
		a := l.Attrs()
		up, marked := a.RawFlags&unix.IFF_UP != 0, strings.HasSuffix(a.Alias, cutOffMark)
		if strings.HasPrefix(a.Name, kernel.Prefix) || !up && marked {
			return false, nil
		}
		if err := in.LinkSetAlias(l, strings.TrimSuffix(a.Alias, cutOffMark)+cutOffMark); err != nil {
			return false, fmt.Errorf("mark interface as fenced: %w", err)
		}
		// Without it the kernel drops the IPv6 addresses; Reconnect adds those that it
		// is told of, and the routes, which go in any case.
		_ = setIPv6(a.Name, "keep_addr_on_down", "1")
		if err := in.LinkSetDown(l); err != nil {
			return false, fmt.Errorf("take interface down: %w", err)
		}
		return true, nil
	})
	if err != nil {
		return false, fmt.Errorf("fence %s in network namespace %s: %w", describeInterface(h), h.Sandbox, err)
	}
	return changed, nil
}

// Reconnect implements Kernel.
func (s sandboxes) Reconnect(ctx context.Context, h kernel.Interface) (bool, error) {
	changed, err := s.withInterface(ctx, h, func(in *netlink.Handle, l netlink.Link) (bool, error) {
		alias, marked := strings.CutSuffix(l.Attrs().Alias, cutOffMark)
		if !marked {
			return false, nil
		}
		if err := addAddrs(in, l, l.Attrs().Name, h.Addrs); err != nil {
			return false, err
		}
		if err := in.LinkSetUp(l); err != nil {
			return false, fmt.Errorf("bring interface up: %w", err)
		}
		if err := addRoutes(in, l, h.Routes); err != nil {
			return false, err
		}
		if err := in.LinkSetAlias(l, alias); err != nil {
			return false, fmt.Errorf("remove fence mark: %w", err)
		}
		return true, nil
	})
	if err != nil {
		return false, fmt.Errorf("reconnect %s in network namespace %s: %w", describeInterface(h), h.Sandbox, err)
	}
	return changed, nil
}

// withInterface runs fn on h's interface in its sandbox, if it is there.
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

// describeInterface names the interface for people.
func describeInterface(h kernel.Interface) string {
	if h.Link.MAC.IsZero() {
		return "interface " + h.Link.Name
	}
	return "interface " + h.Link.MAC.String()
}
