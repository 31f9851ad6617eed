//go:build e2e

package e2e

import (
	"strconv"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestConntrackFull fills the connection tracking table of one host. The limit belongs to the test machine, so the test
// neither lowers it nor runs the remedy, which raises it.
func TestConntrackFull(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 3})
	h := s.Host(1)

	limit := lab.Must(t)(h.Exec(t.Context(), "cat", "/proc/sys/net/netfilter/nf_conntrack_max"))
	if entries, _ := strconv.Atoi(strings.TrimSpace(limit)); entries == 0 || entries >= 1<<20 {
		t.Skipf("a table of %d entries is too large to fill", entries)
	}

	s.createNetwork(t, "app", []string{"--subnet", "10.64.0.0/24", "-o", "mode=host-gw"})
	s.oneOnEach(t, "app")
	s.awaitHealthy(t)

	// The flush also ends the flows between the hosts, which would otherwise keep their entries.
	sh(t, h, "box flush-conntrack; box fill-conntrack 600")

	awaitProblem(t, h, problem.HostSilent)
	awaitCauses(t, h, string(problem.ConntrackFull))
	runScript(t, h, "isthmus doctor", "", false, "[conntrack-full]", "sysctl -w net.netfilter.nf_conntrack_max=")

	sh(t, h, "box flush-conntrack")
	s.awaitHealthy(t)
}
