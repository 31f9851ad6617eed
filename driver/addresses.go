package driver

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// followLeases stores the leases that cover the endpoints' addresses where their numbers
// changed, as when the registry was rebuilt.
func (d *Driver) followLeases(in *intent.Intent) {
	for _, e := range in.Endpoints {
		now := d.leased(in.Networks[e.Network], e)
		if (now.Lease4 == e.Lease4 || now.Lease4 == 0) && (now.Lease6 == e.Lease6 || now.Lease6 == 0) {
			continue
		}
		changed, err := d.store.EditEndpoint(e, func(e *intent.Endpoint) {
			e.Lease4, e.Lease6 = cmp.Or(now.Lease4, e.Lease4), cmp.Or(now.Lease6, e.Lease6)
		})
		if err != nil {
			d.log.WithError(err).Error("failed to store the lease of a container's address")
		} else if changed {
			d.loop.Wake()
		}
	}
}

// giveHostAddrs gives the host itself addresses in a network, where it needs them. The network
// is in the kernel already, so that the LAN can be asked whether an address is free.
func (d *Driver) giveHostAddrs(ctx context.Context, n intent.Network) (intent.Network, error) {
	if !n.Options.HostAccess && !intent.HostGateway(n.Def) || len(n.HostAddrs) > 0 {
		return n, nil
	}
	if err := d.inventory.refreshLinks(ctx, d.intervals.Sandbox); err != nil { // its VLAN may be a moment old
		return n, err
	}
	var err error
	if n.HostAddrs, err = d.hostAddrs(ctx, n); err != nil {
		return n, err
	}
	err = d.store.Edit(func(in *intent.Intent) error {
		now, ok := in.Networks[n.ID]
		if !ok {
			return fmt.Errorf("network %s was removed concurrently", intent.ShortID(n.ID))
		}
		now.HostAddrs = n.HostAddrs
		in.Networks[n.ID] = now
		return nil
	})
	if err != nil {
		d.releaseHost(ctx, n.Pools, n.HostAddrs)
		return n, err
	}
	return n, d.loop.Sync(ctx, n.Cluster)
}

// hostAddrs returns the host's own addresses in a network: those that it has
// already by another Docker network that is the same, or new ones.
func (d *Driver) hostAddrs(ctx context.Context, n intent.Network) ([]netip.Addr, error) {
	for _, other := range d.store.Intent().Networks {
		if slices.Equal(other.Pools, n.Pools) && len(other.HostAddrs) > 0 {
			return other.HostAddrs, nil
		}
	}
	var out []netip.Addr
	has := map[bool]bool{} // by family
	for _, pool := range n.Pools {
		if has[pool.Prefix.Addr().Is4()] {
			continue
		}
		a, err := d.cfg.Hosts.HostAddress(ctx, pool)
		if err != nil {
			d.releaseHost(ctx, n.Pools, out)
			return nil, fmt.Errorf("allocate a host address from %s: %w", pool, err)
		}
		has[pool.Prefix.Addr().Is4()] = true
		out = append(out, a.Unmap())
	}
	return out, nil
}

// releaseHost gives back addresses of the host that no network has any more. One that cannot
// be given back now is found unused later, see Live.
func (d *Driver) releaseHost(ctx context.Context, pools []cluster.PoolKey, addrs []netip.Addr) {
	for _, a := range addrs {
		pool, ok := intent.Network{Pools: pools}.PoolOf(a)
		if !ok || d.store.Intent().HasHostAddr(pool, a) {
			continue
		}
		if err := d.cfg.Hosts.ReleaseHostAddress(ctx, pool, a); err != nil {
			d.log.WithError(err).WithField("address", a.String()).Warn("failed to release a host address; it will be reclaimed later")
		}
	}
}

// Live reports whether an endpoint of this host has the address, or the host
// itself, or an interface that was found in a sandbox.
func (d *Driver) Live(pool cluster.PoolKey, addr netip.Addr) bool {
	return d.inventory.hasAddress(pool, addr) || d.store.Intent().HasHostAddr(pool, addr) || d.HasEndpoint(pool, addr)
}

// HasEndpoint reports whether an endpoint that Docker made has an address.
func (d *Driver) HasEndpoint(pool cluster.PoolKey, addr netip.Addr) bool {
	in := d.store.Intent()
	for _, e := range in.Endpoints {
		if (e.IPv4.Addr() == addr || e.IPv6.Addr() == addr) && slices.Contains(in.Networks[e.Network].Pools, pool) {
			return true
		}
	}
	return false
}

// Networked reports whether a network of this host uses the pool.
func (d *Driver) Networked(pool cluster.PoolKey) bool { return d.store.Intent().UsesPool(pool) }

// WhoHolds names the host whose endpoint is known to have the address, for
// error texts; empty when none is known.
func (d *Driver) WhoHolds(pool cluster.PoolKey, addr netip.Addr) string {
	if d.Live(pool, addr) {
		return d.world().HostName(d.cfg.Host)
	}
	return d.remoteHolder(pool, addr)
}

// remoteHolder names the other host whose endpoint has the address.
func (d *Driver) remoteHolder(pool cluster.PoolKey, addr netip.Addr) string {
	networks := map[uint32]bool{}
	for id, n := range d.cfg.Ledger.Registry().Networks {
		if slices.Contains(n.Pools, pool) {
			networks[id] = true
		}
	}
	v := d.world()
	for _, s := range v.Streams {
		for _, r := range s.Records {
			if v.Admits(s.Owner) && networks[r.Network] && (r.IPv4 == addr || r.IPv6 == addr) {
				return v.HostName(s.Owner)
			}
		}
	}
	return ""
}

// Attached counts the containers that have an interface of this plugin. Endpoints may outlive theirs for a while, as on a
// host whose disk was set back.
func (d *Driver) Attached(ctx context.Context) (count int) {
	for _, e := range d.store.Intent().Endpoints {
		_, err := d.interfaceName(ctx, e)
		outlived := e.Inside != "" && errors.Is(err, kernel.ErrNoSandbox) && !errors.Is(err, kernel.ErrUnmounted)
		if e.Joined() && !outlived {
			count++
		}
	}
	return count
}
