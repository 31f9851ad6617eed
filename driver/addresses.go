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

// syncLeases updates the stored lease IDs of endpoints whose leases have been renumbered, for example after the cluster
// state was rebuilt.
func (d *Driver) syncLeases(in *intent.Intent) {
	for _, e := range in.Endpoints {
		now := d.withLeases(in.Networks[e.Network], e)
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

// assignHostAddrs allocates addresses to the host itself if the network requires them. The network must already exist
// in the kernel, so that IPAM can probe the LAN for address conflicts.
func (d *Driver) assignHostAddrs(ctx context.Context, n intent.Network) (intent.Network, error) {
	needsAddrs := n.Options.HostAccess || intent.HostGateway(n.Def)
	if !needsAddrs || len(n.HostAddrs) > 0 {
		return n, nil
	}
	if err := d.inventory.refreshLinks(ctx, d.intervals.SandboxScan); err != nil { // the VLAN interface may have just been created
		return n, err
	}
	var err error
	if n.HostAddrs, err = d.hostAddrs(ctx, n); err != nil {
		return n, err
	}
	err = d.store.Edit(func(in *intent.Intent) error {
		now, ok := in.Networks[n.ID]
		if !ok {
			return fmt.Errorf("network %s was removed concurrently", cluster.ShortID(n.ID))
		}
		now.HostAddrs = n.HostAddrs
		in.Networks[n.ID] = now
		return nil
	})
	if err != nil {
		d.releaseHostAddrs(ctx, n.Pools, n.HostAddrs)
		return n, err
	}
	return n, d.loop.Sync(ctx, n.Cluster)
}

// hostAddrs returns addresses for the host itself in a network. It reuses the addresses from another Docker network
// with the same pools if there is one, and allocates new addresses otherwise.
func (d *Driver) hostAddrs(ctx context.Context, n intent.Network) ([]netip.Addr, error) {
	for _, other := range d.store.Intent().Networks {
		if slices.Equal(other.Pools, n.Pools) && len(other.HostAddrs) > 0 {
			return other.HostAddrs, nil
		}
	}
	var out []netip.Addr
	has := map[bool]bool{} // keyed by whether the family is IPv4
	for _, pool := range n.Pools {
		if has[pool.Prefix.Addr().Is4()] {
			continue
		}
		a, err := d.cfg.Hosts.HostAddress(ctx, pool)
		if err != nil {
			d.releaseHostAddrs(ctx, n.Pools, out)
			return nil, fmt.Errorf("allocate a host address from %s: %w", pool, err)
		}
		has[pool.Prefix.Addr().Is4()] = true
		out = append(out, a.Unmap())
	}
	return out, nil
}

// IsHostAddr reports whether the host itself has an address in one of the networks.
func (d *Driver) IsHostAddr(a netip.Addr) bool {
	return d.store.Intent().Any(func(n intent.Network) bool { return slices.Contains(n.HostAddrs, a) })
}

// VacateHostAddr replaces an address that the host has because it routes for a network. An address in a LAN stays, because other
// machines may depend on it.
func (d *Driver) VacateHostAddr(ctx context.Context, pool cluster.PoolKey, a netip.Addr) error {
	isRouted := func(n intent.Network) bool { return intent.HostGateway(n.Def) && slices.Contains(n.Pools, pool) }
	if !d.store.Intent().Any(isRouted) {
		return nil
	}

	return d.ReplaceHostAddr(ctx, pool, a)
}

// ReplaceHostAddr gives the host a new address in a pool, and then releases the old address.
func (d *Driver) ReplaceHostAddr(ctx context.Context, pool cluster.PoolKey, old netip.Addr) error {
	if !d.store.Intent().HasHostAddr(pool, old) {
		return nil
	}

	next, err := d.cfg.Hosts.HostAddress(ctx, pool)
	if err != nil {
		return fmt.Errorf("allocate a host address from %s: %w", pool, err)
	}
	defer d.releaseHostAddrs(ctx, []cluster.PoolKey{pool}, []netip.Addr{old, next}) // keeps the address that is in use

	var network uint32
	err = d.store.Edit(func(in *intent.Intent) error {
		for id, n := range in.Networks {
			i := slices.Index(n.HostAddrs, old)
			if i < 0 || !slices.Contains(n.Pools, pool) {
				continue
			}

			n.HostAddrs = slices.Clone(n.HostAddrs)
			n.HostAddrs[i] = next
			in.Networks[id] = n
			network = n.Cluster
		}

		return nil
	})
	if err != nil {
		return err
	}

	d.log.WithFields(map[string]any{"old": old.String(), "new": next.String()}).Info("replaced a host address")

	return d.loop.Sync(ctx, network)
}

// releaseHostAddrs releases the given host addresses unless a network still uses them. An address that cannot be
// released now is reclaimed later; see AddressInUse.
func (d *Driver) releaseHostAddrs(ctx context.Context, pools []cluster.PoolKey, addrs []netip.Addr) {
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

// AddressInUse reports whether the address is used by a local endpoint, by the host itself, or by an interface that was
// discovered in a sandbox.
func (d *Driver) AddressInUse(pool cluster.PoolKey, addr netip.Addr) bool {
	return d.inventory.hasAddress(pool, addr) || d.store.Intent().HasHostAddr(pool, addr) || d.HasEndpoint(pool, addr)
}

// HasEndpoint reports whether an endpoint that Docker created has the address.
func (d *Driver) HasEndpoint(pool cluster.PoolKey, addr netip.Addr) bool {
	in := d.store.Intent()
	for _, e := range in.Endpoints {
		hasAddr := e.IPv4.Addr() == addr || e.IPv6.Addr() == addr || e.UnusedIPv6 == addr
		if hasAddr && slices.Contains(in.Networks[e.Network].Pools, pool) {
			return true
		}
	}
	return false
}

// UsesPool reports whether a local network uses the pool.
func (d *Driver) UsesPool(pool cluster.PoolKey) bool { return d.store.Intent().UsesPool(pool) }

// AddressOwner returns the name of the host whose endpoint has the address, or "" if no such host is known. It is meant
// for error messages.
func (d *Driver) AddressOwner(pool cluster.PoolKey, addr netip.Addr) string {
	if d.AddressInUse(pool, addr) {
		return d.planInput().HostName(d.cfg.Host)
	}
	return d.remoteOwner(pool, addr)
}

// IsRemoteHostAddr reports whether another host uses an address for itself.
func (d *Driver) IsRemoteHostAddr(pool cluster.PoolKey, addr netip.Addr) bool {
	host, r := d.remoteRecord(pool, addr)

	return host != "" && r.Endpoint == cluster.EndpointID{}
}

// remoteOwner returns the name of the remote host whose endpoint has the address, or "" if there is none.
func (d *Driver) remoteOwner(pool cluster.PoolKey, addr netip.Addr) string {
	host, _ := d.remoteRecord(pool, addr)

	return host
}

// remoteRecord returns the record that has an address, and the name of the remote host that publishes it.
func (d *Driver) remoteRecord(pool cluster.PoolKey, addr netip.Addr) (string, cluster.Record) {
	networks := map[uint32]bool{}
	for id, n := range d.cfg.Ledger.State().Networks {
		if slices.Contains(n.Pools, pool) {
			networks[id] = true
		}
	}
	input := d.planInput()
	for _, s := range input.Streams {
		for _, r := range s.Records {
			if input.Admits(s.Owner) && networks[r.Network] && (r.IPv4 == addr || r.IPv6 == addr) {
				return input.HostName(s.Owner), r
			}
		}
	}
	return "", cluster.Record{}
}

// AttachedContainers counts the containers that have an isthmus interface. It ignores endpoints whose containers are
// gone, which can exist for a while, for example after the disk was rolled back.
func (d *Driver) AttachedContainers(ctx context.Context) (count int) {
	for _, e := range d.store.Intent().Endpoints {
		_, err := d.interfaceName(ctx, e)
		outlived := e.SandboxIfname != "" && errors.Is(err, kernel.ErrNoSandbox) && !errors.Is(err, kernel.ErrUnmounted)
		if e.Joined() && !outlived {
			count++
		}
	}
	return count
}
