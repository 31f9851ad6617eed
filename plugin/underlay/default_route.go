package underlay

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// unadvertised finds the underlay where the user names none. The default route says which address it is at first, and when
// that is gone. In between it says nothing: a VPN or a phone takes it, and leads to no other host. See also Detour.
func unadvertised(ctx context.Context, k kernel.Kernel, was kernel.UnderlayLink) (kernel.UnderlayLink, error) {
	u, err := wayOut(ctx, k, was)
	if was.Addr.IsValid() && !was.Addr.IsLoopback() && (err != nil || u.Addr != was.Addr) {
		links, failed := k.Links(ctx)
		if failed != nil {
			return kernel.UnderlayLink{}, fmt.Errorf("find the underlay: %w", failed)
		}
		switch l, held := holder(links, was.Addr); {
		case !held:
		case l.Loopback, err == nil && l.Name == u.Name:
			u.Addr = was.Addr
		default:
			u, err = kernel.UnderlayLink{Name: l.Name, MTU: l.MTU, Addr: was.Addr}, nil
			if l.MAC != (cluster.MAC{}) {
				u.MAC = l.MAC.String()
			}
		}
	}
	if err == nil && !u.Addr.IsValid() { // its link has a route left, and no address
		u, err = k.LinkTowards(ctx, netip.Addr{})
	}
	switch {
	case err != nil:
		return kernel.UnderlayLink{}, fmt.Errorf("find the underlay by the default route: %w; set ADVERTISE where there is none", err)
	case !u.Addr.IsValid():
		return kernel.UnderlayLink{}, errors.New("find the underlay by the default route: there is none yet; set ADVERTISE where there never is")
	case was.Addr.Is4() && u.Addr.Is6(): // the other hosts are not reached from there
		return kernel.UnderlayLink{}, fmt.Errorf("find the underlay by the default route: the one of %s is gone; if this host is to change over to %s, set ADVERTISE", was.Addr, u.Addr)
	}
	return u, nil
}

// wayOut is the link of a default route: the one in use as long as it has one, else that of the best.
func wayOut(ctx context.Context, k kernel.Kernel, was kernel.UnderlayLink) (kernel.UnderlayLink, error) {
	best, err := k.LinkTowards(ctx, netip.Addr{})
	if err != nil || was.Name == "" || best.Name == was.Name {
		return best, err
	}
	if u, err := k.DefaultRouteBy(ctx, was.Name); err == nil && !(was.Addr.Is4() && u.Addr.Is6()) {
		return u, nil
	}
	return best, nil
}

// holder finds the link that is up and has an address.
func holder(links []kernel.Device, a netip.Addr) (kernel.Device, bool) {
	for _, l := range links {
		if l.Up && slices.ContainsFunc(l.Addrs, func(p netip.Prefix) bool { return p.Addr() == a }) {
			return l, true
		}
	}
	return kernel.Device{}, false
}
