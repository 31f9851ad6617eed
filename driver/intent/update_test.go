package intent

import (
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/policy"
)

// TestUpdateKeepsOverridingLists changes the default allow_from from "a" to "b", and then to "c".
func TestUpdateKeepsOverridingLists(t *testing.T) {
	from := func(list policy.List) policy.Lists { return policy.Lists{From: list} }

	for name, c := range map[string]struct {
		endpoint    Endpoint
		saved, want policy.List
	}{
		"default":                      {Endpoint{Allow: from("a")}, "", "c"},
		"own, equal to the default":    {Endpoint{Allow: from("a"), Own: from("a")}, "", "a"},
		"own, stored by release 0.5.0": {Endpoint{Allow: from("b")}, "", "b"},
		"saved, equal to the default":  {Endpoint{Allow: from("a"), Assumed: true, NetworkName: "app"}, "a", "a"},
		"assumed":                      {Endpoint{Allow: from("a"), Assumed: true}, "", policy.None},
		"assumed without need":         {Endpoint{Allow: from("a"), Assumed: true, NetworkName: "app"}, "", "c"},
	} {
		c.endpoint.Network = "app"
		c.endpoint.Sandbox = "sandbox"

		in := &Intent{
			Networks:  map[string]Network{"app": {ID: "app", Options: Options{Allow: from("a")}}},
			Endpoints: map[string]Endpoint{"web": c.endpoint, "unrelated": {Network: "other"}},
			Saved:     map[string]SavedLists{"web": {Network: "app", Sandbox: "sandbox", Lost: c.saved != "", Lists: from(c.saved)}},
		}

		in.Update(Network{ID: "app", Options: Options{Allow: from("b")}})
		in.Update(Network{ID: "app", Options: Options{Allow: policy.Lists{From: "c", To: "db"}}})

		if got := in.Endpoints["web"].Allow; got != (policy.Lists{From: c.want, To: "db"}) || in.Endpoints["unrelated"].MayHaveTables() {
			t.Errorf("%s: got %+v, want allow_from=%s", name, in.Endpoints, c.want)
		}
	}
}

func TestDisruptedBy(t *testing.T) {
	network := func(settings string) Network {
		options := map[string]string{}
		for setting := range strings.FieldsSeq(settings) {
			key, value, _ := strings.Cut(setting, "=")
			options[key] = value
		}

		parsed, err := ParseOptions(options, "")
		if err != nil {
			t.Fatal(err)
		}

		return Network{Options: parsed, Def: cluster.Definition{Encrypt: options["encrypt"], RouteTo: options["route_to"]}}
	}

	for _, c := range []struct{ before, after, want string }{
		{"", "mtu=1400 fast=off vip.web=10.1.0.200", ""},
		{"", "allow_from=web allow_to=none", "allow_from allow_to"},
		{"allow_from=web,db", "allow_from=web", "allow_from"},
		{"allow_from=web allow_to=none", "allow_from=web,db allow_to=db", ""},
		{"allow_from=web", "", ""},
		{"", "encrypt=wireguard", "encrypt"},
		{"encrypt=wireguard", "", "encrypt"},
		{"mode=host-gw", "mode=host-gw nat=off", "nat"},
		{"mode=host-gw", "mode=host-gw route_to=10.2.0.0/16", ""},
		{"mode=host-gw route_to=10.2.0.0/16,10.3.0.0/16", "mode=host-gw route_to=10.3.0.0/16", "route_to"},
		{"vip.db=10.1.0.201 vip.web=10.1.0.200", "vip.db=10.1.0.201 vip.web=10.1.0.202", "vip.web"},
		{"vip.web=10.1.0.200", "", "vip.web"},
	} {
		if got := strings.Join(network(c.before).DisruptedBy(network(c.after)), " "); got != c.want {
			t.Errorf("from %q to %q: got %q, want %q", c.before, c.after, got, c.want)
		}
	}
}
