//go:build e2e

package e2e

import (
	"fmt"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestUpdateTraffic checks the tests that isthmus networks update runs before and after a change.
func TestUpdateTraffic(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 3})
	s.createShared(t, "app", "--subnet 10.62.0.0/24")
	app := s.oneOnEach(t, "app")

	runParts(t, []part{
		{"stateful-firewall", func(t *testing.T) { passesStatefulFirewall(t, s, app) }},
		{"blocked-port", func(t *testing.T) { refusesBlockedPort(t, s, "iptables", app) }},
		{"overlay-on-one-host", func(t *testing.T) { decryptsBesideOverlay(t, s, app) }},
		{"undo", func(t *testing.T) { undoesUpdate(t, s, app) }},
		{"only-tunnel", func(t *testing.T) { refusesTunnelRemoval(t, s) }},
		{"path-mtu", func(t *testing.T) { refusesLargeMTU(t, s) }},
	})
}

// dropOnIngress drops packets where isthmus does not look for rules, until heal is called.
func dropOnIngress(t *testing.T, h *lab.Host, match string) (heal func()) {
	t.Helper()
	lab.Must(t)(h.Exec(t.Context(), "nft", "table netdev fault { chain c { type filter hook ingress device eth0 priority 0; "+match+" drop; }; }"))

	return func() { lab.Must(t)(h.Exec(t.Context(), "nft", "delete table netdev fault")) }
}

// refusesBlockedPort blocks ports with the iptables command for the address family of the underlay.
func refusesBlockedPort(t *testing.T, s *site, iptables string, app []*box) {
	const rule = "%s %s INPUT -p udp --dport %d -j DROP"

	runScript(t, s.Host(3), fmt.Sprintf(rule, iptables, "-I", 8476), "", true)
	refusesUpdate(t, s.Host(2), "app encrypt=wireguard --dry-run", "UDP port 8476 is blocked", "host3")
	refusesUpdate(t, s.Host(2), "app encrypt=wireguard", "was not changed", "UDP port 8476 is blocked")
	runScript(t, s.Host(2), "isthmus networks update app encrypt=wireguard --dry-run --skip-tests", "", true)
	runScript(t, s.Host(3), fmt.Sprintf(rule, iptables, "-D", 8476), "", true)

	updateNetwork(t, s.Host(2), "app encrypt=wireguard")
	checkAttempts(t, allowed(app[0], app[2].ip4, "tcp:7000"))

	runScript(t, s.Host(3), fmt.Sprintf(rule, iptables, "-I", 8475), "", true)
	refusesUpdate(t, s.Host(2), "app encrypt=off", "UDP port 8475 is blocked", "host3")
	runScript(t, s.Host(3), fmt.Sprintf(rule, iptables, "-D", 8475), "", true)

	updateNetwork(t, s.Host(2), "app encrypt=off")
}

// passesStatefulFirewall closes the port of WireGuard for everything but replies, which is enough for WireGuard.
func passesStatefulFirewall(t *testing.T, s *site, app []*box) {
	for _, h := range s.Hosts() {
		closePorts(t, h, "udp dport 8476")
		defer openPorts(t, h)
	}

	updateNetwork(t, s.Host(2), "app encrypt=wireguard")
	checkAttempts(t, allowed(app[0], app[2].ip4, "tcp:7000"))
	updateNetwork(t, s.Host(2), "app encrypt=off")
}

// decryptsBesideOverlay ends the encryption while host1 drops the VXLAN packets of the other hosts, because it alone has an
// unencrypted overlay.
func decryptsBesideOverlay(t *testing.T, s *site, app []*box) {
	updateNetwork(t, s.Host(2), "app encrypt=wireguard")
	s.createNetwork(t, "own", []string{"--subnet", "10.64.0.0/24"}, s.Host(1))

	closePorts(t, s.Host(3), "ip saddr "+s.Host(1).IP().String()+" udp dport 8475")
	refusesUpdate(t, s.Host(2), "app encrypt=off", "UDP port 8475 is blocked")
	openPorts(t, s.Host(3))

	updateNetwork(t, s.Host(2), "app encrypt=off")
	checkAttempts(t, allowed(app[2], app[0].ip4, "tcp:7000"))
}

// undoesUpdate injects a fault that only the tests after the update can find: the port is open, but not for large packets.
func undoesUpdate(t *testing.T, s *site, app []*box) {
	const undo = "isthmus networks update app --unset vip.web encrypt=off"

	h := s.Host(1)
	heal := dropOnIngress(t, s.Host(3), "udp dport 8476 meta length > 1000")
	defer heal()

	runScript(t, h, "isthmus networks update app encrypt=wireguard vip.web=10.62.0.200", "", false,
		"bytes from host2 to host3 do not arrive", "ends the encryption", undo)

	// The update stays in force, and a repeated command fails in the same way, also on a host that has forgotten it.
	lab.Must(t)("", replacePlugin(t.Context(), h, s.ref))
	awaitPrints(t, h, "isthmus networks update app encrypt=wireguard --dry-run", "do not arrive")
	runScript(t, h, "isthmus networks update app encrypt=wireguard", "", false, "already has these options", "ends the encryption", undo)

	runScript(t, h, undo, "", true, "Traffic has returned", "from host2 to host3 arrive")
	awaitDelivered(t, app[1], app[2].ip4)

	if options := lab.Must(t)(isthmus(t.Context(), h, "networks")); strings.Contains(options, "wireguard") || strings.Contains(options, "vip.web") {
		t.Errorf("the old options are not restored:\n%s", options)
	}
}

func refusesTunnelRemoval(t *testing.T, s *site) {
	s.createShared(t, "gw", "--subnet 10.63.0.0/24 -o mode=host-gw")
	gw := s.oneOnEach(t, "gw")

	heal := dropOnIngress(t, s.Host(3), "ip saddr 10.63.0.0/24") // as the source check of a cloud does
	awaitPrints(t, s.Host(1), "isthmus networks | grep 'on host3'", "vxlan")

	// The tunnel has a lower MTU than the containers, which is no loss.
	awaitDelivered(t, gw[0], gw[2].ip4)

	refusesUpdate(t, s.Host(2), "gw fallback=none --dry-run", "tunnel is the only path to host3")
	heal()

	awaitPrints(t, s.Host(1), "! isthmus networks | grep 'on host.: vxlan'", "status=0")
	updateNetwork(t, s.Host(2), "gw fallback=none")
	checkAttempts(t, allowed(gw[0], gw[2].ip4, "tcp:7000"))
}

func refusesLargeMTU(t *testing.T, s *site) {
	if err := s.PathMTU(1, 3, 1400); err != nil {
		t.Fatal(err)
	}

	awaitProblem(t, s.Host(1), problem.PathNarrow)

	refusesUpdate(t, s.Host(2), "app mtu=1450 --dry-run", "carries packets of up to 1400 bytes", "an mtu of at most 1350")
	updateNetwork(t, s.Host(2), "app mtu=1350")
}
