//go:build e2e

package e2e

import (
	"slices"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// upgradeInOneStep follows the manual for releases that cannot share a cluster with this commit. upgrade replaces the
// stopped plugin of a host.
func (m *mixed) upgradeInOneStep(t *testing.T, upgrade func(*lab.Host)) {
	follow(t, "upgrade.md", "From releases before 0.9.0",
		func(step *manualStep) { step.run(m.Host(1)) },
		func(step *manualStep) {
			for _, h := range m.Hosts() {
				step.run(h)
			}
		},
		func(*manualStep) {
			for _, h := range slices.Backward(m.Hosts()) {
				upgrade(h)
			}
		},
		func(*manualStep) { m.awaitHealthy(t) },
	)
}

// TestUpgradeFirstRelease upgrades a cluster of release 0.1.0 with isthmus setup.
func TestUpgradeFirstRelease(t *testing.T) {
	t.Parallel()

	m := newMixed(t, releases[0])
	m.create(t, m.Host(1), "attach=macvlan")
	m.create(t, m.Host(1), "mode=host-gw")

	runScript(t, m.Host(1), "/root/isthmus setup", "", false, "host2", "host3", "older than 0.9.0", "Nothing was changed")

	m.upgradeInOneStep(t, func(h *lab.Host) { sh(t, h, "/root/isthmus setup docker.source=/var/run") })
	m.reach(t)
	m.work(t, m.Host(3))
}

// TestOldRelease checks that this commit refuses the newest release that cannot share a cluster with it, and that a host
// of that release survives a failed upgrade.
func TestOldRelease(t *testing.T) {
	t.Parallel()

	m := newMixed(t, releases[len(releases)-2])
	one, three := m.Host(1), m.Host(3)
	boxes := m.boxes[m.create(t, one, "attach=macvlan")]

	const (
		cause  = "older than 0.9.0"
		remedy = "Upgrade all hosts to 0.9.0 first"
	)

	keepsConnection(t, boxes, func() {
		wantUnchanged(t, one, "pidof isthmus; "+describePlugin, func() {
			runScript(t, one, "/root/isthmus setup", "", false, "host2", "host3", cause, remedy, "Nothing was changed")
		})

		// The old plugin would refuse the format of the migrated state.
		sh(t, one, "docker plugin disable -f isthmus")
		failsAfterMigration(t, one, "0.8.0", 1)
		m.awaitHealthy(t)

		// Docker's own commands make no check.
		lab.Must(t)("", replacePlugin(t.Context(), one, m.current))
		awaitProblem(t, one, problem.ReleaseTooOld, "host2", "host3", cause, remedy)
		inviteHost(t, one, three, false, cause, "Upgrade it")
	})

	keepsConnection(t, boxes, func() {
		m.upgradeInOneStep(t, func(h *lab.Host) { sh(t, h, "/root/isthmus setup") })
	})
	m.reach(t)
}
