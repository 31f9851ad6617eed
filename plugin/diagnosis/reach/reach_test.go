package reach

import (
	"slices"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/paths"
)

type measurements struct {
	cuts    []paths.Tunnel
	outages []cluster.HostInNetwork
	passed  map[uint32]time.Time // by network
}

func (m measurements) Cuts() []paths.Tunnel             { return m.cuts }
func (m measurements) Outages() []cluster.HostInNetwork { return m.outages }

func (m measurements) HasPassed(to cluster.HostInNetwork, since time.Time) bool {
	return m.passed[to.Network].After(since)
}

func TestUnreachable(t *testing.T) {
	at := func(second int) time.Time { return time.Unix(int64(second), 0) }
	vxlan := []paths.Tunnel{{Host: "host2", Kind: "vxlan"}}

	w := Watcher{NetworksVia: func(_ cluster.HostID, kind string) []uint32 {
		return map[string][]uint32{"vxlan": {1, 2}, "wireguard": {3}}[kind]
	}}

	for _, step := range []struct {
		second int
		name   string
		measurements
		want []uint32
	}{
		{0, "healthy", measurements{}, nil},
		{10, "a cut after a test has passed", measurements{cuts: vxlan, passed: map[uint32]time.Time{1: at(9)}}, []uint32{1, 2}},
		{20, "a later test passes", measurements{cuts: vxlan, passed: map[uint32]time.Time{1: at(19)}}, []uint32{2}},
		{30, "the first recovery is immediate", measurements{}, nil},
		{60, "a relapse", measurements{cuts: vxlan}, []uint32{1, 2}},
		{61, "the second recovery is delayed", measurements{}, []uint32{1, 2}},
		{120, "the path is stable", measurements{}, nil},
		{400, "the outages are forgotten", measurements{}, nil},
		{410, "an outage that only the traffic check finds", measurements{outages: []cluster.HostInNetwork{{Host: "host2", Network: 1}}}, []uint32{1}},
		{411, "its recovery is immediate", measurements{}, nil},
	} {
		w.Paths = step.measurements
		w.Traffic = step.measurements

		var got []uint32
		for to := range w.unreachable(at(step.second)) {
			got = append(got, to.Network)
		}

		if slices.Sort(got); !slices.Equal(got, step.want) {
			t.Errorf("%s: got the networks %v, want %v", step.name, got, step.want)
		}
	}
}
