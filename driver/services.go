package driver

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/labels"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// Services implements the option vip.NAME.
type Services interface {
	// FindOwners returns the devices that answer for the addresses on the LAN of an interface.
	FindOwners(ctx context.Context, link string, addrs []netip.Addr) (map[netip.Addr]cluster.MAC, error)
	// ReserveServices excludes addresses from allocation on all hosts.
	ReserveServices(ctx context.Context, addrs map[netip.Addr]cluster.PoolKey) error
	// PrepareClient makes the service addresses work in a sandbox, as soon as the sandbox exists.
	PrepareClient(ctx context.Context, sandbox string)
	// AwaitResolver waits until isthmus answers the DNS queries of a sandbox for a cluster network, and listens for its
	// requests for labels.
	AwaitResolver(ctx context.Context, sandbox string, network uint32)
}

// checkServices rejects service addresses that cannot work in a network.
func (d *Driver) checkServices(n intent.Network) error {
	switch {
	case n.Options.Services == "":
		return nil
	case d.cfg.Services == nil:
		return errors.New("option vip.NAME finds its backends by name, but this host has the setting NAMES=off; set NAMES=on")
	case bypassesPolicy(n.Def):
		return errors.New("option vip.NAME does not work with ipvlan_mode=l3s, in which replies bypass the container's address translation; use ipvlan_mode=l3 or l2")
	}

	for _, a := range n.Options.Services.Addrs() {
		if _, ok := n.PoolOf(a); !ok {
			return fmt.Errorf("service address %s is outside the network's subnets (%s); choose an address in these subnets, which only docker network create can set with --subnet", a, intent.PoolText(n.Pools))
		}
	}

	return nil
}

// checkAuxiliary rejects a service address that the request also declares as the address of a device.
func checkAuxiliary(services vip.Options, auxiliary map[string]any) error {
	for name, value := range auxiliary {
		p, _ := netip.ParsePrefix(fmt.Sprint(value))
		if slices.Contains(services.Addrs(), p.Addr()) {
			return fmt.Errorf("service address %s is also --aux-address %s; choose another address, or omit --aux-address", p.Addr(), name)
		}
	}

	return nil
}

// reserveServices reserves the service addresses of a stored network. Only a user can end a reservation, so this step
// follows all checks. The network must be stored first, so that a concurrent release finds it with ServiceName.
func (d *Driver) reserveServices(ctx context.Context, n intent.Network) error {
	pools := map[netip.Addr]cluster.PoolKey{}
	for _, a := range n.Options.Services.Addrs() {
		pools[a], _ = n.PoolOf(a)
	}

	if len(pools) == 0 || d.cfg.Services == nil {
		return nil
	}
	if err := d.ProbeServices(ctx, n.Pools[0], pools); err != nil {
		return err
	}

	return d.cfg.Services.ReserveServices(ctx, pools)
}

// ProbeServices returns an error if the pool belongs to a LAN in which a device has one of the service addresses.
func (d *Driver) ProbeServices(ctx context.Context, pool cluster.PoolKey, services map[netip.Addr]cluster.PoolKey) error {
	lan, isLAN := d.LAN(pool)
	if !isLAN || d.cfg.Services == nil {
		return nil
	}

	addrs := slices.SortedFunc(maps.Keys(services), netip.Addr.Compare)

	owners, err := d.cfg.Services.FindOwners(ctx, lan.Link, addrs)
	if err != nil {
		d.log.WithError(err).WithField("interface", lan.Link).Warn("cannot probe the LAN to check whether the service addresses are free")
	}

	for _, a := range addrs {
		if mac, ok := owners[a]; ok {
			return fmt.Errorf("service address %s is in use on the LAN by %s; choose another address", a, mac)
		}
	}

	return nil
}

// restoreServices reserves the service addresses that the cluster state lacks, as it can after a backup was restored.
func (r *registrar) restoreServices(ctx context.Context, state *cluster.State, in *intent.Intent, m intent.Merged) error {
	missing := map[netip.Addr]cluster.PoolKey{}
	for _, id := range m.DockerIDs {
		for _, a := range in.Networks[id].Options.Services.Addrs() {
			if pool, _ := m.PoolOf(a); !state.Pools[pool].StaysReserved(a) {
				missing[a] = pool
			}
		}
	}

	if len(missing) == 0 || r.driver.cfg.Services == nil {
		return nil
	}

	// A network whose creation has just failed must not reserve anything.
	allExist := func(*intent.Intent) bool {
		return !slices.ContainsFunc(m.DockerIDs, func(id string) bool { return !r.driver.HasNetwork(id) })
	}

	return r.inBackground(ctx, m.Pools, allExist, func(ctx context.Context) error { return r.driver.cfg.Services.ReserveServices(ctx, missing) })
}

// ServiceName returns the name of a service that has the address in a local network, or "" if there is none.
func (d *Driver) ServiceName(pool cluster.PoolKey, a netip.Addr) string {
	for _, n := range d.store.Intent().Networks {
		for _, s := range n.Options.Services.Services() {
			if slices.Contains(n.Pools, pool) && slices.Contains(s.Addrs, a) {
				return s.Name
			}
		}
	}

	return ""
}

// DockerNetwork describes a local Docker network.
type DockerNetwork struct {
	ID         string
	Name       string // empty until the engine has listed the network
	NameErr    error  // why Name is empty, if the engine cannot be queried
	Cluster    uint32
	Internal   bool
	Everywhere bool
	Services   vip.Options
	Readers    labels.Options
}

// DockerNetworks returns the local Docker networks, sorted by ID.
func (d *Driver) DockerNetworks() (out []DockerNetwork) {
	networks := d.store.Intent().Networks
	for _, id := range slices.Sorted(maps.Keys(networks)) {
		n := networks[id]
		out = append(out, DockerNetwork{
			ID:         id,
			Name:       n.Name,
			NameErr:    d.names.whyUnnamed(n),
			Cluster:    n.Cluster,
			Internal:   n.Options.Internal,
			Everywhere: n.Options.Everywhere,
			Services:   n.Options.Services,
			Readers:    n.Options.Readers,
		})
	}

	return out
}
