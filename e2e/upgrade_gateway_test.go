//go:build e2e

package e2e

import (
	"testing"
	"time"
)

// TestUpgradeGateway upgrades from release 0.6.0, which replaces a gateway whose plugin is stopped. All hosts must agree again
// after each upgrade, and a gateway that is upgraded last must keep its connections.
func TestUpgradeGateway(t *testing.T) {
	t.Parallel()

	m := newMixed(t, "2c40db0")
	l := newStoppedLab(t, m.site)
	l.startTraffic(t, []stoppedRow{{"last", "gateway=host:host3", "external published"}}, 250*time.Millisecond)

	// Hosts of both releases are running while host2 is upgraded.
	l.createRowNetwork(t, 120, stoppedRow{name: "mixed", options: "gateway=host:host2"})
	clients := l.oneOnEach(t, "mixed")

	for _, h := range l.Hosts() {
		l.interrupt(t, h, pluginOutages[0])
		docker(t, h, "plugin", "upgrade", "--skip-remote-check", "--grant-all-permissions", driverName, m.current)
		sh(t, h, "docker plugin set isthmus KEY_FILE=/etc/isthmus.key && docker plugin enable isthmus")
		l.awaitRecovery(t)

		for _, b := range clients {
			awaitPrints(t, b.host, "docker exec "+b.name+" sh -c 'echo | nc -w 2 "+outside+" 7002'", " "+l.Host(2).IP().String()+":")
		}
	}
}
