//go:build e2e

package e2e

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// describeHost lists the files and Docker objects that an installation could change. It leaves out what Docker itself creates
// for its first plugin or container, and the files of the tests.
const describeHost = `
	for dir in /etc /root/.docker /usr/local/bin /usr/local/lib/docker /usr/local/lib/isthmus /srv /run/docker /var/lib/isthmus /var/lib/docker/plugins; do
		[ ! -e $dir ] || find $dir -path /run/docker/containerd -prune -o -path /var/lib/docker/plugins/storage -prune -o -printf 'file %p %y %l\n'
	done | grep -vE '^file (/run/docker/(netns|runtime-runc|plugins/runtime-root)|/run/docker/plugins d|/etc/[^ ]*(ld.so.cache|\.pwd\.lock))'
	docker info 2>&1 | grep -iE 'isthmus|warning|network:'
	docker plugin ls
	docker network ls --format 'network {{.Name}} {{.Driver}}'
	pgrep -ax isthmus || true`

func hostState(t *testing.T, h *lab.Host) []string {
	t.Helper()
	return withoutGateway(slices.Concat(snapshot(t, h), strings.Split(sh(t, h, describeHost), "\n")))
}

// wantState fails unless the host differs from an earlier state by exactly the given lines.
func wantState(t *testing.T, h *lab.Host, before []string, difference ...string) {
	t.Helper()
	eventually(t, 5*time.Second, func() error {
		if got := lab.Difference(before, hostState(t, h)); got != strings.Join(difference, "\n") {
			return fmt.Errorf("%s differs from before the installation:\n%s", h.Name, got)
		}
		return nil
	})
}

// runScript runs a script with an input, and checks its exit status and its output.
func runScript(t *testing.T, h *lab.Host, script, input string, succeeds bool, texts ...string) string {
	t.Helper()
	cmd := h.Command(t.Context(), "sh", "-c", script)
	cmd.Stdin = strings.NewReader(input)
	out, err := cmd.CombinedOutput()
	t.Logf("%s# %s\n%s", h.Name, script, out)
	if (err == nil) != succeeds {
		t.Fatalf("exit status: %v, want success: %t", err, succeeds)
	}
	for _, text := range texts {
		if !strings.Contains(string(out), text) {
			t.Fatalf("the output lacks %q", text)
		}
	}
	return string(out)
}

// uninstallInTerminal gives the command a terminal, from which it reads the input.
const uninstallInTerminal = "script -qec 'isthmus uninstall' /dev/null"

// inviteHost does what isthmus invite | ssh root@HOST sh does.
func inviteHost(t *testing.T, member, h *lab.Host, succeeds bool, texts ...string) string {
	t.Helper()
	return runScript(t, h, "sh", lab.Must(t)(isthmus(t.Context(), member, "invite")), succeeds, texts...)
}

// firstHost returns a lab in which only host1 has the managed plugin and the network "app" with everywhere=on.
func firstHost(t *testing.T, c lab.Config) (s *site, before map[*lab.Host][]string) {
	s = &site{Lab: lab.New(t, c)}
	s.ref = lab.Must(t)(s.StorePlugin(pluginDir(t)))
	before = map[*lab.Host][]string{}
	for _, h := range s.Hosts() {
		before[h] = hostState(t, h)
	}
	installAs(t, s, s.Host(1), "isthmus")
	s.createNetwork(t, "app", []string{"--subnet", "10.32.0.0/16", "-o", "everywhere=on"}, s.Host(1))
	return s, before
}

func installAs(t *testing.T, s *site, h *lab.Host, alias string, settings ...string) {
	t.Helper()
	sh(t, h, fmt.Sprintf("(umask 077; echo '%s' >/etc/isthmus.key); docker plugin install --grant-all-permissions --alias %s %s KEY_FILE=/etc/isthmus.key %s; /run/docker/isthmus install",
		clusterKey, alias, s.ref, strings.Join(settings, " ")))
}

