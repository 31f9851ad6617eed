//go:build e2e

package e2e

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestRestoreProcedure follows docs/backup.md after all hosts have lost their disks.
func TestRestoreProcedure(t *testing.T) {
	t.Parallel()
	s := newFullSite(t, pluginDir(t))
	h := s.Host(2)

	var backup, key string

	follow(t, "backup.md", "Creating a backup",
		func(step *manualStep) { step.run(s.Host(1)) },
		func(*manualStep) { backup = sh(t, s.Host(1), "cat /root/isthmus.json") },
		func(step *manualStep) { key = step.run(s.Host(1)) },
	)

	s.destroy(t, s.Hosts()...)
	each(t, s.Hosts(), func(h *lab.Host) error { return h.Reboot(t.Context()) })

	var former []string

	follow(t, "backup.md", "Restoring a backup",
		func(*manualStep) { s.installWithKey(t, key, s.Hosts()...) },
		func(*manualStep) { s.awaitMembers(t, 3) },
		func(step *manualStep) {
			if err := h.WriteFile("/root/isthmus.json", backup, 0o600); err != nil {
				t.Fatal(err)
			}

			step.run(h)
			runScript(t, h, step.script(), "", false, "an earlier rebuild has completed")
		},
		func(step *manualStep) {
			for _, h := range s.Hosts() {
				former = append(former, formerName(step, h))
			}
		},
		func(step *manualStep) { step.await(h, `10\.70\.22\.0/24`) },
		func(step *manualStep) {
			for _, name := range former {
				step.run(h, "NAME-xxxxxxxx", name)
			}
		},
		func(*manualStep) { s.populate(t, s.Hosts()...) },
	)

	s.verify(t)
}

// formerName runs a step that shows the status of a reinstalled host, and returns the name of its former identity.
func formerName(step *manualStep, h *lab.Host) string {
	pattern := h.Name + `-[0-9a-f]{8}`
	return regexp.MustCompile(pattern).FindString(step.await(h, pattern))
}

// TestHostProcedures follows the procedures of the manual that remove, reset, reinstall, recover and uninstall hosts.
func TestHostProcedures(t *testing.T) {
	t.Parallel()
	s := newFullSite(t, pluginDir(t))

	runParts(t, []part{
		{"leave", s.leave},
		{"reinstall", s.reinstall},
		{"move", s.move},
		{"reset", s.reset},
		{"remove", s.removeUnreachable},
		{"recover", s.recoverQuorum},
		{"uninstall", s.uninstall},
	})
}

// clear follows the steps with which most procedures begin. It also removes the containers of the other hosts, because
// a shared network that is in use would survive a wrong removal.
func (s *fullSite) clear(t *testing.T, h *lab.Host) {
	var names []string

	follow(t, "cluster.md", "Clearing a host",
		func(*manualStep) { removeContainers(t, s.Hosts()...) },
		func(step *manualStep) { names = strings.Fields(step.run(h)) },
		func(step *manualStep) { step.run(h, "NETWORK...", strings.Join(names, " ")) },
	)
}

// refill restores the networks of a cleared host and the containers of all hosts, and verifies the cluster.
func (s *fullSite) refill(t *testing.T, h *lab.Host) {
	s.awaitMembers(t, 3)
	s.createLocal(t, h)
	s.startContainers(t, s.Hosts()...)
	s.verify(t)
}

func (s *fullSite) leave(t *testing.T) {
	h := s.Host(1)

	follow(t, "cluster.md", "Removing hosts",
		func(*manualStep) { s.clear(t, h) },
		func(step *manualStep) {
			step.run(h)
			step.run(h)
		},
		func(step *manualStep) { step.run(h) },
	)

	docker(t, h, "plugin", "enable", driverName)
	s.refill(t, h)
}

func (s *fullSite) reinstall(t *testing.T) {
	h := s.Host(2)
	docker(t, h, "plugin", "rm", "-f", driverName)
	s.installWithKey(t, clusterKey, h)
	awaitProblem(t, h, problem.NetworkFails, "previous identity")

	var former string

	follow(t, "cluster.md", "Reinstalled hosts",
		func(*manualStep) { s.clear(t, h) },
		func(step *manualStep) { former = formerName(step, h) },
		func(step *manualStep) {
			if strings.Contains(step.run(h, "NAME-xxxxxxxx", former), "isthmus reset") {
				t.Error("the command recommends resetting the new installation")
			}
		},
		func(*manualStep) {
			s.awaitShared(t, h)
			sh(t, h, "docker plugin disable -f isthmus; docker plugin enable isthmus") // This ends the problem address-found.
			s.refill(t, h)
		},
	)
}

// move moves a host to a cluster of its own, and back.
func (s *fullSite) move(t *testing.T) {
	h := s.Host(3)

	moveTo := func(key, members string) {
		follow(t, "cluster.md", "Moving a host to another cluster",
			func(*manualStep) { s.clear(t, h) },
			func(step *manualStep) { step.run(h) },
			func(*manualStep) { sh(t, h, fmt.Sprintf("echo '%s' >/etc/isthmus.key", key)) },
			func(step *manualStep) { step.run(h, "MEMBERS", members) },
		)
	}

	moveTo("the key of another cluster", h.Name)
	s.createNetwork(t, "elsewhere", []string{"--subnet", "10.70.0.0/16"}, h)

	moveTo(clusterKey, "host1,host2")
	s.refill(t, h)
}

