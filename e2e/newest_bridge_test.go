//go:build e2e

package e2e

import (
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestNewestBridge compares each mode that publishes ports with the bridge of the newest engine, for each option of that
// bridge and each form of -p.
func TestNewestBridge(t *testing.T) {
	t.Parallel()

	l := newBridgeLab(t, newSite(t, lab.Config{Hosts: 2, Engine: "moby"}))
	l.startOthers(t)

	for _, c := range bridgeCases {
		t.Run(c.name, func(t *testing.T) { l.compare(t, c, publishingModes) })
	}

	t.Run("routes", func(t *testing.T) {
		l.compareRoutes(t, append(routeCases, singleStackFirst), noOption, "mode=host-gw", "mode=routed")
	})
	t.Run("multicast", l.castsWithoutInterface)
}
