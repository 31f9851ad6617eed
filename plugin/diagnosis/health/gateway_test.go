package health

import (
	"context"
	"net/netip"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/engine"
)

// natRules is a NATReader for a host that has no masquerade rules.
type natRules struct{}

func (natRules) LacksMasquerade(context.Context, string, netip.Prefix) (bool, error) {
	return true, nil
}

// TestFindUnmasqueraded checks that a missing rule is reported only if the engine is configured to write it.
func TestFindUnmasqueraded(t *testing.T) {
	for _, c := range []struct {
		name   string
		change func(standard, gateway *engine.Network)
		want   string
	}{
		{"defaults", func(_, _ *engine.Network) {}, "docker_gwbridge"},
		{"created without options", func(_, g *engine.Network) { g.Options = nil }, "br-0123456789ab"},
		{"--iptables=false", func(s, _ *engine.Network) { s.Options[optionMasquerade] = "false" }, ""},
		{"--bridge=none", func(s, _ *engine.Network) { s.Options = nil }, ""},
		{"masquerading off", func(_, g *engine.Network) { g.Options[optionMasquerade] = "0" }, ""},
		{"routed", func(_, g *engine.Network) { g.Options[optionGatewayMode] = "routed" }, ""},
		{"internal", func(_, g *engine.Network) { g.Internal = true }, ""},
		{"another driver", func(_, g *engine.Network) { g.Driver = "macvlan" }, ""},
		{"IPv6 only", func(_, g *engine.Network) { g.IPAM.Config = g.IPAM.Config[:1] }, ""},
		{"no docker_gwbridge", func(_, g *engine.Network) { g.Name = "app" }, ""},
	} {
		standard := engine.Network{Name: "bridge", Driver: "bridge", Options: map[string]string{optionDefault: "true", optionMasquerade: "true"}}
		gateway := engine.Network{
			ID: "0123456789abcdef", Name: "docker_gwbridge", Driver: "bridge",
			Options: map[string]string{optionName: "docker_gwbridge", optionMasquerade: "true"},
			IPAM:    engine.IPAM{Config: []engine.IPAMConfig{{Subnet: "fd00::/64"}, {Subnet: "172.18.0.0/16"}}},
		}
		c.change(&standard, &gateway)
		var want Bridge
		if c.want != "" {
			want = Bridge{c.want, netip.MustParsePrefix("172.18.0.0/16")}
		}
		if got, err := FindUnmasqueraded(t.Context(), natRules{}, []engine.Network{standard, gateway}); err != nil || got != want {
			t.Errorf("%s: got %v, %v; want %v", c.name, got, err, want)
		}
	}
}

// oneLink is a LinkReader for a host with docker_gwbridge, on which all routes lead through a VPN.
type oneLink struct {
	state kernel.LinkState
	addr  string
}

func (l oneLink) LinkState(string) (kernel.LinkState, error) { return l.state, nil }

func (oneLink) LinkTowards(context.Context, netip.Addr) (kernel.UnderlayLink, error) {
	return kernel.UnderlayLink{Name: "tun0"}, nil
}

func (l oneLink) Links(context.Context) ([]kernel.Device, error) {
	return []kernel.Device{{Name: GatewayNetwork, Addrs: []netip.Prefix{netip.MustParsePrefix(l.addr)}}}, nil
}

func TestFindBrokenGateway(t *testing.T) {
	for _, c := range []struct {
		name      string
		link      oneLink
		noAddress string
		want      string
	}{
		{"healthy", oneLink{kernel.Running, "172.18.0.1/16"}, "", ""},
		{"custom gateway", oneLink{kernel.Running, "172.18.0.254/16"}, "", ""},
		{"no containers", oneLink{kernel.NoCarrier, "172.18.0.1/16"}, "", ""},
		{"just removed", oneLink{state: kernel.Gone}, "", ""},
		{"down", oneLink{kernel.SetDown, "172.18.0.1/16"}, "", "is down"},
		{"address lost", oneLink{kernel.Running, "fe80::1/64"}, "", "has no address in 172.18.0.0/16"},
		{"configured without an address", oneLink{kernel.Running, "fe80::1/64"}, "true", ""},
	} {
		gateway := engine.Network{
			Name: GatewayNetwork, Driver: "bridge",
			Options: map[string]string{optionName: GatewayNetwork, optionNoAddress: c.noAddress},
			IPAM:    engine.IPAM{Config: []engine.IPAMConfig{{Subnet: "172.18.0.0/16"}}},
		}

		got, err := FindBrokenGateway(t.Context(), c.link, []engine.Network{gateway})
		if err != nil || got.Reason != c.want {
			t.Errorf("%s: got %v, %v; want %q", c.name, got, err, c.want)
		}
	}
}
