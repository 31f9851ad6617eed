package health

import (
	"cmp"
	"context"
	"net/netip"
	"slices"
	"strconv"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// GatewayNetwork is the bridge network through which containers of an overlay reach external networks.
const GatewayNetwork = kernel.Gwbridge

// Options of Docker's bridge driver (moby, daemon/libnetwork/drivers/bridge/labels.go).
const (
	optionName        = "com.docker.network.bridge.name"
	optionDefault     = "com.docker.network.bridge.default_bridge"
	optionMasquerade  = "com.docker.network.bridge.enable_ip_masquerade"
	optionGatewayMode = "com.docker.network.bridge.gateway_mode_ipv4"
	optionNoAddress   = "com.docker.network.bridge.inhibit_ipv4"
)

// NATReader reads the host's NAT rules.
type NATReader interface {
	LacksMasquerade(ctx context.Context, bridge string, subnet netip.Prefix) (bool, error)
}

// Bridge is the interface and the IPv4 subnet of a Docker bridge network.
type Bridge struct {
	Name   string
	Subnet netip.Prefix
}

// FindUnmasqueraded returns docker_gwbridge if containers use it and its masquerade rule is missing. Otherwise it returns the
// zero value. networks are the engine's networks.
func FindUnmasqueraded(ctx context.Context, k NATReader, networks []engine.Network) (Bridge, error) {
	b, ok := masqueradedGateway(networks)
	if !ok {
		return Bridge{}, nil
	}
	if lacks, err := k.LacksMasquerade(ctx, b.Name, b.Subnet); !lacks {
		return Bridge{}, err
	}
	return b, nil
}

// masqueradedGateway returns docker_gwbridge if the engine is configured to masquerade its traffic.
//
// The engine's API does not report --iptables=false. That flag turns off masquerading on the default bridge, though (moby,
// daemon/daemon_unix.go), so a default bridge that masquerades proves that the engine writes rules.
func masqueradedGateway(networks []engine.Network) (Bridge, bool) {
	writesRules := slices.ContainsFunc(networks, func(n engine.Network) bool { return n.Options[optionDefault] == "true" && masquerades(n) })
	i := slices.IndexFunc(networks, func(n engine.Network) bool { return n.Name == GatewayNetwork && masquerades(n) })
	if !writesRules || i < 0 {
		return Bridge{}, false
	}
	return bridgeOf(networks[i])
}

// bridgeOf returns the interface and the IPv4 subnet of a bridge network, or false if it has no IPv4 subnet.
func bridgeOf(n engine.Network) (Bridge, bool) {
	for _, c := range n.IPAM.Config {
		if subnet, err := netip.ParsePrefix(c.Subnet); err == nil && subnet.Addr().Is4() {
			return Bridge{cmp.Or(n.Options[optionName], "br-"+cluster.ShortID(n.ID)), subnet.Masked()}, true
		}
	}
	return Bridge{}, false
}

func masquerades(n engine.Network) bool {
	enabled, _ := strconv.ParseBool(cmp.Or(n.Options[optionMasquerade], "true")) // The engine rejects other values.
	return n.Driver == "bridge" && enabled && !n.Internal && n.Options[optionGatewayMode] != "routed"
}

func (f Facts) masquerade() []problem.Problem {
	if f.Unmasqueraded == (Bridge{}) {
		return nil
	}
	return []problem.Problem{problem.New(problem.MasqueradeMissing, problem.Facts{Link: f.Unmasqueraded.Name, Address: f.Unmasqueraded.Subnet.String()})}
}

// LinkReader reads the state of the host's interfaces.
type LinkReader interface {
	LinkState(name string) (kernel.LinkState, error)
	LinkTowards(ctx context.Context, to netip.Addr) (kernel.UnderlayLink, error)
	Links(ctx context.Context) ([]kernel.Device, error)
}

// BrokenBridge is a bridge that cannot serve as a gateway.
type BrokenBridge struct {
	Bridge
	Reason string // completes a sentence that starts with the interface name
}

// FindBrokenGateway returns docker_gwbridge if it is down or has lost its IPv4 address. Otherwise it returns the zero
// value. A missing interface is not reported, because networks may be an outdated list of the engine's networks.
func FindBrokenGateway(ctx context.Context, k LinkReader, networks []engine.Network) (BrokenBridge, error) {
	i := slices.IndexFunc(networks, isAddressedGateway)
	if i < 0 {
		return BrokenBridge{}, nil
	}
	bridge, ok := bridgeOf(networks[i])
	if !ok {
		return BrokenBridge{}, nil
	}

	state, err := k.LinkState(bridge.Name)
	if err != nil || state == kernel.Gone {
		return BrokenBridge{}, err
	}
	if state == kernel.SetDown { // A missing carrier is normal while no container is attached.
		return BrokenBridge{bridge, "is down"}, nil
	}

	lacks, err := lacksAddress(ctx, k, bridge)
	if !lacks {
		return BrokenBridge{}, err
	}
	return BrokenBridge{bridge, "has no address in " + bridge.Subnet.String()}, nil
}

// isAddressedGateway reports whether n is docker_gwbridge, and Docker is configured to give the bridge an address.
func isAddressedGateway(n engine.Network) bool {
	noAddress, _ := strconv.ParseBool(n.Options[optionNoAddress])
	return n.Name == GatewayNetwork && n.Driver == "bridge" && !n.Internal && !noAddress
}

// lacksAddress reports whether a bridge has no address in its subnet. It tries a route lookup first, because listing
// all interfaces is expensive on a host with many containers.
func lacksAddress(ctx context.Context, k LinkReader, bridge Bridge) (bool, error) {
	route, err := k.LinkTowards(ctx, bridge.Subnet.Addr().Next())
	if err == nil && route.Name == bridge.Name && bridge.Subnet.Contains(route.Addr) {
		return false, nil
	}

	links, err := k.Links(ctx)
	for _, link := range links {
		if link.Name == bridge.Name {
			return !slices.ContainsFunc(link.Addrs, bridge.Subnet.Overlaps), nil
		}
	}
	return false, err
}

func (f Facts) gateway() []problem.Problem {
	b := f.BrokenGateway
	if b == (BrokenBridge{}) {
		return nil
	}
	return []problem.Problem{problem.New(problem.GatewayBridgeDown, problem.Facts{Link: b.Name, Address: b.Subnet.String(), Seen: b.Reason})}
}
