package intent

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// This file interprets the option gateway=vpn:ADDRESS.

// IsVPNGateway reports whether a value of -o gateway selects a container as the gateway.
func IsVPNGateway(gateway string) bool { return strings.HasPrefix(gateway, gatewayVPN) }

// HasVPN reports whether the network has a VPN gateway.
func (n Network) HasVPN() bool { return IsVPNGateway(n.Options.Gateway) }

// VPNGateway returns the address of the network's VPN gateway, or the zero Addr.
func (n Network) VPNGateway() netip.Addr {
	if !n.HasVPN() {
		return netip.Addr{}
	}

	a, _ := netip.ParseAddr(strings.TrimPrefix(n.Options.Gateway, gatewayVPN))

	return a
}

// HasVPN reports whether a local network has a VPN gateway.
func (in *Intent) HasVPN() bool { return in.Any(Network.HasVPN) }

// VPNEndpointIn returns the endpoint with which a container is in a network that has a VPN gateway.
func (in *Intent) VPNEndpointIn(sandbox string) (_ Endpoint, exists bool) {
	for _, e := range in.Endpoints {
		if e.Sandbox == sandbox && e.Joined() && in.Networks[e.Network].HasVPN() {
			return e, true
		}
	}

	return Endpoint{}, false
}

func setVPNGateway(o *Options, text string) error {
	a, err := netip.ParseAddr(strings.TrimSpace(text))
	if err != nil || !a.Is4() {
		return errors.New("vpn: must be followed by the IPv4 address that the VPN container gets with --ip, as in vpn:10.60.0.254")
	}

	o.Gateway = gatewayVPN + a.String()

	return nil
}

// checkVPNConflicts rejects the options that do not work with a VPN gateway.
func (o Options) checkVPNConflicts() error {
	gateway := Network{Options: o}.VPNGateway()

	switch {
	case !gateway.IsValid():
	case o.HostAccess, o.NoNAT, o.RouteTo != "", o.OnlyPublished:
		return fmt.Errorf("options host_access, nat, route_to and inbound do not work with gateway=%s, because no host routes for the network; "+
			"omit them, and publish ports or connect the containers to a second network", o.Gateway)
	case o.Foreign:
		return fmt.Errorf("option ipam=foreign does not work with gateway=%s, because isthmus must keep other containers from that address; "+
			"pass the same name to --ipam-driver as to -d", o.Gateway)
	case slices.Contains(o.Services.Addrs(), gateway):
		return fmt.Errorf("%s cannot be both a service address and the VPN gateway; choose another address for vip.NAME", gateway)
	}

	return nil
}

// CheckVPN returns an error if no container could be the VPN gateway of a new network. reserved contains the addresses of
// --gateway and --aux-address.
func (n Network) CheckVPN(reserved []netip.Addr) error {
	gateway := n.VPNGateway()
	pool, isInside := n.PoolOf(gateway)

	var reason string

	switch {
	case !n.HasVPN():
		return nil
	case n.Options.Internal:
		return fmt.Errorf("option gateway=%s does not work with --internal, because the VPN container must reach its provider; omit --internal", n.Options.Gateway)
	case !isInside:
		reason = "is outside the network's subnets (" + PoolText(n.Pools) + ")"
	case gateway == pool.Prefix.Addr(), !pool.Prefix.Contains(gateway.Next()):
		reason = "is the network or broadcast address of its subnet"
	case slices.Contains(reserved, gateway):
		reason = "is reserved as the subnet's own gateway or by --aux-address"
	default:
		return nil
	}

	return fmt.Errorf("the address in gateway=%s %s; specify an IPv4 --subnet, and an address in it that a container can get with --ip", n.Options.Gateway, reason)
}

// JoinRemedy tells the user how to change a request that differs from an existing network. It never advises giving up a VPN.
func JoinRemedy(requested cluster.Definition, d cluster.Difference) string {
	isAboutGateway := d.Option == "gateway" || d.Option == "mode"
	if isAboutGateway && IsVPNGateway(requested.Gateway) && !IsVPNGateway(d.Actual) {
		return "choose other subnets instead, because that network has no VPN gateway"
	}

	return d.Remedy()
}
