package names

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TestListingsOfFailedHost follows a host with two containers, of which only one starts again after a reboot.
func TestListingsOfFailedHost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		listed := func(number byte, name string) cluster.Record {
			r := containerRecord(1, number, false, name)
			r.Name, r.Listing = name, cluster.Listing(fmt.Sprintf(`{"id":%q}`, name))

			return r
		}

		g, down := &fakeGossip{converged: true}, map[cluster.HostID]bool{"other": true}
		s := NewService(Config{Host: "own", Gossip: g, Publisher: &Publisher{Local: local{}, Gossip: g}, Local: local{down: down}})

		check := func(when string, state cluster.MemberState, epoch uint32, published []cluster.Record, want string) time.Time {
			t.Helper()

			g.members = []cluster.Member{{ID: "other", State: state}}
			g.streams = []cluster.Stream{{Owner: "other", Epoch: epoch, Seq: uint64(10 - len(published)), Records: recordsOf(published...)}}
			if epoch == 0 {
				g.streams = nil
			}

			until := s.syncDirectory()

			got := map[string]bool{}
			for _, m := range s.Members(1) {
				got[m.Name] = m.IsFailed
			}
			if fmt.Sprint(got) != want {
				t.Errorf("%s: got %v, want %s", when, got, want)
			}

			return until
		}

		both := []cluster.Record{listed(2, "a"), listed(3, "b")}

		check("at first", cluster.Alive, 1, both, "map[a:false b:false]")
		check("in a partition", cluster.Failed, 1, both, "map[a:true b:true]")
		check("after the partition", cluster.Alive, 1, both[:1], "map[a:false]")

		check("after the failure", cluster.Failed, 1, both, "map[a:true b:true]")
		time.Sleep(1000 * time.Hour)
		check("much later", cluster.Failed, 1, both, "map[a:true b:true]")
		check("after the reboot", cluster.Alive, 2, nil, "map[a:true b:true]")
		check("after a second failure", cluster.Failed, 2, nil, "map[a:true b:true]")

		until := check("after a start", cluster.Alive, 3, []cluster.Record{listed(4, "a")}, "map[a:false b:true]")
		if time.Until(until) != returnGrace {
			t.Errorf("the next update is in %v", time.Until(until))
		}

		time.Sleep(returnGrace)
		check("after the grace period", cluster.Alive, 3, []cluster.Record{listed(4, "a")}, "map[a:false]")

		check("after another failure", cluster.Failed, 3, both, "map[a:true b:true]")
		check("after the removal", cluster.Failed, 0, nil, "map[]")
	})
}