// awaitApp waits until the hosts have the network "app", and returns its IDs.
func awaitApp(t *testing.T, hosts ...*lab.Host) (ids []string) {
	t.Helper()
	for _, h := range hosts {
		var id string
		eventually(t, time.Minute, func() (err error) {
			id, err = h.Docker(t.Context(), "network", "inspect", "-f", "{{.Id}}", "app")
			return err
		})
		ids = append(ids, id)
	}
	return ids
}

// wantTraffic checks that new containers on two hosts reach each other by name.
func wantTraffic(t *testing.T, from, to *lab.Host) {
	t.Helper()
	client, server := run(t, from, "client", "app"), run(t, to, "server", "app")
	eventually(t, time.Minute, func() error {
		_, err := client.exec(t.Context(), "box", "get", "http://server/")
		return err
	})
	removeBoxes(t, client, server)
}

// wantFailedMembers waits until a host counts n members as failed. A host that left gracefully does not count.
func wantFailedMembers(t *testing.T, h *lab.Host, n int) {
	t.Helper()
	eventually(t, time.Minute, func() error {
		members, err := membersOf(t.Context(), h)
		if failed := slices.DeleteFunc(members, func(m member) bool { return m.State != "failed" }); err == nil && len(failed) != n {
			err = fmt.Errorf("%s has the failed members %+v, want %d", h.Name, failed, n)
		}
		return err
	})
}

