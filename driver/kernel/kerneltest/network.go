package kerneltest

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// SetNextHop sets the gateway and interface through which an address is reached. By default, an address in the subnet
// of an interface that is up is directly connected.
func (f *Fake) SetNextHop(to netip.Addr, h kernel.NextHop) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.hops[to] = h
	f.wake()
}

// SetUnanswered sets whether an address ignores pings and neighbor solicitations.
func (f *Fake) SetUnanswered(to netip.Addr, unanswered bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.unanswered[to] = unanswered
}

// SetOtherRoutes sets the result of OtherRoutes.
func (f *Fake) SetOtherRoutes(routes ...kernel.OtherRoute) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.otherRoutes = routes
	f.routeChanges.Add(1)
}

// RouteChanges implements kernel.Kernel.
func (f *Fake) RouteChanges() uint64 { return f.routeChanges.Load() }

// SetUsedRoutes sets the results of LookupRoute, by destination.
func (f *Fake) SetUsedRoutes(routes map[netip.Addr]kernel.UsedRoute) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.usedRoutes = routes
}

// LookupRoute implements kernel.Kernel.
func (f *Fake) LookupRoute(_ context.Context, q kernel.RouteQuery) (kernel.UsedRoute, error) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if r, ok := f.usedRoutes[q.Dst]; ok {
		return r, nil
	}

	return kernel.UsedRoute{}, fmt.Errorf("find route to %s: network is unreachable", q.Dst)
}

// SetRejecting sets the function that decides which packets firewalld rejects. nil simulates a host without firewalld.
func (f *Fake) SetRejecting(rejects func(kernel.Packet) bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.rejects = rejects
}

// DroppedPackets implements kernel.Kernel.
func (f *Fake) DroppedPackets(ctx context.Context, packets []kernel.Packet) ([]kernel.Packet, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	passes := func(c kernel.Packet) bool { return f.rejects == nil || !f.rejects(c) }
	return slices.DeleteFunc(slices.Clone(packets), passes), f.injectedError(ctx, "rejected")
}

// NextHop implements kernel.Kernel.
func (f *Fake) NextHop(ctx context.Context, to netip.Addr) (kernel.NextHop, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.injectedError(ctx, "hop "+to.String()); err != nil {
		return kernel.NextHop{}, err
	}
	if h, ok := f.hops[to]; ok {
		return h, nil
	}
	if dev, _ := f.connectedLink(to); dev != "" {
		return kernel.NextHop{Dev: dev}, nil
	}
	return kernel.NextHop{}, fmt.Errorf("find route to %s: network is unreachable", to)
}

// connectedLink returns the interface whose subnet contains an address, and the host's address in that subnet.
func (f *Fake) connectedLink(to netip.Addr) (dev string, src netip.Addr) {
	for name, d := range f.devices {
		for _, p := range d.Addrs {
			if d.Up && p.Contains(to) && p.Addr() != to {
				return name, p.Addr()
			}
		}
	}
	return "", netip.Addr{}
}

// ForwardingAddrs6 implements kernel.Kernel. It assumes that every interface forwards.
func (f *Fake) ForwardingAddrs6(ctx context.Context, dev string) (linkLocal, global netip.Addr, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, p := range f.devices[dev].Addrs {
		switch {
		case p.Addr().Is4():
		case p.Addr().IsLinkLocalUnicast():
			linkLocal = p.Addr()
		default:
			global = p.Addr()
		}
	}
	return linkLocal, global, f.injectedError(ctx, "IPv6 at "+dev)
}

// Ping implements kernel.Kernel. A destination replies if the source is a local address and the route to the
// destination uses no tunnel, or if the destination is in the subnet of the source. Addresses passed to SetUnanswered
// never reply.
func (f *Fake) Ping(ctx context.Context, echoes []kernel.Echo) ([]bool, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.injectedError(ctx, "echo"); err != nil {
		return nil, err
	}
	out := make([]bool, len(echoes))
	for i, p := range echoes {
		routed := f.routedDirectly(p.Dst)
		_, src := f.connectedLink(p.Dst)
		isOnSubnet := src == p.Src
		isReachable := isOnSubnet || (routed && f.local(p.Src))
		out[i] = isReachable && !f.unanswered[p.Dst]
	}
	return out, nil
}

// ProbePorts implements kernel.Kernel. No port answers.
func (f *Fake) ProbePorts(_ context.Context, probes []kernel.PortProbe) ([]kernel.PortState, error) {
	return make([]kernel.PortState, len(probes)), nil
}

