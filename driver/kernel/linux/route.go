package linux

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/ipconv"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// This file manages the host's addresses on our interfaces, and our routes.

// dumpAddrs adds the addresses of our interfaces to state.
func (k *Kernel) dumpAddrs(ctx context.Context, state kernel.State, links map[int]string) error {
	list, err := retry(ctx, func() ([]netlink.Addr, error) { return k.handle.AddrList(nil, netlink.FAMILY_ALL) })
	if err != nil {
		return fmt.Errorf("list addresses: %w", err)
	}
	for _, a := range list {
		dev, ok := links[a.LinkIndex]
		bits, _ := a.Mask.Size()
		if ip := ipconv.Addr(a.IP); ok && ip.IsValid() && (!ip.IsLinkLocalUnicast() || isLinkGateway(ip)) {
			state.Put(kernel.Addr{Dev: dev, Prefix: netip.PrefixFrom(ip, bits)})
		}
	}
	return nil
}

// isLinkGateway reports whether ip is a link-local address that isthmus assigns.
func isLinkGateway(ip netip.Addr) bool {
	if !ip.IsLinkLocalUnicast() {
		return false
	}
	b := ip.As16()
	return ip.Is4() || [6]byte(b[8:14]) == [6]byte{4: kernel.Group >> 8, 5: kernel.Group & 0xff}
}

// dumpRoutes adds our routes to state. names maps interface indexes to names.
func (k *Kernel) dumpRoutes(ctx context.Context, state kernel.State, names map[int]string) error {
	for _, family := range []int{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		list, err := retry(ctx, func() ([]netlink.Route, error) {
			return k.handle.RouteListFiltered(family, &netlink.Route{Table: unix.RT_TABLE_UNSPEC, Protocol: kernel.Protocol}, netlink.RT_FILTER_TABLE|netlink.RT_FILTER_PROTOCOL)
		})
		if err != nil && !(family == netlink.FAMILY_V6 && isNoFamily(err)) {
			return fmt.Errorf("list routes of address family %d: %w", family, err)
		}
		for _, r := range list {
			dst := ipconv.Prefix(r.Dst)
			isInUsedTable := r.Table == unix.RT_TABLE_MAIN || r.Table == hostTable
			if r.Priority != kernel.Metric || !dst.IsValid() || !isInUsedTable {
				continue
			}
			switch r.Type {
			case unix.RTN_UNREACHABLE, unix.RTN_BLACKHOLE: // ignore the interface, which IPv6 reports even for these routes
				state.Put(kernel.Route{Dst: dst, Blackhole: r.Type == unix.RTN_BLACKHOLE})
			case unix.RTN_UNICAST:
				state.Put(kernel.Route{
					Dst: dst, Src: ipconv.Addr(r.Src), MTU: r.MTU,
					Onlink: r.Flags&int(netlink.FLAG_ONLINK) != 0, HostOnly: r.Table == hostTable,
				}.WithHops(hopsOf(r, names)))
			}
		}
	}
	return nil
}

// addr performs one operation on an address.
func (k *Kernel) addr(op kernel.Op, a kernel.Addr) error {
	l, err := k.ownLink(a.Dev)
	if err != nil {
		return err
	}
	if l == nil {
		if op.Action == kernel.Remove {
			return nil
		}
		return errNoLink
	}
	n := netlink.Addr{IPNet: ipNet(a.Prefix), Flags: unix.IFA_F_NOPREFIXROUTE}
	if isLinkGateway(a.Prefix.Addr()) {
		n.Flags, n.Scope = 0, unix.RT_SCOPE_LINK // keep the prefix route, because neighbors are reached at their link-local addresses
	}
	if op.Action == kernel.Remove {
		if err := k.handle.AddrDel(l, &n); err != nil && !errors.Is(err, unix.EADDRNOTAVAIL) {
			return err
		}
		return nil
	}
	if a.Prefix.Addr().Is6() {
		n.Flags |= unix.IFA_F_NODAD // the cluster assigned the address to this host only
		if err := sandbox.Enter(int(k.ns), func() error { return allowIPv6(a.Dev) }); err != nil {
			return err
		}
	}
	err = k.handle.AddrReplace(l, &n)
	if errors.Is(err, unix.EADDRINUSE) {
		return fmt.Errorf("another ipvlan interface on the same parent already has this address: %w", err)
	}
	return err
}

// route performs one operation on one of our routes.
func (k *Kernel) route(op kernel.Op, f kernel.Route) error {
	r := netlink.Route{Dst: ipNet(f.Dst.Masked()), Table: unix.RT_TABLE_MAIN, Protocol: kernel.Protocol, Priority: kernel.Metric}
	if f.HostOnly {
		r.Table = hostTable
	}
	if f.Dev == "" {
		if r.Type = unix.RTN_UNREACHABLE; f.Blackhole {
			r.Type = unix.RTN_BLACKHOLE
		}
		return k.applyRoute(op, r)
	}
	if f.ExtraHops != "" {
		return k.multipathRoute(op, r, f.Hops())
	}
	l, err := k.handle.LinkByName(f.Dev)
	if isNotFound(err) && op.Action == kernel.Remove {
		return nil // the route was deleted with its interface
	}
	if err != nil {
		return fmt.Errorf("find interface %s: %w", f.Dev, err)
	}
	r.LinkIndex, r.Scope, r.MTU = l.Attrs().Index, netlink.SCOPE_LINK, f.MTU
	if f.Onlink {
		r.Flags = int(netlink.FLAG_ONLINK)
	}
	switch {
	case !f.Via.IsValid():
	case f.Via.Is4() == f.Dst.Addr().Is4():
		r.Gw, r.Scope = f.Via.AsSlice(), netlink.SCOPE_UNIVERSE
	default: // IPv4 route with an IPv6 next hop (RFC 5549); requires Linux 5.2
		r.Via, r.Scope = &netlink.Via{AddrFamily: unix.AF_INET6, Addr: f.Via.AsSlice()}, netlink.SCOPE_UNIVERSE
	}
	if f.Src.IsValid() {
		r.Src = f.Src.AsSlice()
	}
	return k.applyRoute(op, r)
}

