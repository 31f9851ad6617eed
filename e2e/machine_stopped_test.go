//go:build e2e && machine

package e2e

import (
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestMachineStoppedPlugin is TestStoppedPlugin for ipvlan, VLANs and the kernel's WireGuard.
func TestMachineStoppedPlugin(t *testing.T) {
	l := newStoppedLab(t, newSite(t, lab.Config{Hosts: 2}))
	if !l.hasWireGuard {
		t.Fatal("the kernel lacks WireGuard")
	}

	l.startTraffic(t, stoppedMachineRows, 500*time.Millisecond)

	for _, outage := range pluginOutages {
		runParts(t, []part{l.outagePart(l.Host(1), outage)})
	}
}
