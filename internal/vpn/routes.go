package vpn

import (
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/ipconv"
	"github.com/isthmus-net/isthmus/internal/sandbox"
	"github.com/isthmus-net/isthmus/internal/sandbox/routing"
)

// The functions of this file must run in the sandbox.

const (
	// protocol identifies the rules and routes. It differs from that of the rules for DHCP routes, which are replaced as a set.
	protocol = 0x6a

	routeTable = 122

	// The rules of a client precede those for static routes from DHCP, so that a DHCP server cannot divert its traffic. The last
	// rules of the gateway follow those of its VPN program.
	firstPriority = 10
	lastPriority  = 32758
)

// clientRules lets unmarked packets use only the specific routes of the main table, and routeTable.
func clientRules(family int) []netlink.Rule {
	unmarked := newRule(family)
	unmarked.Invert = true
	unmarked.Mark = ReplyMark

	return []netlink.Rule{
		withoutDefaultRoute(unmarked, firstPriority),
		lookup(unmarked, firstPriority+1, routeTable),
		unreachable(unmarked, firstPriority+2),
	}
}

// gatewayRules keeps forwarded packets, and the lookups of resolverRules, from the default route of the main table.
func gatewayRules() []netlink.Rule {
	forwarded := newRule(unix.AF_INET)
	forwarded.Invert = true
	forwarded.IifName = "lo"

	marked := newRule(unix.AF_INET)
	marked.Mark = lookupMark

	return []netlink.Rule{
		withoutDefaultRoute(marked, lastPriority),
		unreachable(marked, lastPriority+1),
		withoutDefaultRoute(forwarded, lastPriority+2),
		unreachable(forwarded, lastPriority+3),
	}
}

// returnRules keep the packets for clients out of the tunnel, into which Tailscale would otherwise route them.
func (e Endpoint) returnRules() (out []netlink.Rule) {
	for _, subnet := range e.Subnets {
		toClients := newRule(unix.AF_INET)
		toClients.Dst = &net.IPNet{IP: subnet.Addr().AsSlice(), Mask: net.CIDRMask(subnet.Bits(), 32)}

		out = append(out, withoutDefaultRoute(toClients, firstPriority))
	}

	return out
}

func newRule(family int) netlink.Rule {
	r := *netlink.NewRule()
	r.Family = family
	r.Protocol = protocol

	return r
}

func lookup(r netlink.Rule, priority, table int) netlink.Rule {
	r.Priority = priority
	r.Table = table

	return r
}

func withoutDefaultRoute(r netlink.Rule, priority int) netlink.Rule {
	r.SuppressPrefixlen = 0
	return lookup(r, priority, unix.RT_TABLE_MAIN)
}

func unreachable(r netlink.Rule, priority int) netlink.Rule {
	r.Priority = priority
	r.Type = unix.FR_ACT_UNREACHABLE

	return r
}

// unreachableRoute ends the lookup in routeTable if the route to the gateway is missing.
func unreachableRoute(family int) *netlink.Route {
	const lastMetric = 1 << 16

	all := &net.IPNet{IP: net.IPv4zero, Mask: net.CIDRMask(0, 32)}
	if family == unix.AF_INET6 {
		all = &net.IPNet{IP: net.IPv6zero, Mask: net.CIDRMask(0, 128)}
	}

	return &netlink.Route{Dst: all, Table: routeTable, Protocol: protocol, Priority: lastMetric, Type: unix.RTN_UNREACHABLE}
}

// confineClient keeps a client from all default routes. It does not need the interface, so it can run before Docker adds it.
func confineClient(h *netlink.Handle) error {
	for _, family := range routing.Families() {
		if err := routing.SetRules(h, family, protocol, clientRules(family)); err != nil {
			return err
		}

		// The kernel refuses the route if a sysctl has disabled IPv6.
		if err := h.RouteAdd(unreachableRoute(family)); err != nil && !errors.Is(err, unix.EEXIST) && !errors.Is(err, unix.EACCES) {
			return fmt.Errorf("add an unreachable route: %w", err)
		}
	}

	// The route to the source of a connection to a published port leads to the gateway, so strict filtering would drop it.
	return errors.Join(setSysctl("conf/all/rp_filter", "2"), setSysctl("tcp_fwmark_accept", "1"))
}

// routeToGateway adds the default route of a client, and reports whether the interface was ready for it.
func (e Endpoint) routeToGateway(h *netlink.Handle) (isRouted bool, err error) {
	return routing.SetGateway(h, e.IPv4, netlink.Route{Gw: e.Gateway.AsSlice(), Src: e.IPv4.AsSlice(), Table: routeTable, Protocol: protocol})
}

// shadowedTunnel returns the name of the tunnel that the gateway uses itself, if gatewayRules would keep clients from it. That is
// the case if the tunnel is the default route of the main table, or if its routing rule comes later, as that of wg-quick does in a
// container that was already running.
func shadowedTunnel(h *netlink.Handle) (string, error) {
	routes, err := h.RouteGetWithOptions(anyExternal.AsSlice(), &netlink.RouteGetOptions{FIBMatch: true})
	if err != nil || len(routes) == 0 { // The gateway has no route.
		return "", nil
	}

	route := routes[0]

	tunnel := tunnelOf(h, route)
	if tunnel == nil {
		return "", nil
	}

	rules, err := h.RuleList(unix.AF_INET)
	if err != nil {
		return "", fmt.Errorf("list routing rules: %w", err)
	}

	isShadowed := isDefault(route)
	if route.Table != unix.RT_TABLE_MAIN {
		isShadowed = !slices.ContainsFunc(rules, func(r netlink.Rule) bool { return r.Table == route.Table && r.Priority < lastPriority })
	}
	if !isShadowed {
		return "", nil
	}

	return tunnel.Name, nil
}

// confineGateway makes returnRules and the given rules the only rules of this package, and enables forwarding.
func (e Endpoint) confineGateway(h *netlink.Handle, rules []netlink.Rule) error {
	rules = append(e.returnRules(), rules...)

	for _, family := range routing.Families() {
		if err := routing.SetRules(h, family, protocol, rules); err != nil {
			return err
		}

		rules = nil // The container may have been a client, which has rules for IPv6 too.
	}

	return setSysctl("ip_forward", "1")
}

func isDefault(r netlink.Route) bool { return r.Dst == nil || ipconv.Prefix(r.Dst).Bits() == 0 }

// tunnelOf returns the interface of a route, or nil if that is no tunnel.
func tunnelOf(h *netlink.Handle, r netlink.Route) *netlink.LinkAttrs {
	link, err := h.LinkByIndex(r.LinkIndex)
	if err != nil || link.Attrs().EncapType == "ether" || link.Attrs().RawFlags&unix.IFF_LOOPBACK != 0 {
		return nil
	}

	return link.Attrs()
}

// release removes the rules and routes of both roles.
func release(h *netlink.Handle) error {
	for _, family := range routing.Families() {
		if err := routing.SetRules(h, family, protocol, nil); err != nil {
			return err
		}

		// The route to the gateway ends with its interface.
		if err := h.RouteDel(unreachableRoute(family)); err != nil && !errors.Is(err, unix.ESRCH) {
			return fmt.Errorf("delete an unreachable route: %w", err)
		}
	}

	return nil
}

func setSysctl(name, value string) error {
	file := "/proc/sys/net/ipv4/" + name
	if have, _ := os.ReadFile(file); strings.TrimSpace(string(have)) == value {
		return nil
	}

	return sandbox.WriteSysctl(file, value)
}
