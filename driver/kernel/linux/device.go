package linux

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ipconv"
)

// Links implements Kernel.
func (k *Kernel) Links(ctx context.Context) ([]kernel.Device, error) {
	k.mu.Lock()
	links, err := k.listLinks(ctx)
	var addrs []netlink.Addr
	if err == nil {
		addrs, err = retry(ctx, func() ([]netlink.Addr, error) { return k.handle.AddrList(nil, netlink.FAMILY_ALL) })
	}
	var wireless map[int]bool
	if err == nil {
		wireless, err = k.wireless()
	}
	k.mu.Unlock()
	if err != nil {
		return nil, fmt.Errorf("list interfaces: %w", err)
	}

	filtered, err := k.filteredVLANs(ctx, links)
	if err != nil {
		return nil, err
	}

	names, kinds := map[int]string{}, map[int]kernel.Kind{}
	for _, l := range links {
		names[l.Attrs().Index], kinds[l.Attrs().Index] = l.Attrs().Name, kernel.Kind(l.Type())
	}
	held := map[int][]netip.Prefix{}
	for _, a := range addrs {
		if p := ipconv.Prefix(a.IPNet); p.IsValid() {
			held[a.LinkIndex] = append(held[a.LinkIndex], p)
		}
	}
	children := map[int][]kernel.Child{}
	for _, l := range links {
		if c, ok := childOf(l, ""); ok && names[l.Attrs().ParentIndex] != "" && l.Attrs().NetNsID < 0 {
			children[l.Attrs().ParentIndex] = append(children[l.Attrs().ParentIndex], c)
		}
	}
	out := make([]kernel.Device, 0, len(links))
	for _, l := range links {
		a := l.Attrs()
		d := kernel.Device{
			Name: a.Name, Index: a.Index, Kind: kinds[a.Index], MTU: a.MTU, Loopback: a.RawFlags&unix.IFF_LOOPBACK != 0,
			Up: a.RawFlags&unix.IFF_UP != 0, Carrier: a.RawFlags&unix.IFF_LOWER_UP != 0,
			Master: names[a.MasterIndex], MasterKind: kinds[a.MasterIndex], Ours: isOurs(l, names),
			Wireless: wireless[a.Index], Driver: k.driverOf(l),
			Addrs: held[a.Index], Children: children[a.Index],
		}
		if len(a.HardwareAddr) == len(d.MAC) && a.EncapType == "ether" {
			d.MAC = cluster.MAC(a.HardwareAddr)
		}
		if a.NetNsID < 0 {
			d.Parent = names[a.ParentIndex]
		}
		if v, ok := l.(*netlink.Vlan); ok {
			d.VID, d.Proto = uint16(v.VlanId), nameOf(vlanProtos, v.VlanProtocol)
			d.Filtered = filtered[a.Index]
		}
		slices.SortFunc(d.Addrs, netip.Prefix.Compare)
		slices.SortFunc(d.Children, compareChildren)
		out = append(out, d)
	}
	slices.SortFunc(out, func(a, b kernel.Device) int { return cmp.Compare(a.Name, b.Name) })
	return out, nil
}

// childOf converts l to a kernel.Child, and reports whether l is a macvlan or ipvlan interface. macvtap and ipvtap
// interfaces count as macvlan and ipvlan.
func childOf(l netlink.Link, sandbox string) (kernel.Child, bool) {
	a := l.Attrs()
	c := kernel.Child{Name: a.Name, Ours: a.Group == kernel.Group || a.Group == unfinishedGroup, Sandbox: sandbox}
	switch l := l.(type) {
	case *netlink.Macvlan:
		c.Kind, c.Mode = kernel.Macvlan, nameOf(macvlanModes, l.Mode)
	case *netlink.Macvtap:
		c.Kind, c.Mode = kernel.Macvlan, nameOf(macvlanModes, l.Mode)
	case *netlink.IPVlan:
		c.Kind, c.Mode, c.Flag = kernel.IPvlan, nameOf(ipvlanModes, l.Mode), nameOf(ipvlanFlags, l.Flag)
	case *netlink.IPVtap:
		c.Kind, c.Mode, c.Flag = kernel.IPvlan, nameOf(ipvlanModes, l.Mode), nameOf(ipvlanFlags, l.Flag)
	default:
		return c, false
	}
	return c, true
}

func compareChildren(a, b kernel.Child) int {
	return cmp.Or(cmp.Compare(a.Sandbox, b.Sandbox), cmp.Compare(a.Name, b.Name))
}