// TestUninstall removes the managed plugin from the hosts of a cluster, one after the other.
func TestUninstall(t *testing.T) {
	t.Parallel()
	s, before := firstHost(t, lab.Config{Hosts: 3})
	one, two, three := s.Host(1), s.Host(2), s.Host(3)
	inviteHost(t, one, two, true)
	installAs(t, s, three, "net", "JOIN=host1")
	s.awaitMembers(t, 3)
	ids := awaitApp(t, one, two, three)[:2]
	othersContinue := func(t *testing.T) {
		s.awaitMembers(t, 2, one, two)
		wantFailedMembers(t, one, 0)
		if now := awaitApp(t, one, two); !slices.Equal(now, ids) {
			t.Errorf("the other hosts had the networks %v, and have %v", ids, now)
		}
	}
	runParts(t, []part{
		{"refusals", func(t *testing.T) {
			sh(t, three, `create='docker network create --ipam-driver net:latest'
				$create -d net:latest --subnet 10.33.0.0/24 --ipv6 --subnet fd33::/64 -o mode=host-gw routed
				$create -d net:latest --subnet 10.34.0.0/24 -o encrypt=wireguard -o gateway=distributed encrypted
				$create --config-only --subnet 10.35.0.0/24 config
				docker network create -d net:latest --config-from config configured
				docker network create -d net:latest --ipam-driver isthmus-dhcp --subnet 10.99.0.0/24 -o mode=macvlan -o parent=eth0 lan
				for i in $(seq 20); do $create -d net:latest --subnet 10.40.$i.0/24 many$i; done
				docker network create --config-only --subnet 10.36.0.0/24 unrelated`)
			running := run(t, three, "running", "routed", "-p", "8080:80")
			run(t, three, "stopped", "app")
			docker(t, three, "kill", "stopped")
			docker(t, three, "create", "--name", "created", "--network", docker(t, three, "network", "inspect", "-f", "{{.Id}}", "encrypted"), lab.Image)
			runScript(t, three, "isthmus uninstall --yes --force", "", false, ": created running stopped.", "Nothing was deleted")
			removeBoxes(t, running, &box{host: three, name: "created"})
			docker(t, three, "network", "disconnect", "app", "stopped")
			eventually(t, time.Minute, func() error { // The host creates more files when it becomes a voter.
				_, err := three.Exec(t.Context(), "sh", "-c", "cd /var/lib/docker/plugins/*/propagated-mount/raft && ls log.db snapshots")
				return err
			})
			installed := sh(t, three, describeHost)
			runScript(t, three, "isthmus uninstall --dry-run --yes --delete-key", "", true, "leave the cluster", "network app from this host only", "network lan",
				"plugin net:latest", "/usr/local/bin/isthmus", "docker-isthmus", "isthmus-dhcp.sock", "delete the key file /etc/isthmus.key")
			runScript(t, three, "isthmus uninstall --delete-key", "y\ny\n", false, "no terminal")
			runScript(t, three, uninstallInTerminal, "n\n", false, "canceled")
			if now := sh(t, three, describeHost); now != installed {
				t.Errorf("a refusal changed the host:\n%s", lab.Difference(strings.Split(installed, "\n"), strings.Split(now, "\n")))
			}
		}},
		{"interrupted", func(t *testing.T) {
			// The first run is killed after it has left the cluster. The second one cannot delete a link.
			sh(t, three, `mkfifo /tmp/out; isthmus uninstall --yes >/tmp/out & grep -qm1 ^Stopping /tmp/out; kill -KILL $!`)
			sh(t, three, "mount --bind -o ro /usr/local/bin /usr/local/bin")
			out := runScript(t, three, "docker isthmus uninstall --yes --delete-key", "", false, "read-only file system", "incomplete")
			sh(t, three, "umount /usr/local/bin")
			if err := runRemedy(t.Context(), out, "/var/lib/docker/plugins/", three); err != nil {
				t.Fatal(err)
			}
			docker(t, three, "network", "rm", "unrelated")
			wantState(t, three, before[three])
			othersContinue(t)
			wantTraffic(t, one, two)
		}},
		{"join-again", func(t *testing.T) {
			inviteHost(t, one, three, true)
			s.awaitMembers(t, 3)
			awaitApp(t, three)
			wantTraffic(t, three, one)
		}},
		{"disabled", func(t *testing.T) {
			docker(t, three, "plugin", "disable", "-f", driverName)
			runScript(t, three, uninstallInTerminal, "y\nn\n", true, "Delete /etc/isthmus.key?", "/etc/isthmus.key was kept")
			wantState(t, three, before[three], "+ file /etc/isthmus.key f ")
			othersContinue(t)
		}},
		{"only-voter", func(t *testing.T) {
			runScript(t, one, uninstallInTerminal, "y\ny\n", true, "isthmus is uninstalled")
			wantState(t, one, before[one])
			s.awaitMembers(t, 1, two)
			s.createNetwork(t, "later", []string{"--subnet", "10.50.0.0/24"}, two)
		}},
		{"last-host", func(t *testing.T) {
			runScript(t, two, "isthmus uninstall --yes --delete-key --json", "", true, "this is its only host", `"done": true`)
			wantState(t, two, before[two])
		}},
	})
}

// TestUninstallNetworks covers networks that uninstall cannot simply remove: one that Docker has lost, and one of a Swarm.
func TestUninstallNetworks(t *testing.T) {
	t.Parallel()
	s := &site{Lab: lab.New(t, lab.Config{Hosts: 1})}
	s.ref = lab.Must(t)(s.StorePlugin(pluginDir(t)))
	h := s.Host(1)
	installAs(t, s, h, "isthmus", "docker.source=/dev/null") // Without Docker's socket, the plugin cannot notice the loss.
	s.createNetwork(t, "lost", []string{"--subnet", "10.32.0.0/16"})
	if err := h.StopEngine(t.Context()); err != nil {
		t.Fatal(err)
	}
	sh(t, h, "rm /var/lib/docker/network/files/local-kv.db")
	if err := errors.Join(h.StartEngine(t.Context()), s.Swarm(t.Context())); err != nil {
		t.Fatal(err)
	}
	sh(t, h, `docker network create --config-only --ipam-driver isthmus:latest --subnet 10.33.0.0/16 app-config
		docker network create -d isthmus:latest --scope swarm --config-from app-config app
		isthmus networks | grep 10.32.0.0/16`)
	runScript(t, h, "isthmus uninstall --yes", "", true, "keep the Swarm network app")
	if left := sh(t, h, "docker network ls --format '{{.Name}}' | grep ^app; ip link | grep ' is-' || true"); left != "app" {
		t.Errorf("left: %q, want only the Swarm network", left)
	}
}