// reset resets a host whose key file is outdated.
func (s *fullSite) reset(t *testing.T) {
	sh(t, s.Host(1), "isthmus key rotate")
	awaitGeneration(t, s.site, 1)
	s.followReset(t, s.Host(2))
}

func (s *fullSite) followReset(t *testing.T, h *lab.Host) {
	follow(t, "cluster.md", "Resetting a host",
		func(*manualStep) { s.clear(t, h) },
		func(step *manualStep) {
			sh(t, h, fmt.Sprintf("echo '%s' >/etc/isthmus.key", sh(t, s.Host(1), "isthmus invite --key")))
			step.run(h)
		},
		func(step *manualStep) { step.run(h) },
		func(*manualStep) { s.refill(t, h) },
	)
}

func (s *fullSite) removeUnreachable(t *testing.T) {
	h := s.Host(3)
	awaitGeneration(t, s.site, 1)
	s.destroy(t, h)
	awaitProblem(t, s.Host(1), problem.HostOff)

	follow(t, "cluster.md", "Removing an unreachable host",
		func(step *manualStep) { step.run(s.Host(1), "NAME", h.Name) },
		func(step *manualStep) { step.run(s.Host(1), "NAME", h.Name) },
	)

	s.verify(t, s.Hosts()[:2]...)
	s.replace(t, h)
}

// replace boots destroyed hosts and adds them to the cluster of the first host.
func (s *fullSite) replace(t *testing.T, hosts ...*lab.Host) {
	each(t, hosts, func(h *lab.Host) error { return h.Reboot(t.Context()) })
	s.installWithKey(t, sh(t, s.Host(1), "isthmus invite --key"), hosts...)
	s.awaitMembers(t, 3)
	s.populate(t, hosts...)
	s.verify(t)
}

func (s *fullSite) recoverQuorum(t *testing.T) {
	h := s.Host(1)
	lost := s.Hosts()[1:]
	awaitGeneration(t, s.site, 1)
	s.destroy(t, lost...)

	follow(t, "backup.md", "Recovering from a lost quorum",
		func(step *manualStep) { step.await(h, "isthmus recover") },
		func(*manualStep) {}, // destroy has powered the machines off.
		func(*manualStep) {}, // Only one host remains.
		func(step *manualStep) { step.run(h) },
		func(step *manualStep) { step.await(h, `host1 \(leader`) },
		func(step *manualStep) {
			for _, gone := range lost {
				step.run(h, "NAME", gone.Name)
			}
		},
	)

	s.replace(t, lost...)
}

func (s *fullSite) uninstall(t *testing.T) {
	remaining := s.Hosts()[1:]

	follow(t, "uninstall.md", "Uninstalling",
		func(*manualStep) { removeContainers(t, s.Hosts()...) },
		func(step *manualStep) {
			runScript(t, s.Host(1), "script -qec '"+step.script()+"' /dev/null", "y\ny\n", true, "isthmus is uninstalled")
		},
	)

	s.startContainers(t, remaining...)
	s.verify(t, remaining...)
}

// TestUpgradeProcedure follows docs/upgrade.md from the latest release. While the cluster is mixed, the only host that
// has a shared network is removed, and both releases must compute the same cluster state.
func TestUpgradeProcedure(t *testing.T) {
	t.Parallel()
	must := lab.Must(t)
	s := newFullSite(t, builtRelease(t, previousRelease))
	must(s.StorePluginAs(pluginDir(t), "isthmus:NEW"))

	upgrade := func(h *lab.Host) {
		sh(t, h, strings.ReplaceAll(block(t, "../docs/upgrade.md", "docker plugin upgrade"), "REGISTRY", s.Registry()))
		s.verify(t)
	}

	upgraded := s.Host(1)
	earlier := s.Host(2)
	lost := s.Host(3)
	upgrade(upgraded)

	const addParent = "ip link add rare0 up type veth peer rare1; ip link set rare1 up"
	sh(t, lost, addParent)
	s.createNetwork(t, "app", strings.Fields("--subnet 10.71.0.0/24 -o mode=macvlan -o parent=rare0 -o everywhere=on"), lost)
	awaitProblem(t, upgraded, problem.NetworkFails, "app")
	awaitGeneration(t, s.site, 1)

	s.destroy(t, lost)
	awaitProblem(t, upgraded, problem.HostOff)
	sh(t, upgraded, "isthmus node rm host3 --dead")

	sh(t, earlier, addParent)
	awaitApp(t, earlier)
	docker(t, earlier, "network", "rm", "app")

	eventually(t, time.Minute, func() error {
		for _, h := range []*lab.Host{upgraded, earlier} {
			h.Exec(t.Context(), "isthmus", "networks", "forget", "10.71.0.0/24") // It fails once nothing is left.
		}
		return s.checkState(t, upgraded, s.Hosts()[:2])
	})

	s.replace(t, lost)
	upgrade(earlier)
	upgrade(lost)
}
