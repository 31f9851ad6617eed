//go:build e2e

package e2e

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/e2e/release"
	"github.com/isthmus-net/isthmus/internal/problem"
)

const (
	addBindingDefault = `sed -i 's/^{/{"default-network-opts": {"bridge": {"com.docker.network.bridge.host_binding_ipv4": "127.0.0.1"}}, /' /etc/docker/daemon.json`

	removeBindingDefault = `sed -i 's/"default-network-opts".*"}}, //' /etc/docker/daemon.json`
)

// inSilentTerminal runs a script in a terminal in which nobody answers, as with ssh -t.
func inSilentTerminal(t *testing.T, h *lab.Host, script string, succeeds bool, texts ...string) {
	t.Helper()

	lab.Must(t)("", h.WriteFile("/root/script", "set -e\n"+script, 0o644))
	runScript(t, h, "rm -f /root/keys; mkfifo /root/keys; timeout 120 script -qec 'sh /root/script' /dev/null <>/root/keys", "", succeeds, texts...)
}

// configureAsOperator gives a cluster of release 0.7.0 what works there, but what later releases report. It returns a container
// on each host for each network.
func configureAsOperator(t *testing.T, s *site, driver string) (boxes [][]*box) {
	for _, h := range s.Hosts() {
		sh(t, h, addBindingDefault)

		// This access list admits the applications, but not the test packets of release 0.8.0.
		sh(t, h, `nft 'table inet acl { chain acl { type filter hook forward priority 0; ip daddr 10.33.1.0/24 th dport 9 drop; }; }'`)
	}

	for i, options := range []string{
		"-o vip.web=10.33.0.200",
		"-o mode=host-gw -o fast=off -o com.docker.network.bridge.enable_icc=false",
		"-o gateway=distributed -o encrypt=wireguard",
		"-o gateway=distributed -o fast=off -o route_to=10.33.2.0/24",
	} {
		name := fmt.Sprint("n", i)
		sh(t, s.Host(1), fmt.Sprintf("docker network create -d %s --ipam-driver %[1]s --subnet 10.33.%d.0/24 -o everywhere=on %s %s", driver, i, options, name))
		s.awaitEverywhere(t, name)

		boxes = append(boxes, s.oneOnEach(t, name, "-p", fmt.Sprintf("127.0.0.1:808%d:80", i)))
	}

	awaitPings(t, boxes...)
	s.awaitHealthy(t)

	return boxes
}

// TestUpgradeConfigured follows docs/upgrade.md in a terminal, on hosts as operators configure them.
func TestUpgradeConfigured(t *testing.T) {
	t.Parallel()

	t.Run("0.7.0", func(t *testing.T) { upgradeConfigured(t, "") })
	t.Run("0.8.0", func(t *testing.T) { upgradeConfigured(t, "aab5a6b") })
}

// upgradeConfigured starts with 0.7.0, because 0.8.0 refuses to create the networks.
func upgradeConfigured(t *testing.T, via string) {
	must := lab.Must(t)
	m := newMixed(t, "b9477a8")
	one, two, three := m.Host(1), m.Host(2), m.Host(3)

	must(m.StorePluginAs(pluginDir(t), "isthmus:NEW"))
	boxes := configureAsOperator(t, m.site, driverName)

	if via != "" {
		ref := must(m.StorePluginAs(must(release.Build(t.Context(), via, t.TempDir())), via))
		each(t, m.Hosts(), func(h *lab.Host) error { return replacePlugin(t.Context(), h, ref) })

		awaitProblem(t, one, problem.OptionUnapplied, "host_binding_ipv4")
		awaitLoss(t, one)
	}

	var check string

	for _, h := range m.Hosts() {
		follow(t, "upgrade.md", "Procedure",
			func(step *manualStep) { inSilentTerminal(t, h, step.script(), true) },
			func(*manualStep) {
				inSilentTerminal(t, h, strings.ReplaceAll(block(t, "../docs/upgrade.md", "docker plugin upgrade"), "REGISTRY", m.Registry()), true)
			},
			func(step *manualStep) {
				check = strings.TrimSpace(strings.TrimPrefix(step.script(), "set -e"))
				inSilentTerminal(t, h, "until "+check+"; do sleep 1; done", true)
			},
		)

		awaitPings(t, boxes...)
	}

	// The check also passes once everything has been revealed.
	awaitPartial(t, one, 2)
	awaitProblem(t, one, problem.RouteToPlaintext)
	awaitProblem(t, one, problem.OptionUnapplied, "enable_icc")
	awaitPrints(t, one, check, "status=0")
	awaitPrints(t, one, "isthmus status | grep host_binding_ipv4", "status=1")

	// A container that depends on the default is reported, until the default is removed.
	open := run(t, one, "open", "n0", "-p", "8090:80")
	awaitProblem(t, one, problem.OptionUnapplied, "host_binding_ipv4")
	sh(t, one, removeBindingDefault)
	awaitPrints(t, one, "isthmus status | grep host_binding_ipv4", "status=1")
	removeBoxes(t, open)

	// A new overlay refuses such a container instead.
	m.createNetwork(t, "new", []string{"--subnet", "10.34.0.0/24"}, two)
	runScript(t, two, "docker run --rm --network new -p 8090:80 "+lab.Image+" true", "", false, "-p 127.0.0.1:")
	sh(t, two, "docker run --rm --network new -p 127.0.0.1:8090:80 "+lab.Image+" true")

	// Only the traffic check sees this outage of the last network.
	awaitPrints(t, one, "isthmus trace "+boxes[3][0].name+" "+boxes[3][1].ip4+" >/dev/null; "+check, "status=0")
	sh(t, two, `nft 'table netdev cut { chain in { type filter hook ingress device eth0 priority 0; udp dport 8475 @th,368,24 0x0a2103 drop; }; }'`)
	eventually(t, 2*time.Minute, func() error {
		_, err := findProblem(t.Context(), one, problem.TrafficLost, "10.33.3.")
		return err
	})
	runScript(t, one, check, "", false)
	sh(t, two, "nft delete table netdev cut")

	// The scripts of 0.7.0 have no --yes, except for the first update.
	inSilentTerminal(t, one, "isthmus networks update n0 fast=off --yes; isthmus networks update n0 --unset vip.web", true, "can interrupt")
	inSilentTerminal(t, one, "isthmus node rm host3", true, "disconnects", "Removed host3")
	inSilentTerminal(t, three, "isthmus reset --force", true, "disconnects", "was reset")
}

