package problem

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestOfferUpdates(t *testing.T) {
	facts := Facts{Network: "10.1.0.0/16 + fd01::/64", Words: Words{"tunnel": "gre"}, Settings: Setting("allow_to", "a b")}

	for _, c := range []struct {
		name, project, want string
	}{
		{"app", "", "`isthmus networks update app 'allow_to=a b'`"},
		{"$(my) {run}", "", "update '$(my) {run}' 'allow"},
		{"--force", "", "update 10.1.0.0/16 'allow"},
		{"app", "shop", ""},
	} {
		state := &cluster.State{Networks: map[uint32]cluster.Network{
			1: {
				Pools:  []cluster.PoolKey{{Prefix: netip.MustParsePrefix("10.1.0.0/16")}},
				Def:    cluster.Definition{Fallback: "gre"},
				Shared: &cluster.Shared{Name: c.name, Labels: map[string]string{"com.docker.compose.project": c.project}},
			},
			2: {
				Pools:  []cluster.PoolKey{{Prefix: netip.MustParsePrefix("10.2.0.0/16")}},
				Shared: &cluster.Shared{Name: "unrelated"},
			},
		}}
		facts.Subject = c.name

		for _, code := range []Code{NotEncrypted, NetworkRefused, NetworkUnagreed, MTUFixed, ParentNarrow, Unreached, TunnelCut, RouteToUnknown, RouteToBlocked, RouteToPlaintext} {
			p := New(code, facts)

			got := OfferUpdates([]Problem{p}, state)[0].Remedy
			if !strings.Contains(got, c.want) || (got == p.Remedy) != (c.want == "") || strings.Contains(got, "unrelated") {
				t.Errorf("%s in %+v: %s", code, c, got)
			}
		}
	}
}
