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

// TestEngineStarts: the engine starts and runs containers whatever of isthmus is missing, and the remedy brings isthmus back. Where
// a user had the engine mount a file that is gone, doctor names that.
func TestEngineStarts(t *testing.T) {
	t.Parallel()
	l := lab.New(t, lab.Config{Hosts: 1, Systemd: true})
	s := &starts{h: l.Host(1)}
	sh(t, s.h, "umask 077; echo "+clusterKey+" >/etc/isthmus.key; echo "+bgpWord+" >/etc/isthmus.bgp")
	ref := lab.Must(t)(l.PushPlugin(t.Context(), pluginDir(t)))
	if err := s.h.InstallPlugin(t.Context(), ref, "KEY_FILE=/etc/isthmus.key", "BGP_PASSWORD_FILE=/etc/isthmus.bgp"); err != nil {
		t.Fatal(err)
	}
	sh(t, s.h, "/run/docker/isthmus install")
	s.state = lab.Must(t)(stateDir(t.Context(), s.h))
	s.well(t)
	runParts(t, []part{
		{"key", s.key},
		{"state", s.stateAndKey},
		{"password", s.password},
		{"sockets", s.sockets},
		{"disk", s.disk},
		{"mounts", s.mounts},
	})
}

const bgpWord = "correct-horse"

type starts struct {
	h     *lab.Host
	state string
}

// restart does something while the engine is stopped. The engine then runs a container on its own bridge.
func (s *starts) restart(t *testing.T, change string) {
	t.Helper()
	sh(t, s.h, "systemctl stop docker; "+change+"; systemctl reset-failed docker; systemctl start docker; docker run --rm "+lab.Image+" true")
}

// well waits until isthmus is ready, with the key of the cluster and without a problem.
func (s *starts) well(t *testing.T) {
	t.Helper()
	eventually(t, 30*time.Second, func() error {
		if found, err := wrongOn(t.Context(), s.h, "status"); err != nil || len(found) > 0 {
			return fmt.Errorf("status has %+v, %w", found, err)
		}
		return nil
	})
	if key := strings.TrimSpace(sh(t, s.h, "isthmus invite --key")); key != clusterKey {
		t.Fatalf("the key is %q", key)
	}
}

func (s *starts) heeds(t *testing.T, report string, code problem.Code, command, input string) {
	t.Helper()
	if err := heedCode(t.Context(), s.h, report, code, command, input); err != nil {
		t.Fatal(err)
	}
}

func (s *starts) key(t *testing.T) {
	s.restart(t, "rm /etc/isthmus.key")
	s.heeds(t, "status", problem.FileGone, "install", "")
	s.well(t)
}

// stateAndKey: without both, the host founds no cluster.
func (s *starts) stateAndKey(t *testing.T) {
	s.restart(t, "rm -r /etc/isthmus.key "+s.state)
	if _, err := createNetwork(t.Context(), s.h, "app"); err == nil || !strings.Contains(err.Error(), "/etc/isthmus.key is gone") {
		t.Errorf("create a network without the key: %v", err)
	}
	s.heeds(t, "status", problem.KeyGone, "(umask", clusterKey+"\n")
	s.well(t)
}

func (s *starts) password(t *testing.T) {
	s.restart(t, "rm /etc/isthmus.bgp")
	s.heeds(t, "status", problem.FileGone, "install", "")
	setPlugin(t, s.h, "BGP_AS=65001 BGP_PEERS='127.0.0.1 as=65000'")
	s.restart(t, "rm /etc/isthmus.bgp "+s.state+"/bgp-passwords")
	s.heeds(t, "status", problem.PasswordGone, "(umask", bgpWord+"\n")
	setPlugin(t, s.h, "BGP_PEERS=")
	s.well(t)
}

// sockets: systemd keeps that of the engine, which works by any name. isthmus finds it when it is back.
func (s *starts) sockets(t *testing.T) {
	s.restart(t, "rm -rf /run/docker/plugins /run/docker/isthmus; mv /run/docker.sock /run/moved.sock; export DOCKER_HOST=unix:///run/moved.sock")
	s.well(t)
	for _, has := range []bool{false, true} {
		var status struct{ Docker bool }
		if err := decode(sh(t, s.h, "isthmus status --json"), &status); err != nil || status.Docker != has {
			t.Fatalf("isthmus has the engine's socket: %t, %v; want %t", status.Docker, err, has)
		}
		sh(t, s.h, "[ -e /run/docker.sock ] || mv /run/moved.sock /run/docker.sock")
	}
}

