package engine

import (
	"encoding/json"
	"slices"
	"testing"
)

func TestRestoredAlias(t *testing.T) {
	for _, c := range []struct {
		project, service, oneOff string
		want                     bool
	}{
		{"shop", "web", "False", true},
		{"shop", "web", "True", false},
		{"shop", "web", "", false}, // The labels come from an image that Compose has built.
		{"shop", "db", "False", false},
		{"blog", "web", "False", false},
	} {
		var in inspection
		if err := json.Unmarshal([]byte(`{"NetworkSettings":{"Networks":{"shop_app":{"EndpointID":"e","NetworkID":"n"}}}}`), &in); err != nil {
			t.Fatal(err)
		}

		in.Config.Labels = map[string]string{composeProject: c.project, composeService: c.service, composeOneOff: c.oneOff}
		network := Network{ID: "n", Labels: map[string]string{composeProject: "shop"}, Options: map[string]string{"vip.web": "10.0.0.9"}}

		if names := in.endpoints([]Network{network})[0].Names; slices.Contains(names, c.service) != c.want {
			t.Errorf("%+v: the names are %q", c, names)
		}
	}
}
