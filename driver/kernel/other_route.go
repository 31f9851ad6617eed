package kernel

import (
	"fmt"
	"net/netip"
)

// OtherRoute is a third-party route of the host, with one of its next hops.
type OtherRoute struct {
	Dst      netip.Prefix
	Via      netip.Addr
	Dev      string
	Table    uint32 // 0 for the main table
	Protocol string // as shown by ip: kernel, boot, static, bird, or a number

	// Diverts is the part of a host-routed subnet for which routing rules prefer this route to the main table. It is set by
	// the monitor of paths, not by Kernel.
	Diverts netip.Prefix
}

// IsDefault reports whether r is a default route, or a part of a split default route such as VPN clients install.
func (r OtherRoute) IsDefault() bool { return r.Dst.Bits() < 4 }

func (r OtherRoute) String() string {
	return r.Dst.String() +
		textIf(r.Via.IsValid(), " via "+r.Via.String()) +
		textIf(r.Dev != "", " dev "+r.Dev) +
		textIf(r.Table != 0, fmt.Sprint(" table ", r.Table)) +
		" proto " + r.Protocol
}

// RouteQuery describes a packet for a route lookup.
type RouteQuery struct {
	Src netip.Addr // optional for a packet of the host itself
	Dst netip.Addr
	In  string // the interface on which a forwarded packet arrives
}

// UsedRoute is the route that the kernel chooses for a packet.
type UsedRoute struct {
	OtherRoute
	IsOurs bool
}

// Intersection returns the addresses that two prefixes have in common, and reports whether there are any.
func Intersection(a, b netip.Prefix) (netip.Prefix, bool) {
	if a.Bits() < b.Bits() {
		a, b = b, a
	}

	return a, a.Overlaps(b)
}