// disk: the state is on one of its own, which is full before the host has stored anything, and then read-only.
func (s *starts) disk(t *testing.T) {
	onto := "mkdir -p /mnt/small; mount -t tmpfs -o size=130m,mode=700 none /mnt/small; "
	s.restart(t, onto+"mount --bind /mnt/small "+s.state+"; cat /dev/zero >/mnt/small/filler || true")
	s.heeds(t, "status", problem.DiskFull, "", "")
	sh(t, s.h, "rm /mnt/small/filler")
	s.well(t)
	s.restart(t, "mount -o remount,ro /mnt/small; mount --bind /mnt/small "+s.state)
	s.heeds(t, "status", problem.DiskReadOnly, "", "")
	s.restart(t, "mount -o remount,rw /mnt/small")
	s.well(t)
}

// mounts: as earlier releases were installed.
func (s *starts) mounts(t *testing.T) {
	sh(t, s.h, "ln /run/docker.sock /run/other.sock")
	setPlugin(t, s.h, "KEY_FILE= BGP_PASSWORD_FILE= key.source=/etc/isthmus.key bgp.source=/etc/isthmus.bgp docker.source=/run/other.sock")
	s.well(t)
	sh(t, s.h, "mv /etc/isthmus.key /root/")
	s.heeds(t, "status", problem.MountAtRisk, "install", "")

	sh(t, s.h, "docker plugin disable isthmus; rm /etc/isthmus.bgp; ! docker plugin enable isthmus")
	s.heeds(t, "doctor", problem.MountGone, "install", "")
	s.well(t)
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
		s.heeds(t, "doctor", gone.code, gone.command, gone.input)
		s.well(t)
	}
	docker(t, s.h, "run", "--rm", lab.Image, "true")
}

// wrong is a problem of status, or a finding of doctor.
type wrong struct {
	Code                 problem.Code
	Level, Cause, Remedy string
}

// wrongOn lists the faults and warnings of status or doctor.
func wrongOn(ctx context.Context, h *lab.Host, report string) ([]wrong, error) {
	out, err := isthmus(ctx, h, report, "--json")
	var r struct{ Problems, Findings []wrong }
	if err == nil {
		err = decode(out, &r)
	}
	return append(r.Problems, slices.DeleteFunc(r.Findings, func(f wrong) bool { return f.Level != "fault" && f.Level != "warning" })...), err
}

// heedCode waits until a problem is all that status or doctor reports, types the command of its remedy that begins so, with some
// input, and waits until the problem is gone. Without a command, it is left to the caller.
func heedCode(ctx context.Context, h *lab.Host, report string, code problem.Code, command, input string) error {
	var found []wrong
	await := func(done func() bool) error {
		return retry(30*time.Second, 200*time.Millisecond, func() (err error) {
			if found, err = wrongOn(ctx, h, report); err == nil && !done() {
				err = fmt.Errorf("about %s: %s of %s has %+v", code, report, h.Name, found)
			}
			return err
		})
	}
	has := func() bool { return slices.ContainsFunc(found, func(p wrong) bool { return p.Code == code }) }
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
		return fmt.Errorf("%s told: %s: %w: %s", h.Name, command+rest, err, out)
	}
	return await(func() bool { return !has() })
}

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
			sh(t, h, "systemctl stop docker; systemctl reset-failed docker") // systemd allows three starts in a minute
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
		if err := heedCode(t.Context(), h, "status", problem.KeyKept, "docker plugin disable", ""); err != nil {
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
			if err := heed(t.Context(), h, "containers here do not find those of other hosts by name", c.remedy, h); err != nil {
				t.Fatal(err)
			}
			next := run(t, h, "next", "app")
			near.finds(t, "far", far.ip4)
			next.finds(t, "far", far.ip4)
			removeBoxes(t, near, next)
		})
	}
}
