package driver

import (
	"net/netip"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/policy"
)

func TestListedDomains(t *testing.T) {
	s := &plan.Segment{}
	s.Endpoints = []intent.Endpoint{{ID: "web", Sandbox: "/s/web", Allow: policy.Lists{To: "api.example.com:443 shop.example.com db"}}}

	var domains listedDomains

	for _, step := range []struct {
		second     int64
		isComplete bool
		alias      string
		want       string
	}{
		{0, false, "", ""},
		{100, false, "", ""},
		{110, true, "", ""},
		{150, true, "shop.example.com", ""},
		{160, true, "shop.example.com", "api.example.com"},
		{1000, true, "", "api.example.com"}, // The container with the alias is stopped.
		{1001, true, "api.example.com", ""},
	} {
		directory := &policy.Directory{Complete: step.isComplete}
		directory.Add(policy.Member{Addr: netip.MustParseAddr("10.1.0.3")}, []string{step.alias}, true)

		var got string
		for _, p := range domains.update(plan.Input{}, []*plan.Segment{s}, map[string]policy.Endpoint{"web": {Directory: directory}}, time.Unix(step.second, 0)) {
			got += p.Subject
		}

		if got != step.want {
			t.Errorf("second %d: got %q, want %q", step.second, got, step.want)
		}
	}
}
