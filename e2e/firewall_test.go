//go:build e2e

package e2e

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// The tests in this file run on hosts whose firewall denies all traffic that docs/firewall.md does not allow.

// TestUFW uses both backends of iptables.
func TestUFW(t *testing.T) {
	t.Parallel()

	s := testFirewall(t, lab.Config{Firewall: lab.UFW, Legacy: 2})

	t.Run("outgoing", func(t *testing.T) { denyOutgoing(t, s) })
	t.Run("without-ipv6", func(t *testing.T) { dropAllIPv6(t, s) })
	t.Run("nothing-left", func(t *testing.T) {
		for _, h := range s.Hosts() {
			awaitPrints(t, h, "{ iptables -S; ip6tables -S; } | grep isthmus", "status=1")
		}
	})
}

func TestNftables(t *testing.T) {
	t.Parallel()

	s := testFirewall(t, lab.Config{Firewall: lab.Nftables})

	t.Run("reboot", func(t *testing.T) { rebootFirewalled(t, s) })
	t.Run("remedy", func(t *testing.T) {
		const withoutRule = "grep -v is-w /etc/nftables.conf | nft -f -"
		remedyInsideWireGuard(t, s, withoutRule, problem.PortDropped, "nft insert", "8477/udp", "7950/udp")
	})
}

func TestFirewalld(t *testing.T) {
	t.Parallel()

	s := testFirewall(t, lab.Config{Firewall: lab.Firewalld})

	t.Run("reboot", func(t *testing.T) { rebootFirewalled(t, s) })
	t.Run("remedy", func(t *testing.T) {
		const withoutZone = "firewall-cmd --permanent --zone=isthmus --remove-interface=is-+; firewall-cmd --reload"
		remedyInsideWireGuard(t, s, withoutZone, problem.FirewalldDrops, "firewall-cmd", "8477/udp", "7950/udp")
	})
}

// testFirewall runs the quick start, the example of an update, and every feature.
func testFirewall(t *testing.T, c lab.Config) *site {
	c.Hosts = 3
	c.Engine = policyEngine
	s := &site{Lab: lab.New(t, c)}

	runQuickStart(t.Context(), t, s.Lab)
	checkShownStatus(t, s.Host(2))

	t.Run("denies", func(t *testing.T) { checkDenies(t, s, s.Host(1), s.Host(2)) })
	t.Run("update", func(t *testing.T) { updateQuickStart(t, s) })

	s.removeQuickStart(t)
	everyFeature(t, s)
	t.Run("paths", func(t *testing.T) { checkBestPaths(t, s) })

	return s
}

// checkDenies checks that the ports of a server on each of the hosts are closed to host3.
func checkDenies(t *testing.T, s *site, hosts ...*lab.Host) {
	other := s.Host(3)

	var attempts []attempt
	for _, h := range hosts {
		begin(t, h, "box", "serve")

		for _, to := range []string{h.IP().String(), h.IP6().String()} {
			for _, how := range []string{"tcp:7000", "udp"} {
				attempts = append(attempts, attempt{h.Exec, h.Name, to, how, true}, attempt{other.Exec, other.Name, to, how, false})
			}
		}
	}

	checkAttempts(t, attempts...)
}

// updateQuickStart follows the example of docs/update.md, which encrypts the network of the quick start.
func updateQuickStart(t *testing.T, s *site) {
	h := s.Host(2)
	web := &box{host: s.Host(1), name: "web", network: "app"}
	lab.Must(t)("", web.inspect(t.Context()))

	client := run(t, h, "client", "app")
	defer removeBoxes(t, client)

	checkTraffic := func(more ...attempt) {
		checkAttempts(t, append(more, allowed(client, "web", "tcp:7000"), allowed(web, "client", "udp"))...)
		s.awaitHealthy(t)
	}

	follow(t, "update.md", "Example",
		func(step *manualStep) { step.run(h) },
		func(step *manualStep) {
			step.run(h)
			checkTraffic(allowed(client, "10.32.0.200", "tcp:7000"))
		},
		func(step *manualStep) { step.await(h, "encrypt=wireguard") },
		func(step *manualStep) {
			step.run(h)
			checkTraffic()
		})
}