// SandboxChildren implements Kernel. It does not find interfaces in network namespaces that Docker does not manage.
func (s sandboxes) SandboxChildren(ctx context.Context) (map[int][]kernel.Child, error) {
	children := map[int][]kernel.Child{}
	if err := s.addSandboxChildren(ctx, children); err != nil {
		return nil, fmt.Errorf("list macvlan and ipvlan interfaces in containers: %w", err)
	}
	for _, list := range children {
		slices.SortFunc(list, compareChildren)
	}
	return children, nil
}

// addSandboxChildren adds the macvlan and ipvlan interfaces in all sandboxes to children, keyed by the index of their
// parent.
func (s sandboxes) addSandboxChildren(ctx context.Context, children map[int][]kernel.Child) error {
	var own unix.Stat_t
	if err := unix.Fstat(int(s.ns), &own); err != nil {
		return err
	}
	seen := map[uint64]bool{own.Ino: true}
	entries, err := os.ReadDir(s.dir)
	if err != nil && !errors.Is(err, os.ErrNotExist) && !errors.Is(err, unix.ENOTDIR) {
		return err
	}
	for _, e := range entries {
		if err := ctx.Err(); err != nil {
			return err
		}
		path := filepath.Join(s.dir, e.Name())
		err := s.eachOnHostLink(ctx, path, seen, func(in *netlink.Handle, l netlink.Link) error {
			if c, ok := childOf(l, path); ok {
				children[l.Attrs().ParentIndex] = append(children[l.Attrs().ParentIndex], c)
			}
			return nil
		})
		if err != nil && !errors.Is(err, kernel.ErrNoSandbox) {
			s.log.WithError(err).WithField("sandbox", path).Debug("cannot list the macvlan and ipvlan interfaces of a container")
		}
	}
	return nil
}

// driverOf returns the name of an interface's driver, or "" if the interface does not report one.
func (k *Kernel) driverOf(l netlink.Link) string {
	if l.Type() == string(kernel.Veth) { // Each container has one.
		return l.Type()
	}

	info, err := unix.IoctlGetEthtoolDrvinfo(k.packetSocket, l.Attrs().Name)
	if err != nil {
		return ""
	}
	return unix.ByteSliceToString(info.Driver[:])
}

// LinkTowards implements Kernel. For a local address, it describes the interface that has the address, although the
// kernel would route it via loopback.
func (k *Kernel) LinkTowards(ctx context.Context, to netip.Addr) (kernel.UnderlayLink, error) {
	u, err := k.linkTowards(ctx, to.Unmap())
	if err != nil {
		what := "the default route"
		if to.IsValid() {
			what = to.String()
		}
		return kernel.UnderlayLink{}, fmt.Errorf("find interface for %s: %w", what, err)
	}
	return u, nil
}

func (k *Kernel) linkTowards(ctx context.Context, to netip.Addr) (kernel.UnderlayLink, error) {
	if to.IsValid() {
		own, err := retry(ctx, func() ([]netlink.Addr, error) { return k.handle.AddrList(nil, nl.GetIPFamily(to.AsSlice())) })
		if err != nil {
			return kernel.UnderlayLink{}, err
		}
		for _, a := range own {
			if ipconv.Addr(a.IP) == to {
				return k.describeLink(ctx, a.LinkIndex, to, 0, to)
			}
		}
		routes, err := k.handle.RouteGet(to.AsSlice())
		if err != nil {
			return kernel.UnderlayLink{}, err
		}
		if len(routes) == 0 {
			return kernel.UnderlayLink{}, unix.ENETUNREACH
		}
		return k.describeLink(ctx, routeIndex(routes[0]), stableSource(own, ipconv.Addr(routes[0].Src)), routes[0].MTU, to)
	}
	return k.defaultRoute(ctx, 0)
}

// stableSource replaces a temporary IPv6 address, which the kernel may prefer as a source, with the stable address in the
// same prefix.
func stableSource(own []netlink.Addr, src netip.Addr) netip.Addr {
	isTemporary := func(a netlink.Addr) bool { return a.Flags&unix.IFA_F_TEMPORARY != 0 }

	i := slices.IndexFunc(own, func(a netlink.Addr) bool { return ipconv.Addr(a.IP) == src })
	if i < 0 || src.Is4() || !isTemporary(own[i]) {
		return src
	}

	for _, a := range own {
		if a.LinkIndex == own[i].LinkIndex && !isTemporary(a) && own[i].Contains(a.IP) {
			return ipconv.Addr(a.IP)
		}
	}

	return src
}

