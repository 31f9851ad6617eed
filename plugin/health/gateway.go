package health

import (
	"cmp"
	"context"
	"net/netip"
	"slices"
	"strconv"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// GatewayNetwork is the bridge network through which containers of an overlay reach external networks.
const GatewayNetwork = "docker_gwbridge"

// Options of Docker's bridge driver (moby, daemon/libnetwork/drivers/bridge/labels.go).
const (
	optionName        = "com.docker.network.bridge.name"
	optionDefault     = "com.docker.network.bridge.default_bridge"
	optionMasquerade  = "com.docker.network.bridge.enable_ip_masquerade"
	optionGatewayMode = "com.docker.network.bridge.gateway_mode_ipv4"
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
	n := networks[i]
	for _, c := range n.IPAM.Config {
		if subnet, err := netip.ParsePrefix(c.Subnet); err == nil && subnet.Addr().Is4() {
			return Bridge{cmp.Or(n.Options[optionName], "br-"+n.ID[:min(12, len(n.ID))]), subnet.Masked()}, true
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
