package plugin

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestHungDiskIsReported blocks the database of a follower. Status and metrics still answer, and show that its copy of the cluster
// state is behind. The test uses the real intervals.
func TestHungDiskIsReported(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 4, "a secret of the cluster")
	for _, h := range hosts {
		h.start()
		h.awaitUp()
	}
	hosts[0].createNetwork(id64("01"), "10.32.0.0/24")
	var follower *host
	var voters []*host
	hosts[0].await("there are three voters and a follower", func() bool {
		follower, voters = nil, nil
		for _, h := range hosts {
			switch st := h.status().Ledger; {
			case !st.Fresh || st.Quorum.Reachable != 3:
			case st.Role == ledger.Voter:
				voters = append(voters, h)
			default:
				follower = h
			}
		}
		return follower != nil && len(voters) == 3
	})
	n, err := follower.gate.Current()
	if err != nil {
		t.Fatal(err)
	}
	tx, err := n.db.Begin(true)
	if err != nil {
		t.Fatal(err)
	}
	release := sync.OnceFunc(func() { _ = tx.Rollback() })
	defer release()

	voters[2].stop() // The follower stores each change of the voters, so its stream blocks.

	behind := func() bool {
		_, found := problem.Find(follower.status().Problems, problem.RegistryBehind)
		return found
	}
	current := func() bool {
		return strings.Contains(scrape(t, &follower.socket, "http://plugin/metrics"), "\nisthmus_registry_age_seconds 0\n")
	}
	networks := 0
	follower.await("it reports its stale copy", func() bool {
		if follower.status().Ledger.Index >= voters[0].status().Ledger.Index {
			networks++
			_, _ = voters[0].create(id64(fmt.Sprintf("a%03d", networks)), fmt.Sprintf("10.33.%d.0/24", networks), nil, nil) // An election may interfere.
		}
		time.Sleep(250 * time.Millisecond)
		return behind()
	})
	text := scrape(t, &follower.socket, "http://plugin/metrics")
	if current() || !strings.Contains(text, `isthmus_problems_by_code{code="registry-behind",level="warning"} 1`) {
		t.Errorf("the metrics do not show the stale copy:\n%s", text)
	}
	out, _ := runCommand(t, "--socket", follower.cfg.Socket, "status")
	if t.Log(out); !strings.Contains(out, "[registry-behind]") {
		t.Error("status does not show the stale copy")
	}
	release()
	follower.await("it catches up", func() bool { return !behind() && current() })
}
