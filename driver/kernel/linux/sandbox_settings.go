package linux

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// The kernel changes neither the port nor the address family of a VXLAN device (vxlan_nl2conf in
// drivers/net/vxlan/vxlan_core.c), and it cannot give a macvlan interface another parent. Replacing the device therefore
// deletes the interfaces of its containers. This file carries their settings over to their successors.

// settings is what Docker, the container and the administrator have configured on a macvlan interface. The successor gets
// the same index, so the values apply unchanged, and sockets that are bound to the interface keep working.
type settings struct {
	link      netlink.LinkAttrs
	sysctls   map[sysctl]string
	addrs     []netlink.Addr
	routes    []netlink.Route
	neighbors []netlink.Neigh
	qdiscs    []tcObject
	classes   []tcObject
}

// SaveSettings implements Kernel.
func (s sandboxes) SaveSettings(ctx context.Context, h kernel.Interface) (saved kernel.Settings, err error) {
	_, err = s.withInterface(ctx, h, func(in *netlink.Handle, l netlink.Link) (bool, error) {
		found, err := readSettings(ctx, in, l)
		saved = found

		return false, err
	})
	if err != nil {
		return saved, fmt.Errorf("read the settings of %s in network namespace %s: %w", describeInterface(h), h.Sandbox, err)
	}

	return saved, nil
}

// readSettings must run inside the sandbox. After an error, the result contains the settings that could be read.
func readSettings(ctx context.Context, in *netlink.Handle, l netlink.Link) (*settings, error) {
	index := l.Attrs().Index
	s := &settings{link: *l.Attrs(), sysctls: readSysctls(l.Attrs().Name)}

	addrs, addrErr := retry(ctx, func() ([]netlink.Addr, error) { return in.AddrList(l, netlink.FAMILY_ALL) })
	s.addrs = slices.DeleteFunc(addrs, isTemporaryAddr)

	routes, routeErr := retry(ctx, func() ([]netlink.Route, error) {
		return in.RouteListFiltered(netlink.FAMILY_ALL, &netlink.Route{Table: unix.RT_TABLE_UNSPEC}, netlink.RT_FILTER_TABLE)
	})
	s.routes = slices.DeleteFunc(routes, func(r netlink.Route) bool { return !isAddedRoute(r, index) })

	neighbors, neighborErr := retry(ctx, func() ([]netlink.Neigh, error) { return in.NeighList(index, netlink.FAMILY_ALL) })
	s.neighbors = slices.DeleteFunc(neighbors, func(n netlink.Neigh) bool { return n.State&netlink.NUD_PERMANENT == 0 })

	proxies, proxyErr := retry(ctx, func() ([]netlink.Neigh, error) { return in.NeighProxyList(index, netlink.FAMILY_ALL) })
	s.neighbors = append(s.neighbors, proxies...)

	qdiscs, qdiscErr := retry(ctx, func() ([]tcObject, error) { return listTC(unix.RTM_GETQDISC, unix.RTM_NEWQDISC, index) })
	s.qdiscs = qdiscs

	classes, classErr := retry(ctx, func() ([]tcObject, error) { return listTC(unix.RTM_GETTCLASS, unix.RTM_NEWTCLASS, index) })
	s.classes = classes

	return s, errors.Join(addrErr, routeErr, neighborErr, proxyErr, qdiscErr, classErr)
}

// isTemporaryAddr recognizes the privacy addresses of RFC 8981, which only the kernel can create. In IPv4, the same flag
// marks a secondary address.
func isTemporaryAddr(a netlink.Addr) bool {
	return a.IP.To4() == nil && a.Flags&unix.IFA_F_TEMPORARY != 0
}

// isAddedRoute reports whether a route uses an interface, and would not return together with its addresses.
func isAddedRoute(r netlink.Route, index int) bool {
	isNextHop := slices.ContainsFunc(r.MultiPath, func(hop *netlink.NexthopInfo) bool { return hop.LinkIndex == index })
	isAutomatic := r.Protocol == unix.RTPROT_KERNEL || r.Protocol == unix.RTPROT_RA

	return (r.LinkIndex == index || isNextHop) && !isAutomatic
}

// sysctlDirs contain one directory for each interface.
var sysctlDirs = []string{"/proc/sys/net/ipv4/conf", "/proc/sys/net/ipv4/neigh", "/proc/sys/net/ipv6/conf", "/proc/sys/net/ipv6/neigh"}

// skippedSysctls follow the MTU of the interface, or are deprecated forms of other sysctls.
var skippedSysctls = []string{"mtu", "base_reachable_time", "retrans_time"}

// A sysctl is the path of a setting without the name of the interface.
type sysctl struct{ dir, name string }

func (s sysctl) of(dev string) string { return path.Join(s.dir, dev, s.name) }

