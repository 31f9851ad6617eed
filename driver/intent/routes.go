package intent

import (
	"net/netip"
	"slices"
	"strings"

	"go4.org/netipx"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// Routes is a list of routes in text form, such as "10.1.0.0/16 via 192.0.2.1,10.2.0.0/16". It is a string so that
// Endpoint remains comparable.
type Routes string

// RoutesAvoiding returns the routes with the given subnets excluded from their destinations. A route that contains one
// of the subnets is split into smaller routes.
func RoutesAvoiding(routes []kernel.SandboxRoute, subnets []netip.Prefix) Routes {
	// A part of a split route can equal another route. The route that was more specific takes precedence.
	routes = slices.Clone(routes)
	slices.SortStableFunc(routes, func(a, b kernel.SandboxRoute) int { return b.Dst.Bits() - a.Dst.Bits() })

	var out []string
	seen := map[netip.Prefix]bool{}
	for _, r := range routes {
		for _, dst := range Subtract(r.Dst, subnets) {
			switch {
			case seen[dst]:
			case r.Via.IsValid():
				out = append(out, dst.String()+" via "+r.Via.String())
			default:
				out = append(out, dst.String())
			}
			seen[dst] = true
		}
	}
	return Routes(strings.Join(out, ","))
}

// Subtract returns the fewest prefixes that cover p except for the holes, in ascending order.
func Subtract(p netip.Prefix, holes []netip.Prefix) []netip.Prefix {
	if !slices.ContainsFunc(holes, p.Overlaps) {
		return []netip.Prefix{p}
	}

	var b netipx.IPSetBuilder
	b.AddPrefix(p)
	for _, hole := range holes {
		if hole.Overlaps(p) { // The builder would sort the other holes for nothing.
			b.RemovePrefix(hole)
		}
	}

	rest, _ := b.IPSet() // Prefixes that overlap are valid.

	return rest.Prefixes()
}

// List parses the routes.
func (r Routes) List() (out []kernel.SandboxRoute) {
	for text := range strings.SplitSeq(string(r), ",") {
		to, via, _ := strings.Cut(text, " via ")
		if dst, err := netip.ParsePrefix(to); err == nil {
			router, _ := netip.ParseAddr(via) // An on-link route has no gateway.
			out = append(out, kernel.SandboxRoute{Dst: dst, Via: router})
		}
	}
	return out
}

// LANRoutes returns the routes for an endpoint's interface in a LAN, other than the routes to its own subnets. It omits
// DHCP routes that the kernel would reject, because Docker would then fail to start the container.
func (n Network) LANRoutes(e Endpoint) []kernel.SandboxRoute {
	if n.Options.Internal {
		return nil
	}
	subnet := e.IPv4.Masked()
	static := slices.DeleteFunc(e.Routes.List(), func(r kernel.SandboxRoute) bool { return r.Dst == subnet })
	onLink := slices.DeleteFunc(slices.Clone(static), func(r kernel.SandboxRoute) bool { return r.Via.IsValid() })
	reachable := func(via netip.Addr) bool {
		if subnet.Contains(via) {
			return via != e.IPv4.Addr() && via != subnet.Addr() && subnet.Contains(via.Next())
		}
		return slices.ContainsFunc(onLink, func(r kernel.SandboxRoute) bool { return r.Dst.Contains(via) })
	}
	out := slices.Concat(onLink, slices.DeleteFunc(static, func(r kernel.SandboxRoute) bool { return !reachable(r.Via) }))
	for _, p := range e.Addrs() {
		via := n.GatewayOf(p.Addr())
		if !via.IsValid() && p.Addr().Is4() && reachable(e.Router) {
			via = e.Router
		}
		dst := netip.PrefixFrom(p.Addr(), 0).Masked()
		if n.L3() {
			out = append(out, kernel.SandboxRoute{Dst: dst})
		} else if via.IsValid() {
			out = append(out, kernel.SandboxRoute{Dst: dst, Via: via})
		}
	}
	return out
}

// TableRoutes returns the routes from DHCP that belong in the separate routing table of the container. See
// kernel.Interface.TableRoutes.
func (n Network) TableRoutes(e Endpoint) []kernel.SandboxRoute {
	e.Routes = e.AllRoutes

	return slices.DeleteFunc(n.LANRoutes(e), func(r kernel.SandboxRoute) bool { return r.StaysInMainTable(e.Addrs()) })
}
