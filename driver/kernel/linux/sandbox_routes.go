package linux

import (
	"errors"
	"fmt"
	"net/netip"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/defaultroute"
)

const (
	// sandboxTable contains kernel.Interface.TableRoutes. Its number is that of the DHCP option for static routes.
	sandboxTable = 121
	// mainRulePriority is the priority of the kernel's rule for the main table.
	mainRulePriority = 32766
)

// addRoutes restores the routes of an interface, which must be up. If the container already has a route to a
// destination, that route is kept.
func addRoutes(in *netlink.Handle, l netlink.Link, h kernel.Interface) error {
	for _, r := range h.Routes {
		if err := in.RouteAdd(sandboxRoute(l, r)); err != nil && !errors.Is(err, unix.EEXIST) {
			return fmt.Errorf("add route %s: %w", r.Dst, err)
		}
	}

	return errors.Join(moveToTable(in, l, h), addSourceRoute(in, l, h.Source6))
}

func sandboxRoute(l netlink.Link, r kernel.SandboxRoute) *netlink.Route {
	route := &netlink.Route{LinkIndex: l.Attrs().Index, Dst: ipNet(r.Dst), Scope: netlink.SCOPE_LINK}
	if r.Via.IsValid() {
		route.Gw = r.Via.AsSlice()
		route.Scope = netlink.SCOPE_UNIVERSE
	}
	if r.IsOwn {
		route.Protocol = defaultroute.Protocol
		route.Priority = defaultroute.Metric
	}

	return route
}

// addExtraRoutes adds the routes that Docker cannot add, once Docker has configured an interface.
func addExtraRoutes(in *netlink.Handle, l netlink.Link, h kernel.Interface) error {
	if l.Attrs().RawFlags&unix.IFF_UP == 0 || strings.HasPrefix(l.Attrs().Name, kernel.Prefix) {
		return nil
	}

	err := moveToTable(in, l, h)
	if errors.Is(err, unix.ENETUNREACH) { // The container has deleted its address.
		err = nil
	}

	return errors.Join(err, addSourceRoute(in, l, h.Source6))
}

// addSourceRoute implements kernel.Interface.Source6.
func addSourceRoute(in *netlink.Handle, l netlink.Link, source netip.Prefix) error {
	if !source.IsValid() {
		return nil
	}

	const subnetMetric = 256 // of the route that the kernel adds for an address
	err := in.RouteAdd(&netlink.Route{LinkIndex: l.Attrs().Index, Dst: ipNet(source.Masked()), Src: source.Addr().AsSlice(), Priority: subnetMetric - 1})

	lacksAddress := errors.Is(err, unix.EINVAL) || errors.Is(err, unix.EACCES) || errors.Is(err, unix.ENODEV)
	if err != nil && !lacksAddress && !errors.Is(err, unix.EEXIST) {
		return fmt.Errorf("add route from %s: %w", source, err)
	}

	return nil
}

// moveToTable adds the TableRoutes of an interface, and then deletes the routes that they replace.
func moveToTable(in *netlink.Handle, l netlink.Link, h kernel.Interface) error {
	if len(h.TableRoutes) == 0 {
		return nil
	}

	if err := addTableRules(in); err != nil {
		return err
	}

	for _, r := range h.TableRoutes {
		route := sandboxRoute(l, r)
		route.Table = sandboxTable
		route.Priority = l.Attrs().Index // Another interface may have a route to the same destination.

		if err := in.RouteAdd(route); err != nil && !errors.Is(err, unix.EEXIST) {
			return fmt.Errorf("add route %s to table %d: %w", r.Dst, sandboxTable, err)
		}
	}

	for _, r := range h.Routes {
		if r.StaysInMainTable(h.Addrs) {
			continue
		}
		if err := in.RouteDel(sandboxRoute(l, r)); err != nil && !errors.Is(err, unix.ESRCH) {
			return fmt.Errorf("delete route %s: %w", r.Dst, err)
		}
	}

	return nil
}

// addTableRules gives sandboxTable precedence over the default route, but not over the other routes of the main table.
// RankTableRoutes refines this order.
func addTableRules(in *netlink.Handle) error {
	specific := netlink.NewRule()
	specific.Priority = mainRulePriority - 2
	specific.Table = unix.RT_TABLE_MAIN
	specific.SuppressPrefixlen = 1 // VPN clients write their default route as two halves.

	static := netlink.NewRule()
	static.Priority = mainRulePriority - 1
	static.Table = sandboxTable

	for _, rule := range []*netlink.Rule{specific, static} {
		if err := in.RuleAdd(rule); err != nil && !errors.Is(err, unix.EEXIST) {
			return fmt.Errorf("add the rule for table %d: %w", rule.Table, explainRuleError(err))
		}
	}

	return nil
}