// awaitLoss waits until release 0.8.0 reports the access list of configureAsOperator.
func awaitLoss(t *testing.T, h *lab.Host) {
	t.Helper()

	eventually(t, 2*time.Minute, func() error {
		_, err := findProblem(t.Context(), h, problem.TrafficLost, "10.33.1.")
		return err
	})
}

// TestAnsibleConfigured upgrades the same cluster with the playbook, from 0.7.0 and from 0.8.0.
func TestAnsibleConfigured(t *testing.T) {
	t.Parallel()

	s := newAnsibleSite(t, 2)
	play := func(t *testing.T, version, program, args string) (string, error) {
		deb, _ := makePackages(t, "v"+version, "amd64", program)
		content, err := os.ReadFile(deb)
		lab.Must(t)("", err)
		lab.Must(t)("", s.Host(1).WriteFile("/srv/my clone/build/release/isthmus_any_amd64.deb", string(content), 0o644))

		return s.playOn(t, "host1,host2", args)
	}
	released := func(commit string) string {
		return lab.Must(t)(release.Build(t.Context(), commit, t.TempDir())) + "/rootfs/isthmus"
	}

	lab.Must(t)(play(t, "0.7.0", released("b9477a8"), ""))
	boxes := configureAsOperator(t, s.site, "isthmus")

	change := func(version, program string) func(*testing.T) {
		return func(t *testing.T) {
			lab.Must(t)(play(t, version, program, ""))
			s.wantVersions(t, version, version)
			awaitPings(t, boxes...)

			if version == "0.8.0" {
				awaitLoss(t, s.Host(1))
			} else {
				awaitPartial(t, s.Host(1), 1)
			}
		}
	}

	runParts(t, []part{
		{"from-0.7.0", change("0.9.0", program(t))},
		{"to-0.8.0", change("0.8.0", released("aab5a6b"))},
		{"from-0.8.0", change("0.9.0", program(t))},
		{"new-outage", func(t *testing.T) {
			// The outage begins with the next start of the service.
			lab.Must(t)("", s.Host(1).WriteFile("/root/cut.nft", "table inet cut { chain in { type filter hook input priority 0; udp dport 8475 drop; }; }\n", 0o644))
			lab.Must(t)("", s.Host(1).WriteFile("/etc/systemd/system/isthmus.service.d/cut.conf", "[Service]\nExecStartPre=+/usr/sbin/nft -f /root/cut.nft\n", 0o644))
			sh(t, s.Host(1), "systemctl daemon-reload")

			if out, err := play(t, "0.9.1", program(t), "-e isthmus_observe=60 -e isthmus_retries=5"); err == nil || !strings.Contains(out, "8475") {
				t.Errorf("the playbook does not report the outage:\n%s", out)
			}
			s.wantVersions(t, "0.9.1", "0.9.0")
		}},
	})
}
