package driver

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// DHCP manages the container addresses that are leased from the DHCP server of a LAN.
type DHCP interface {
	// Serves reports whether a local Docker network requested DHCP for a pool. It also returns true for the IPv6 pools
	// of such a network, although no DHCP server assigns their addresses.
	Serves(cluster.PoolKey) bool
	// Attach passes the MAC address that Docker assigned to the endpoint with address a, or zero if it assigned none.
	// chosen is true if the user specified that MAC address. Attach returns the options of the DHCP lease, which are
	// zero if the address did not come from a DHCP server. It may block while waiting for the server.
	Attach(ctx context.Context, pool cluster.PoolKey, a netip.Addr, mac cluster.MAC, chosen bool) (DHCPOptions, error)
	// EndedHostLeases returns the host's own addresses whose DHCP leases have expired or were refused.
	EndedHostLeases() map[cluster.PoolKey]netip.Addr
	// Subscribe returns a channel that receives a value when leases change.
	Subscribe() <-chan struct{}
}

// DHCPOptions holds the settings that come with a DHCP lease. Fields that the server did not send are zero.
type DHCPOptions struct {
	Router netip.Addr
	Routes []kernel.SandboxRoute
	MTU    int
	MAC    cluster.MAC // MAC address for which the lease was requested
}

// usesDHCP reports whether any of the pools gets its addresses from a DHCP server.
func (d *Driver) usesDHCP(pools []cluster.PoolKey) bool {
	return slices.ContainsFunc(pools, d.cfg.DHCP.Serves)
}

// checkDHCP rejects a network that requests DHCP but cannot reach a DHCP server.
func (d *Driver) checkDHCP(n intent.Network, def cluster.Definition) error {
	const flag = "--ipam-opt dhcp=on"
	n.Def = def
	switch {
	case !d.usesDHCP(n.Pools):
	case intent.KindOf(n.Options.Mode) != intent.LAN:
		return fmt.Errorf("%s does not work with mode %s, which cannot reach a DHCP server in a LAN; use -o mode=macvlan or -o mode=ipvlan together with -o parent=, or omit the option", flag, n.Options.Mode)
	case n.L3():
		return fmt.Errorf("%s does not work with ipvlan_mode=%s, in which containers are routed by this host instead of being attached to the LAN; use ipvlan_mode=l2, or omit the option", flag, intent.ParentUseOf(def).Mode)
	case n.Options.Parent == "":
		return errors.New(flag + " requires a LAN with a DHCP server; add -o parent=, or omit the option")
	case !n.HasFamily(true):
		return errors.New(flag + " supports only IPv4, but the network is IPv6-only; omit the option so that isthmus allocates the addresses")
	}
	return nil
}

