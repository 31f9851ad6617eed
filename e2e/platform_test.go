//go:build e2e

package e2e

import (
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestPlatforms runs the quick start and the features that enter sandboxes on hosts whose mounts do not propagate to the
// plugin. No further step may be necessary.
func TestPlatforms(t *testing.T) {
	t.Parallel()

	for _, platform := range []lab.Platform{lab.Private, lab.RAMDisk, lab.Snap} {
		t.Run(string(platform), func(t *testing.T) {
			s := quickStartSite(t, lab.Config{Platform: platform, Engine: policyEngine})
			h := s.Host(2)

			runFeatures(t, s, selectRows("vxlan", "host-gw", "macvlan", "policy"))

			s.createNetwork(t, "app", []string{"--subnet", "10.33.0.0/24"})
			far := run(t, s.Host(1), "far", "app")

			restartEngineOf(t, s, h)
			checkNextContainer(t, s, h, far)

			if err := h.Reboot(t.Context()); err != nil {
				t.Fatal(err)
			}

			s.awaitMembers(t, 3, h)
			checkNextContainer(t, s, h, far)

			findsContainerWithoutState(t, h)
		})
	}
}

// findsContainerWithoutState reinstalls the plugin, which then knows a running container only from its sandbox.
func findsContainerWithoutState(t *testing.T, h *lab.Host) {
	kept := run(t, h, "kept", "app")

	sh(t, h, "cp /run/docker/isthmus /root/isthmus; docker plugin rm -f isthmus; /root/isthmus setup JOIN=host1")

	awaitPrints(t, h, "isthmus endpoints | grep -E 'found|cut off'", kept.ip4)
}

// TestSnapFiles checks that a plugin from a registry sees the files that the mount namespace of the snap lacks or hides.
func TestSnapFiles(t *testing.T) {
	t.Parallel()

	s := &site{Lab: lab.New(t, lab.Config{Hosts: 2, Platform: lab.Snap, Engine: policyEngine})}
	one, two := s.Host(1), s.Host(2)

	installFromRegistry(t, one, lab.Must(t)(s.StorePluginAs(pluginDir(t), "isthmus")))
	runScript(t, one, "nsenter -m -t $(cat "+lab.SnapNamespace+") cat /etc/isthmus.key", "", false, "No such file")
	inviteHost(t, one, two, true, vxlanIsOpen)
	s.awaitHealthy(t)

	// After a reboot, the namespace contains the key file, but not a file that replaces it.
	lab.Must(t)("", two.Reboot(t.Context()))
	s.awaitMembers(t, 2)
	sh(t, two, "cp -p /etc/isthmus.key /etc/new.key; mv /etc/new.key /etc/isthmus.key; docker plugin disable isthmus; docker plugin enable isthmus")
	s.awaitMembers(t, 2)
	s.awaitHealthy(t)

	sh(t, one, strings.ReplaceAll(addBindingDefault, "/etc/docker/daemon.json", lab.SnapConfig))
	restartEngineOf(t, s, one)
	wantBindingDefault(t, s, one)
}

// wantBindingDefault checks that a new overlay respects Docker's default address for published ports.
func wantBindingDefault(t *testing.T, s *site, h *lab.Host) {
	t.Helper()

	s.createNetwork(t, "bound", []string{"--subnet", "10.39.0.0/24", "-o", "gateway=docker"}, h)
	runScript(t, h, "docker run --rm --network bound -p 8080:80 "+lab.Image+" true", "", false, "host_binding_ipv4")
	s.removeNetwork(t, "bound", h)
}

// TestBinaryWithSnap runs isthmus outside the snap's mount namespace, as the packaged service does. That process outlives
// the engine and its namespace.
func TestBinaryWithSnap(t *testing.T) {
	t.Parallel()

	s := &site{Lab: lab.New(t, lab.Config{Hosts: 1, Platform: lab.Snap, Engine: policyEngine})}
	h := s.Host(1)

	unit, err := os.ReadFile("../packaging/isthmus.service")
	if err := errors.Join(err, h.CopyDir(pluginDir(t), "/opt/plugin")); err != nil {
		t.Fatal(err)
	}

	capabilities := regexp.MustCompile(`CapabilityBoundingSet=(.*)`).FindSubmatch(unit)[1]
	bounding := strings.ToLower(strings.ReplaceAll("-all "+string(capabilities), " CAP_", ",+"))

	sh(t, h, "ln -s /opt/plugin/rootfs/isthmus /usr/local/bin; setpriv --bounding-set "+bounding+" isthmus serve >/var/log/isthmus.log 2>&1 &")
	s.awaitMembers(t, 1)
	docker(t, h, "network", "create", "-d", "isthmus", "--ipam-driver", "isthmus", "--subnet", "10.70.0.0/24", "-o", "vip.web="+featureService, "app")

	check := func() {
		web := run(t, h, "web", "app")
		client := restricted(t, h, "client", "app", []string{"allow_to=web:7000"})

		client.awaitLookup(t, "web", featureService)
		checkAttempts(t, allowed(client, "web", "tcp:7000"), denied(client, web.ip4, "udp"))
		removeBoxes(t, web, client)
	}

	check()

	sh(t, h, "kill $(cat "+lab.SnapNamespace+") && rm "+lab.SnapNamespace)
	restartEngineOf(t, s, h)
	check()
}

// TestPlatformRemedies uses a plugin without CAP_SYS_PTRACE, as on a host whose engine lacks that capability. The installation must
// report one remedy before any container has run. That remedy must last, and must not share the root file system.
func TestPlatformRemedies(t *testing.T) {
	t.Parallel()

	for _, c := range []struct {
		name     string
		platform lab.Platform
		execRoot string
		code     problem.Code
		command  string
	}{
		{"ramdisk", lab.RAMDisk, "", problem.SandboxesUnshared, "mount --make-shared /run;"},
		{"root-file-system", lab.RAMDisk, "/srv/docker", problem.SandboxesElsewhere, "mkdir -p /srv/docker/netns"},
		{"snap", lab.Snap, "", problem.SandboxesElsewhere, "nsenter"},
	} {
		t.Run(c.name, func(t *testing.T) {
			const hostMounts = "findmnt -no PROPAGATION / && findmnt -no FSTYPE,PROPAGATION /proc"

			s := &site{Lab: lab.New(t, lab.Config{Hosts: 2, Platform: c.platform, Engine: policyEngine})}
			h := s.Host(2)
			before := sh(t, h, hostMounts)

			for i, dir := range []string{pluginDir(t), withoutPtrace(t)} {
				s.ref = lab.Must(t)(s.StorePluginAs(dir, "isthmus:"+s.Host(i+1).Name))

				// Without the capability, the snap shows new files only in the existing directories of /etc.
				sh(t, s.Host(i+1), "umask 077; echo '"+clusterKey+"' >/etc/default/isthmus.key")

				if err := s.install(t.Context(), s.Host(i+1), "KEY_FILE=/etc/default/isthmus.key"); err != nil {
					t.Fatal(err)
				}
			}

			if c.execRoot != "" {
				sh(t, h, `sed -i 's|{|{"exec-root": "`+c.execRoot+`", |' /etc/docker/daemon.json`)
				restartEngineOf(t, s, h)
			}

			if c.platform == lab.Snap { // The plugin would otherwise refuse to create networks.
				const daemonCopy = "/etc/default/isthmus-daemon.json"

				awaitProblem(t, h, problem.DaemonHidden, lab.SnapConfig, daemonCopy)
				sh(t, h, "cp "+lab.SnapConfig+" "+daemonCopy)
			}

			s.awaitMembers(t, 2)
			awaitProblem(t, h, c.code, c.command)
			awaitPrints(t, h, "/run/docker/isthmus install", c.command)
			inviteHost(t, s.Host(1), h, false, c.command)

			s.createNetwork(t, "app", []string{"--subnet", "10.33.0.0/24"})
			far := run(t, s.Host(1), "far", "app")
			early := run(t, h, "early", "app")

			_, err := h.Docker(t.Context(), "run", "--rm", "--network", withOptions("app", "allow_from=far"), lab.Image, "true")
			if err == nil || !strings.Contains(err.Error(), c.command) {
				t.Errorf("a container with an allow list got %v, want an error with the remedy", err)
			}

			if err := runProblemRemedy(t.Context(), h, "status", c.code, c.command, ""); err != nil {
				t.Fatal(err)
			}

			early.awaitLookup(t, "far", far.ip4)
			removeBoxes(t, early)
			checkNextContainer(t, s, h, far)

			restartEngineOf(t, s, h)
			checkNextContainer(t, s, h, far)

			if after := sh(t, h, hostMounts); after != before {
				t.Errorf("the host's mounts have changed from\n%s\nto\n%s", before, after)
			}
		})
	}
}

// TestSharedMountsWithoutPtrace checks that an ordinary host does not need CAP_SYS_PTRACE.
func TestSharedMountsWithoutPtrace(t *testing.T) {
	t.Parallel()

	for name, c := range map[string]lab.Config{"systemd": {Hosts: 1, Systemd: true}, "lxc": {Hosts: 1, LXC: true}} {
		t.Run(name, func(t *testing.T) {
			s := &site{Lab: lab.New(t, c)}
			s.ref = lab.Must(t)(s.StorePlugin(withoutPtrace(t)))

			if err := s.install(t.Context(), s.Host(1)); err != nil {
				t.Fatal(err)
			}

			s.createNetwork(t, "app", []string{"--subnet", "10.70.0.0/24", "-o", "vip.web=" + featureService})
			run(t, s.Host(1), "web", "app").awaitLookup(t, "web", featureService)
			s.awaitHealthy(t)
		})
	}
}

// withoutPtrace returns a copy of the plugin that has the capabilities of release 0.7.0.
func withoutPtrace(t *testing.T) string {
	dir := t.TempDir()
	if err := os.CopyFS(dir, os.DirFS(pluginDir(t))); err != nil {
		t.Fatal(err)
	}

	file := filepath.Join(dir, "config.json")
	manifest, err := os.ReadFile(file)
	manifest = regexp.MustCompile(`,\s*"CAP_SYS_PTRACE"`).ReplaceAll(manifest, nil)

	if err := errors.Join(err, os.WriteFile(file, manifest, 0o644)); err != nil {
		t.Fatal(err)
	}

	return dir
}

func restartEngineOf(t *testing.T, s *site, h *lab.Host) {
	t.Helper()

	if err := errors.Join(h.StopEngine(t.Context()), h.StartEngine(t.Context())); err != nil {
		t.Fatal(err)
	}

	s.awaitMembers(t, len(s.Hosts()), h)
}

// checkNextContainer checks that a new container in the network app resolves a remote name and obeys its allow list.
func checkNextContainer(t *testing.T, s *site, h *lab.Host, far *box) {
	t.Helper()

	next := restricted(t, h, "next", "app", []string{"allow_to=far:7000"})
	defer removeBoxes(t, next)

	checkAttempts(t, allowed(next, far.name, "tcp:7000"), denied(next, far.ip4, "udp"))
	awaitPrints(t, h, "isthmus doctor --all", "The DNS resolver of container next responds.")
	s.awaitHealthy(t)
}