// checkBestPaths checks that the firewall lets the probes of direct routes pass, and that its rules allow the fast path.
func checkBestPaths(t *testing.T, s *site) {
	for _, row := range selectRows("vxlan", "host-gw", "encrypted") {
		t.Run(row.name, func(t *testing.T) {
			boxes := row.start(t, s)
			checkAttempts(t, allowed(boxes[0], boxes[1].name, "tcp:7000"), allowed(boxes[1], boxes[0].name, "tcp:7000"))

			if row.name == "host-gw" {
				for i, b := range boxes {
					awaitPrints(t, b.host, "ip route get "+boxes[1-i].ip4, "dev eth0")
				}
			}

			awaitBulkTransfer(t, boxes[0], boxes[1], true)
		})
	}
}

// denyOutgoing makes ufw deny outgoing traffic while an encrypted overlay is running.
func denyOutgoing(t *testing.T, s *site) {
	rules := lab.Must(t)(s.FirewallRules("Denying outgoing traffic"))

	t.Run("encrypted", func(t *testing.T) {
		row := selectRows("encrypted")[0]
		boxes := row.start(t, s)

		for _, b := range boxes {
			runScript(t, b.host, "set -e\n"+strings.ReplaceAll(rules, "10.32.0.0/16", "10.70.0.0/24"), "", true)
			runScript(t, b.host, "busybox ping -c 1 198.51.100.1", "", false, "not permitted")
		}

		checkAttempts(t, row.attempts(s, boxes)...)
		s.awaitHealthy(t)
	})

	runFeatures(t, s, selectRows("routed"))
}

// dropAllIPv6 sets IPV6=no while an encrypted overlay is running. ufw then drops all IPv6 packets, even replies.
func dropAllIPv6(t *testing.T, s *site) {
	row := selectRows("encrypted")[0]
	boxes := row.start(t, s)

	for _, b := range boxes {
		sh(t, b.host, "ufw disable && sed -i s/^IPV6=yes/IPV6=no/ /etc/default/ufw && ufw --force enable")
		sh(t, b.host, "ip6tables -S OUTPUT | grep 'P OUTPUT DROP'")
	}

	checkAttempts(t, row.attempts(s, boxes)...)
	runScript(t, s.Host(1), "isthmus doctor", "", true)
	s.awaitHealthy(t)
}

// rebootFirewalled checks that the firewall and an encrypted overlay work after a reboot.
func rebootFirewalled(t *testing.T, s *site) {
	lab.Must(t)("", s.Host(2).Reboot(t.Context()))
	s.awaitMembers(t, len(s.Hosts()))

	checkDenies(t, s, s.Host(2))
	runFeatures(t, s, selectRows("encrypted"))
}

// remedyInsideWireGuard closes ports inside WireGuard with a script, and runs the remedies that open them.
func remedyInsideWireGuard(t *testing.T, s *site, script string, code problem.Code, command string, ports ...string) {
	boxes := selectRows("encrypted")[0].start(t, s)
	client, server := boxes[0], boxes[1]
	checkAttempts(t, allowed(client, server.name, "tcp:7000"))

	sh(t, server.host, script)
	awaitConclusion(t, server.host, []string{server.name, client.name}, code)

	// The fast path may forward packets for another second.
	eventually(t, 15*time.Second, func() error {
		if err := denied(client, server.ip4, "tcp:7000").run(t.Context()); !isDenial(err) {
			return fmt.Errorf("got %v, want a denied connection", err)
		}

		return nil
	})

	for _, port := range ports {
		p := awaitProblem(t, server.host, code, port)
		t.Log(p.Cause, p.Remedy)
		lab.Must(t)("", runRemedy(t.Context(), p.Remedy, command, server.host))
	}

	checkAttempts(t, allowed(client, server.ip4, "tcp:7000"))

	if code == problem.FirewalldDrops { // The same zone admits the external traffic of the overlay.
		p := awaitProblem(t, server.host, problem.FirewalldForward)
		lab.Must(t)("", runRemedy(t.Context(), p.Remedy, command, server.host))
	}

	s.awaitHealthy(t)
}