// DefaultRouteVia implements Kernel.
func (k *Kernel) DefaultRouteVia(ctx context.Context, link string) (u kernel.UnderlayLink, err error) {
	l, err := k.handle.LinkByName(link)
	if err == nil {
		u, err = k.defaultRoute(ctx, l.Attrs().Index)
	}
	if err != nil {
		return u, fmt.Errorf("find default route via %s: %w", link, err)
	}
	return u, nil
}

// defaultRoute describes the interface of the best default route, preferring IPv4 to IPv6. If linkIndex is not 0, it
// considers only routes through that interface.
func (k *Kernel) defaultRoute(ctx context.Context, linkIndex int) (kernel.UnderlayLink, error) {
	for _, family := range []int{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		routes, err := k.routes(ctx, family, unix.RT_TABLE_MAIN)
		if err != nil && !isNoFamily(err) {
			return kernel.UnderlayLink{}, err
		}
		routes = slices.DeleteFunc(routes, func(r netlink.Route) bool {
			// Ignore default routes that we imported by BGP. They depend on the underlay, so they cannot identify it.
			if !isDefault(r) || r.Type != unix.RTN_UNICAST || r.Protocol == kernel.Protocol {
				return true
			}

			return linkIndex != 0 && routeIndex(r) != linkIndex
		})
		if len(routes) == 0 {
			continue
		}
		best := slices.MinFunc(routes, func(a, b netlink.Route) int { return a.Priority - b.Priority })
		any := netip.IPv4Unspecified()
		if family == netlink.FAMILY_V6 {
			any = netip.IPv6Unspecified()
		}
		u, err := k.describeLink(ctx, routeIndex(best), ipconv.Addr(best.Src), best.MTU, any)
		if errors.Is(err, errNoAddress) {
			err = nil // the host's address is on lo
		}
		return u, err
	}
	return kernel.UnderlayLink{}, errors.New("this host has no default route; add one, or set ADVERTISE to an address, an interface or a prefix of this host")
}

var errNoAddress = errors.New("no global address in the required address family")

// describeLink describes the interface with the given index. If the route's source address src is invalid, it uses the
// interface's first global address in the family of like. The route's MTU applies if it is lower than the interface's.
func (k *Kernel) describeLink(ctx context.Context, index int, src netip.Addr, mtu int, like netip.Addr) (kernel.UnderlayLink, error) {
	l, err := k.handle.LinkByIndex(index)
	if err != nil {
		return kernel.UnderlayLink{}, err
	}
	u := kernel.UnderlayLink{Name: l.Attrs().Name, MTU: l.Attrs().MTU, Addr: src, MAC: l.Attrs().HardwareAddr.String()}
	if mtu > 0 && mtu < u.MTU {
		u.MTU = mtu
	}
	if u.Addr.IsValid() {
		return u, nil
	}
	family := netlink.FAMILY_V4
	if like.Is6() {
		family = netlink.FAMILY_V6
	}
	addrs, err := retry(ctx, func() ([]netlink.Addr, error) { return k.handle.AddrList(l, family) })
	if err != nil {
		return kernel.UnderlayLink{}, err
	}
	for _, a := range addrs {
		if a.Scope == unix.RT_SCOPE_UNIVERSE && a.Flags&(unix.IFA_F_SECONDARY|unix.IFA_F_DEPRECATED) == 0 {
			u.Addr = ipconv.Addr(a.IP)
			return u, nil
		}
	}
	return u, fmt.Errorf("interface %s: %w", u.Name, errNoAddress)
}

// These maps translate the names that the ip command uses for macvlan, ipvlan and VLAN settings to netlink constants.

var (
	macvlanModes = map[string]netlink.MacvlanMode{
		"bridge": netlink.MACVLAN_MODE_BRIDGE, "private": netlink.MACVLAN_MODE_PRIVATE, "vepa": netlink.MACVLAN_MODE_VEPA,
		"passthru": netlink.MACVLAN_MODE_PASSTHRU, "source": netlink.MACVLAN_MODE_SOURCE,
	}
	ipvlanModes = map[string]netlink.IPVlanMode{"l2": netlink.IPVLAN_MODE_L2, "l3": netlink.IPVLAN_MODE_L3, "l3s": netlink.IPVLAN_MODE_L3S}
	ipvlanFlags = map[string]netlink.IPVlanFlag{"bridge": netlink.IPVLAN_FLAG_BRIDGE, "private": netlink.IPVLAN_FLAG_PRIVATE, "vepa": netlink.IPVLAN_FLAG_VEPA}
	vlanProtos  = map[string]netlink.VlanProtocol{"802.1q": netlink.VLAN_PROTOCOL_8021Q, "802.1ad": netlink.VLAN_PROTOCOL_8021AD}
)

