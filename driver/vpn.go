package driver

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/vpn"
)

// VPN applies the option gateway=vpn:ADDRESS in the sandboxes. See vpn.Keeper for its methods.
type VPN interface {
	Keep(map[string]vpn.Endpoint)
	Expire()
	StatusOf(endpoint string) vpn.Status
	Release(sandbox, table string) error
}

// VPNGateway returns the address of the VPN gateway of the local network that uses a pool, or the zero Addr.
func (d *Driver) VPNGateway(pool cluster.PoolKey) netip.Addr {
	for _, n := range d.store.Intent().Networks {
		if n.HasVPN() && slices.Contains(n.Pools, pool) {
			return n.VPNGateway()
		}
	}

	return netip.Addr{}
}

// auxiliaryAddrs returns the addresses that Docker has reserved in the subnets of a new network.
func auxiliaryAddrs(subnets []*network.IPAMData) (out []netip.Addr) {
	add := func(text any) {
		if p, err := netip.ParsePrefix(fmt.Sprint(text)); err == nil {
			out = append(out, p.Addr())
		}
	}

	for _, s := range subnets {
		add(s.Gateway)

		for _, text := range s.AuxAddresses {
			add(text)
		}
	}

	return out
}

// vpnRules is the protection for the option gateway=vpn:ADDRESS.
type vpnRules struct{ *Driver }

func (vpnRules) tablePrefix() string { return vpn.TablePrefix }

func (vpnRules) options(n intent.Network, _ intent.Endpoint) string {
	if !n.HasVPN() {
		return ""
	}

	return "gateway=" + n.Options.Gateway
}

// check rejects a client whose DNS queries would bypass the VPN.
func (vpnRules) check(n intent.Network, e intent.Endpoint) error {
	if e.UsesHostDNS && n.IsVPNClient(e) {
		return fmt.Errorf("the network has gateway=%s, but Docker would resolve the container's DNS queries outside the VPN; "+
			"add --dns (in Compose, dns) with the resolver of the VPN provider or of the gateway, or --ip %s if this container is the gateway", n.Options.Gateway, n.VPNGateway())
	}

	return nil
}

func (d vpnRules) inForce(endpoint string) (hasSandbox bool, err error) {
	err = d.cfg.VPN.StatusOf(endpoint).Err
	return !errors.Is(err, vpn.ErrNoSandbox), err
}

func (d vpnRules) release(_ context.Context, t kernel.SandboxTable) error {
	return d.cfg.VPN.Release(t.Sandbox, t.Name)
}

// vpnConflict replaces the cluster's refusal of a network with a VPN gateway, which can advise another gateway. It returns nil for
// all other networks.
func vpnConflict(n intent.Network) error {
	if !n.HasVPN() {
		return nil
	}

	return fmt.Errorf("network %s already exists with other options; use the same options if that network has a VPN gateway, and otherwise choose other subnets",
		intent.PoolText(n.Pools))
}

// checkSandbox rejects a second network with a VPN gateway, and an exit for a client. It never rejects the only VPN network,
// because Docker can remove the network whose Join fails.
func (vpnRules) checkSandbox(in *intent.Intent, e intent.Endpoint, sandbox string) error {
	n := in.Networks[e.Network]

	switch other, exists := in.VPNEndpointIn(sandbox); {
	case !exists, other.ID == e.ID:
	case n.HasVPN():
		return fmt.Errorf("the container is already in network %s, and can be in only one network with a VPN gateway; create the container with one of the two",
			intent.PoolText(in.Networks[other.Network].Pools))
	case n.IsExit() && in.Networks[other.Network].IsVPNClient(other):
		return exitError(cmp.Or(n.Name, intent.PoolText(n.Pools)))
	}

	return nil
}

// awaitVPNRoute completes the routes of a starting client, which need the interface that Docker adds after Join. Docker asks
// about each network of a gateway, so further reconciles move its routes from DHCP out of the main table.
func (d *Driver) awaitVPNRoute(ctx context.Context, e intent.Endpoint, n intent.Network) {
	in := d.store.Intent()
	if !in.HasVPN() {
		return
	}
	if _, isMember := in.VPNEndpointIn(e.Sandbox); !isMember {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, JoinTimeout)
	defer cancel()

	if err := d.loop.Sync(ctx, n.Cluster); err != nil {
		d.log.WithError(err).WithField("endpoint", cluster.ShortID(e.ID)).Warn("a container may start before it has the route to its VPN gateway")
	}
}
