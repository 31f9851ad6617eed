package plan

import (
	"maps"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
)

// keepTunnelsOnLink prevents a host with several uplinks from sending container traffic over the default route of another
// link, which may be public, while its underlay interface is down. The guard for the interface's own subnet is permanent, so
// it needs neither time to react nor a running plugin.
func (plan *Plan) keepTunnelsOnLink(input Input) {
	mayTunnel := slices.ContainsFunc(plan.Segments, func(s *Segment) bool { return s.Kind() != intent.LAN })
	if !mayTunnel || input.UnderlayLink == "" || input.BehindNAT {
		return
	}

	link, subnet := input.underlaySubnet()
	isOther := func(l kernel.Device) bool { return l.Name != link.Name }
	uplinks, _ := Uplinks(input.Links, input.VTEP)

	// An address on a loopback or dummy interface is meant to be used on any uplink.
	if link.Loopback || link.Kind == kernel.Dummy || !slices.ContainsFunc(uplinks, isOther) {
		return
	}

	plan.State.Put(kernel.Guard{
		Rule:   kernel.OnlyOnLink,
		Out:    link.Name,
		Subnet: subnet.Masked(),
		Tunnel: netip.AddrPortFrom(input.VTEP, input.Port),
		Port:   WireGuardPort(input.Port),
	})

	plan.allowSpecificRoutes(input, link.Name, subnet)
}

// allowSpecificRoutes lets tunnel packets follow the routes to other hosts that the administrator or a routing daemon has
// set up on other interfaces. A firewall rule cannot tell which route a packet has matched, so each route needs an exemption.
func (plan *Plan) allowSpecificRoutes(input Input, underlay string, subnet netip.Prefix) {
	leadsToHosts := subnet.Overlaps

	// While the guard covers all addresses, only the routes to known hosts count, because a routing table can be large.
	if subnet.Bits() == 0 {
		admitted, _ := input.vteps()
		vteps := slices.Collect(maps.Keys(admitted))
		leadsToHosts = func(dst netip.Prefix) bool { return slices.ContainsFunc(vteps, dst.Contains) }
	}

	for _, r := range input.OtherRoutes {
		if r.Dev != "" && r.Dev != underlay && !r.IsDefault() && leadsToHosts(r.Dst) {
			plan.State.Put(kernel.Guard{Rule: kernel.AllowOffLink, Subnet: r.Dst, Out: r.Dev})
		}
	}
}

// underlaySubnet returns the interface that has the underlay address, and the subnet of that address. If no such interface
// is up, it returns the last underlay interface and a subnet of length 0.
func (input Input) underlaySubnet() (kernel.Device, netip.Prefix) {
	for _, l := range input.Links {
		for _, p := range l.Addrs {
			isOnLoopback := l.Loopback && p.Contains(input.VTEP)
			if l.Up && (p.Addr() == input.VTEP || isOnLoopback) {
				return l, p
			}
		}
	}

	return kernel.Device{Name: input.UnderlayLink}, netip.PrefixFrom(input.VTEP, 0)
}
