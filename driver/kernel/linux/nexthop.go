package linux

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/ipconv"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/sandbox/echo"
)

// This file determines the routes to other hosts and tests whether those hosts are reachable.

// NextHop implements Kernel.
func (k *Kernel) NextHop(_ context.Context, to netip.Addr) (kernel.NextHop, error) {
	routes, err := k.handle.RouteGet(to.Unmap().AsSlice())
	switch {
	case err != nil:
		return kernel.NextHop{}, fmt.Errorf("find route to %s: %w", to, err)
	case len(routes) == 0 || routes[0].Type != unix.RTN_UNICAST:
		return kernel.NextHop{}, fmt.Errorf("find route to %s: not the address of another host", to)
	}
	r := routes[0]
	names, err := k.namesOf(routeIndex(r))
	if err != nil {
		return kernel.NextHop{}, fmt.Errorf("find route to %s: %w", to, err)
	}
	return kernel.NextHop{Via: viaOf(r), Dev: names[routeIndex(r)]}, nil
}

// ForwardingAddrs6 implements Kernel. If there are several candidates, it chooses the lowest stable address.
func (k *Kernel) ForwardingAddrs6(ctx context.Context, dev string) (linkLocal, global netip.Addr, err error) {
	forwarded := false
	if err := k.inHost(func() error { forwarded = forwards6(dev); return nil }); err != nil || !forwarded {
		return linkLocal, global, err
	}
	l, err := k.handle.LinkByName(dev)
	if err != nil {
		return linkLocal, global, fmt.Errorf("find the IPv6 addresses of %s: %w", dev, err)
	}
	addrs, err := retry(ctx, func() ([]netlink.Addr, error) { return k.handle.AddrList(l, netlink.FAMILY_V6) })
	if err != nil {
		return linkLocal, global, fmt.Errorf("find the IPv6 addresses of %s: %w", dev, err)
	}
	for _, a := range addrs {
		if a.Flags&(unix.IFA_F_TENTATIVE|unix.IFA_F_DADFAILED|unix.IFA_F_DEPRECATED|unix.IFA_F_TEMPORARY) != 0 {
			continue
		}
		best := &global
		if ipconv.Addr(a.IP).IsLinkLocalUnicast() {
			best = &linkLocal
		}
		if ip := ipconv.Addr(a.IP); !best.IsValid() || ip.Less(*best) {
			*best = ip
		}
	}
	return linkLocal, global, nil
}

// Ping implements Kernel. It uses one socket per address family to send all requests and receive the replies.
func (k *Kernel) Ping(ctx context.Context, echoes []kernel.Echo) ([]bool, error) {
	out := make([]bool, len(echoes))
	g, ctx := errgroup.WithContext(ctx)
	for _, is4 := range []bool{true, false} {
		var indexes []int
		for i, p := range echoes {
			if p.Dst.Is4() == is4 {
				indexes = append(indexes, i)
			}
		}
		if len(indexes) > 0 {
			g.Go(func() error { return k.ping(ctx, echoes, indexes, out) })
		}
	}
	if err := g.Wait(); err != nil {
		return nil, fmt.Errorf("ping other hosts: %w", err)
	}
	return out, nil
}

// minEchoWait is how long a host may take to reply if this process has used up the time before it sent the request.
const minEchoWait = 50 * time.Millisecond

// ping sends the echo requests at the given indexes of echoes, and records the replies in answered.
func (k *Kernel) ping(ctx context.Context, echoes []kernel.Echo, indexes []int, answered []bool) error {
	var requests []echo.Request
	for _, i := range indexes {
		requests = append(requests, echo.Request{Src: echoes[i].Src, Dst: echoes[i].Dst, Data: []byte("isthmus")})
	}

	session, err := echo.Open(int(k.ns), requests)
	if err != nil {
		return err
	}
	defer session.Close()

	// At the deadline, the exchange ends by itself. Closing the socket then would discard the replies that are still unread.
	defer context.AfterFunc(ctx, func() {
		if errors.Is(ctx.Err(), context.Canceled) {
			_ = session.Close()
		}
	})()

	wait := timeout
	if deadline, ok := ctx.Deadline(); ok {
		wait = max(time.Until(deadline), minEchoWait)
	}

	session.Exchange(0, len(requests), wait)

	for n, i := range indexes {
		answered[i] = session.Took[n] != 0
	}

	return nil
}

// The code below checks the first hop toward other hosts: the interface, the default router and the neighbors.

