//go:build e2e

package e2e

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// internet is a lab whose last host runs no plugin, and routes between the other hosts.
type internet struct {
	*site
	router *lab.Host
	hosts  []*lab.Host
}

// newInternet gives each host its own subnet in the given /24, such as "203.0.113".
func newInternet(t *testing.T, engine string, ranges ...string) *internet {
	s := withoutIsthmus(t, lab.Config{Hosts: len(ranges) + 1, Engine: selectedEngine(engine)})
	n := &internet{site: s, router: s.Host(len(ranges) + 1), hosts: s.Hosts()[:len(ranges)]}

	sh(t, n.router, "iptables -P FORWARD ACCEPT; sysctl -w net.ipv4.ip_forward=1 net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.eth0.send_redirects=0")

	for i, h := range n.hosts {
		own, gateway := fmt.Sprintf("%s.%d", ranges[i], 4*i+1), fmt.Sprintf("%s.%d", ranges[i], 4*i+2)

		// The lab's own address stays for the registry and for ssh.
		sh(t, n.router, "ip address add "+gateway+"/30 dev eth0")
		sh(t, h, fmt.Sprintf("ip address add %s/30 dev eth0; ip route replace default via %s src %[1]s", own, gateway))
	}

	return n
}

// watch returns a function that counts the packets which the router has seen since: those with readable addresses of
// containers, and those of WireGuard.
func (n *internet) watch(t *testing.T) (count func() (plain, encrypted int)) {
	capture, err := n.router.Capture(t.Context(), "eth0", "ip and not net 10.99.0.0/24 and not port 7950")
	if err != nil {
		t.Fatal(err)
	}

	return func() (plain, encrypted int) {
		packets, err := capture.Stop(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		for _, p := range packets {
			// The smallest VXLAN packet of a container has 50 bytes, and the test datagrams of an invitation are shorter.
			var size int
			_, length, isTunnel := strings.Cut(p, ".8475: UDP, length ")
			fmt.Sscan(length, &size)

			switch {
			case strings.Contains(p, ".8476: UDP"):
				encrypted++
			case isTunnel && size >= 50, strings.Contains(p, " 10.32."):
				plain++
			}
		}

		return plain, encrypted
	}
}

func (n *internet) wantEncrypted(t *testing.T, traffic func()) {
	t.Helper()

	count := n.watch(t)
	traffic()

	if plain, encrypted := count(); plain > 0 || encrypted == 0 {
		t.Errorf("the router has seen %d unencrypted and %d encrypted packets", plain, encrypted)
	}
}

func (n *internet) wantPlaintext(t *testing.T, traffic func()) {
	t.Helper()

	count := n.watch(t)
	traffic()

	if plain, _ := count(); plain == 0 {
		t.Error("the router has seen no unencrypted packet")
	}
}

func (n *internet) awaitHealthy(t *testing.T) {
	t.Helper()

	for _, h := range n.hosts {
		awaitPrints(t, h, "isthmus status", "status=0")
	}
}

// fetch is a command that succeeds if a new container gets the page of the container web. As PID 1, wget would ignore the timeout.
func fetch(name, network string) string {
	return fmt.Sprintf("docker run --rm --name %s --network %s %s sh -c 'timeout 3 wget -qO- http://web/; exit'", name, network, lab.Image)
}

// TestPublicQuickStart follows the quick start on three hosts with public addresses, and then prunes and repeats its command.
func TestPublicQuickStart(t *testing.T) {
	t.Parallel()

	n := newInternet(t, policyEngine, "203.0.113", "203.0.113", "203.0.113")
	one, two := n.Host(1), n.Host(2)
	create := strings.TrimSpace(strings.Split(block(t, "../README.md", "docker network create"), "\n")[0])

	n.wantEncrypted(t, func() {
		runQuickStart(t.Context(), t, n.Lab)
		inviteHost(t, one, two, true, "The WireGuard tunnel to host1 is open (UDP port 8476)")
	})
	n.awaitHealthy(t)

	// countConnections starts the server on host2, and tries an allowed and a denied client on host1.
	countConnections := func(t *testing.T) (denied int) {
		server := run(t, two, "web", "app")
		defer removeBoxes(t, server)

		awaitPrints(t, one, fetch("allowed", "app"), "status=0")

		for range 2 {
			if _, err := one.Exec(t.Context(), "sh", "-c", fetch("denied", "app")); err == nil {
				denied++
			}
		}

		return denied
	}

	docker(t, one, "rm", "-f", "web")
	updateNetwork(t, one, "app allow_from=allowed")

	runParts(t, []part{
		{"prune", func(t *testing.T) {
			n.wantEncrypted(t, func() {
				// The command either finds the network again, or is refused while isthmus creates it.
				runScript(t, two, "docker network prune -f; ! "+create, "", true, "Deleted Networks:\napp", "exist")
				awaitApp(t, n.hosts...)

				if denied := countConnections(t); denied > 0 {
					t.Errorf("a denied client has connected %d times", denied)
				}
			})
			n.awaitHealthy(t)
		}},
		{"removal", func(t *testing.T) {
			for _, h := range n.hosts {
				awaitPrints(t, h, "docker network rm app; ! docker network inspect app", "status=0")
			}

			awaitPrints(t, one, create, "status=0")
			n.awaitEverywhere(t, "app", n.hosts...)

			n.wantEncrypted(t, func() {
				if denied := countConnections(t); denied != 2 {
					t.Errorf("without the allow list, the other client has connected %d times", denied)
				}
			})
			awaitProblem(t, one, problem.OptionsLost, "allow_from=allowed")
			lab.Must(t)("", runProblemRemedy(t.Context(), one, "status", problem.OptionsLost, "isthmus networks update", ""))
		}},
		{"encrypt-off", func(t *testing.T) {
			n.createNetwork(t, "plain", strings.Fields("--subnet 10.33.0.0/24 -o encrypt=off -o everywhere=on"), one)
			n.awaitEverywhere(t, "plain", n.hosts...)
			updateNetwork(t, two, "plain mtu=1400")

			run(t, two, "web", "plain")
			n.wantPlaintext(t, func() { awaitPrints(t, one, fetch("client", "plain"), "status=0") })
			n.awaitHealthy(t)
		}},
	})
}

// TestPublicHostJoins adds a host with a public address to a cluster whose networks are unencrypted by default.
func TestPublicHostJoins(t *testing.T) {
	t.Parallel()

	n := newInternet(t, "", "192.168.78", "192.168.78", "203.0.113")
	one, two, public := n.Host(1), n.Host(2), n.Host(3)

	sh(t, one, "/root/isthmus setup")
	inviteHost(t, one, two, true, vxlanIsOpen)
	n.createNetwork(t, "app", strings.Fields("--subnet 10.32.0.0/24 -o everywhere=on"), one)
	n.createNetwork(t, "local", strings.Fields("--subnet 10.32.1.0/24"), one)
	n.awaitEverywhere(t, "app", one, two)

	server := run(t, one, "web", "app")
	n.wantPlaintext(t, func() { awaitPrints(t, two, fetch("client", "app"), "status=0") })

	inviteHost(t, one, public, true, "UDP port 8476")
	n.awaitEverywhere(t, "app", n.hosts...)

	// Not even broadcasts reach the new host, although they reach host2.
	var captures []*lab.Capture
	for _, h := range []*lab.Host{two, public} {
		capture, err := h.Capture(t.Context(), "eth0", "udp dst port 8475 and udp[16:4] = 0xffffffff")
		lab.Must(t)("", err)
		captures = append(captures, capture)
	}

	refusal := runScript(t, public, fetch("client", "app"), "", false, "host3 has the public address 203.0.113.9")
	runScript(t, public, "docker network create -d isthmus:latest --ipam-driver isthmus:latest --subnet 10.32.1.0/24 local", "", false, "-o encrypt=wireguard")
	server.must(t, "sh", "-c", "ping -c 3 -i 0.2 -W 1 10.32.0.255; true")

	for i, capture := range captures {
		if packets, err := capture.Stop(t.Context()); err != nil || (len(packets) > 0) != (i == 0) {
			t.Errorf("host%d has got these broadcasts: %v, %v", i+2, packets, err)
		}
	}

	awaitProblem(t, public, problem.PlaintextPublic, "cannot start")
	awaitPrints(t, two, fetch("client", "app"), "status=0")

	lab.Must(t)("", runRemedy(t.Context(), refusal, "isthmus networks update", public))
	n.wantEncrypted(t, func() { awaitPrints(t, public, fetch("client", "app"), "status=0") })
	n.awaitHealthy(t)
}

// TestUpgradePublic upgrades hosts with public addresses whose networks are unencrypted by default.
func TestUpgradePublic(t *testing.T) {
	t.Parallel()

	n := newInternet(t, "", "203.0.113", "203.0.113")
	one, two := n.Host(1), n.Host(2)

	n.ref = lab.Must(t)(n.StorePluginAs(builtRelease(t, previousRelease), previousRelease))
	each(t, n.hosts, func(h *lab.Host) error { return n.install(t.Context(), h, "JOIN=203.0.113.1,203.0.113.5") })
	n.awaitMembers(t, 2, n.hosts...)

	local := strings.Fields("--subnet 10.32.1.0/24")
	n.createNetwork(t, "app", strings.Fields("--subnet 10.32.0.0/24 -o everywhere=on"), one)
	n.createNetwork(t, "local", local, n.hosts...)
	n.awaitEverywhere(t, "app", n.hosts...)
	updateNetwork(t, one, "app mtu=1400")

	server, client := runIdentify(t, one, "web", "app"), run(t, two, "client", "app")
	awaitPings(t, []*box{server, client})

	destinations, _ := json.Marshal([]destination{identifyAt(server.ip4, server.name)})
	flows := client.begin(t, "box", "flows", string(destinations))

	for _, h := range n.hosts {
		sh(t, h, "isthmus status --json >/root/before.json; /root/isthmus setup")
		awaitPrints(t, h, "isthmus status --baseline /root/before.json", "status=0")
		awaitPrints(t, h, "isthmus status", "status=1", "plaintext-public", "isthmus networks update app encrypt=wireguard")
	}

	// The networks still start containers, also after one host has created them again.
	n.removeNetwork(t, "local", two)
	n.createNetwork(t, "local", local, two)
	removeBoxes(t, run(t, two, "again", "local"))
	n.wantPlaintext(t, func() { awaitPings(t, []*box{server, run(t, two, "other", "app")}) })

	seen := len(flows.sniffed(t))
	eventually(t, 20*time.Second, func() error {
		lines := flows.sniffed(t)
		if all := strings.Join(lines, "\n"); strings.Contains(all, "fault") {
			t.Fatal(all)
		}
		if len(lines) == seen {
			return fmt.Errorf("the flow has stalled: %q", lines)
		}

		return nil
	})

	updateNetwork(t, two, "app encrypt=off")

	for _, h := range n.hosts {
		n.removeNetwork(t, "local", h)
		n.createNetwork(t, "local", append(local, "-o", "encrypt=off"), h)
	}

	n.awaitHealthy(t)
}
