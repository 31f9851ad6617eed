package plugin

import (
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestStatusAfterLeave checks what the host that left and a remaining host report.
func TestStatusAfterLeave(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 2, "a secret of the cluster")
	for _, h := range hosts {
		h.start()
		h.awaitUp()
	}
	stays, leaves := hosts[0], hosts[1]
	stays.awaitAlive(2)
	stays.createNetwork(id64("01"), "10.32.0.0/16") // The first network bootstraps the cluster.
	for _, h := range hosts {
		h.await("has both hosts in the cluster", func() bool {
			s := h.status()
			return s.Ledger.Fresh && len(s.Members) == 2 && s.Members[0].State == cluster.Alive && s.Members[1].State == cluster.Alive
		})
	}
	if out, err := runCommand(t, "--socket", leaves.cfg.Socket, "leave"); err != nil {
		t.Fatalf("leave: %v\n%s", err, out)
	}
	leaves.awaitProblem(problem.LeftCluster)
	if p, _ := problem.Find(leaves.status().Problems, problem.NotReady); p.Because != problem.LeftCluster {
		t.Errorf("not-ready is reported as %+v", p)
	}
	if out, _ := runCommand(t, "--socket", leaves.cfg.Socket, "status"); !strings.Contains(out, "No repair is needed") || strings.Contains(out, "doctor") {
		t.Errorf("the status after leave is:\n%s", out)
	}

	stays.await("lists the other host as left", func() bool {
		for _, m := range stays.status().Members {
			if m.State == cluster.Left {
				return true
			}
		}
		return false
	})
	if _, err := runCommand(t, "--socket", stays.cfg.Socket, "node", "rm", leaves.cfg.Name); err == nil || !strings.Contains(err.Error(), "has already left") {
		t.Errorf("node rm of a host that left: %v", err)
	}
}
