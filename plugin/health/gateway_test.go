package health

import (
	"context"
	"net/netip"
	"testing"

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