// TestUninstallForced covers hosts that cannot leave their cluster.
func TestUninstallForced(t *testing.T) {
	t.Parallel()
	s, before := firstHost(t, lab.Config{Hosts: 3})
	one, two, three := s.Host(1), s.Host(2), s.Host(3)
	inviteHost(t, one, two, true)
	ids := awaitApp(t, one, two)[:1]
	force := func(t *testing.T, h *lab.Host, cause string) string {
		runScript(t, h, "isthmus uninstall --yes", "", false, cause, "--force", "Nothing was deleted")
		awaitApp(t, h)
		out := runScript(t, h, "isthmus uninstall --yes --force --delete-key", "", true, "did not leave the cluster")
		sh(t, h, "nft delete table inet cut || true")
		wantState(t, h, before[h])
		return out
	}
	// Both cases mostly wait for timeouts, so they run at the same time.
	var cases sync.WaitGroup
	defer cases.Wait()
	cases.Go(func() {
		t.Run("invalid-settings", func(t *testing.T) {
			installAs(t, s, three, "isthmus")
			s.createNetwork(t, "app", []string{"--subnet", "10.33.0.0/16"}, three)
			sh(t, three, "docker plugin disable -f isthmus; docker plugin set isthmus GOSSIP_PORT=none; docker plugin enable isthmus")
			force(t, three, "GOSSIP_PORT")
		})
	})
	t.Run("no-quorum", func(t *testing.T) {
		sh(t, two, "nft 'table inet cut { chain in { type filter hook input priority 0; iifname eth0 drop; }; }'")
		eventually(t, time.Minute, func() error {
			if out, err := isthmus(t.Context(), two, "status", "--json"); err != nil || !strings.Contains(out, `"reachable": false`) {
				return fmt.Errorf("host2 still reaches the leader: %v", err)
			}
			return nil
		})
		out := force(t, two, "quorum")
		wantFailedMembers(t, one, 1)
		if err := runRemedy(t.Context(), out, "isthmus node rm", one); err != nil {
			t.Fatal(err)
		}
		wantFailedMembers(t, one, 0)
		if now := awaitApp(t, one); !slices.Equal(now, ids) {
			t.Errorf("host1 had the network %v, and has %v", ids, now)
		}
	})
}

