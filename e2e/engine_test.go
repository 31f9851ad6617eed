//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestEngineStarts checks that the engine starts and runs containers regardless of which isthmus files are missing, and
// that the remedy restores isthmus. If the user configured a mount whose source is gone, doctor must report it.
func TestEngineStarts(t *testing.T) {
	t.Parallel()
	l := lab.New(t, lab.Config{Hosts: 1, Systemd: true})
	s := &engineStartLab{h: l.Host(1)}
	sh(t, s.h, "umask 077; echo "+clusterKey+" >/etc/isthmus.key; echo "+hostBGPPassword+" >/etc/isthmus.bgp")
	ref := lab.Must(t)(l.StorePlugin(pluginDir(t)))
	if err := s.h.InstallPlugin(t.Context(), ref, "KEY_FILE=/etc/isthmus.key", "BGP_PASSWORD_FILE=/etc/isthmus.bgp"); err != nil {
		t.Fatal(err)
	}
	sh(t, s.h, "/run/docker/isthmus install")
	s.state = lab.Must(t)(stateDir(t.Context(), s.h))
	s.awaitHealthy(t)
	runParts(t, []part{
		{"key", s.key},
		{"key-overwritten", s.keyOverwritten},
		{"state", s.stateAndKey},
		{"password", s.password},
		{"sockets", s.sockets},
		{"disk", s.disk},
		{"system-files", s.systemFiles},
		{"mounts", s.mounts},
	})
}

const hostBGPPassword = "correct-horse"

type engineStartLab struct {
	h     *lab.Host
	state string
}

// restart runs a script while the engine is stopped, and then checks that the engine can run a container on its default
// bridge.
func (s *engineStartLab) restart(t *testing.T, change string) {
	t.Helper()
	sh(t, s.h, "systemctl stop docker; "+change+"; systemctl reset-failed docker; systemctl start docker; docker run --rm "+lab.Image+" true")
}

// awaitHealthy waits until isthmus is ready, has the cluster key and reports no problems.
func (s *engineStartLab) awaitHealthy(t *testing.T) {
	t.Helper()
	eventually(t, 30*time.Second, func() error {
		if found, err := problemsOn(t.Context(), s.h, "status"); err != nil || len(found) > 0 {
			return fmt.Errorf("status has %+v, %w", found, err)
		}
		return nil
	})
	if key := strings.TrimSpace(sh(t, s.h, "isthmus invite --key")); key != clusterKey {
		t.Fatalf("the key is %q", key)
	}
}

func (s *engineStartLab) runRemedy(t *testing.T, report string, code problem.Code, command, input string) {
	t.Helper()
	if err := runProblemRemedy(t.Context(), s.h, report, code, command, input); err != nil {
		t.Fatal(err)
	}
}

func (s *engineStartLab) key(t *testing.T) {
	s.restart(t, "rm /etc/isthmus.key")
	s.runRemedy(t, "status", problem.FileGone, "install", "")
	s.awaitHealthy(t)
}

// keyOverwritten generates a key for the second time, and checks that the host still has the first key after the remedy.
func (s *engineStartLab) keyOverwritten(t *testing.T) {
	sh(t, s.h, "head -c 32 /dev/urandom | base64 >/etc/isthmus.key")
	s.runRemedy(t, "status", problem.KeyChanged, "install", "")

	s.restart(t, "true")
	s.awaitHealthy(t)
}

// stateAndKey checks that a host that lost both its state and its key does not bootstrap a cluster.
func (s *engineStartLab) stateAndKey(t *testing.T) {
	s.restart(t, "rm -r /etc/isthmus.key "+s.state)
	if _, err := createNetwork(t.Context(), s.h, "app"); err == nil || !strings.Contains(err.Error(), "/etc/isthmus.key is missing") {
		t.Errorf("create a network without the key: %v", err)
	}
	s.runRemedy(t, "status", problem.KeyGone, "(umask", clusterKey+"\n")
	s.awaitHealthy(t)
}

func (s *engineStartLab) password(t *testing.T) {
	s.restart(t, "rm /etc/isthmus.bgp")
	s.runRemedy(t, "status", problem.FileGone, "install", "")
	setPlugin(t, s.h, "BGP_AS=65001 BGP_PEERS='127.0.0.1 as=65000'")
	s.restart(t, "rm /etc/isthmus.bgp "+s.state+"/bgp-passwords")
	s.runRemedy(t, "status", problem.PasswordGone, "(umask", hostBGPPassword+"\n")
	setPlugin(t, s.h, "BGP_PEERS=")
	s.awaitHealthy(t)
}

