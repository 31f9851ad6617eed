//go:build e2e && machine

package e2e

import (
	"fmt"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestMachineTraffic checks that test packets are observed in each ipvlan mode, and that their loss is noticed.
func TestMachineTraffic(t *testing.T) {
	s := newSite(t, lab.Config{Hosts: 2})

	for i, mode := range []string{"l2", "l3", "l3s"} {
		t.Run(mode, func(t *testing.T) {
			s.createNetwork(t, mode, strings.Fields(fmt.Sprintf("--subnet 10.8%d.0.0/24 -o mode=ipvlan -o parent=eth0 -o ipvlan_mode=%s", i, mode)))
			t.Cleanup(func() { s.removeNetwork(t, mode) })

			c := trafficCase{name: mode, place: "switch", family: "bridge", hook: bridgeHook, rule: "ip daddr {b} meta l4proto { tcp, udp } drop"}
			c.boxes = [2]*box(s.oneOnEach(t, mode))
			t.Cleanup(func() { removeBoxes(t, c.boxes[:]...) })

			awaitDelivered(t, c.boxes[0], c.boxes[1].ip4)

			c.setFault(t, s, true)
			defer c.setFault(t, s, false)

			awaitPrints(t, s.Host(1), c.expand("isthmus trace {a} {b}"), "from host1 to host2 do not arrive", "from host2 to host1 arrive", "[trace-lost]")
		})
	}
}