// LinkState implements Kernel. It uses an ioctl because, unlike netlink, the ioctl does not block while another
// interface is being changed.
func (k *Kernel) LinkState(name string) (kernel.LinkState, error) {
	req, err := unix.NewIfreq(name)
	if err == nil {
		err = unix.IoctlIfreq(k.packetSocket, unix.SIOCGIFFLAGS, req)
	}
	switch {
	case errors.Is(err, unix.ENODEV):
		return kernel.Gone, nil
	case err != nil:
		return kernel.Running, fmt.Errorf("read flags of interface %s: %w", name, err)
	case req.Uint16()&unix.IFF_UP == 0:
		return kernel.SetDown, nil
	case req.Uint16()&unix.IFF_RUNNING == 0:
		return kernel.NoCarrier, nil
	}
	return kernel.Running, nil
}

// DefaultRouter implements Kernel.
func (k *Kernel) DefaultRouter(ctx context.Context, link string, like netip.Addr) (netip.Addr, error) {
	l, err := k.handle.LinkByName(link)
	var routes []netlink.Route
	if err == nil {
		routes, err = k.routes(ctx, neighborFamily(like), unix.RT_TABLE_MAIN)
	}
	if err != nil {
		return netip.Addr{}, fmt.Errorf("find default router of interface %s: %w", link, err)
	}
	routes = slices.DeleteFunc(routes, func(r netlink.Route) bool { return !isDefault(r) || routeIndex(r) != l.Attrs().Index })
	if len(routes) == 0 {
		return netip.Addr{}, nil
	}
	return viaOf(slices.MinFunc(routes, func(a, b netlink.Route) int { return a.Priority - b.Priority })), nil
}

func neighborFamily(of netip.Addr) int {
	if of.Is4() {
		return netlink.FAMILY_V4
	}
	return netlink.FAMILY_V6
}

// solicitFirst is how long Solicit waits before it first reads the neighbor table. The delay doubles after each read.
const solicitFirst = 20 * time.Millisecond

// Solicit implements Kernel.
func (k *Kernel) Solicit(ctx context.Context, neighbors []kernel.NeighborAddr) (map[kernel.NeighborAddr]bool, error) {
	indexes := map[kernel.NeighborAddr]int{}
	for _, n := range neighbors {
		if l, err := k.handle.LinkByName(n.Dev); err == nil && l.Attrs().RawFlags&(unix.IFF_NOARP|unix.IFF_LOOPBACK) == 0 {
			indexes[n] = l.Attrs().Index
		}
	}
	entries, err := k.entriesOf(ctx, indexes)
	if err != nil {
		return nil, err
	}
	answers := map[kernel.NeighborAddr]bool{}
	for n, index := range indexes {
		// An entry stays REACHABLE for about 30 seconds after the neighbor has failed, so force the kernel to probe it.
		// The entry remains usable during the probe.
		probe := netlink.Neigh{LinkIndex: index, IP: net.IP(n.IP.AsSlice()), Family: neighborFamily(n.IP), Flags: netlink.NTF_USE}
		switch e := entries[n]; {
		case e.State&(netlink.NUD_PERMANENT|netlink.NUD_NOARP) != 0, e.Flags&netlink.NTF_EXT_LEARNED != 0:
			delete(indexes, n)
			continue
		case e.State&(netlink.NUD_REACHABLE|netlink.NUD_STALE|netlink.NUD_DELAY|netlink.NUD_PROBE) != 0:
			probe.State, probe.Flags = netlink.NUD_PROBE, e.Flags&netlink.NTF_ROUTER
		}
		if err := k.handle.NeighSet(&probe); err != nil {
			return nil, fmt.Errorf("probe neighbor %s: %w", n.IP, err)
		}
		answers[n] = false
	}
	for pause, more := solicitFirst, true; more && len(indexes) > 0; pause *= 2 {
		more = notify.Wait(ctx, nil, pause)
		if entries, err = k.entriesOf(context.WithoutCancel(ctx), indexes); err != nil {
			return nil, err
		}
		for n, e := range entries {
			if answers[n] = e.State&netlink.NUD_REACHABLE != 0; answers[n] {
				delete(indexes, n)
			}
		}
	}
	return answers, nil
}

// entriesOf returns the neighbor table entries of the given neighbors. indexes maps each neighbor to the index of its
// interface.
func (k *Kernel) entriesOf(ctx context.Context, indexes map[kernel.NeighborAddr]int) (map[kernel.NeighborAddr]netlink.Neigh, error) {
	out, tables := map[kernel.NeighborAddr]netlink.Neigh{}, map[int][]netlink.Neigh{}
	for n, index := range indexes {
		family := neighborFamily(n.IP)
		if _, read := tables[family]; !read {
			table, err := retry(ctx, func() ([]netlink.Neigh, error) { return k.handle.NeighList(0, family) })
			if err != nil {
				return nil, fmt.Errorf("list neighbors: %w", err)
			}
			tables[family] = table
		}
		if i := slices.IndexFunc(tables[family], func(e netlink.Neigh) bool { return e.LinkIndex == index && ipconv.Addr(e.IP) == n.IP }); i >= 0 {
			out[n] = tables[family][i]
		}
	}
	return out, nil
}
