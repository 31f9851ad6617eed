package lanaddr

import (
	"context"
	"errors"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/lan/dhcp"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/ipam"
)

// errUnidentified postpones a container start until the restarter retries it. At that point isthmus knows which
// container is starting.
var errUnidentified = problem.Temporary(errors.New("engine versions earlier than 29 do not report which container is starting, and a container with --mac-address must get its previous address; " +
	"isthmus will start the containers of this network one at a time as soon as Docker has finished starting; a network with --ipam-driver " + driver.DHCPAddressSpace + " avoids this delay"))

// identify finds out as much as possible about the container for which Docker requests an address.
func (d *DHCP) identify(ctx context.Context, pool cluster.PoolKey, e ipam.Endpoint, at driver.LAN) (c dhcp.Container, err error) {
	c.Name = e.Name
	switch {
	case e.MAC != "": // The network uses driver.DHCPAddressSpace.
		c.Origin = dhcp.ChosenOrRandom
		c.MAC, err = cluster.ParseMAC(e.MAC)
	case e.Name == "":
		c.Name = d.Restarter.ClaimName(d.usesPool(pool))

		if c.Name == "" && d.expectsUserMAC(pool) && d.Engine.Booting(ctx) {
			err = errUnidentified
		}
	case !at.Shared && d.Engine.HasSocket() && !d.Engine.Booting(ctx):
		mac, known, lookup := d.Engine.FirstMAC(ctx, e.Name, d.usesPool(pool))
		if lookup != nil {
			d.Log.WithError(lookup).WithField("container", e.Name).Warn("cannot ask Docker whether the container has a --mac-address")
		}

		if known {
			c.Origin = dhcp.Chosen
			c.MAC, _ = cluster.ParseMAC(mac) // zero if there is none
		}
	}

	return c, err
}

// expectsUserMAC reports whether a stopped container with --mac-address has a lease in the pool that only its name identifies.
func (d *DHCP) expectsUserMAC(pool cluster.PoolKey) bool {
	return slices.ContainsFunc(d.identities(pool).Leases, func(s dhcp.Status) bool {
		if s.Lease.UserMAC.IsZero() || s.Lease.Hostname == "" || s.Lease.Exact {
			return false
		}

		// Docker does not release the address of a stopped container if its own shutdown times out.
		return s.Idle || !d.Driver.AddressInUse(pool, s.Key.Addr)
	})
}

// usesPool returns a function that reports whether a Docker network uses a pool.
func (d *DHCP) usesPool(pool cluster.PoolKey) func(networkID string) bool {
	return func(id string) bool { return d.Driver.NetworkUsesPool(id, pool) }
}

// misassigned reports whether the lease belongs to a container with another --mac-address, or the MAC to another lease.
func (d *DHCP) misassigned(pool cluster.PoolKey, lease dhcp.Lease, mac cluster.MAC) bool {
	if !lease.UserMAC.IsZero() || mac.IsZero() {
		return lease.UserMAC != mac
	}
	return slices.ContainsFunc(d.identities(pool).Leases, func(s dhcp.Status) bool { return s.Lease.UserMAC == mac && s.Lease.Hostname != "" })
}

// SyncNames copies the names of running containers to their DHCP leases. Engines before 29 reveal a name only after the
// container has started, and a container can be renamed at any time.
func (d *DHCP) SyncNames(ctx context.Context, containers *engine.Mirror) error {
	for changed := containers.Subscribe(); ; {
		if leases := d.Keeper.Status(); len(leases) > 0 && containers.Err() == nil {
			d.updateNames(leases, containers.Endpoints())
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return nil
		}
	}
}

func (d *DHCP) updateNames(leases []dhcp.Status, endpoints map[string]engine.Endpoint) {
	names := map[cluster.EndpointID]string{}
	for id, e := range endpoints {
		names[cluster.EndpointIDOf(id)] = e.Name
	}

	byAddr := map[netip.Addr][]driver.JoinedEndpoint{}
	for _, j := range d.Driver.JoinedEndpoints() {
		byAddr[j.Addr] = append(byAddr[j.Addr], j)
	}

	for _, s := range leases {
		var pool cluster.PoolKey
		if s.Idle || pool.UnmarshalText([]byte(s.Key.Group)) != nil {
			continue
		}

		for _, j := range byAddr[s.Key.Addr] {
			name := names[j.Endpoint]
			if name == "" || !d.Driver.NetworkUsesPool(j.Docker, pool) {
				continue
			}

			var err error
			if name != s.Lease.Hostname {
				err = d.Keeper.SetName(s.Key, name)
			}
			if s.Lease.HidesUserMAC(j.MAC) {
				err = errors.Join(err, d.Keeper.SetMAC(s.Key, j.MAC, true))
			}
			if err != nil {
				d.Log.WithError(err).WithField("container", name).Warn("cannot update the DHCP lease of the container")
			}
		}
	}
}
