package linux

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ipconv"
	"github.com/isthmus-net/isthmus/internal/lan/frame"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// sandboxes provides access to the network namespaces of Docker's containers.
type sandboxes struct {
	*access
	dir string // directory in which the namespaces are mounted
}

// InterfaceName implements Kernel. It returns "" for an interface that Docker has moved but not yet renamed.
func (s sandboxes) InterfaceName(ctx context.Context, h kernel.Interface) (string, error) {
	var name string
	err := s.inSandbox(h.Sandbox, func(_ *os.File, in *netlink.Handle) error {
		l, err := findInterface(ctx, in, h)
		if err == nil && l != nil && !strings.HasPrefix(l.Attrs().Name, kernel.Prefix) {
			name = l.Attrs().Name
		}
		return err
	})
	if err != nil {
		return "", fmt.Errorf("inspect network namespace %s: %w", h.Sandbox, err)
	}
	return name, nil
}

// ScopeLinkLocal implements Kernel. Docker adds the addresses from --link-local-ip with global scope in 169.254.0.0/16,
// before it brings the interface up. The kernel would choose them as the source address, because it prefers a global
// address in the gateway's subnet (inet_select_addr in net/ipv4/devinet.c).
func (s sandboxes) ScopeLinkLocal(ctx context.Context, h kernel.Interface) (bool, error) {
	return s.withInterface(ctx, h, func(in *netlink.Handle, l netlink.Link) (bool, error) {
		if l.Attrs().RawFlags&unix.IFF_UP == 0 {
			return false, nil
		}
		addrs, err := retry(ctx, func() ([]netlink.Addr, error) { return in.AddrList(l, netlink.FAMILY_V4) })
		addrs = slices.DeleteFunc(addrs, func(a netlink.Addr) bool {
			own := slices.ContainsFunc(h.Addrs, func(p netip.Prefix) bool { return p.Addr() == ipconv.Addr(a.IP) })
			return own || !a.IP.IsLinkLocalUnicast() || a.Scope != unix.RT_SCOPE_UNIVERSE
		})
		for _, a := range slices.Backward(addrs) { // delete all first: a scope cannot be changed, and must be the same within a subnet
			err = errors.Join(err, in.AddrDel(l, &netlink.Addr{IPNet: a.IPNet}))
		}
		for _, a := range addrs {
			err = errors.Join(err, in.AddrAdd(l, &netlink.Addr{IPNet: a.IPNet, Scope: unix.RT_SCOPE_LINK}))
		}
		return true, err
	})
}

// DefaultRouteElsewhere implements Kernel.
func (s sandboxes) DefaultRouteElsewhere(ctx context.Context, h kernel.Interface) (four, six bool, err error) {
	_, err = s.withInterface(ctx, h, func(in *netlink.Handle, l netlink.Link) (_ bool, err error) {
		if four, err = defaultRouteElsewhere(ctx, in, l, netlink.FAMILY_V4); err == nil {
			six, err = defaultRouteElsewhere(ctx, in, l, netlink.FAMILY_V6)
		}
		return false, err
	})
	if err != nil {
		return false, false, fmt.Errorf("read default routes in network namespace %s: %w", h.Sandbox, err)
	}
	return four, six, nil
}

// defaultRouteElsewhere reports whether an address family has at least one default route and none of them uses l.
func defaultRouteElsewhere(ctx context.Context, in *netlink.Handle, l netlink.Link, family int) (bool, error) {
	routes, err := retry(ctx, func() ([]netlink.Route, error) { return in.RouteList(nil, family) })
	if err != nil && !isNoFamily(err) {
		return false, err
	}
	others := false
	for _, r := range routes {
		if isDefault(r) && r.Type == unix.RTN_UNICAST {
			if r.LinkIndex == l.Attrs().Index {
				return false, nil
			}
			others = true
		}
	}
	return others, nil
}

// inSandbox calls fn on a thread inside a sandbox, with a netlink handle for that network namespace.
func (s sandboxes) inSandbox(path string, fn func(ns *os.File, in *netlink.Handle) error) error {
	ns, err := sandbox.Open(path, s.dir)
	switch {
	case errors.Is(err, sandbox.ErrUnmounted):
		return kernel.ErrUnmounted
	case errors.Is(err, sandbox.ErrNone):
		return kernel.ErrNoSandbox
	case err != nil:
		return err
	}
	defer ns.Close()
	return sandbox.Enter(int(ns.Fd()), func() error {
		in, err := netlink.NewHandle(unix.NETLINK_ROUTE)
		if err != nil {
			return err
		}
		defer in.Close()
		if err := in.SetSocketTimeout(timeout); err != nil {
			return err
		}
		return fn(ns, in)
	})
}

// findInterface returns h's interface in the sandbox, or nil if it is missing.
//
// It matches the MAC address and our link group; the group excludes interfaces that the container stacked on ours,
// which have the same MAC address. An interface without its own MAC address is matched by its alias, or by its initial
// name if the alias is not set yet.
func findInterface(ctx context.Context, in *netlink.Handle, h kernel.Interface) (netlink.Link, error) {
	links, err := retry(ctx, in.LinkList)
	if err != nil {
		return nil, err
	}

	for _, l := range links {
		if matchesLink(l.Attrs(), h.Link) {
			return l, nil
		}
	}

	return nil, nil
}

