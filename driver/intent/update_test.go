package intent

import (
	"testing"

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
