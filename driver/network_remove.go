package driver

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// DeleteNetwork removes the network. Its interfaces are removed when the last Docker network with the same pools is
// deleted. Deleting an unknown network succeeds.
func (d *Driver) DeleteNetwork(ctx context.Context, r *network.DeleteNetworkRequest) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	n, ok := d.store.Intent().Networks[r.NetworkID]
	if !ok {
		return nil
	}

	if n.Options.Everywhere {
		if err := d.cfg.Everywhere.NetworkRemoved(ctx, n.ID); err != nil {
			return fmt.Errorf("delete network: %w", err)
		}
	}

	if err := d.dropNetwork(n); err != nil {
		return fmt.Errorf("delete network: %w", err)
	}
	if err := d.loop.Sync(ctx, n.Cluster); err != nil {
		return fmt.Errorf("delete network: %w", err)
	}

	d.releaseHostAddrs(ctx, n.Pools, n.HostAddrs)

	// The plugin may be stopped before the next update of the fast path, which would leave programs on the uplinks.
	if len(d.store.Intent().Networks) == 0 {
		d.fast.apply(ctx)
	}

	return nil
}

// dropNetwork removes a network and its endpoints from the store. The registrar updates the cluster state once no local
// network uses the pools.
func (d *Driver) dropNetwork(n intent.Network) error {
	defer d.registrar.wake()
	defer d.copiesCreated.Delete(n.ID)

	return d.store.Edit(func(in *intent.Intent) error {
		stored, exists := in.Networks[n.ID]
		if exists && !stored.RefusesExposure && !intent.Encrypted(stored.Def) {
			in.FormerlyExposed[n.Pools[0]] = n.Pools[0]
		}
		if exists {
			d.noteMixed(in, stored)
		}

		delete(in.Networks, n.ID)

		for id, e := range in.Endpoints {
			if e.Network == n.ID {
				delete(in.Endpoints, id)
			}
		}

		for _, pool := range n.Pools {
			if n.Options.Foreign && !in.UsesPool(pool) {
				in.Detaching[pool] = pool
			}
		}

		return nil
	})
}

// ErrNoNetwork is returned by Forget for a network that does not exist on this host.
var ErrNoNetwork = errors.New("no such network on this host; specify a Docker network ID, a VNI or a subnet as listed by isthmus networks")

// Forget removes networks that Docker no longer knows, together with their endpoints. selector is a Docker network ID
// or a prefix of one, a VNI, or a pool. Forget returns the pools that no local network uses anymore.
func (d *Driver) Forget(ctx context.Context, selector string) ([]cluster.PoolKey, error) {
	in := d.store.Intent()
	var found []intent.Network
	clusters := map[uint32]bool{}

	for _, id := range slices.Sorted(maps.Keys(in.Networks)) {
		n := in.Networks[id]
		hasSubnet := slices.ContainsFunc(n.Pools, func(p cluster.PoolKey) bool { return p.String() == selector || p.Prefix.String() == selector })
		hasVNI := n.Def.VNI != 0 && fmt.Sprint(n.Def.VNI) == selector
		hasID := len(selector) >= 4 && strings.HasPrefix(id, selector)

		if hasSubnet || hasVNI || hasID {
			found = append(found, n)
			clusters[n.Cluster] = true
		}
	}

	switch {
	case len(found) == 0:
		return nil, fmt.Errorf("forget network %s: %w", selector, ErrNoNetwork)
	case len(clusters) > 1:
		var matches []string
		for _, n := range found {
			matches = append(matches, fmt.Sprintf("%s (%s)", cluster.ShortID(n.ID), intent.PoolText(n.Pools)))
		}

		return nil, fmt.Errorf("forget network %s: %d networks match; specify one by its ID: %s", selector, len(clusters), strings.Join(matches, ", "))
	}

	for _, e := range in.Endpoints {
		if e.Joined() && slices.ContainsFunc(found, func(n intent.Network) bool { return n.ID == e.Network }) {
			return nil, fmt.Errorf("forget network %s: a container is still connected (endpoint %s); stop it first", selector, cluster.ShortID(e.ID))
		}
	}

	var pools []cluster.PoolKey
	for _, n := range found {
		if err := d.dropNetwork(n); err != nil {
			return nil, fmt.Errorf("forget network %s: %w", selector, err)
		}
		pools = append(pools, n.Pools...)
	}

	pools = slices.DeleteFunc(cluster.PoolSet(pools), d.UsesPool)
	err := d.loop.Sync(ctx, found[0].Cluster)

	for _, n := range found {
		d.releaseHostAddrs(ctx, n.Pools, n.HostAddrs)
	}

	return pools, err
}

// Reset deletes all intent and removes all of isthmus's kernel objects, including interfaces that Docker has returned
// or never moved into a container. Running containers lose their connections to these networks.
func (d *Driver) Reset(ctx context.Context) error {
	networks := d.store.Intent().Networks
	for _, n := range networks {
		if err := d.dropNetwork(n); err != nil {
			return fmt.Errorf("reset: %w", err)
		}
	}

	err := d.store.Edit(func(in *intent.Intent) error {
		clear(in.Endpoints)
		clear(in.FormerlyExposed)
		clear(in.Mixed)

		return nil
	})
	if err != nil {
		return fmt.Errorf("reset: %w", err)
	}

	d.inventory.reset()

	if err := d.loop.Sync(ctx, 0); err != nil {
		return fmt.Errorf("reset: %w", err)
	}

	d.fast.stop(ctx)

	for _, n := range networks {
		d.releaseHostAddrs(ctx, n.Pools, n.HostAddrs)
	}

	return nil
}
