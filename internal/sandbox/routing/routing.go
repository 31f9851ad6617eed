// Package routing changes the routing rules and routes of a container. Its functions must run in the sandbox.
package routing

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/ipconv"
)

// WithNetlink runs fn with a handle for the network namespace of the calling thread.
func WithNetlink(fn func(*netlink.Handle) error) error {
	h, err := netlink.NewHandle(unix.NETLINK_ROUTE)
	if err != nil {
		return err
	}
	defer h.Close()

	return fn(h)
}

// Families returns the address families of the kernel.
func Families() []int {
	if _, err := os.Stat("/proc/thread-self/net/if_inet6"); errors.Is(err, os.ErrNotExist) {
		return []int{unix.AF_INET}
	}

	return []int{unix.AF_INET, unix.AF_INET6}
}

// FamilyOf returns the address family of an address.
func FamilyOf(a netip.Addr) int {
	if a.Is4() {
		return unix.AF_INET
	}

	return unix.AF_INET6
}

// SetRules makes want the only rules with a protocol in an address family. It adds before it deletes.
func SetRules(h *netlink.Handle, family int, protocol uint8, want []netlink.Rule) error {
	have, err := h.RuleList(family)
	if err != nil {
		return fmt.Errorf("list routing rules: %w", err)
	}

	have = slices.DeleteFunc(have, func(r netlink.Rule) bool { return r.Protocol != protocol })

	for _, r := range missing(want, have) {
		if err := h.RuleAdd(&r); err != nil {
			return fmt.Errorf("add routing rule %d, which needs CONFIG_IP_MULTIPLE_TABLES and CONFIG_IPV6_MULTIPLE_TABLES: %w", r.Priority, err)
		}
	}

	for _, r := range missing(have, want) {
		if err := h.RuleDel(&r); err != nil {
			return fmt.Errorf("delete routing rule %d: %w", r.Priority, err)
		}
	}

	return nil
}

// missing returns the rules that others lacks.
func missing(rules, others []netlink.Rule) []netlink.Rule {
	return slices.DeleteFunc(slices.Clone(rules), func(r netlink.Rule) bool {
		return slices.ContainsFunc(others, func(o netlink.Rule) bool {
			return o.Priority == r.Priority && o.Mark == r.Mark && o.Dst.String() == r.Dst.String()
		})
	})
}

// SetGateway adds or replaces a route through a gateway, on the interface that has the address own. It reports whether
// that interface was ready.
func SetGateway(h *netlink.Handle, own netip.Addr, route netlink.Route) (isRouted bool, err error) {
	route.LinkIndex, err = InterfaceWith(h, own)
	if err != nil || route.LinkIndex == 0 {
		return false, err
	}

	route.SetFlag(netlink.FLAG_ONLINK) // The gateway may be in another subnet of the network.

	switch err := h.RouteReplace(&route); {
	case errors.Is(err, unix.ENETDOWN), errors.Is(err, unix.ENODEV):
		return false, nil
	case err != nil:
		return false, fmt.Errorf("add the route to %s: %w", route.Gw, err)
	}

	return true, nil
}

// InterfaceWith returns the index of the interface that has an address, or 0.
func InterfaceWith(h *netlink.Handle, a netip.Addr) (int, error) {
	addrs, err := h.AddrList(nil, FamilyOf(a))
	if err != nil && !errors.Is(err, netlink.ErrDumpInterrupted) {
		return 0, fmt.Errorf("list addresses: %w", err)
	}

	for _, addr := range addrs {
		if ipconv.Addr(addr.IP) == a {
			return addr.LinkIndex, nil
		}
	}

	return 0, nil
}
