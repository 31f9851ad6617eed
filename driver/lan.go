package driver

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// DHCP keeps the addresses that containers have from the DHCP server of their LAN. No method
// blocks.
type DHCP interface {
	// Serves reports whether a Docker network of this host asked for the server's addresses
	// in a pool. It does so for IPv6 pools too, which no server serves.
	Serves(cluster.PoolKey) bool
	// Terms returns what the server said with an address that is kept here.
	Terms(cluster.PoolKey, netip.Addr) (Terms, bool)
	// Bears tells which MAC the container with an address has, where it is not that of the
	// address's Terms.
	Bears(cluster.PoolKey, netip.Addr, cluster.MAC)
}

// Terms is what comes with an address of a LAN's DHCP server. Zero fields were
// not said.
type Terms struct {
	Router netip.Addr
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
		return fmt.Errorf("%s does not work with mode %s, which reaches no DHCP server of a LAN: use -o mode=macvlan or -o mode=ipvlan, with -o parent=, or leave it out", flag, n.Options.Mode)
	case n.L3():
		return fmt.Errorf("%s does not work with ipvlan_mode=%s, whose containers are not in the LAN but behind this host: use ipvlan_mode=l2, or leave it out", flag, intent.ParentUseOf(def).Mode)
	case n.Options.Parent == "":
		return errors.New(flag + " needs a LAN with a server in it: add -o parent=, or leave it out")
	case !n.HasFamily(true):
		return errors.New(flag + " is for IPv4, and the network has IPv6 only: leave it out, isthmus hands out the addresses then")
	}
	return nil
}

// withDHCP completes an endpoint with what the DHCP server said with its address. Unless the
// user chose a MAC, it gets the one for which the server was asked.
func (d *Driver) withDHCP(n intent.Network, e intent.Endpoint, given bool) intent.Endpoint {
	pool, ok := n.PoolOf(e.IPv4.Addr())
	if !ok || n.Kind() != intent.LAN || d.cfg.DHCP == nil {
		return e
	}
	t, ok := d.cfg.DHCP.Terms(pool, e.IPv4.Addr())
	if !ok {
		return e
	}
	e.Router, e.MTU = t.Router, t.MTU
	switch {
	case n.SharesParentMAC() || t.MAC.IsZero():
	case !given:
		e.MAC = t.MAC
	case e.MAC != t.MAC:
		d.cfg.DHCP.Bears(pool, e.IPv4.Addr(), e.MAC)
	}
	return e
}

// LAN is a link of this host that leads to a network's LAN.
type LAN struct {
	Link   string
	MAC    cluster.MAC // its own
	Shared bool        // the containers have that MAC, and none of their own
}

// LAN returns the link of this host that leads to the LAN of a pool's network. By that link,
// address management probes for addresses and asks the DHCP server. There is none for networks
// without a LAN, or whose containers send no frames, nor while the link is down.
func (d *Driver) LAN(pool cluster.PoolKey) (LAN, bool) {
	w := d.world()
	for _, n := range d.store.Intent().Merged() {
		if !slices.Contains(n.Pools, pool) || n.Kind() != intent.LAN || n.L3() || n.Options.Parent == "" {
			continue
		}
		if dev, ok := w.Link(n.Options.Parent); ok && dev.Up {
			return LAN{dev.Name, dev.MAC, n.SharesParentMAC()}, true
		}
	}
	return LAN{}, false
}

// Routed reports whether the containers of a pool's network on this host reach each other only
// through their gateway.
func (d *Driver) Routed(pool cluster.PoolKey) bool {
	return d.store.Intent().Any(func(n intent.Network) bool { return n.Kind() == intent.Routed && slices.Contains(n.Pools, pool) })
}
