package gossip

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TestFailedSinceAfterCrash checks the failure times that a host reports after it has crashed. Host 2 fails before host
// 0 crashes, and host 1 is still alive at the crash. After each restart, host 0 must report both times unchanged, and
// neither earlier than the actual failure.
func TestFailedSinceAfterCrash(t *testing.T) {
	simulate(t, func(s *sim) {
		crash := func() {
			time.Sleep(time.Hour / 4)
			file := filepath.Join(s.dir, "0")
			disk, err := os.ReadFile(file)
			if s.kill(0); err == nil {
				err = os.WriteFile(file, disk, 0o600) // discards what a graceful stop writes
			}
			if err != nil {
				s.Fatal(err)
			}
		}
		s.startAll(3)
		time.Sleep(time.Hour / 4)
		failed := map[cluster.HostID]time.Time{hostID(2): time.Now()}
		s.kill(2)
		crash()
		failed[hostID(1)] = time.Now()
		s.kill(1)
		for restart := range 2 {
			members := s.start(0, nil).Members()
			if len(members) != 3 {
				s.Fatalf("the members are %+v", members)
			}
			for _, m := range members[1:] {
				if late := m.Since.Sub(failed[m.ID]); m.State != cluster.Failed || late < 0 || late > time.Minute {
					s.Errorf("restart %d: %s is %s since %v, but failed at %v", restart, m.Info.Name, m.State, m.Since, failed[m.ID])
				}
			}
			crash()
		}
	})
}