// matchesLink reports whether the interface with attributes a is want, by the rules of findInterface.
func matchesLink(a *netlink.LinkAttrs, want kernel.Link) bool {
	if want.MAC.IsZero() {
		return strings.TrimSuffix(a.Alias, fenceMark) == want.Name || a.Name == want.Name
	}

	isInOurGroup := a.Group == kernel.Group || a.Group == unfinishedGroup

	return isInOurGroup && len(a.HardwareAddr) == len(want.MAC) && cluster.MAC(a.HardwareAddr) == want.MAC
}

func ipNet(p netip.Prefix) *net.IPNet {
	return &net.IPNet{IP: p.Addr().AsSlice(), Mask: net.CIDRMask(p.Bits(), p.Addr().BitLen())}
}

// SandboxInterfaces implements Kernel.
func (k *Kernel) SandboxInterfaces(ctx context.Context, dirs ...string) ([]kernel.SandboxInterface, error) {
	k.mu.Lock()
	links, err := k.listLinks(ctx)
	k.mu.Unlock()
	if err != nil {
		return nil, fmt.Errorf("inspect network namespaces of containers: %w", err)
	}
	names := namesByIndex(links)
	hostLinks := map[int]hostLink{}
	for _, l := range links {
		g := hostLink{Name: l.Attrs().Name}
		if o, ok := linkOf(l, names); ok && isOurs(l, names) {
			g = hostLink{o, true}
		}
		hostLinks[l.Attrs().Index] = g
	}
	var own unix.Stat_t
	if err := unix.Fstat(int(k.ns), &own); err != nil {
		return nil, fmt.Errorf("inspect network namespaces of containers: %w", err)
	}

	var errs []error

	paths, err := sandbox.List(append([]string{k.sandboxes.dir}, dirs...)...)
	if err != nil {
		errs = append(errs, fmt.Errorf("inspect network namespaces of containers: %w", err))
	}

	var all []kernel.SandboxInterface
	// Docker can list one namespace under two names, as it does for the host's.
	seen := map[uint64]bool{own.Ino: true}
	for _, path := range paths {
		if ctx.Err() != nil {
			return all, errors.Join(append(errs, ctx.Err())...)
		}

		found, err := k.interfacesOf(ctx, path, hostLinks, seen)
		if err != nil && !errors.Is(err, kernel.ErrNoSandbox) {
			errs = append(errs, fmt.Errorf("inspect network namespace %s: %w", path, err))
		}

		all = append(all, found...)
	}

	return all, errors.Join(errs...)
}

// hostLink is an interface in the host's network namespace that can be the parent or veth peer of a container
// interface.
type hostLink struct {
	kernel.Link
	ours bool
}

// carries reports whether o, a container interface with the given link group, is one of our interfaces on g. A macvlan
// or ipvlan interface must have our link group, which it keeps inside the sandbox. A veth is ours if its host end is.
func (g hostLink) carries(o kernel.Link, group uint32) bool {
	marked := group == kernel.Group || group == unfinishedGroup
	switch o.Kind {
	case kernel.Macvlan, kernel.IPvlan: // keepalived creates its own on the same parent as its container's interface
		return marked
	case kernel.Veth:
		return g.ours && g.Kind == kernel.Veth
	}
	return false
}

// interfacesOf lists our interfaces in one sandbox, unless the sandbox is in seen. hostLinks holds the host's
// interfaces by index.
func (s sandboxes) interfacesOf(ctx context.Context, sandbox string, hostLinks map[int]hostLink, seen map[uint64]bool) (out []kernel.SandboxInterface, err error) {
	err = s.eachOnHostLink(ctx, sandbox, seen, func(in *netlink.Handle, l netlink.Link) error {
		a := l.Attrs()
		on, known := hostLinks[a.ParentIndex]
		o, ok := linkOf(l, nil)
		if !known || !ok || !on.carries(o, a.Group) {
			return nil
		}
		t := kernel.SandboxInterface{Sandbox: sandbox, Name: a.Name, MAC: o.MAC, Kind: o.Kind, LowerLink: on.Name}
		t.Link, t.Fenced = strings.CutSuffix(a.Alias, fenceMark)
		if o.Kind == kernel.Veth {
			t.Master = on.Master
		}
		if !o.MAC.IsZero() {
			t.Link = ""
		}
		addrs, err := retry(ctx, func() ([]netlink.Addr, error) { return in.AddrList(l, netlink.FAMILY_ALL) })
		if err != nil {
			return err
		}
		for _, p := range addrs {
			if p.Flags&unix.IFA_F_PERMANENT == 0 {
				continue // the container got it from a router advertisement or DHCP; isthmus did not lease it
			}
			bits, _ := p.Mask.Size()
			if ip := ipconv.Addr(p.IP); ip.IsValid() && !ip.IsLinkLocalUnicast() {
				t.Addrs = append(t.Addrs, netip.PrefixFrom(ip, bits))
			}
		}
		if slices.ContainsFunc(t.Addrs, netip.Prefix.IsSingleIP) {
			t.Subnets, err = subnets(ctx, in, l)
		}
		out = append(out, t)
		return err
	})
	return out, err
}

