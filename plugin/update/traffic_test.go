package update

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/report"
)

func TestPairsOf(t *testing.T) {
	for size, want := range map[int]int{0: 0, 1: 0, 2: 1, allPairsLimit: 120, allPairsLimit + 1: 17, 1000: 1000} {
		var hosts []cluster.HostID
		for i := range size {
			hosts = append(hosts, cluster.HostID(fmt.Sprint(i)))
		}

		pairs := pairsOf(hosts)

		tested := map[cluster.HostID]bool{}
		for _, p := range pairs {
			tested[p.caller], tested[p.peer] = true, true
		}

		if len(pairs) != want || len(tested) < min(size, want) {
			t.Errorf("%d hosts: %d pairs with %d hosts", size, len(pairs), len(tested))
		}
	}
}

func TestVerification(t *testing.T) {
	const arrived, lost, untested = report.Arrived, report.LostAll, report.Untested

	pool := func(prefix string) []cluster.PoolKey {
		return []cluster.PoolKey{{Prefix: netip.MustParsePrefix(prefix)}}
	}
	state := &cluster.State{Networks: map[uint32]cluster.Network{
		1: {Pools: pool("10.1.0.0/16"), Def: cluster.Definition{Mode: "host-gw"}},
		2: {Pools: pool("10.2.0.0/16"), Def: cluster.Definition{Mode: "host-gw", RouteTo: "10.1.0.0/16"}},
		3: {Pools: pool("10.3.0.0/16"), Def: cluster.Definition{Mode: "host-gw"}},
	}}

	for name, c := range map[string]struct {
		toNetwork uint32
		outcomes  []report.Outcome
		want      string // whether the verification is finished, and the numbers of lost and untested directions
	}{
		"works":                 {1, []report.Outcome{arrived}, "true 0 0"},
		"pauses":                {1, []report.Outcome{lost, untested, lost, arrived}, "true 0 0"},
		"stops":                 {1, []report.Outcome{lost, lost, untested}, "false 1 0"},
		"the containers end":    {1, []report.Outcome{lost, untested, untested, untested, untested, untested}, "true 0 1"},
		"a connected network":   {2, []report.Outcome{lost}, "false 1 0"},
		"a route_to is removed": {3, []report.Outcome{lost}, "true 0 0"},
	} {
		d := report.Delivery{FromHost: "a", ToHost: "b", FromNetwork: 1, ToNetwork: c.toNetwork, Outcome: arrived}
		lostBefore := report.Delivery{FromHost: "b", ToHost: "a", FromNetwork: 1, ToNetwork: 1, Outcome: lost}

		v := newVerification([]report.Delivery{d}, state)
		for _, d.Outcome = range c.outcomes {
			v.add([]report.Delivery{d, lostBefore})
		}

		r := v.response()
		if got := fmt.Sprint(v.isFinished(), len(r.Lost), len(r.Untested)); got != c.want {
			t.Errorf("%s: got %s, want %s", name, got, c.want)
		}
	}
}
