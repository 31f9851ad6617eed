//go:build e2e

package e2e

import (
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestHardened runs the quick start and every feature on hosts with the settings of common hardening guides.
func TestHardened(t *testing.T) {
	t.Parallel()

	testHardened(t, lab.Config{Engine: policyEngine}, featureRows)
}

func testHardened(t *testing.T, c lab.Config, rows []featureRow) {
	const hostSettings = "cd /proc/sys/net; grep -rs . ipv[46]/conf/all ipv[46]/conf/default ipv[46]/conf/eth0 | grep -v forwarding"

	c.Hardened = true
	s := quickStartSite(t, c)
	before := sh(t, s.Host(1), hostSettings)

	runFeatures(t, s, withoutRow(rows, "host-gw"))
	t.Run("changed-while-running", func(t *testing.T) { changeARPIgnore(t, s) })

	if after := sh(t, s.Host(1), hostSettings); after != before {
		t.Errorf("the host's sysctls have changed from\n%s\nto\n%s", before, after)
	}

	t.Run("host-gw", func(t *testing.T) { loosenForFallback(t, s) })
}

// loosenForFallback runs host-gw, whose fallback tunnel needs a loose reverse-path filter. Direct routes work without it.
func loosenForFallback(t *testing.T, s *site) {
	row := selectRows("host-gw")[0]
	boxes := row.start(t, s)

	checkAttempts(t, row.attempts(s, boxes)...)

	for _, b := range boxes {
		if err := runProblemRemedy(t.Context(), b.host, "status", problem.SourceStrict, "sysctl -w", ""); err != nil {
			t.Fatal(err)
		}
	}

	s.awaitHealthy(t)
}

// changeARPIgnore raises arp_ignore on a host whose container is already running.
func changeARPIgnore(t *testing.T, s *site) {
	h := s.Host(1)
	sh(t, h, "sysctl -qw net.ipv4.conf.all.arp_ignore=0 net.ipv4.conf.default.arp_ignore=0")

	b := selectRows("routed")[0].start(t, s)[0]
	flush := "nsenter -n -t $(docker inspect -f '{{.State.Pid}}' " + b.name + ") ip neigh flush all"

	sh(t, h, "sysctl -qw net.ipv4.conf.all.arp_ignore=2 net.ipv4.conf.default.arp_ignore=2; "+flush)
	checkAttempts(t, allowed(b, switchAddr, "ping"))

	sh(t, h, "sysctl -qw net.ipv4.conf.all.arp_ignore=8")
	awaitProblem(t, h, problem.ARPIgnored)
	awaitPrints(t, h, "isthmus doctor", "net.ipv4.conf.all.arp_ignore")

	sh(t, h, "sysctl -qw net.ipv4.conf.all.arp_ignore=2; "+flush)
	checkAttempts(t, allowed(b, switchAddr, "ping"))
	s.awaitHealthy(t)
}