// nameOf returns the key under which value is stored in names.
func nameOf[V comparable](names map[string]V, value V) string {
	for word, v := range names {
		if v == value {
			return word
		}
	}
	return fmt.Sprint(value)
}

// macvlanOf converts a macvlan or ipvlan Link to the netlink library's type. The attributes a must specify the parent.
func macvlanOf(l kernel.Link, a netlink.LinkAttrs) (netlink.Link, error) {
	if l.Kind == kernel.IPvlan {
		mode, ok := ipvlanModes[cmp.Or(l.Mode, "l2")]
		flag, known := ipvlanFlags[cmp.Or(l.Flag, "bridge")]
		if !ok || !known {
			return nil, fmt.Errorf("unknown ipvlan mode %q or flag %q", l.Mode, l.Flag)
		}
		if !l.MAC.IsZero() {
			return nil, errors.New("an ipvlan interface always uses the MAC address of its parent; use macvlan to set a MAC address")
		}
		return &netlink.IPVlan{LinkAttrs: a, Mode: mode, Flag: flag}, nil
	}
	mode, ok := macvlanModes[cmp.Or(l.Mode, "bridge")]
	if !ok {
		return nil, fmt.Errorf("unknown macvlan mode %q", l.Mode)
	}
	if mode == netlink.MACVLAN_MODE_PASSTHRU && !l.MAC.IsZero() {
		return nil, errors.New("a macvlan interface in passthru mode shares the MAC address of its parent, so setting one would change the parent's address")
	}
	return &netlink.Macvlan{LinkAttrs: a, Mode: mode, BCQueueLen: uint32(l.BCQueue)}, nil
}

// readMode copies the macvlan or ipvlan settings of l to o.
func readMode(l netlink.Link, o *kernel.Link) {
	switch l := l.(type) {
	case *netlink.Macvlan:
		o.Mode, o.BCQueue = nameOf(macvlanModes, l.Mode), int(l.BCQueueLen)
		var macs []cluster.MAC
		for _, m := range l.MACAddrs {
			macs = append(macs, cluster.MAC(m))
		}
		o.Sources = kernel.JoinMACs(macs)
		if l.Mode == netlink.MACVLAN_MODE_PASSTHRU {
			o.MAC = cluster.MAC{} // a passthru interface uses its parent's MAC address
		}
	case *netlink.IPVlan:
		o.Mode, o.Flag = nameOf(ipvlanModes, l.Mode), nameOf(ipvlanFlags, l.Flag)
		o.MAC = cluster.MAC{}
	}
	*o = o.Normalize()
}

// setMode updates the mode, flag, broadcast queue length and sources of an existing macvlan or ipvlan interface if they
// differ from want. newRequest and in must refer to the same network namespace.
func setMode(newRequest requestFunc, in *netlink.Handle, l netlink.Link, have, want kernel.Link) error {
	if want.Kind != kernel.Macvlan && want.Kind != kernel.IPvlan {
		return nil
	}
	have, want = have.Normalize(), want.Normalize()
	if have.Mode != want.Mode || have.Flag != want.Flag || have.BCQueue != want.BCQueue {
		if err := changeMode(newRequest, l.Attrs().Index, want); err != nil {
			return fmt.Errorf("set mode %s: %w", strings.TrimSpace(cmp.Or(want.Mode, "to its default")+" "+want.Flag), err)
		}
	}
	if want.Mode == "source" && have.Sources != want.Sources {
		macs, err := splitMACs(want.Sources)
		if err != nil {
			return err
		}
		if err := in.MacvlanMACAddrSet(l, macs); err != nil {
			return fmt.Errorf("set %d source MAC addresses: %w", len(macs), err)
		}
	}
	return nil
}

func splitMACs(sources string) (macs []net.HardwareAddr, err error) {
	for _, text := range strings.FieldsFunc(sources, func(r rune) bool { return r == ',' }) {
		m, err := net.ParseMAC(text)
		if err != nil || len(m) != 6 {
			return nil, fmt.Errorf("parse source %q: not a MAC address", text)
		}
		macs = append(macs, m)
	}
	slices.SortFunc(macs, func(a, b net.HardwareAddr) int { return bytes.Compare(a, b) })
	return macs, nil
}
