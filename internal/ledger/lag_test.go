package ledger

import (
	"strings"
	"sync"
	"testing"
	"time"
)

// hangDisk blocks all writes to the host's database until release is called.
func (n *node) hangDisk() (release func()) {
	n.t.Helper()
	tx, err := n.cfg.DB.Begin(true)
	if err != nil {
		n.t.Fatal(err)
	}
	release = sync.OnceFunc(func() { _ = tx.Rollback() })
	n.t.Cleanup(release)
	return release
}

// TestStalledCopyIsReported stalls the disk of a follower. The next change of the voters then blocks the follower's
// stream, although the stream stays connected. The test needs real time, because the stall is a locked mutex.
func TestStalledCopyIsReported(t *testing.T) {
	t.Parallel()
	for _, failed := range []string{"a voter fails", "the leader fails"} {
		t.Run(failed, func(t *testing.T) {
			t.Parallel()
			timing := stableTiming
			timing.MaxLag = 200 * time.Millisecond
			nodes, _ := assembleWith(t, 4, timing)
			lead := leaderOf(t, nodes)
			stalled := clientOf(t, nodes)
			victim := others(nodes, lead, stalled)[0]
			if failed == "the leader fails" {
				victim = lead
			}
			rest := others(nodes, stalled, victim)
			release := stalled.hangDisk()
			victim.crash()
			stalled.await("it reports that its copy is behind", func() bool {
				rest[0].must(attach(pool))
				return !stalled.Status().BehindSince.IsZero()
			})
			index := rest[0].must(attach(pool)).Index
			stalled.await("it knows how far the leader is", func() bool {
				s := stalled.Status()
				reportsLag := s.Condition == Lagging && strings.Contains(s.Error, "behind")
				return s.LeaderIndex >= index && s.Index < index && s.Error != "" && s.Age(time.Now()) >= timing.MaxLag &&
					(!s.Reachable || reportsLag)
			})
			release()
			for _, n := range others(nodes, victim) {
				n.await("it is current", func() bool {
					s := n.Status()
					return s.Index >= index && s.Error == "" && s.Age(time.Now()) == 0
				})
			}
		})
	}
}