// sockets deletes the plugin sockets and renames the engine's socket, which keeps working because systemd holds it
// open. isthmus must find the engine's socket when it is moved back.
func (s *engineStartLab) sockets(t *testing.T) {
	s.restart(t, "rm -rf /run/docker/plugins /run/docker/isthmus; mv /run/docker.sock /run/moved.sock; export DOCKER_HOST=unix:///run/moved.sock")
	s.awaitHealthy(t)
	for _, has := range []bool{false, true} {
		var status struct{ Docker bool }
		if err := decode(sh(t, s.h, "isthmus status --json"), &status); err != nil || status.Docker != has {
			t.Fatalf("isthmus has the engine's socket: %t, %v; want %t", status.Docker, err, has)
		}
		sh(t, s.h, "[ -e /run/docker.sock ] || mv /run/moved.sock /run/docker.sock")
	}
}

// disk puts the state on a separate file system, which is first full before the host has stored anything, and then
// read-only.
func (s *engineStartLab) disk(t *testing.T) {
	onto := "mkdir -p /mnt/small; mount -t tmpfs -o size=130m,mode=700 none /mnt/small; "
	s.restart(t, onto+"mount --bind /mnt/small "+s.state+"; cat /dev/zero >/mnt/small/filler || true")
	s.runRemedy(t, "status", problem.DiskFull, "", "")
	sh(t, s.h, "rm /mnt/small/filler")
	s.awaitHealthy(t)
	s.restart(t, "mount -o remount,ro /mnt/small; mount --bind /mnt/small "+s.state)
	s.runRemedy(t, "status", problem.DiskReadOnly, "", "")
	s.restart(t, "mount -o remount,rw /mnt/small")
	s.awaitHealthy(t)
}

// resolvedStandIn installs a unit that manages its files as systemd-resolved does, which lab hosts lack.
const resolvedStandIn = `cp /etc/resolv.conf /root/resolv.conf
cat >/usr/lib/systemd/system/systemd-resolved.service <<END
[Service]
Type=oneshot
RemainAfterExit=yes
RuntimeDirectory=systemd/resolve
RuntimeDirectoryPreserve=yes
ExecStart=cp /root/resolv.conf /run/systemd/resolve/resolv.conf
ExecStart=cp /root/resolv.conf /run/systemd/resolve/stub-resolv.conf
[Install]
WantedBy=multi-user.target
END`

// systemFiles covers /etc/hosts and /etc/resolv.conf, which Docker mounts into the plugin on its own.
func (s *engineStartLab) systemFiles(t *testing.T) {
	disableResolved := func(target string) {
		sh(t, s.h, "systemctl enable --now systemd-resolved; ln -sf ../run/systemd/resolve/"+target+" /etc/resolv.conf")
		s.awaitHealthy(t)

		sh(t, s.h, "systemctl disable systemd-resolved")
		s.awaitHealthy(t)

		sh(t, s.h, "systemctl stop systemd-resolved")
	}
	sh(t, s.h, resolvedStandIn)

	s.h.ExpectEnginePanic()
	disableResolved("stub-resolv.conf")
	if err := s.h.Reboot(t.Context()); err == nil {
		t.Fatal("Docker started although /etc/resolv.conf is dangling")
	}
	s.runRemedy(t, "doctor", problem.SystemFileGone, "test -e /etc/resolv.conf", "")
	s.awaitHealthy(t)
	sh(t, s.h, "cp /root/resolv.conf /etc/")

	for _, target := range []string{"stub-resolv.conf", "resolv.conf"} {
		disableResolved(target)
		s.runRemedy(t, "status", problem.ResolvedDisabled, "install", "")
		sh(t, s.h, "cmp /root/resolv.conf /etc/resolv.conf")
	}

	sh(t, s.h, "mv /etc/hosts /root/")
	s.runRemedy(t, "status", problem.SystemFileAtRisk, "test -e /etc/hosts", "")
	sh(t, s.h, "cp /root/hosts /etc/")

	if err := s.h.Reboot(t.Context()); err != nil {
		t.Fatal(err)
	}
	s.awaitHealthy(t)
}

