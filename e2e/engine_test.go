//go:build e2e

package e2e

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestStoppedEngine: an engine that was stopped stays so until its user starts it, and isthmus finds it again.
func TestStoppedEngine(t *testing.T) {
	s := newSite(t, lab.Config{Hosts: 2, Systemd: true})
	s.createNetwork(t, "app", []string{"--subnet", "10.32.0.0/16"})
	h, far := s.Host(1), run(t, s.Host(2), "far", "app")
	runParts(t, []part{
		{"ends", func(t *testing.T) {
			run(t, h, "near", "app", "--stop-signal", "SIGWINCH") // which it does not heed, so that the engine takes 10 s to end
			sh(t, h, "systemctl stop --no-block docker")
			s.createNetwork(t, "late", []string{"-o", "everywhere=on", "--subnet", "10.33.0.0/16"}, s.Host(2)) // of which isthmus hears meanwhile
			staysStopped(t, h)
			sh(t, h, "systemctl start docker")
			s.everywhere(t, "late")
		}},
		{"live-restore", func(t *testing.T) {
			sh(t, h, `sed -i 's/}$/, "live-restore": true}/' /etc/docker/daemon.json; systemctl restart docker`)
			steady := run(t, h, "steady", "app")
			far.finds(t, "steady", steady.ip4)
			sh(t, h, "systemctl stop docker")
			if out := sh(t, h, "isthmus invite || true"); !strings.Contains(out, "the engine is stopped") {
				t.Errorf("isthmus invite says %s", out)
			}
			staysStopped(t, h)
			steady.must(t, "box", "tcp", far.ip4)
			sh(t, h, "systemctl start docker")
			new := run(t, h, "new", "app")
			far.finds(t, "new", new.ip4)
			far.finds(t, "steady", steady.ip4)
		}},
	})
}

// staysStopped waits until the engine has ended, and for some time in which nothing may start it. docker.socket would, for
// whoever connects.
func staysStopped(t *testing.T, h *lab.Host) {
	t.Helper()
	got := sh(t, h, `while [ "$(systemctl is-active docker)" = deactivating ]; do sleep 0.1; done; sleep 10; systemctl is-active docker.socket docker || true`)
	if got != "active\ninactive" {
		t.Errorf("socket and engine are %q after the engine was stopped", got)
	}
}

// TestHostFiles: what a managed plugin has of the host's files, and when.
func TestHostFiles(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 2})
	h := s.Host(2)
	set := func(t *testing.T, settings ...string) {
		docker(t, h, "plugin", "disable", "-f", driverName)
		docker(t, h, append([]string{"plugin", "set", driverName}, settings...)...)
		docker(t, h, "plugin", "enable", driverName)
	}
	// An upgrade leaves the mount at its default.
	t.Run("key", func(t *testing.T) {
		set(t, "key.source=/dev/null")
		s.awaitMembers(t, 2, h)
		if err := heed(t.Context(), h, "no key was given", "docker plugin disable", h); err != nil {
			t.Fatal(err)
		}
	})
	// sed -i puts a new file in the place of the old, as editors do.
	t.Run("name", func(t *testing.T) {
		set(t, "JOIN=newcomer")
		says(t, h, true, []string{"newcomer"})
		if _, err := h.Exec(t.Context(), "sed", "-i", fmt.Sprintf("$ a %s newcomer", s.Host(1).IP()), "/etc/hosts"); err != nil {
			t.Fatal(err)
		}
		s.awaitMembers(t, 2, h)
	})
	t.Run("command", func(t *testing.T) { commandOnHost(t, s, h) })
	t.Run("sandboxes", func(t *testing.T) { unseenSandboxes(t, s, h) })
}

// commandOnHost: isthmus and docker isthmus are the installed plugin's program, whatever becomes of that.
func commandOnHost(t *testing.T, s *site, h *lab.Host) {
	must := lab.Must(t)
	works := func(when string) {
		t.Helper()
		s.awaitMembers(t, 2, h)
		direct, byDocker := must(h.Exec(t.Context(), "isthmus", "members")), must(h.Exec(t.Context(), "docker", "--log-level=info", "isthmus", "members"))
		if direct != byDocker || !strings.Contains(direct, "alive") {
			t.Errorf("%s: isthmus says\n%s\ndocker isthmus says\n%s", when, direct, byDocker)
		}
	}
	works("installed")
	if help := must(h.Exec(t.Context(), "docker", "help", "isthmus")); !strings.Contains(help, "Usage: docker isthmus") {
		t.Errorf("docker help isthmus: %s", help)
	}
	if said, err := h.Exec(t.Context(), "docker", "isthmus", "members", "--wrong"); err == nil || !strings.Contains(err.Error()+said, "exit status 80") {
		t.Errorf("docker isthmus with a wrong flag: %v, %s", err, said)
	}
	if help := must(h.Exec(t.Context(), "setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "docker", "--help")); strings.Contains(help, "isthmus") {
		t.Errorf("docker shows others what only root can run: %s", help)
	}

	docker(t, h, "plugin", "disable", "-f", driverName)
	if said, err := h.Exec(t.Context(), "isthmus", "status"); err == nil {
		t.Errorf("without a plugin, the status is %s", said)
	} else if err := heedText(t.Context(), err.Error(), "docker plugin enable", h); err != nil {
		t.Fatal(err)
	}
	works("enabled as status says")

	if err := replacePlugin(t.Context(), h, s.ref); err != nil {
		t.Fatal(err)
	}
	works("upgraded")

	docker(t, h, "plugin", "rm", "-f", driverName)
	if err := s.install(t.Context(), h); err != nil {
		t.Fatal(err)
	}
	works("installed anew")
}

// unseenSandboxes: the engine mounts sandboxes where the plugin does not see them, as on hosts where nothing shares the
// mounts, or in a directory of its own. Containers run, status says what to do, and after that they find others by name.
func unseenSandboxes(t *testing.T, s *site, h *lab.Host) {
	s.createNetwork(t, "app", []string{"--subnet", "10.32.0.0/24"})
	far := run(t, s.Host(1), "far", "app")
	config := lab.Must(t)(h.Exec(t.Context(), "cat", "/etc/docker/daemon.json"))
	for _, c := range []struct{ name, config, mounts, remedy string }{
		{"private", config, "private", "mount --make-rshared /"},
		{"exec-root", strings.Replace(config, "{", `{"exec-root": "/run/snap.docker", `, 1), "shared", "docker plugin disable"},
	} {
		t.Run(c.name, func(t *testing.T) {
			if err := h.StopEngine(t.Context()); err != nil {
				t.Fatal(err)
			}
			lab.Must(t)(h.Exec(t.Context(), "mount", "--make-r"+c.mounts, "/"))
			if err := h.WriteFile("/etc/docker/daemon.json", c.config, 0o644); err != nil {
				t.Fatal(err)
			}
			if err := h.StartEngine(t.Context()); err != nil {
				t.Fatal(err)
			}
			s.awaitMembers(t, 2, h)
			near := run(t, h, "near", "app")
			eventually(t, 10*time.Second, func() error { return asked(near.exec).reaches(t, far.ip4) })
			if err := heed(t.Context(), h, "the plugin does not see the sandboxes", c.remedy, h); err != nil {
				t.Fatal(err)
			}
			next := run(t, h, "next", "app")
			near.finds(t, "far", far.ip4)
			next.finds(t, "far", far.ip4)
			removeBoxes(t, near, next)
		})
	}
}
