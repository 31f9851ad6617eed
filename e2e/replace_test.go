//go:build e2e

package e2e

import (
	"regexp"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestReplaceHost replaces one of two hosts twice, with a machine that has the same name and address.
func TestReplaceHost(t *testing.T) {
	t.Parallel()

	base, _ := firstHost(t, lab.Config{Hosts: 2})
	s := &fullSite{site: base}
	one, two := s.Host(1), s.Host(2)

	boxes := map[*lab.Host]*box{one: run(t, one, "web-host1", "app")}
	startContainer := func(h *lab.Host) {
		s.awaitEverywhere(t, "app")
		boxes[h] = run(t, h, "web-"+h.Name, "app")
		checkAttempts(t, allowed(boxes[one], "web-host2", "ping"), allowed(boxes[two], "web-host1", "ping"))
	}
	addReplacement := func(member, h *lab.Host) {
		if err := h.Reboot(t.Context()); err != nil {
			t.Fatal(err)
		}

		inviteHost(t, member, h, true)
	}

	inviteHost(t, one, two, true)
	startContainer(two)

	// The only voter is lost.
	s.destroy(t, one)

	var id string

	follow(t, "cluster.md", "Replacing a host",
		func(step *manualStep) {
			const failed = `host1 +(\w+) +failed`
			id = regexp.MustCompile(failed).FindStringSubmatch(step.await(two, failed))[1]
		},
		func(step *manualStep) {
			awaitProblem(t, two, problem.VotersAway)
			step.run(two)
		},
		func(step *manualStep) { step.run(two, "ID", id) },
		func(*manualStep) { addReplacement(two, one) },
		func(*manualStep) { startContainer(one) },
	)

	s.awaitHealthy(t)

	idOfFirst := func() string {
		return strings.Fields(sh(t, one, "isthmus members 2>/dev/null | grep '^host1 .*alive'"))[1]
	}

	// This time, the replacement joins before the lost host is removed.
	former := idOfFirst()
	s.destroy(t, one)
	addReplacement(two, one)
	startContainer(one)

	current := idOfFirst()
	awaitPrints(t, two, "isthmus members", "host1-"+former)
	runScript(t, two, "isthmus node rm host1", "", false, "ambiguous", former, "replaced by "+current)
	runScript(t, two, "isthmus node rm "+former, "", true, "former identity")

	const inTerminal = "script -qec 'isthmus node rm host1' /dev/null"

	s.awaitHealthy(t)
	runScript(t, two, inTerminal, "n\n", true, "alive", "web-host1", "Removed host1")
	awaitProblem(t, one, problem.Removed)
}
