package plan_test

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/defaultroute"
)

// containerIn returns a container in the given networks. A word has the form NAME:KIND[:PROPERTY]..., in which KIND is overlay,
// host-gw, vpn, bridge or lan. Docker's own choice is the first bridge or LAN.
func containerIn(words string) (c plan.Container, seen defaultroute.State) {
	c = plan.Container{Networks: map[string]intent.Network{}, IsReported: !strings.Contains(words, "unreported")}
	seen.HasTunnel = strings.Contains(words, "tunnel")

	for i, word := range strings.Fields(words) {
		name, _, _ := strings.Cut(word, ":")
		has := func(property string) bool { return strings.Contains(word+":", ":"+property+":") }

		var addrs defaultroute.Families[netip.Prefix]
		if !has("only6") {
			addrs[defaultroute.IPv4] = netip.MustParsePrefix(fmt.Sprintf("10.0.%d.2/24", i))
		}
		if has("dual") || has("only6") {
			addrs[defaultroute.IPv6] = netip.MustParsePrefix(fmt.Sprintf("fd0%d::2/64", i))
		}

		reported := container.Network{ID: name, Name: name, Priority: map[bool]int{true: 1}[has("first")]}
		n := intent.Network{ID: name, Name: name, HasLocalGateway: has("overlay")}
		e := intent.Endpoint{ID: name, Network: name, IPv4: addrs[0], IPv6: addrs[1], Egress: intent.Egress{Owner: intent.ByDriver}}

		switch {
		case has("host-gw"):
			n.Def.Mode = intent.ModeHostGW
		case has("vpn"):
			n.Options.Gateway, n.Def.Gateway = "vpn:10.0.0.9", "vpn:10.0.0.9"
		}
		if has("inherited") {
			e.Egress.Owner = intent.Inherited
		}

		isKnownToDocker := has("bridge") || has("lan") || n.NamesGateway(e)
		if isKnownToDocker {
			reported.HasIPv4Gateway, reported.HasIPv6Gateway = addrs[0].IsValid(), addrs[1].IsValid()
		}

		for family, p := range addrs {
			if !p.IsValid() {
				continue
			}

			seen.Addrs = append(seen.Addrs, p.Addr())
			n.Pools = append(n.Pools, cluster.PoolKey{Prefix: p.Masked()})
			n.Gateways = append(n.Gateways, p.Addr().Prev())

			if isKnownToDocker && !seen.Docker[family].Source.IsValid() {
				seen.Docker[family] = defaultroute.Route{Source: p.Addr(), IsVeth: !has("lan")}
			}
		}

		if c.IsReported {
			c.Report.Networks = append(c.Report.Networks, reported)
		}
		if !has("bridge") && !has("lan") {
			c.Networks[name] = n
			c.Endpoints = append(c.Endpoints, e)
		}
	}

	if seen.Docker == (defaultroute.Families[defaultroute.Route]{}) {
		spare := netip.MustParseAddr("172.18.0.2")
		seen.Docker[defaultroute.IPv4] = defaultroute.Route{Source: spare, IsVeth: true, IsGwbridge: !strings.Contains(words, "renamed")}
		seen.Addrs = append(seen.Addrs, spare)
	}

	return c, seen
}

func describeEgress(c plan.Container, choice plan.Egress) string {
	var words []string

	for _, e := range c.Endpoints {
		egress := choice.Endpoints[e.ID]

		for _, role := range []struct {
			name string
			is   bool
		}{{"4", egress.IPv4}, {"6", egress.IPv6}, {"-spare", egress.Spare.IsValid()}} {
			if role.is {
				words = append(words, e.ID+role.name)
			}
		}
	}

	if !choice.DockerPublishes {
		words = append(words, "unbound")
	}

	return strings.Join(words, " ")
}

func TestChooseEgress(t *testing.T) {
	for networks, want := range map[string]string{
		"a:overlay":                           "a4 a-spare",
		"a:overlay:dual:unreported":           "a4 a6 a-spare",
		"a:overlay:only6":                     "a6 a-spare",
		"a:overlay:renamed":                   "a4 a-spare",
		"b:overlay a:host-gw:unreported":      "a4 a-spare",
		"a:overlay b:overlay:dual":            "b4 b6 b-spare",
		"a:overlay:first b:overlay:dual":      "a4 a-spare b6",
		"a:overlay b:bridge":                  "a4",
		"a:overlay b:bridge:unreported":       "",
		"a:bridge b:overlay":                  "",
		"a:bridge b:overlay:first":            "b4",
		"a:bridge:first b:overlay:dual":       "b6",
		"a:overlay:dual b:lan":                "unbound",
		"a:overlay:first b:lan":               "a4 unbound",
		"a:host-gw b:lan":                     "a4 unbound",
		"a:overlay b:host-gw:inherited":       "unbound",
		"a:overlay b:vpn":                     "",
		"a:host-gw b:vpn":                     "a4 a-spare",
		"a:overlay:inherited":                 "a4 a-spare",
		"a:overlay:inherited:unreported":      "",
		"a:overlay:inherited:tunnel":          "",
		"a:overlay:dual:inherited b:bridge":   "",
		"a:overlay:only6 b:overlay:inherited": "a6 a-spare b4",
	} {
		c, seen := containerIn(networks)

		choice := c.ChooseEgress(seen)
		if got := describeEgress(c, choice); got != want || !c.IsConfigured(seen) {
			t.Errorf("%s: got %q, want %q", networks, got, want)
		}

		// The next choice is the same, and does not restore a route that the container has deleted.
		for i, e := range c.Endpoints {
			c.Endpoints[i].Egress = choice.Endpoints[e.ID]
		}

		seen.HasTunnel = true

		again := c.ChooseEgress(seen)
		if got := describeEgress(c, again); got != want || again.Changes[0].IsNew || again.Changes[1].IsNew {
			t.Errorf("%s: then got %q and %+v", networks, got, again.Changes)
		}
	}
}

// After a connect, Docker's route leads through a bridge that the previous report does not list.
func TestNewBridgeIsNotSpare(t *testing.T) {
	c, seen := containerIn("b:overlay:renamed")
	c.IsReportUsed = true

	if got := describeEgress(c, c.ChooseEgress(seen)); got != "" {
		t.Errorf("with the previous report: got %q", got)
	}

	c, seen = containerIn("a:bridge b:overlay")
	c.Endpoints[0].Egress.Spare = seen.Docker[defaultroute.IPv4].Source

	if got := describeEgress(c, c.ChooseEgress(seen)); got != "" {
		t.Errorf("with the next report: got %q", got)
	}
}

func TestSandboxIsConfiguredLast(t *testing.T) {
	c, seen := containerIn("a:overlay")

	for name, partial := range map[string]defaultroute.State{"no interface": {Docker: seen.Docker}, "no route": {Addrs: seen.Addrs}} {
		if c.IsConfigured(partial) {
			t.Errorf("a sandbox with %s counts as configured", name)
		}
	}
}
