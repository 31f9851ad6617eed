package driver

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// DHCP keeps the addresses that containers have from the DHCP server of their LAN.
type DHCP interface {
	// Serves reports whether a Docker network of this host asked for the server's addresses
	// in a pool. It does so for IPv6 pools too, which no server serves.
	Serves(cluster.PoolKey) bool
	// Attach reports the MAC that Docker has given the endpoint with an address, or zero, and whether the user chose that
	// MAC. It returns the terms of the lease, which are zero if the address is not from a server. It may wait for the server.
	Attach(ctx context.Context, pool cluster.PoolKey, a netip.Addr, mac cluster.MAC, chosen bool) (Terms, error)
}

// Terms is what comes with an address of a LAN's DHCP server. Zero fields were
// not said.
type Terms struct {
	Router netip.Addr
	Routes []kernel.SandboxRoute
	MTU    int
	MAC    cluster.MAC // for which the server was asked
}

// usesDHCP reports whether addresses of any of the pools come from a server.
func (d *Driver) usesDHCP(pools []cluster.PoolKey) bool {
	return d.cfg.DHCP != nil && slices.ContainsFunc(pools, d.cfg.DHCP.Serves)
}

// checkDHCP refuses a network whose addresses are to come from a DHCP server that it cannot
// reach.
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

// checkParent refuses an endpoint while the parent of its network is missing or unusable. The refusal must not wait for
// Join, after whose failure engine 29 removes the network, with --ip and the aliases, from the container.
func (d *Driver) checkParent(ctx context.Context, n intent.Network) error {
	check := func() error {
		if w := d.world(); n.Kind() == intent.LAN {
			if fault := w.ParentConflict(n, w.ParentOf(n), nil, false); fault != nil {
				return fault
			}
		}
		return nil
	}
	if check() == nil {
		return nil
	}
	_ = d.loop.Sync(ctx, n.Cluster) // The parent may have appeared just now. If not, its fault is the better error.
	return problem.Temporary(check())
}

// UsesDHCP reports whether a Docker network gets addresses from a DHCP server.
func (d *Driver) UsesDHCP(network string) bool {
	return d.usesDHCP(d.store.Intent().Networks[network].Pools)
}

// IsOn reports whether a Docker network uses a pool.
func (d *Driver) IsOn(network string, pool cluster.PoolKey) bool {
	return slices.Contains(d.store.Intent().Networks[network].Pools, pool)
}

// dhcpTerms returns the terms of an endpoint's DHCP lease, if it has one. given says that Docker has set the MAC of e.
func (d *Driver) dhcpTerms(ctx context.Context, e intent.Endpoint, given, chosen bool) (Terms, error) {
	n := d.store.Intent().Networks[e.Network]
	pool, ok := n.PoolOf(e.IPv4.Addr())
	if !ok || n.Kind() != intent.LAN || !d.usesDHCP(n.Pools) {
		return Terms{}, nil
	}
	if !given || n.SharesParentMAC() {
		e.MAC, chosen = cluster.MAC{}, false
	}
	return d.cfg.DHCP.Attach(ctx, pool, e.IPv4.Addr(), e.MAC, chosen)
}

// withoutDockerSubnets removes the subnets of this host's other Docker networks from the routes of a DHCP server. Docker
// refuses to connect a container to a network that overlaps one of its routes (moby, daemon/libnetwork/osl/interface_linux.go).
func (d *Driver) withoutDockerSubnets(routes []kernel.SandboxRoute, e intent.Endpoint) intent.Routes {
	if len(routes) == 0 {
		return ""
	}
	var subnets []netip.Prefix
	for _, n := range d.store.Intent().Networks {
		subnets = append(subnets, n.Prefixes()...)
	}
	for _, dev := range d.inventory.allLinks() {
		if dev.Kind == kernel.Bridge && (strings.HasPrefix(dev.Name, "docker") || strings.HasPrefix(dev.Name, "br-")) {
			subnets = append(subnets, dev.Addrs...)
		}
	}
	return intent.RoutesAvoiding(routes, slices.DeleteFunc(subnets, e.IPv4.Overlaps))
}

// LAN is the interface of this host that leads to a network's LAN.
type LAN struct {
	Link    string
	MAC     cluster.MAC // of the interface
	Shared  bool        // the containers use that MAC
	Missing bool        // the interface does not exist
	Up      bool
}

// LAN returns the interface on which address management probes for the addresses of a pool and asks the DHCP server. There is
// none for networks without a LAN, or whose containers send no frames.
func (d *Driver) LAN(pool cluster.PoolKey) (LAN, bool) {
	for _, n := range d.store.Intent().Networks {
		if slices.Contains(n.Pools, pool) && n.Kind() == intent.LAN && !n.L3() && n.Options.Parent != "" {
			dev, exists := d.world().Link(n.Options.Parent)
			return LAN{n.Options.Parent, dev.MAC, n.SharesParentMAC(), !exists, dev.Up}, true
		}
	}
	return LAN{}, false
}

// Routed reports whether the containers of a pool's network on this host reach each other only
// through their gateway.
func (d *Driver) Routed(pool cluster.PoolKey) bool {
	return d.store.Intent().Any(func(n intent.Network) bool { return n.Kind() == intent.Routed && slices.Contains(n.Pools, pool) })
}