// mounts covers the settings that mount individual files.
func (s *engineStartLab) mounts(t *testing.T) {
	sh(t, s.h, "ln /run/docker.sock /run/other.sock")
	setPlugin(t, s.h, "KEY_FILE= BGP_PASSWORD_FILE= key.source=/etc/isthmus.key bgp.source=/etc/isthmus.bgp docker.source=/run/other.sock")
	s.awaitHealthy(t)
	s.keyOverwritten(t)
	sh(t, s.h, "mv /etc/isthmus.key /root/")
	s.runRemedy(t, "status", problem.MountAtRisk, "install", "")

	sh(t, s.h, "docker plugin disable isthmus; rm /etc/isthmus.bgp; ! docker plugin enable isthmus")
	s.runRemedy(t, "doctor", problem.MountGone, "install", "")
	s.awaitHealthy(t)
	s.h.ExpectEnginePanic()
	for _, gone := range []struct {
		files          string
		code           problem.Code
		command, input string
	}{
		{"/etc/isthmus.key", problem.MountGone, "install", ""},
		{"/etc/isthmus.key " + s.state + "/key", problem.KeyGone, "(umask", clusterKey + "\n"},
		{"/run/other.sock", problem.MountGone, "install", ""},
	} {
		sh(t, s.h, "systemctl stop docker; rm "+gone.files+"; systemctl reset-failed docker; ! systemctl start docker")
		s.runRemedy(t, "doctor", gone.code, gone.command, gone.input)
		s.awaitHealthy(t)
	}
	docker(t, s.h, "run", "--rm", lab.Image, "true")
}

// A reportedProblem is a problem from status or a finding from doctor.
type reportedProblem struct {
	Code                 problem.Code
	Level, Cause, Remedy string
}

// problemsOn returns the faults and warnings that status or doctor reports.
func problemsOn(ctx context.Context, h *lab.Host, report string) ([]reportedProblem, error) {
	out, err := isthmus(ctx, h, report, "--json")
	var r struct{ Problems, Findings []reportedProblem }
	if err == nil {
		err = decode(out, &r)
	}
	return append(r.Problems, slices.DeleteFunc(r.Findings, func(f reportedProblem) bool { return f.Level != "fault" && f.Level != "warning" })...), err
}

// runProblemRemedy waits until status or doctor reports only the problem with the given code. It then runs the command
// in the remedy that starts with command, with the given input, and waits until the problem is gone. If command is
// empty, the caller has to fix the problem.
func runProblemRemedy(ctx context.Context, h *lab.Host, report string, code problem.Code, command, input string) error {
	var found []reportedProblem
	await := func(done func() bool) error {
		return retry(30*time.Second, 200*time.Millisecond, func() (err error) {
			if found, err = problemsOn(ctx, h, report); err == nil && !done() {
				err = fmt.Errorf("about %s: %s of %s has %+v", code, report, h.Name, found)
			}
			return err
		})
	}
	has := func() bool { return slices.ContainsFunc(found, func(p reportedProblem) bool { return p.Code == code }) }
	if err := await(func() bool { return len(found) == 1 && has() }); err != nil || command == "" {
		return err
	}
	_, rest, ok := strings.Cut(found[0].Remedy, "`"+command)
	if !ok {
		return fmt.Errorf("no %q in: %s", command, found[0].Remedy)
	}
	rest, _, _ = strings.Cut(rest, "`")
	cmd := h.Command(ctx, "sh", "-c", command+rest)
	cmd.Stdin = strings.NewReader(input)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("run remedy on %s: %s: %w: %s", h.Name, command+rest, err, out)
	}
	return await(func() bool { return !has() })
}

// TestStoppedEngine checks that a stopped engine stays stopped until the user starts it, and that isthmus then
// reconnects to it.
func TestStoppedEngine(t *testing.T) {
	s := newSite(t, lab.Config{Hosts: 2, Systemd: true})
	s.createNetwork(t, "app", []string{"--subnet", "10.32.0.0/16"})
	h, far := s.Host(1), run(t, s.Host(2), "far", "app")
	runParts(t, []part{
		{"stop", func(t *testing.T) {
			run(t, h, "near", "app", "--stop-signal", "SIGWINCH") // the container ignores it, so the engine takes 10 s to stop
			sh(t, h, "systemctl stop --no-block docker")
			s.createNetwork(t, "late", []string{"-o", "everywhere=on", "--subnet", "10.33.0.0/16"}, s.Host(2)) // host1 learns of it while its engine stops
			staysStopped(t, h)
			sh(t, h, "systemctl start docker")
			s.awaitEverywhere(t, "late")
		}},
		{"live-restore", func(t *testing.T) {
			sh(t, h, `sed -i 's/}$/, "live-restore": true}/' /etc/docker/daemon.json; systemctl restart docker`)
			steady := run(t, h, "steady", "app")
			far.awaitLookup(t, "steady", steady.ip4)
			sh(t, h, "systemctl stop docker; systemctl reset-failed docker") // systemd allows three starts per minute
			if out := sh(t, h, "isthmus invite || true"); !strings.Contains(out, "dockerd is stopped") {
				t.Errorf("isthmus invite says %s", out)
			}
			staysStopped(t, h)
			steady.must(t, "box", "tcp", far.ip4)
			sh(t, h, "systemctl start docker")
			new := run(t, h, "new", "app")
			far.awaitLookup(t, "new", new.ip4)
			far.awaitLookup(t, "steady", steady.ip4)
		}},
	})
}

