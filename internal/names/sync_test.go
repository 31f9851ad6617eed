package names

import (
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TestDeadHostStaysAbsent follows a plugin that starts with the stored records of a host that does not respond.
func TestDeadHostStaysAbsent(t *testing.T) {
	g := &fakeGossip{converged: true}
	g.streams = []cluster.Stream{{Owner: "other", Epoch: 1, Seq: 1, Records: recordsOf(containerRecord(1, 2, false, "a", "web"))}}

	down := map[cluster.HostID]bool{}
	p := &Publisher{Local: local{}, Gossip: g}
	p.Publish([]cluster.Record{{Network: 1}})
	s := NewService(Config{Host: "own", Gossip: g, Publisher: p, Local: local{down: down}})

	check := func(when string, m cluster.Member, isComplete bool, want int) {
		t.Helper()

		m.ID = "other"
		g.members = []cluster.Member{m}
		s.syncDirectory()

		if got := len(s.Members(1)); got != want || s.sourcesAreComplete() != isComplete {
			t.Errorf("%s: got %d containers, want %d and complete %t", when, got, want, isComplete)
		}
	}

	failed := cluster.Member{State: cluster.Failed}
	check("before the first probe", failed, false, 0)

	down["other"] = true
	check("after a failed probe", failed, true, 0)

	clear(down)
	check("while the host boots", cluster.Member{State: cluster.Alive, HasRebooted: true}, true, 0)
	check("after a partition", cluster.Member{State: cluster.Alive}, true, 1)
	check("when the plugin has just stopped", failed, false, 1)

	down["other"] = false
	check("while only the plugin is stopped", failed, true, 1)
}