// TestUninstallPlain covers the package and the binary in a cluster whose first host has the managed plugin.
func TestUninstallPlain(t *testing.T) {
	t.Parallel()
	s, before := firstHost(t, lab.Config{Hosts: 2, Systemd: true})
	one, h := s.Host(1), s.Host(2)
	deb, _ := makePackages(t, "v1.2.0", "amd64", program(t))
	lab.Must(t)(runLocal(t, "cp", deb, program(t), h.Path("/var/tmp")))
	const install = "apt-get -qy install /var/tmp/isthmus_*.deb"
	joined := func(t *testing.T) {
		s.awaitMembers(t, 2, one)
		awaitApp(t, h)
	}
	left := func(t *testing.T, difference ...string) {
		wantState(t, h, before[h], difference...)
		s.awaitMembers(t, 1, one)
		wantFailedMembers(t, one, 0)
		awaitApp(t, one)
	}
	runParts(t, []part{
		{"invite-package", func(t *testing.T) {
			sh(t, h, install)
			inviteHost(t, one, h, true, "its driver is called isthmus")
			if plugins := docker(t, h, "plugin", "ls", "-q"); plugins != "" {
				t.Fatal("the invitation installed the managed plugin next to the package")
			}
			joined(t)
			wantTraffic(t, h, one)
		}},
		{"installed-twice", func(t *testing.T) {
			docker(t, h, "plugin", "install", "--grant-all-permissions", "--alias", "isthmus", s.ref)
			if err := runProblemRemedy(t.Context(), h, "doctor", problem.InstalledTwice, "docker plugin disable", ""); err != nil {
				t.Fatal(err)
			}
			docker(t, h, "plugin", "enable", driverName)
		}},
		{"package-and-plugin", func(t *testing.T) {
			out := runScript(t, h, "isthmus uninstall --yes", "", true, "/etc/isthmus/key was kept", "`apt remove isthmus`")
			if err := runRemedy(t.Context(), strings.ReplaceAll(out, "apt remove", "apt -y remove"), "apt -y", h); err != nil {
				t.Fatal(err)
			}
			sh(t, h, "test -s /etc/isthmus/key; "+install)
			inviteHost(t, one, h, true)
			joined(t)
			sh(t, h, "systemctl is-enabled isthmus")
		}},
		{"stopped-package", func(t *testing.T) {
			sh(t, h, "systemctl stop isthmus")
			out := runScript(t, h, "isthmus uninstall --yes --delete-key", "", true, "`apt purge isthmus`")
			if err := runRemedy(t.Context(), strings.ReplaceAll(out, "apt purge", "apt -y purge"), "apt -y", h); err != nil {
				t.Fatal(err)
			}
			left(t)
		}},
		{"binary", func(t *testing.T) {
			sh(t, h, "cp /var/tmp/isthmus /srv/; /srv/isthmus install")
			out := inviteHost(t, one, h, false, "has the isthmus binary")
			_, serve, _ := strings.Cut(out, "and run: ")
			serve, _, _ = strings.Cut(serve, "\n")
			sh(t, h, fmt.Sprintf("umask 077; echo '%s' >/etc/isthmus.key; cd /srv; setsid env %s --state state >/var/tmp/log 2>&1 &", clusterKey, serve))
			joined(t)
			sh(t, h, "isthmus backup /srv/state/backup.json")
			runScript(t, h, "isthmus uninstall --yes", "", false, "did not create: backup.json")
			sh(t, h, "mv /srv/state/backup.json /var/tmp/")
			out = runScript(t, h, "isthmus uninstall --yes --delete-key", "", true, "delete the state in /srv/state")
			runScript(t, h, "/srv/isthmus uninstall --yes", "", true, "isthmus is uninstalled")
			if err := runRemedy(t.Context(), out, "rm /srv", h); err != nil {
				t.Fatal(err)
			}
			left(t)
		}},
		{"binary-as-service", func(t *testing.T) {
			const unit = "[Service]\nExecStart=/var/tmp/isthmus serve --join host1\nEnvironment=KEY_FILE=/srv/key\nRestart=always\n[Install]\nWantedBy=multi-user.target\n"
			if err := h.WriteFile("/etc/systemd/system/mesh.service", unit, 0o644); err != nil {
				t.Fatal(err)
			}
			sh(t, h, "umask 077; echo '"+clusterKey+"' >/srv/key; systemctl enable --now mesh")
			joined(t)
			runScript(t, h, "/var/tmp/isthmus uninstall --yes --delete-key", "", true, "mesh.service is disabled")
			left(t, "+ file /etc/systemd/system/mesh.service f ")
		}},
		{"without-docker", func(t *testing.T) {
			sh(t, h, "systemctl stop docker.socket docker; umask 077; echo '"+clusterKey+"' >/srv/key; systemctl start mesh")
			s.awaitMembers(t, 2, one)
			runScript(t, h, "/var/tmp/isthmus uninstall --yes", "", false, "Docker does not answer", "--force")
			runScript(t, h, "/var/tmp/isthmus uninstall --yes --force", "", true, "Leaving the cluster", "/srv/key was kept")
			gone(t, h, "/var/lib/isthmus", "/run/docker/plugins/isthmus.sock")
			s.awaitMembers(t, 1, one)
			wantFailedMembers(t, one, 0)
		}},
	})
}