// subnets returns the sorted subnets that are routed through an interface.
func subnets(ctx context.Context, in *netlink.Handle, l netlink.Link) (out []netip.Prefix, err error) {
	for _, family := range []int{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		routes, err := retry(ctx, func() ([]netlink.Route, error) { return in.RouteList(l, family) })
		if err != nil && !isNoFamily(err) {
			return nil, err
		}
		for _, r := range routes {
			if dst := ipconv.Prefix(r.Dst); dst.IsValid() && dst.Bits() > 0 && !dst.IsSingleIP() && !dst.Addr().IsLinkLocalUnicast() {
				out = append(out, dst)
			}
		}
	}
	slices.SortFunc(out, netip.Prefix.Compare)
	return out, nil
}

// eachOnHostLink calls fn, inside the sandbox, for each interface whose parent or veth peer is in the host's network
// namespace. The ParentIndex of such an interface refers to the host's namespace. A sandbox that is already in seen is
// skipped.
func (s sandboxes) eachOnHostLink(ctx context.Context, sandbox string, seen map[uint64]bool, fn func(in *netlink.Handle, l netlink.Link) error) error {
	return s.inSandbox(sandbox, func(ns *os.File, in *netlink.Handle) error {
		var st unix.Stat_t
		if err := unix.Fstat(int(ns.Fd()), &st); err != nil || seen[st.Ino] {
			return err
		}
		seen[st.Ino] = true
		// Look up the ID that the host's namespace has in this sandbox. The ParentIndex of an interface that is linked
		// to any other namespace is meaningless on the host.
		host, err := in.GetNetNsIdByFd(int(s.ns))
		if err != nil {
			return fmt.Errorf("get ID of the host's network namespace: %w", err)
		}
		links, err := retry(ctx, in.LinkList)
		if err != nil {
			return err
		}
		for _, l := range links {
			if host < 0 || l.Attrs().NetNsID != host {
				continue
			}
			if err := fn(in, l); err != nil {
				return err
			}
		}
		return nil
	})
}

// CachedNeighbors implements Kernel.
func (s sandboxes) CachedNeighbors(ctx context.Context, h kernel.Interface) (map[netip.Addr]cluster.MAC, error) {
	cache := map[netip.Addr]cluster.MAC{}

	_, err := s.withInterface(ctx, h, func(in *netlink.Handle, l netlink.Link) (bool, error) {
		entries, err := retry(ctx, func() ([]netlink.Neigh, error) { return in.NeighList(l.Attrs().Index, netlink.FAMILY_ALL) })

		for _, n := range entries {
			isStatic := n.State&(netlink.NUD_PERMANENT|netlink.NUD_NOARP) != 0
			if !isStatic && len(n.HardwareAddr) == len(cluster.MAC{}) {
				cache[ipconv.Addr(n.IP)] = cluster.MAC(n.HardwareAddr)
			}
		}

		return false, err
	})
	if err != nil {
		return nil, fmt.Errorf("read the neighbor cache in network namespace %s: %w", h.Sandbox, err)
	}

	return cache, nil
}

// Announce implements Kernel.
//
// An announcement to one container is a unicast frame that never reaches the physical network: a macvlan interface in
// bridge mode delivers it to its sibling, and a bridge to the port with that MAC address. Its Ethernet source is the
// sending interface's own address, so bridges learn nothing from it. An announcement to a LAN is sent through the
// parent interface.
func (k *access) Announce(ctx context.Context, list []kernel.Announcement) error {
	type device struct {
		index int
		mac   cluster.MAC
	}
	devices := map[string]device{}
	var errs []error
	for _, a := range list {
		if err := ctx.Err(); err != nil {
			return errors.Join(append(errs, err)...)
		}
		d, ok := devices[a.Dev]
		if !ok {
			l, err := k.handle.LinkByName(a.Dev)
			if err == nil && len(l.Attrs().HardwareAddr) == 6 {
				d = device{l.Attrs().Index, cluster.MAC(l.Attrs().HardwareAddr)}
			} else if err != nil {
				errs = append(errs, fmt.Errorf("announce from %s: %w", a.Dev, err))
			}
			devices[a.Dev] = d
		}
		if d.index == 0 {
			continue
		}
		if a.MAC.IsZero() {
			a.MAC = d.mac
		}
		if a.To.IsZero() {
			a.To, d.mac = frame.AllNodes(a.IP), a.MAC
		}
		packet := frame.Announce(a.To, d.mac, a.IP, a.MAC)
		to := &unix.SockaddrLinklayer{Ifindex: d.index, Halen: 6}
		copy(to.Addr[:], a.To[:])
		if err := unix.Sendto(k.packetSocket, packet, 0, to); err != nil {
			errs = append(errs, fmt.Errorf("announce %s at %s to %s: %w", a.IP, a.MAC, a.To, err))
		}
	}
	return errors.Join(errs...)
}