// multipathRoute performs one operation on a route with several next hops.
func (k *Kernel) multipathRoute(op kernel.Op, r netlink.Route, hops []kernel.NextHop) error {
	if op.Action == kernel.Remove {
		return k.applyRoute(op, r) // a request without next hops removes all of them
	}
	for _, h := range hops {
		l, err := k.handle.LinkByName(h.Dev)
		if err != nil {
			return fmt.Errorf("find interface %s: %w", h.Dev, err)
		}
		hop := &netlink.NexthopInfo{LinkIndex: l.Attrs().Index}
		if h.Via.Is4() == ipconv.Addr(r.Dst.IP).Is4() {
			hop.Gw = h.Via.AsSlice()
		} else {
			hop.Via = &netlink.Via{AddrFamily: unix.AF_INET6, Addr: h.Via.AsSlice()}
		}
		r.MultiPath = append(r.MultiPath, hop)
	}
	return k.applyRoute(op, r)
}

// hopsOf returns the next hops of a route. names maps interface indexes to names.
func hopsOf(r netlink.Route, names map[int]string) (hops []kernel.NextHop) {
	if len(r.MultiPath) == 0 {
		return []kernel.NextHop{{Via: viaOf(r), Dev: names[r.LinkIndex]}}
	}
	for _, h := range r.MultiPath {
		hops = append(hops, kernel.NextHop{Via: viaOf(netlink.Route{Gw: h.Gw, Via: h.Via}), Dev: names[h.LinkIndex]})
	}
	return hops
}

func (k *Kernel) applyRoute(op kernel.Op, r netlink.Route) error {
	if op.Action != kernel.Remove {
		return k.handle.RouteReplace(&r)
	}
	if err := k.handle.RouteDel(&r); err != nil && !errors.Is(err, unix.ESRCH) {
		return err
	}
	return nil
}

func (k *Kernel) routes(ctx context.Context, family, table int) ([]netlink.Route, error) {
	return retry(ctx, func() ([]netlink.Route, error) {
		return k.handle.RouteListFiltered(family, &netlink.Route{Table: table}, netlink.RT_FILTER_TABLE)
	})
}

func isDefault(r netlink.Route) bool {
	p := ipconv.Prefix(r.Dst)
	return p.IsValid() && p.Bits() == 0
}

// viaOf returns the gateway of a route, which can be in a different address family than the route.
func viaOf(r netlink.Route) netip.Addr {
	if via, ok := r.Via.(*netlink.Via); ok && via != nil {
		return ipconv.Addr(via.Addr)
	}
	return ipconv.Addr(r.Gw)
}

func routeIndex(r netlink.Route) int {
	if r.LinkIndex == 0 && len(r.MultiPath) > 0 {
		return r.MultiPath[0].LinkIndex
	}
	return r.LinkIndex
}

// hostTable is the routing table for HostOnly routes. It is also the priority of the rule that selects this table.
const hostTable = kernel.Metric

func ruleOf(r kernel.HostRule) *netlink.Rule {
	rule := netlink.NewRule()
	rule.Family = netlink.FAMILY_V6
	if r.IPv4 {
		rule.Family = netlink.FAMILY_V4
	}
	// In routing rules, "iif lo" matches locally generated packets.
	rule.Priority, rule.Table, rule.IifName, rule.Protocol = hostTable, hostTable, "lo", kernel.Protocol
	return rule
}

func (k *Kernel) dumpHostRules(ctx context.Context, state kernel.State) error {
	for _, r := range []kernel.HostRule{{IPv4: true}, {IPv4: false}} {
		rule := ruleOf(r)
		list, err := retry(ctx, func() ([]netlink.Rule, error) {
			return k.handle.RuleListFiltered(rule.Family, rule, netlink.RT_FILTER_TABLE|netlink.RT_FILTER_PRIORITY)
		})
		if err != nil && !isNoFamily(err) {
			return fmt.Errorf("list %s routing rules: %w", strings.TrimPrefix(r.String(), "own routes "), err)
		}
		if len(list) > 0 {
			state.Put(r)
		}
	}
	return nil
}

func (k *Kernel) hostRule(op kernel.Op, r kernel.HostRule) error {
	if op.Action == kernel.Remove {
		if err := k.handle.RuleDel(ruleOf(r)); !errors.Is(err, unix.ENOENT) {
			return err
		}
		return nil
	}
	if err := k.handle.RuleAdd(ruleOf(r)); !errors.Is(err, unix.EEXIST) {
		return explainRuleError(err)
	}
	return nil
}

// explainRuleError explains the error with which a kernel without routing rules rejects a new rule.
func explainRuleError(err error) error {
	if isNoFamily(err) {
		return fmt.Errorf("the kernel lacks routing rules; boot a kernel that has CONFIG_IP_MULTIPLE_TABLES and CONFIG_IPV6_MULTIPLE_TABLES (%w)", err)
	}
	return err
}
