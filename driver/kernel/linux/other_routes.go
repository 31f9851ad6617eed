package linux

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/ipconv"
)

// This file reads all routes of the host, including third-party ones.

// Destinations implements Kernel. The result includes the host's own addresses, except for link-local ones.
func (k *Kernel) Destinations(ctx context.Context) ([]netip.Prefix, error) {
	routes, err := k.selectedRoutes(ctx)
	if err != nil {
		return nil, err
	}

	var out []netip.Prefix
	for _, r := range routes {
		if r.Type == unix.RTN_UNICAST || r.Type == unix.RTN_LOCAL {
			out = append(out, ipconv.Prefix(r.Dst))
		}
	}

	slices.SortFunc(out, netip.Prefix.Compare)

	return slices.Compact(out), nil
}

// OtherRoutes implements Kernel.
func (k *Kernel) OtherRoutes(ctx context.Context) ([]kernel.OtherRoute, error) {
	routes, err := k.selectedRoutes(ctx)
	if err != nil {
		return nil, err
	}

	routes = slices.DeleteFunc(routes, func(r netlink.Route) bool {
		return r.Protocol == kernel.Protocol || r.Table == unix.RT_TABLE_LOCAL
	})

	var indexes []int
	for _, r := range routes {
		indexes = append(indexes, r.LinkIndex)
		for _, h := range r.MultiPath {
			indexes = append(indexes, h.LinkIndex)
		}
	}

	names, err := k.namesOf(indexes...)
	if err != nil {
		return nil, fmt.Errorf("list routes: %w", err)
	}

	var out []kernel.OtherRoute
	for _, r := range routes {
		for _, hop := range hopsOf(r, names) {
			out = append(out, otherRouteOf(r, hop))
		}
	}

	slices.SortFunc(out, func(a, b kernel.OtherRoute) int {
		if order := a.Dst.Compare(b.Dst); order != 0 {
			return order
		}

		return cmp.Compare(a.String(), b.String())
	})

	return slices.Compact(out), nil
}

func otherRouteOf(r netlink.Route, hop kernel.NextHop) kernel.OtherRoute {
	out := kernel.OtherRoute{Dst: ipconv.Prefix(r.Dst), Via: hop.Via, Dev: hop.Dev, Protocol: r.Protocol.String()}
	if r.Table != unix.RT_TABLE_MAIN {
		out.Table = uint32(r.Table)
	}

	return out
}

// selectedRoutes returns the routes of all tables that routing rules select, except for default, link-local, multicast
// and throw routes. If a rule applies only to some destinations, the routes of its table are narrowed to those destinations.
func (k *Kernel) selectedRoutes(ctx context.Context) (out []netlink.Route, err error) {
	for _, all := range []netip.Prefix{netip.PrefixFrom(netip.IPv4Unspecified(), 0), netip.PrefixFrom(netip.IPv6Unspecified(), 0)} {
		scopes, err := k.tableScopes(ctx, all)
		if err != nil {
			return nil, err
		}

		routes, err := k.routes(ctx, neighborFamily(all.Addr()), unix.RT_TABLE_UNSPEC)
		if err != nil && !isNoFamily(err) {
			return nil, fmt.Errorf("list routes: %w", err)
		}

		for _, r := range routes {
			whole := ipconv.Prefix(r.Dst)

			for _, scope := range scopes[r.Table] {
				if dst, ok := kernel.Intersection(whole, scope); ok && isSpecific(r, dst) {
					r.Dst = ipNet(dst)
					out = append(out, r)
				}
			}
		}
	}

	return out, nil
}

// isSpecific reports whether route r claims the unicast destination dst, as opposed to being a default route. The parts
// of a split default route count only in the main table.
func isSpecific(r netlink.Route, dst netip.Prefix) bool {
	if r.Type == unix.RTN_THROW || dst.Addr().IsLinkLocalUnicast() || dst.Addr().IsMulticast() {
		return false
	}
	if r.Table == unix.RT_TABLE_MAIN {
		return dst.Bits() > 0
	}

	return !kernel.OtherRoute{Dst: dst}.IsDefault()
}

// tableScopes returns the destinations for which routing rules select each table. The prefix all contains the whole
// address family. A kernel without routing rules uses the tables local and main.
func (k *Kernel) tableScopes(ctx context.Context, all netip.Prefix) (map[int][]netip.Prefix, error) {
	rules, err := retry(ctx, func() ([]netlink.Rule, error) { return k.handle.RuleList(neighborFamily(all.Addr())) })
	if err != nil && !isNoFamily(err) {
		return nil, fmt.Errorf("list routing rules: %w", err)
	}

	scopes := map[int][]netip.Prefix{}
	for _, rule := range rules {
		scope := all
		if rule.Dst != nil && !rule.Invert {
			scope = ipconv.Prefix(rule.Dst).Masked()
		}

		if !slices.Contains(scopes[rule.Table], scope) {
			scopes[rule.Table] = append(scopes[rule.Table], scope)
		}
	}

	scopes[unix.RT_TABLE_LOCAL] = []netip.Prefix{all}
	scopes[unix.RT_TABLE_MAIN] = []netip.Prefix{all}
	delete(scopes, hostTable)

	return scopes, nil
}

// LookupRoute implements Kernel.
func (k *Kernel) LookupRoute(_ context.Context, q kernel.RouteQuery) (kernel.UsedRoute, error) {
	options := netlink.RouteGetOptions{Iif: q.In, SrcAddr: q.Src.AsSlice()}

	// The first lookup chooses among the next hops, and the second returns the entry of the routing table.
	var found []netlink.Route
	for _, options.FIBMatch = range []bool{false, true} {
		routes, err := k.handle.RouteGetWithOptions(q.Dst.AsSlice(), &options)
		if err != nil {
			return kernel.UsedRoute{}, fmt.Errorf("find route to %s: %w", q.Dst, err)
		}
		if len(routes) == 0 || routes[0].Type != unix.RTN_UNICAST {
			return kernel.UsedRoute{}, fmt.Errorf("find route to %s: not the address of another host", q.Dst)
		}

		found = append(found, routes[0])
	}

	chosen, entry := found[0], found[1]

	names, err := k.namesOf(routeIndex(chosen))
	if err != nil {
		return kernel.UsedRoute{}, fmt.Errorf("find route to %s: %w", q.Dst, err)
	}

	hop := kernel.NextHop{Via: viaOf(chosen), Dev: names[routeIndex(chosen)]}

	return kernel.UsedRoute{OtherRoute: otherRouteOf(entry, hop), IsOurs: entry.Protocol == kernel.Protocol}, nil
}