// staysStopped waits until the engine has stopped, and checks that nothing starts it for some time. Any connection to
// docker.socket would start it.
func staysStopped(t *testing.T, h *lab.Host) {
	t.Helper()
	got := sh(t, h, `while [ "$(systemctl is-active docker)" = deactivating ]; do sleep 0.1; done; sleep 10; systemctl is-active docker.socket docker || true`)
	if got != "active\ninactive" {
		t.Errorf("socket and engine are %q after the engine was stopped", got)
	}
}

// TestHostFiles checks which host files the managed plugin can see, and when it sees changes to them.
func TestHostFiles(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 2})
	h := s.Host(2)
	set := func(t *testing.T, settings ...string) {
		docker(t, h, "plugin", "disable", "-f", driverName)
		docker(t, h, append([]string{"plugin", "set", driverName}, settings...)...)
		docker(t, h, "plugin", "enable", driverName)
	}
	// A host that gets its key from the mount loses it in an upgrade, which resets the mount to its default source.
	t.Run("key", func(t *testing.T) {
		set(t, "KEY_FILE=", "key.source=/dev/null")
		s.awaitMembers(t, 2, h)
		if err := runProblemRemedy(t.Context(), h, "status", problem.KeyKept, "docker plugin disable", ""); err != nil {
			t.Fatal(err)
		}
	})
	// sed -i replaces the file instead of writing to it, as editors do.
	t.Run("name", func(t *testing.T) {
		set(t, "JOIN=newcomer")
		awaitStatusText(t, h, true, []string{"newcomer"})
		if _, err := h.Exec(t.Context(), "sed", "-i", fmt.Sprintf("$ a %s newcomer", s.Host(1).IP()), "/etc/hosts"); err != nil {
			t.Fatal(err)
		}
		s.awaitMembers(t, 2, h)
	})
	t.Run("command", func(t *testing.T) { commandOnHost(t, s, h) })
	t.Run("sandboxes", func(t *testing.T) { hiddenSandboxes(t, s, h) })
}

// commandOnHost checks that the commands isthmus and docker isthmus run the binary of the installed plugin, also after
// the plugin is disabled, upgraded or reinstalled.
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
	if printed, err := h.Exec(t.Context(), "docker", "isthmus", "members", "--wrong"); err == nil || !strings.Contains(err.Error()+printed, "exit status 80") {
		t.Errorf("docker isthmus with a wrong flag: %v, %s", err, printed)
	}
	if help := must(h.Exec(t.Context(), "setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "docker", "--help")); strings.Contains(help, "isthmus") {
		t.Errorf("docker shows others what only root can run: %s", help)
	}

	docker(t, h, "plugin", "disable", "-f", driverName)
	if printed, err := h.Exec(t.Context(), "isthmus", "status"); err == nil {
		t.Errorf("without a plugin, the status is %s", printed)
	} else if err := runRemedy(t.Context(), err.Error(), "docker plugin enable", h); err != nil {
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
	works("reinstalled")
}

// hiddenSandboxes makes the engine mount sandboxes where the plugin's own mounts do not show them: once without shared
// mount propagation, and once in a custom directory. Service discovery must work without any remedy.
func hiddenSandboxes(t *testing.T, s *site, h *lab.Host) {
	s.createNetwork(t, "app", []string{"--subnet", "10.32.0.0/24"})
	far := run(t, s.Host(1), "far", "app")
	config := lab.Must(t)(h.Exec(t.Context(), "cat", "/etc/docker/daemon.json"))
	for _, c := range []struct{ name, config, mounts string }{
		{"private", config, "private"},
		{"exec-root", strings.Replace(config, "{", `{"exec-root": "/run/snap.docker", `, 1), "shared"},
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
			near.awaitLookup(t, "far", far.ip4)
			removeBoxes(t, near)
		})
	}
}

// TestEngineReload reloads an engine that has default-address-pools, after which Docker Engine 28 reports malformed pools.
func TestEngineReload(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 1, Engine: policyEngine})
	h := s.Host(1)

	sh(t, h, `sed -i 's|{|{"default-address-pools": [{"base": "172.20.0.0/16", "size": 24}], |' /etc/docker/daemon.json`)
	restartEngineOf(t, s, h)
	s.createNetwork(t, "app", []string{"--subnet", "10.32.0.0/24", "-o", "everywhere=on"})

	sh(t, h, "kill -HUP $(cat /run/docker.pid)")
	awaitPrints(t, h, "grep 'Reloaded configuration' /var/log/dockerd.log", "status=0")

	awaitPrints(t, h, "isthmus doctor", "status=0")
	awaitPrints(t, h, "isthmus networks update app allow_from=any:80", "status=0")
}
