package linux

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// LinkTowards implements Kernel. For an address of this host itself it describes
// the link that holds it, not the loopback that the kernel would route by.
func (k *Kernel) LinkTowards(ctx context.Context, to netip.Addr) (kernel.UnderlayLink, error) {
	u, err := k.linkTowards(ctx, to.Unmap())
	if err != nil {
		what := "default route"
		if to.IsValid() {
			what = to.String()
		}
		return kernel.UnderlayLink{}, fmt.Errorf("find link towards %s: %w", what, err)
	}
	return u, nil
}

func (k *Kernel) linkTowards(ctx context.Context, to netip.Addr) (kernel.UnderlayLink, error) {
	if to.IsValid() {
		own, err := retry(ctx, func() ([]netlink.Addr, error) { return k.handle.AddrList(nil, netlink.FAMILY_ALL) })
		if err != nil {
			return kernel.UnderlayLink{}, err
		}
		for _, a := range own {
			if addrOf(a.IP) == to {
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
		return k.describeLink(ctx, routeIndex(routes[0]), addrOf(routes[0].Src), routes[0].MTU, to)
	}
	return k.defaultRoute(ctx, 0)
}

// DefaultRouteBy implements Kernel.
func (k *Kernel) DefaultRouteBy(ctx context.Context, link string) (u kernel.UnderlayLink, err error) {
	l, err := k.handle.LinkByName(link)
	if err == nil {
		u, err = k.defaultRoute(ctx, l.Attrs().Index)
	}
	if err != nil {
		return u, fmt.Errorf("find default route by %s: %w", link, err)
	}
	return u, nil
}

// defaultRoute describes the link of the best one, IPv4 before IPv6, among those by a link; 0: by any.
func (k *Kernel) defaultRoute(ctx context.Context, by int) (kernel.UnderlayLink, error) {
	for _, family := range []int{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		routes, err := k.routes(ctx, family, unix.RT_TABLE_MAIN)
		if err != nil && !isNoFamily(err) {
			return kernel.UnderlayLink{}, err
		}
		routes = slices.DeleteFunc(routes, func(r netlink.Route) bool {
			// One that a router gave by BGP stands on the underlay, and does not say where that is.
			return !isDefault(r) || r.Type != unix.RTN_UNICAST || r.Protocol == kernel.Protocol || by != 0 && routeIndex(r) != by
		})
		if len(routes) == 0 {
			continue
		}
		best := slices.MinFunc(routes, func(a, b netlink.Route) int { return a.Priority - b.Priority })
		any := netip.IPv4Unspecified()
		if family == netlink.FAMILY_V6 {
			any = netip.IPv6Unspecified()
		}
		u, err := k.describeLink(ctx, routeIndex(best), addrOf(best.Src), best.MTU, any)
		if errors.Is(err, errNoAddress) {
			err = nil // its host's address is on lo
		}
		return u, err
	}
	return kernel.UnderlayLink{}, errors.New("there is none: add one, or set ADVERTISE to an address, an interface or a prefix of this host")
}

var errNoAddress = errors.New("it has no global address of that family")

// describeLink describes a link. Without a source address of the route's
// own it takes the first global one of like's family. A route's MTU counts
// where it is smaller than the link's.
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
			u.Addr = addrOf(a.IP)
			return u, nil
		}
	}
	return u, fmt.Errorf("link %s: %w", u.Name, errNoAddress)
}
