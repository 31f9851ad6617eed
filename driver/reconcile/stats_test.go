package reconcile

import (
	"net/netip"
	"slices"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
)

// TestRepairKinds checks that only external deletions and modifications count as repairs, and that objects that the
// kernel removed with an interface are not counted separately.
func TestRepairKinds(t *testing.T) {
	link := kernel.Link{Name: "is-v1", Kind: "vxlan", MTU: 1450}
	lower := link
	lower.MTU = 1400
	on := kernel.Neighbor{Dev: "is-v1", IP: netip.MustParseAddr("10.0.0.2")}
	route := kernel.Route{Dst: netip.MustParsePrefix("10.1.0.0/24"), Dev: "eth0", Via: netip.MustParseAddr("192.0.2.2")}
	other := route
	other.Via = netip.MustParseAddr("192.0.2.3")
	pool := kernel.Pool{Prefix: netip.MustParsePrefix("10.0.0.0/8")}
	end, gateway := kernel.Link{Name: "is-g1", Ownership: kernel.Adopted}, kernel.Gateway{Dev: "is-g1"}
	broken := gateway
	broken.Broken = true
	all := []kernel.Object{link, on, route, pool}
	for _, c := range []struct {
		name               string
		before, have, want []kernel.Object
		found              []RepairKind
	}{
		{"nothing happened", all, all, all, nil},
		{"first reconcile", nil, nil, all, nil},
		{"new in the plan", []kernel.Object{link}, []kernel.Object{link}, all, nil},
		{"another plan", all, all, []kernel.Object{lower, on, other, pool}, nil},
		{"gone from the plan", all, all, []kernel.Object{link}, nil},
		{"route deleted", all, []kernel.Object{link, on, pool}, all, []RepairKind{{"route", "deleted"}}},
		{"route changed", all, []kernel.Object{link, on, other, pool}, all, []RepairKind{{"route", "changed"}}},
		{"link deleted with what was on it", all, []kernel.Object{route, pool}, all, []RepairKind{{"link", "deleted"}}},
		{"container stopped", []kernel.Object{end, gateway}, []kernel.Object{broken}, []kernel.Object{end, gateway}, nil},
		{"container started", []kernel.Object{end, gateway}, []kernel.Object{end, broken}, []kernel.Object{end, gateway}, nil},
		{"an endpoint's neighbour and rules deleted", all, []kernel.Object{link, route}, all, []RepairKind{{"firewall", "deleted"}}},
	} {
		t.Run(c.name, func(t *testing.T) {
			var d driftDetector
			see := func(have, want []kernel.Object) (kinds []RepairKind) {
				h, w := kernel.State{}, kernel.State{}
				h.Put(have...)
				w.Put(want...)
				for _, r := range describeRepairs(d.find(h, plan.Plan{State: w}, kernel.Diff(h, w, kernel.Options{})), h, nil) {
					if r.Kind.Object != "" {
						kinds = append(kinds, r.Kind)
					}
				}
				return kinds
			}
			see(c.before, c.before)
			if got := see(c.have, c.want); !slices.Equal(got, c.found) {
				t.Errorf("found %v, want %v", got, c.found)
			}
			if again := see(c.want, c.want); len(again) > 0 {
				t.Errorf("found %v when all was as planned", again)
			}
		})
	}
}