// routedDirectly reports whether this host's route to an address uses a third-party interface rather than one of ours.
func (f *Fake) routedDirectly(to netip.Addr) bool {
	var best kernel.Route
	for _, o := range f.state {
		r, ok := o.(kernel.Route)
		if ok && r.Dst.Contains(to) && (best.Dst.Bits() < r.Dst.Bits() || r.HostOnly) && !best.HostOnly {
			best = r
		}
	}
	return best.Dev != "" && !strings.HasPrefix(best.Dev, kernel.Prefix)
}

// OtherRoutes implements kernel.Kernel.
func (f *Fake) OtherRoutes(ctx context.Context) ([]kernel.OtherRoute, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.otherRoutes), f.injectedError(ctx, "foreign routes")
}

// LinkState implements kernel.Kernel.
func (f *Fake) LinkState(name string) (kernel.LinkState, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	switch d, ok := f.devices[name]; {
	case !ok:
		return kernel.Gone, nil
	case !d.Up:
		return kernel.SetDown, nil
	case !d.Carrier:
		return kernel.NoCarrier, nil
	}
	return kernel.Running, nil
}

// DefaultRouter implements kernel.Kernel. It returns the gateway that SetNextHop set for the zero address.
func (f *Fake) DefaultRouter(ctx context.Context, link string, _ netip.Addr) (netip.Addr, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.hops[netip.Addr{}].Via, f.injectedError(ctx, "router of "+link)
}

// Solicit implements kernel.Kernel. All neighbors reply, except those passed to SetUnanswered.
func (f *Fake) Solicit(ctx context.Context, neighbors []kernel.NeighborAddr) (map[kernel.NeighborAddr]bool, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	out := map[kernel.NeighborAddr]bool{}
	for _, n := range neighbors {
		out[n] = !f.unanswered[n.IP]
	}
	return out, f.injectedError(ctx, "solicit")
}

// PerPacketRules implements kernel.Kernel.
func (f *Fake) PerPacketRules(ctx context.Context, flows []kernel.Flows) (map[kernel.Flows]string, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	found := map[kernel.Flows]string{}
	for _, flow := range flows {
		if chain := f.perPacketRules[flow.Src]; chain != "" {
			found[flow] = chain
		}
	}
	return found, f.injectedError(ctx, "counted")
}

// SetPerPacketRules sets the result of PerPacketRules. chains maps the source prefix of a flow to the chain that must
// see every packet.
func (f *Fake) SetPerPacketRules(chains map[netip.Prefix]string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.perPacketRules = chains
	f.wake()
}

// IPsecPolicies implements kernel.Kernel.
func (f *Fake) IPsecPolicies(context.Context) ([]kernel.IPsecPolicy, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.ipsecPolicies, nil
}

// SetIPsecPolicies sets the result of IPsecPolicies.
func (f *Fake) SetIPsecPolicies(policies ...kernel.IPsecPolicy) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.ipsecPolicies = policies
}

// SetFastLinks implements kernel.Kernel.
func (f *Fake) SetFastLinks(ctx context.Context, links []kernel.FastLink) ([]kernel.FastLink, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.injectedError(ctx, "fast"); err != nil {
		return nil, err
	}
	f.fast = links
	return links, nil
}

// FastPackets implements kernel.Kernel.
func (f *Fake) FastPackets() (out, in uint64) { return 0, 0 }

// FastLinks returns the interfaces passed to the last successful call of SetFastLinks.
func (f *Fake) FastLinks() []kernel.FastLink {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.fast
}

// LastSent implements kernel.Kernel.
func (f *Fake) LastSent() map[netip.Addr]time.Time { return nil }

// WireGuardKey implements kernel.Kernel. Each WireGuard device that is created gets a unique key.
func (f *Fake) WireGuardKey() (key cluster.WireGuardKey, userspace bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if _, there := f.state[kernel.Link{Name: kernel.WireGuardLink}.Key()]; there {
		copy(key[:], fmt.Sprintf("%p %d", f, f.index(kernel.WireGuardLink)))
	}
	return key, false
}

// CheckHealth implements kernel.Kernel. It reports a healthy host.
func (f *Fake) CheckHealth(context.Context, string) (kernel.Health, error) {
	return f.Health, nil
}

// RenewWireGuardKey implements kernel.Kernel.
func (f *Fake) RenewWireGuardKey(context.Context) error {
	f.renewals.Add(1)
	return nil
}

// Renewals returns the number of calls to RenewWireGuardKey.
func (f *Fake) Renewals() int { return int(f.renewals.Load()) }
