//go:build e2e

package e2e

import (
	"regexp"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

var updateArguments = regexp.MustCompile("`isthmus networks update ([^`]*)`")

// updateConnectedNetworks follows the procedure that a refused update prints, to encrypt networks that route_to connects
// and to end their encryption. The networks form a chain, and have different MTUs.
func updateConnectedNetworks(t *testing.T, s *site) {
	h := s.Host(1)

	s.createShared(t, "left", "--subnet 10.49.1.0/24 -o mode=host-gw -o route_to=10.49.2.0/24")
	s.createShared(t, "middle", "--subnet 10.49.2.0/24 -o mode=routed -o mtu=1200")
	s.createShared(t, "right", "--subnet 10.49.3.0/24 -o gateway=distributed -o route_to=10.49.2.0/24")

	left := run(t, h, "left", "left")
	middle := run(t, s.Host(2), "middle", "middle")
	right := run(t, h, "right", "right")

	checkTraffic := func(wantPlaintext bool) {
		t.Helper()

		wire, err := h.Capture(t.Context(), "eth0", "("+plaintextFilter+") and not port 7950")
		lab.Must(t)("", err)

		for _, b := range []*box{left, right} {
			checkAttempts(t, allowed(b, middle.ip4, "tcp:7000"), allowed(middle, b.ip4, "tcp:7000"))
			awaitPrints(t, h, "docker exec "+b.name+" ping -c 1 -W 1 -s 3000 "+middle.ip4, "status=0")
		}

		if packets, err := wire.Stop(t.Context()); err != nil || (len(packets) > 0) != wantPlaintext {
			t.Errorf("%d unencrypted packets (%v):\n%s", len(packets), err, strings.Join(packets[:min(10, len(packets))], "\n"))
		}
	}

	checkTraffic(true)

	_, err := createNetwork(t.Context(), h, "fourth", strings.Fields("--subnet 10.49.4.0/24 -o mode=routed -o encrypt=on -o route_to=10.49.1.0/24")...)
	if err == nil || !strings.Contains(err.Error(), "route_to cannot connect") {
		t.Errorf("creating an encrypted network with a route to an unencrypted network: %v", err)
	}

	for _, value := range []string{"wireguard", "off"} {
		refusal := runScript(t, h, "isthmus networks update middle --dry-run encrypt="+value, "", false, "route_to")

		for _, command := range updateArguments.FindAllStringSubmatch(refusal, -1) {
			updateNetwork(t, h, command[1])
		}

		checkTraffic(value == "off")
	}

	s.awaitHealthy(t)
	removeBoxes(t, left, middle, right)

	for _, name := range []string{"left", "middle", "right"} {
		s.removeShared(t, name)
	}
}
