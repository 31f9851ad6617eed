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

// SetNextHop says by which router, and which link, an address is reached. Without a
// word, what lies in a subnet of a link that is up is on-link there.
func (f *Fake) SetNextHop(to netip.Addr, h kernel.NextHop) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.hops[to] = h
	f.wake()
}

// SetUnanswered says that an address answers no echo, or does again.
func (f *Fake) SetUnanswered(to netip.Addr, deaf bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.unanswered[to] = deaf
}

// SetOtherRoutes says what OtherRoutes answers.
func (f *Fake) SetOtherRoutes(routes ...kernel.OtherRoute) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.otherRoutes = routes
}

// SetRejecting says what firewalld rejects; nil: there is none.
func (f *Fake) SetRejecting(rejects func(kernel.Packet) bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.rejects = rejects
}

// Rejected implements kernel.Kernel.
func (f *Fake) Rejected(ctx context.Context, crossings []kernel.Packet) ([]kernel.Packet, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	passes := func(c kernel.Packet) bool { return f.rejects == nil || !f.rejects(c) }
	return slices.DeleteFunc(slices.Clone(crossings), passes), f.fails(ctx, "rejected")
}

// NextHop implements kernel.Kernel.
func (f *Fake) NextHop(ctx context.Context, to netip.Addr) (kernel.NextHop, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.fails(ctx, "hop "+to.String()); err != nil {
		return kernel.NextHop{}, err
	}
	if h, ok := f.hops[to]; ok {
		return h, nil
	}
	if dev, _ := f.neighbour(to); dev != "" {
		return kernel.NextHop{Dev: dev}, nil
	}
	return kernel.NextHop{}, fmt.Errorf("find route to %s: network is unreachable", to)
}

// neighbour finds the link in whose subnet an address lies.
func (f *Fake) neighbour(to netip.Addr) (dev string, src netip.Addr) {
	for name, d := range f.devices {
		for _, p := range d.Addrs {
			if d.Up && p.Contains(to) && p.Addr() != to {
				return name, p.Addr()
			}
		}
	}
	return "", netip.Addr{}
}

// ForwardingAddrs6 implements kernel.Kernel: every link forwards.
func (f *Fake) ForwardingAddrs6(ctx context.Context, dev string) (near, far netip.Addr, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, p := range f.devices[dev].Addrs {
		switch {
		case p.Addr().Is4():
		case p.Addr().IsLinkLocalUnicast():
			near = p.Addr()
		default:
			far = p.Addr()
		}
	}
	return near, far, f.fails(ctx, "IPv6 at "+dev)
}

// Ping implements kernel.Kernel: whoever is reachable answers, if a route leads to him
// by no tunnel and the source is this host's, or if he is in the subnet of the source.
func (f *Fake) Ping(ctx context.Context, echoes []kernel.Echo) ([]bool, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.fails(ctx, "echo"); err != nil {
		return nil, err
	}
	out := make([]bool, len(echoes))
	for i, p := range echoes {
		routed := f.leads(p.Dst)
		_, src := f.neighbour(p.Dst)
		out[i] = (routed && f.local(p.Src) || src == p.Src) && !f.unanswered[p.Dst]
	}
	return out, nil
}

// leads reports whether what this host sends to an address goes by a link of others.
func (f *Fake) leads(to netip.Addr) bool {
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
	return slices.Clone(f.otherRoutes), f.fails(ctx, "foreign routes")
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

// DefaultRouter implements kernel.Kernel: it is what SetNextHop said of the zero address.
func (f *Fake) DefaultRouter(ctx context.Context, link string, _ netip.Addr) (netip.Addr, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.hops[netip.Addr{}].Via, f.fails(ctx, "router of "+link)
}

// Solicit implements kernel.Kernel: all answer but those of SetUnanswered.
func (f *Fake) Solicit(ctx context.Context, who []kernel.Nearby) (map[kernel.Nearby]bool, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	out := map[kernel.Nearby]bool{}
	for _, n := range who {
		out[n] = !f.unanswered[n.IP]
	}
	return out, f.fails(ctx, "solicit")
}

// Counted implements kernel.Kernel.
func (f *Fake) Counted(ctx context.Context, flows []kernel.Flows) (map[kernel.Flows]string, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	found := map[kernel.Flows]string{}
	for _, flow := range flows {
		if chain := f.counted[flow.Src]; chain != "" {
			found[flow] = chain
		}
	}
	return found, f.fails(ctx, "counted")
}

// SetCounted says which chains have to see each packet, by its source.
func (f *Fake) SetCounted(chains map[netip.Prefix]string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.counted = chains
}

// SetFastLinks implements kernel.Kernel.
func (f *Fake) SetFastLinks(ctx context.Context, links []kernel.FastLink) ([]kernel.FastLink, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.fails(ctx, "fast"); err != nil {
		return nil, err
	}
	f.fast = links
	return links, nil
}

// FastPackets implements kernel.Kernel.
func (f *Fake) FastPackets() (out, in uint64) { return 0, 0 }

// FastLinks are those that were set last.
func (f *Fake) FastLinks() []kernel.FastLink {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.fast
}

// Sent implements kernel.Kernel.
func (f *Fake) Sent() map[netip.Addr]time.Time { return nil }

// WireGuardKey implements kernel.Kernel: one that no other device has had, once there is one.
func (f *Fake) WireGuardKey() (key cluster.WireGuardKey, inside bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if _, there := f.state[kernel.Link{Name: kernel.WireGuardLink}.Key()]; there {
		copy(key[:], fmt.Sprintf("%p %d", f, f.index(kernel.WireGuardLink)))
	}
	return key, false
}

// Examine implements kernel.Kernel: the host is well.
func (f *Fake) Examine(context.Context, string) (kernel.Health, error) { return kernel.Health{}, nil }

// RenewWireGuardKey implements kernel.Kernel.
func (f *Fake) RenewWireGuardKey(context.Context) error {
	f.renewals.Add(1)
	return nil
}

// Renewals counts the calls of RenewWireGuardKey.
func (f *Fake) Renewals() int { return int(f.renewals.Load()) }