func readSysctls(dev string) map[sysctl]string {
	values := map[sysctl]string{}

	for _, dir := range sysctlDirs {
		entries, _ := os.ReadDir(path.Join(dir, dev)) // An interface without IPv6 lacks two of the directories.

		for _, entry := range entries {
			key := sysctl{dir, entry.Name()}
			if !slices.Contains(skippedSysctls, key.name) {
				values[key] = readSysctl(unix.AT_FDCWD, key.of(dev))
			}
		}
	}

	return values
}

// restoreIndex replaces a new macvlan interface with one that has the saved index. It must run inside the sandbox.
//
// On older kernels, a request from the host fails if the index is in use there. A request from inside the sandbox cannot
// name the parent, but a macvlan interface that is created on another one gets the same parent.
func (s *settings) restoreIndex(in *netlink.Handle, l netlink.Link, h kernel.Interface) error {
	if l.Attrs().Index == s.link.Index {
		return nil
	}

	a := netlink.NewLinkAttrs()
	a.Name = fmt.Sprint(kernel.Prefix, "r", s.link.Index)
	a.Index = s.link.Index
	a.ParentIndex = l.Attrs().Index
	a.MTU = h.Link.MTU

	successor, err := macvlanOf(h.Link, a)
	if err != nil {
		return err
	}
	if err := in.LinkAdd(successor); err != nil {
		return fmt.Errorf("restore the interface index %d: %w", a.Index, err)
	}

	// The successor is marked last, so that findInterface never has two candidates.
	return errors.Join(
		in.LinkDel(l),
		in.LinkSetHardwareAddr(successor, h.Link.MAC[:]),
		in.LinkSetGroup(successor, unfinishedGroup))
}

// restoreBeforeUp restores the settings that must precede the first packet. It must run inside the sandbox.
func (s *settings) restoreBeforeUp(in *netlink.Handle, l netlink.Link) error {
	dev := l.Attrs().Name

	var errs []error
	for key, have := range readSysctls(dev) {
		if want := s.sysctls[key]; want != "" && want != have {
			errs = append(errs, sandbox.WriteSysctl(key.of(dev), want))
		}
	}

	if s.link.TxQLen != l.Attrs().TxQLen {
		errs = append(errs, in.LinkSetTxQLen(l, s.link.TxQLen))
	}

	for flag, set := range map[uint32]func(netlink.Link) error{
		unix.IFF_PROMISC:  in.SetPromiscOn,
		unix.IFF_ALLMULTI: in.LinkSetAllmulticastOn,
		unix.IFF_NOARP:    in.LinkSetARPOff,
	} {
		if s.link.RawFlags&flag != 0 {
			errs = append(errs, set(l))
		}
	}

	return errors.Join(append(errs, addTC(l.Attrs().Index, slices.Concat(s.qdiscs, s.classes)))...)
}

// restoreAfterUp adds the addresses, routes and neighbors that the interface lacks.
func (s *settings) restoreAfterUp(in *netlink.Handle, l netlink.Link) error {
	if l.Attrs().Index != s.link.Index {
		return errors.New("the addresses and routes refer to another interface index")
	}

	var steps []func() error
	for _, a := range s.addrs {
		if a.IP.To4() == nil {
			a.Flags |= unix.IFA_F_NODAD // A route cannot have a tentative source address.
		} else if a.Broadcast == nil {
			a.Broadcast = net.IPv4zero // The library would calculate a broadcast address.
		}

		steps = append(steps, func() error { return describeError("add address", a, in.AddrAdd(l, &a)) })
	}

	for _, r := range s.routes {
		r.Flags &= unix.RTNH_F_ONLINK // The other flags describe the state of the next hop.
		steps = append(steps, func() error { return describeError("add route", r, in.RouteAppend(&r)) })
	}

	for _, n := range s.neighbors {
		steps = append(steps, func() error { return describeError("add neighbor", &n, in.NeighAdd(&n)) })
	}

	return runInAnyOrder(steps)
}

func describeError(action string, object fmt.Stringer, err error) error {
	if err != nil {
		return fmt.Errorf("%s %s: %w", action, object, err)
	}

	return nil
}

// runInAnyOrder repeats the steps that fail for as long as other steps succeed. A dump does not list the objects in the
// order of their dependencies, such as a route to a gateway before the routes through it. Existing objects are no error.
func runInAnyOrder(steps []func() error) error {
	for {
		var failed []func() error
		var errs []error

		for _, step := range steps {
			if err := step(); err != nil && !errors.Is(err, unix.EEXIST) {
				failed = append(failed, step)
				errs = append(errs, err)
			}
		}

		if len(failed) == len(steps) {
			return errors.Join(errs...)
		}

		steps = failed
	}
}
