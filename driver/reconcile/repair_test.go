package reconcile

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TestRepairs checks that external changes to the kernel are distinguished from changes to the plan, and that the
// repair of an interface subsumes the objects that were lost with it.
func TestRepairs(t *testing.T) {
	peer := netip.MustParseAddr("192.0.2.2")
	vxlan := kernel.Link{Name: "is-v5", Kind: kernel.VXLAN, VNI: 5, Local: netip.MustParseAddr("192.0.2.1"), Port: 8475, MTU: 1450}
	bridge := kernel.Link{Name: "is-b5", Kind: kernel.Bridge, MTU: 1450}
	port := kernel.Link{Name: "is-e1", Kind: kernel.Veth, Ownership: kernel.Adopted, Master: "is-b5"}
	route := kernel.Route{Dst: netip.MustParsePrefix("10.6.1.0/24"), Via: peer, Dev: "eth0"}
	left := kernel.State{}
	left.Put(vxlan, bridge, port, route, kernel.Guard{Dev: "is-v5", Rule: kernel.DropInput}, kernel.Guard{Dev: "is-b5", Rule: kernel.DropBridgeInput})
	for i := range 3 {
		left.Put(kernel.FDB{Dev: "is-v5", MAC: cluster.MAC{2, 0, 0, 0, 0, byte(i)}, Dst: peer})
	}
	network := &plan.Segment{}
	network.Pools = []cluster.PoolKey{{Prefix: netip.MustParsePrefix("10.5.0.0/16")}}
	devices := map[string]*plan.Segment{"is-v5": network}
	without := func(types ...string) func(kernel.State) {
		return func(s kernel.State) {
			maps.DeleteFunc(s, func(k kernel.Key, _ kernel.Object) bool { return slices.Contains(types, k.Type) })
		}
	}
	for _, tt := range []struct {
		name string
		have func(kernel.State) // modifies the state that the previous reconcile left
		plan func(kernel.State)
		want []string
	}{
		{"nothing", nil, nil, nil},
		{"a new network", nil, func(s kernel.State) { s.Put(kernel.Link{Name: "is-v6", Kind: kernel.VXLAN, VNI: 6}) }, nil},
		{"another MTU by plan", nil, func(s kernel.State) { l := vxlan; l.MTU = 1400; s.Put(l) }, nil},
		{"VXLAN device deleted", func(s kernel.State) { delete(s, vxlan.Key()); without("fdb")(s) }, nil,
			[]string{"10.5.0.0/16: is-v5 (vxlan) was deleted; recreated by isthmus"}},
		{"bridge deleted", func(s kernel.State) { delete(s, bridge.Key()); l := port; l.Master = ""; s.Put(l) }, nil,
			[]string{": is-b5 (bridge) was deleted; recreated by isthmus"}},
		{"link down", func(s kernel.State) { l := vxlan; l.Down = true; s.Put(l); without("fdb")(s) }, nil,
			[]string{"10.5.0.0/16: is-v5 (vxlan) was down; repaired by isthmus"}},
		{"MTU changed", func(s kernel.State) { l := vxlan; l.MTU = 1400; s.Put(l) }, nil,
			[]string{"10.5.0.0/16: is-v5 (vxlan) had MTU 1400 instead of 1450; repaired by isthmus"}},
		{"out of the bridge", func(s kernel.State) { l := port; l.Master = ""; s.Put(l) }, nil,
			[]string{": is-e1 (veth) was detached from bridge is-b5; repaired by isthmus"}},
		{"entries flushed", without("fdb"), nil, []string{"10.5.0.0/16: 3 forwarding entries on is-v5 were deleted; recreated by isthmus"}},
		{"route deleted", without("fib"), nil, []string{": route 10.6.1.0/24 via 192.0.2.2 dev eth0 was deleted; recreated by isthmus"}},
		{"route changed", func(s kernel.State) { r := route; r.Via = netip.MustParseAddr("192.0.2.9"); s.Put(r) }, nil,
			[]string{": route 10.6.1.0/24 via 192.0.2.2 dev eth0 was changed; repaired by isthmus"}},
		{"firewall flushed", without("guard"), nil, []string{": 2 firewall rules were deleted; recreated by isthmus"}},
		{"container gone", func(s kernel.State) { delete(s, port.Key()) }, nil, nil},
	} {
		have, want := maps.Clone(left), maps.Clone(left)
		if tt.have != nil {
			tt.have(have)
		}
		if tt.plan != nil {
			tt.plan(want)
		}
		var got []string
		d, ops := driftDetector{last: comparison{planned: left}}, kernel.Diff(have, want, kernel.Options{})
		for _, r := range describeRepairs(d.find(have, plan.Plan{State: want}, ops), have, devices) {
			got = append(got, fmt.Sprintf("%s: %s", r.Network, r.Text))
		}
		if !slices.Equal(got, tt.want) {
			t.Errorf("%s: %q, want %q", tt.name, got, tt.want)
		}
		if first := (&driftDetector{}).find(have, plan.Plan{State: want}, ops); len(first) > 0 {
			t.Errorf("%s: the first reconcile repairs %v", tt.name, first)
		}
	}
}

// TestWaitingObjectIsNotARepair checks that an object that waits for an interface created by a Docker call does not
// count as a repair when the interface appears.
func TestWaitingObjectIsNotARepair(t *testing.T) {
	port := kernel.Link{Name: "is-p1", Kind: kernel.Veth, Ownership: kernel.Adopted}
	want, have := kernel.State{}, kernel.State{}
	want.Put(port, kernel.Addr{Dev: "is-p1", Prefix: netip.MustParsePrefix("169.254.47.15/32")})
	d := driftDetector{last: comparison{planned: want}}
	d.find(have, plan.Plan{State: want}, kernel.Diff(have, want, kernel.Options{}))
	have.Put(port)
	ops := kernel.Diff(have, want, kernel.Options{})
	if got := d.find(have, plan.Plan{State: want}, ops); len(ops) != 1 || len(got) > 0 {
		t.Errorf("%v of %v are repairs", got, ops)
	}
}

// An entry that is deleted while its network is skipped as unchanged also counts as a repair.
func TestRepairInSkippedNetwork(t *testing.T) {
	link := kernel.Link{Name: "is-v1", Kind: kernel.VXLAN}
	without, with := kernel.State{}, kernel.State{}
	without.Put(link)
	with.Put(link, kernel.FDB{Dev: link.Name, MAC: cluster.MAC{2, 1}, Dst: netip.MustParseAddr("192.0.2.2")})
	var d driftDetector
	d.find(with, plan.Plan{State: with}, nil)
	for range 2 {
		d.find(without, plan.Plan{State: without, UnchangedLinks: map[string]bool{link.Name: true}}, nil)
	}
	if got := d.find(without, plan.Plan{State: with}, kernel.Diff(without, with, kernel.Options{})); len(got) != 1 {
		t.Errorf("repairs: %v", got)
	}
}
