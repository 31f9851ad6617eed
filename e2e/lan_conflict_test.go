//go:build e2e

package e2e

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestLateAddressConflict gives a device both addresses of a running container. The switch reflects frames and a router
// has proxy ARP, which must cause no report about the other containers.
func TestLateAddressConflict(t *testing.T) {
	t.Parallel()

	const subnet = "10.95.0.0/24"

	l := &lan{site: newSite(t, lab.Config{Hosts: 2})}
	one, two := l.Host(1), l.Host(2)
	l.createNetwork(t, "lan", []string{"--subnet", subnet, "--ipv6", "--subnet", "fd95::/64", "-o", "mode=macvlan", "-o", "parent=eth0"})
	boxes := l.oneOnEach(t, "lan")
	victim, peer := boxes[0], boxes[1]
	l.hairpin(t, true)

	// The router answers for the subnet, but its delay lets the real owners answer first.
	router := l.station(t, "router", "10.95.0.250/24")
	lab.Must(t)(router.Exec(t.Context(), "sysctl", "-w", "net.ipv4.ip_forward=1", "net.ipv4.conf.eth0.proxy_arp_pvlan=1"))

	device := l.station(t, "device", victim.ip4+"/24", victim.ip6+"/64")
	mac := strings.Fields(lab.Must(t)(device.Exec(t.Context(), "ip", "-brief", "link", "show", "eth0")))[2]

	// Neighbors choose either owner, so the test chooses the device for the other container.
	pid := strings.TrimSpace(docker(t, two, "inspect", "-f", "{{.State.Pid}}", peer.name))
	sh(t, two, fmt.Sprintf("nsenter -t %s -n ip neighbor replace %s dev eth0 lladdr %s", pid, victim.ip4, mac))

	awaitProblem(t, two, problem.TrafficLost, subnet)
	eventually(t, 90*time.Second, func() error {
		_, err := findProblem(t.Context(), one, problem.AddressOnLAN, victim.ip6, mac)
		return err
	})

	if p := awaitProblem(t, one, problem.AddressOnLAN, subnet, victim.ip4, mac); p.Level != problem.Fault {
		t.Errorf("the level is %s", p.Level)
	}

	awaitCauses(t, one, slices.Repeat([]string{string(problem.AddressOnLAN)}, 2)...)
	awaitCauses(t, two, string(problem.TrafficLost))

	removeBoxes(t, victim)
	l.awaitHealthy(t)
}
