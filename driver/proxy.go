package driver

import (
	"cmp"
	"context"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/portmap"
)

// This file decides which ports are closed to IPv6 clients. See intent.Network.NeedsProxy.

// bridgeKeepsIPv6Clients reports whether a dual-stack bridge network would preserve the addresses of IPv6 clients. It assumes
// so if the engine does not answer.
func (d *Driver) bridgeKeepsIPv6Clients(ctx context.Context) bool {
	const firstWithIPv6NAT = 27

	ctx, cancel := context.WithTimeout(ctx, networksQueryTimeout)
	defer cancel()

	isOld, _ := d.cfg.Containers.IsBefore(ctx, firstWithIPv6NAT)

	return !isOld && !d.daemonSettings().NoIP6tables
}

// closedPorts returns the ports of a new endpoint that its network keeps IPv6 clients from. A port that Docker has yet to
// choose cannot be closed.
func closedPorts(n intent.Network, options map[string]any) (intent.PortRanges, error) {
	if !n.ClosesProxy {
		return "", nil
	}

	requests, err := portmap.ParseRequests(options)

	var ranges []kernel.PortRange
	for _, r := range requests {
		host := cmp.Or(r.Host, netip.IPv6Unspecified())
		if isFixed := r.First != 0 && r.First == r.Last; isFixed && host.Is6() && !host.IsLoopback() {
			ranges = append(ranges, kernel.PortRange{Proto: r.Proto, Addr: host, First: r.First, Last: r.Last})
		}
	}

	slices.SortFunc(ranges, func(a, b kernel.PortRange) int {
		return cmp.Or(cmp.Compare(a.Proto, b.Proto), a.Addr.Compare(b.Addr), cmp.Compare(a.First, b.First))
	})

	return intent.JoinPortRanges(ranges), err
}