// checkParent rejects an endpoint if the parent interface of its network is missing or unusable. This check cannot be
// deferred to Join. If Join fails, Docker Engine 29 removes the network, including --ip and the aliases, from the
// container's configuration.
func (d *Driver) checkParent(ctx context.Context, n intent.Network) error {
	check := func() error {
		if input := d.planInput(); n.Kind() == intent.LAN {
			if fault := input.ParentConflict(n, input.ParentOf(n), nil, false); fault != nil {
				return fault
			}
		}
		return nil
	}
	if check() == nil {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	// The parent may have just appeared or become free. If not, check returns the more useful error.
	d.inventory.expireChildren()
	_ = d.loop.Sync(ctx, n.Cluster)

	return problem.Temporary(check())
}

// UsesDHCP reports whether a Docker network gets addresses from a DHCP server.
func (d *Driver) UsesDHCP(network string) bool {
	return d.usesDHCP(d.store.Intent().Networks[network].Pools)
}

// NetworkUsesPool reports whether the Docker network with the given ID uses the pool.
func (d *Driver) NetworkUsesPool(network string, pool cluster.PoolKey) bool {
	return slices.Contains(d.store.Intent().Networks[network].Pools, pool)
}

// dhcpOptions returns the options of an endpoint's DHCP lease, if it has one. hasMAC is true if Docker set e.MAC, and
// userMAC is true if the user specified it.
func (d *Driver) dhcpOptions(ctx context.Context, e intent.Endpoint, hasMAC, userMAC bool) (DHCPOptions, error) {
	n := d.store.Intent().Networks[e.Network]
	pool, ok := n.PoolOf(e.IPv4.Addr())
	if !ok || n.Kind() != intent.LAN || !d.usesDHCP(n.Pools) {
		return DHCPOptions{}, nil
	}
	if !hasMAC || n.SharesParentMAC() {
		e.MAC, userMAC = cluster.MAC{}, false
	}
	return d.cfg.DHCP.Attach(ctx, pool, e.IPv4.Addr(), e.MAC, userMAC)
}

// initialRoutes returns the routes from DHCP that Docker adds to the main table, so that they exist when the container
// starts. They must not overlap another network of the container; see kernel.Interface.TableRoutes.
func (d *Driver) initialRoutes(ctx context.Context, dhcp DHCPOptions, e intent.Endpoint) intent.Routes {
	if len(dhcp.Routes) == 0 {
		return ""
	}

	subnets, err := d.cfg.Containers.Subnets(ctx)
	if err == nil {
		return intent.RoutesAvoiding(dhcp.Routes, slices.DeleteFunc(subnets, e.IPv4.Overlaps))
	}

	d.log.WithError(err).Debug("cannot query Docker for its subnets; the static routes follow just after the container's start")

	var essential []kernel.SandboxRoute
	for _, r := range dhcp.Routes {
		switch {
		case r.StaysInMainTable(e.Addrs()):
			essential = append(essential, r)
		case !r.Via.IsValid() && r.Dst.Contains(dhcp.Router):
			essential = append(essential, kernel.SandboxRoute{Dst: netip.PrefixFrom(dhcp.Router, 32)})
		}
	}

	return intent.RoutesAvoiding(essential, nil)
}

// LAN describes the local interface that connects to a network's LAN.
type LAN struct {
	Link    string
	MAC     cluster.MAC // MAC address of the interface
	Shared  bool        // containers share the interface's MAC address
	Missing bool        // the interface does not exist
	Up      bool
}

// LAN returns the interface on which IPAM probes for address conflicts in a pool and contacts the DHCP server. It
// returns false for networks that have no LAN or whose containers do not send Ethernet frames.
func (d *Driver) LAN(pool cluster.PoolKey) (LAN, bool) {
	for _, n := range d.store.Intent().Networks {
		if slices.Contains(n.Pools, pool) && n.IsOnLAN() {
			dev, exists := d.planInput().Link(n.Options.Parent)
			return LAN{n.Options.Parent, dev.MAC, n.SharesParentMAC(), !exists, dev.Up}, true
		}
	}
	return LAN{}, false
}

// LANAddress is an address that a running local container uses on the LAN of an interface.
type LANAddress struct {
	Network string // in the form of problem.Facts.Network
	Link    string
	Addr    netip.Addr
	MAC     cluster.MAC
}

// LANAddresses returns the addresses of the containers in the pools for which LAN succeeds, in a stable order. It omits
// fenced containers, whose addresses may belong to another host.
func (d *Driver) LANAddresses() (out []LANAddress) {
	in := d.store.Intent()
	if fenced, _ := d.hostFence.state(); fenced != "" || !in.Any(intent.Network.IsOnLAN) {
		return nil
	}

	input := d.planInput()
	unleased := d.cfg.Addresses.Unleased()
	for _, id := range slices.Sorted(maps.Keys(in.Endpoints)) {
		e := in.Endpoints[id]
		n := in.Networks[e.Network]
		if parent, exists := input.Link(n.Options.Parent); exists && n.SharesParentMAC() {
			e.MAC = parent.MAC
		}

		for addr, pool := range n.PoolsOf(e) {
			if _, isFenced := unleased[pool][addr]; n.IsOnLAN() && e.Joined() && !isFenced {
				out = append(out, LANAddress{intent.PoolText(n.Pools), n.Options.Parent, addr, e.MAC})
			}
		}
	}

	return out
}

// Routed reports whether the local containers that use a pool can reach each other only through their gateway.
func (d *Driver) Routed(pool cluster.PoolKey) bool {
	return d.store.Intent().Any(func(n intent.Network) bool { return n.Kind() == intent.Routed && slices.Contains(n.Pools, pool) })
}
