//go:build e2e

package e2e

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// makePackages runs scripts/package for a version, and returns the two files.
func makePackages(t *testing.T, version, arch, binary string) (deb, rpm string) {
	t.Helper()
	dir := t.TempDir()
	cmd := exec.CommandContext(t.Context(), "../scripts/package", arch, binary, dir)
	cmd.Env = append(os.Environ(), "VERSION="+version, "SOURCE_DATE_EPOCH=1800000000")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("scripts/package: %v: %s", err, out)
	}
	files, _ := filepath.Glob(filepath.Join(dir, "isthmus*")) // isthmus-…rpm, isthmus_…deb
	if len(files) != 2 || filepath.Ext(files[0]) != ".rpm" || filepath.Ext(files[1]) != ".deb" {
		t.Fatalf("scripts/package made %v", files)
	}
	return files[1], files[0]
}

// program returns the path of the binary that scripts/plugin built.
func program(t *testing.T) string { return filepath.Join(pluginDir(t), "rootfs", "isthmus") }

// runLocal runs a command on the test machine and returns its combined output.
func runLocal(t *testing.T, args ...string) (string, error) {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), args[0], args[1:]...).CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%s: %w: %s", strings.Join(args, " "), err, out)
	}
	return strings.TrimSpace(string(out)), err
}

// TestPackageFiles checks that the packages pass the checks of lintian and rpm, and that they are reproducible.
func TestPackageFiles(t *testing.T) {
	deb, rpm := makePackages(t, "v1.2.0", "amd64", program(t))
	t.Run("debian", func(t *testing.T) {
		lab.Must(t)(runLocal(t, "lintian", "--allow-root", "--fail-on", "error,warning", deb))
	})
	t.Run("rpm", func(t *testing.T) {
		must := lab.Must(t)
		must(runLocal(t, "rpm", "--root", t.TempDir(), "--ignorearch", "-i", "--test", rpm))
		for _, file := range []string{"/usr/bin/isthmus", "/etc/isthmus", "/etc/isthmus/isthmus.conf", "/usr/share/doc/isthmus", "/usr/lib/systemd/system/isthmus.service"} {
			if list := must(runLocal(t, "rpm", "-qpl", rpm)); !strings.Contains(list+"\n", file+"\n") {
				t.Errorf("no %s in %s", file, list)
			}
		}
		for _, when := range []string{"POSTIN", "PREUN", "POSTUN"} {
			script := must(runLocal(t, "rpm", "-qp", "--qf", "%{"+when+"}", rpm))
			if !strings.HasPrefix(script, "#!/bin/sh") {
				t.Errorf("%s: %q", when, script)
			}
			must(runLocal(t, "sh", "-nc", script))
		}
	})
	t.Run("reproducible", func(t *testing.T) {
		deb2, rpm2 := makePackages(t, "v1.2.0", "amd64", program(t))
		for one, two := range map[string]string{deb: deb2, rpm: rpm2} {
			a, err := os.ReadFile(one)
			b, err2 := os.ReadFile(two)
			if err := errors.Join(err, err2); err != nil || !bytes.Equal(a, b) {
				t.Errorf("%s is another one the second time: %v", filepath.Base(one), err)
			}
		}
	})
	t.Run("versions", func(t *testing.T) {
		must, last := lab.Must(t), ""
		for _, version := range []string{"v0.1.0-rc.1", "v0.1.0", "0.1.0+1800000000.gf1234567", "0.1.0+1800000001.g01234567.dirty"} {
			deb, rpm := makePackages(t, version, "arm", "LICENSE")
			if strings.Contains(filepath.Base(deb)+filepath.Base(rpm), "~") {
				t.Errorf("GitHub would rename %s or %s", deb, rpm)
			}
			this := must(runLocal(t, "dpkg-deb", "-f", deb, "Version"))
			if last != "" {
				must(runLocal(t, "dpkg", "--compare-versions", last, "lt", this))
			}
			last = this
			if got := must(runLocal(t, "rpm", "-qp", "--qf", "%{VERSION}-%{RELEASE} %{ARCH}", rpm)); got != this+" armv7hl" {
				t.Errorf("%s is %s for dpkg, and %s for rpm", version, this, got)
			}
		}
	})
}

// packaged is a site whose hosts run systemd and install the Debian package.
type packaged struct {
	*site
	old, current string // paths of the packages on the hosts
	boxes        []*box
}

// TestPackageHosts follows two hosts through the life cycle of the Debian package, from installation to purge.
func TestPackageHosts(t *testing.T) {
	p := &packaged{site: &site{Lab: lab.New(t, lab.Config{Hosts: 2, Systemd: true})}, old: "/root/old.deb", current: "/root/present.deb"}
	for version, file := range map[string]string{"v1.2.0-rc.1": p.old, "v1.2.0": p.current} {
		deb, _ := makePackages(t, version, "amd64", program(t))
		b, err := os.ReadFile(deb)
		if err != nil {
			t.Fatal(err)
		}
		each(t, p.Hosts(), func(h *lab.Host) error { return h.WriteFile(file, string(b), 0o644) })
	}
	runParts(t, []part{
		{"install", p.install},
		{"reach", p.reach},
		{"doctor", p.doctor},
		{"upgrade", p.upgrade},
		{"reboot", p.reboot},
		{"engine", p.stopEngine},
		{"settings", p.refusesSettings},
		{"remove", p.remove},
		{"purge", p.purge},
		{"invite", p.invite},
		{"managed", p.managed},
	})
}

// sh runs a script on a host without a terminal and returns its combined output.
func sh(t *testing.T, h *lab.Host, script string) string {
	t.Helper()
	return lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", "exec 2>&1 </dev/null; "+script))
}

func (p *packaged) apt(t *testing.T, h *lab.Host, args string) string {
	t.Helper()
	return sh(t, h, "apt-get -qy "+args)
}

// install checks that a fresh host gets a key, and that a host that already ran isthmus remains the same member.
func (p *packaged) install(t *testing.T) {
	first, second := p.Host(1), p.Host(2)
	p.apt(t, first, "install "+p.old)
	if got := sh(t, first, "systemctl is-active isthmus; stat -c %a /etc/isthmus/key; base64 -d /etc/isthmus/key | wc -c"); got != "active\n600\n32" {
		t.Errorf("after the installation: %q", got)
	}
	key := sh(t, first, "cat /etc/isthmus/key")
	if err := errors.Join(second.CopyDir(filepath.Dir(program(t)), "/root/plain"), second.WriteFile("/root/key", key, 0o600)); err != nil {
		t.Fatal(err)
	}
	sh(t, second, "setsid /root/plain/isthmus serve --join=host1 --key-file=/root/key >/root/log 2>&1 & echo $! >/root/pid")
	eventually(t, 20*time.Second, func() error {
		_, err := second.Exec(t.Context(), "sh", "-c", `test -s /var/lib/isthmus/key && /root/plain/isthmus version --json | grep '"plugin"'`)
		return err
	})
	identity := sh(t, second, "cat /var/lib/isthmus/identity")
	if out := p.apt(t, second, "install "+p.old); !strings.Contains(out, "isthmus serve is already running") {
		t.Errorf("a plugin that was started by hand is not spoken of: %s", out)
	}
	sh(t, second, "echo JOIN = host1 >>/etc/isthmus/isthmus.conf; kill $(cat /root/pid)")
	eventually(t, 10*time.Second, func() error {
		_, err := second.Exec(t.Context(), "systemctl", "is-active", "isthmus")
		return err
	})
	if got := sh(t, second, "cat /etc/isthmus/key /var/lib/isthmus/identity"); got != key+"\n"+identity {
		t.Error("the host has another key or identity than before")
	}
	p.awaitMembers(t, 2)
}

// reach checks that the containers of both hosts reach each other over VXLAN and host-gw despite the restrictions of
// the systemd unit.
func (p *packaged) reach(t *testing.T) {
	for _, args := range []string{"--subnet 10.60.0.0/24 -o mode=host-gw gw", "--subnet 10.32.0.0/16 app"} {
		for _, h := range p.Hosts() {
			eventually(t, time.Minute, func() error { // the first network bootstraps the cluster
				_, err := h.Docker(t.Context(), strings.Fields("network create -d isthmus --ipam-driver isthmus "+args)...)
				return err
			})
		}
	}
	p.boxes = p.oneOnEach(t, "gw")
	p.byName(t)
	removeBoxes(t, p.boxes...)
	for _, h := range p.Hosts() {
		docker(t, h, "network", "rm", "gw")
		sh(t, h, "docker isthmus networks | grep 10.32.0.0/16")
	}
	p.boxes = p.oneOnEach(t, "app", "--restart", "always")
	p.byName(t)
}

// byName checks that each container reaches the other by name.
func (p *packaged) byName(t *testing.T) {
	t.Helper()
	for i, b := range p.boxes {
		eventually(t, time.Minute, func() error {
			_, err := b.exec(t.Context(), "box", "get", "http://"+p.boxes[1-i].name+"/")
			return err
		})
	}
}

// lossless checks that no packet between the containers is lost while do runs.
func (p *packaged) lossless(t *testing.T, do func()) {
	t.Helper()
	stream := p.boxes[0].begin(t, "box", "stream", "--over", "udp", "--for", "12s", "--interval", "5ms", p.boxes[1].ip4)
	do()
	stream.lossless(t, 1000, 60*time.Second)
}

// upgrade kills the plugin and upgrades the package. Neither the containers nor the engine may be affected.
func (p *packaged) upgrade(t *testing.T) {
	const engine = "systemctl show -P MainPID docker"
	before := sh(t, p.Host(1), engine)
	p.lossless(t, func() {
		sh(t, p.Host(1), "for i in 1 2 3 4 5 6; do systemctl kill -s KILL isthmus || true; sleep 0.1; done")
		each(t, p.Hosts(), func(h *lab.Host) error {
			out, err := h.Exec(t.Context(), "apt-get", "-qy", "install", p.current)
			if err == nil && strings.Contains(out, "isthmus:") {
				err = fmt.Errorf("an upgrade has something to say: %s", out)
			}
			return err
		})
	})
	if after := sh(t, p.Host(1), engine); after != before {
		t.Errorf("the engine was started again: it was %s, and is %s", before, after)
	}
	p.awaitMembers(t, 2)
	p.byName(t)
}

// reboot checks that the plugin is ready before the engine starts, and that the containers restart.
func (p *packaged) reboot(t *testing.T) {
	h := p.Host(2)
	if err := h.Reboot(t.Context()); err != nil {
		t.Fatal(err)
	}
	const times = "systemctl show -P ActiveEnterTimestampMonotonic isthmus; systemctl show -P ExecMainStartTimestampMonotonic docker"
	var plugin, engine int
	if _, err := fmt.Sscan(sh(t, h, times), &plugin, &engine); err != nil || plugin == 0 || plugin > engine {
		t.Errorf("the plugin was ready after %d µs, and the engine began after %d µs: %v", plugin, engine, err)
	}
	p.byName(t)
	if err := p.boxes[1].inspect(t.Context()); err != nil {
		t.Fatal(err)
	}
}

// stopEngine checks that the service keeps running without the engine and does not start it.
func (p *packaged) stopEngine(t *testing.T) {
	h := p.Host(2)
	sh(t, h, "systemctl stop docker")
	staysStopped(t, h)
	sh(t, h, "systemctl start docker")
	p.byName(t)
	if err := p.boxes[1].inspect(t.Context()); err != nil {
		t.Fatal(err)
	}
}

// refusesSettings checks that the service rejects an unknown setting and reports it.
func (p *packaged) refusesSettings(t *testing.T) {
	h := p.Host(2)
	sh(t, h, "cp /etc/isthmus/isthmus.conf /root/; echo export JION=host1 >>/etc/isthmus/isthmus.conf; systemctl restart isthmus")
	const wants = `unknown setting "JION"`
	if out := sh(t, h, "systemctl status -l isthmus"); !strings.Contains(out, wants) {
		t.Errorf("systemctl status does not say what is refused: %s", out)
	}
	sh(t, h, "cp /root/isthmus.conf /etc/isthmus/")
	if err := runStatusRemedy(t.Context(), h, wants, "systemctl", h); err != nil {
		t.Error(err)
	}
	p.awaitMembers(t, 2)
	if err := runRemedy(t.Context(), sh(t, h, "systemctl stop isthmus; isthmus status || true"), "systemctl start", h); err != nil {
		t.Error(err)
	}
	p.awaitMembers(t, 2)
}

// remove checks that containers keep running when the package is removed, and that the host keeps its identity after
// reinstallation.
func (p *packaged) remove(t *testing.T) {
	h := p.Host(2)
	identity := sh(t, h, "cat /var/lib/isthmus/identity")
	p.lossless(t, func() {
		if out := p.apt(t, h, "remove isthmus"); !strings.Contains(out, "run: isthmus reset") {
			t.Errorf("the removal does not say what stays: %s", out)
		}
	})
	if got := sh(t, h, "systemctl is-active isthmus || ls /etc/isthmus"); got != "inactive\nisthmus.conf\nkey" {
		t.Errorf("after the removal: %q", got)
	}
	p.apt(t, h, "install "+p.current)
	p.awaitMembers(t, 2)
	if sh(t, h, "cat /var/lib/isthmus/identity") != identity {
		t.Error("the host is a new one after a removal")
	}
	p.byName(t)
}

// purge checks that purging the package keeps the state unless debconf is set to remove it.
func (p *packaged) purge(t *testing.T) {
	h := p.Host(2)
	was := sh(t, h, "cat /etc/isthmus/key /var/lib/isthmus/identity")
	if out := p.apt(t, h, "purge isthmus"); !strings.Contains(out, "/var/lib/isthmus was kept, and may contain the cluster key") {
		t.Errorf("the purge does not mention the key that it keeps: %s", out)
	}
	gone(t, h, "/etc/isthmus")
	p.apt(t, h, "install "+p.current)
	if sh(t, h, "cat /etc/isthmus/key /var/lib/isthmus/identity") != was {
		t.Error("the host is a new one after it was purged without a word about its state")
	}
	removeBoxes(t, p.boxes[1])
	docker(t, h, "network", "rm", "app")
	sh(t, h, "echo isthmus isthmus/remove-state boolean true | debconf-set-selections")
	if out := p.apt(t, h, "purge isthmus"); strings.Contains(out, "isthmus reset") {
		t.Errorf("the removal speaks of networks, and there are none: %s", out)
	}
	gone(t, h, "/etc/isthmus", "/var/lib/isthmus", "/etc/systemd/system/multi-user.target.wants/isthmus.service")
}

func gone(t *testing.T, h *lab.Host, files ...string) {
	t.Helper()
	if out, err := h.Exec(t.Context(), append([]string{"ls", "-d"}, files...)...); err == nil || out != "" {
		t.Errorf("still there after a purge: %s", out)
	}
}

// invite checks that the script from isthmus invite adds a new host to the cluster.
func (p *packaged) invite(t *testing.T) {
	h := p.Host(2)
	p.apt(t, h, "install "+p.current)
	script, err := isthmus(t.Context(), p.Host(1), "invite")
	if err == nil {
		err = h.WriteFile("/root/join.sh", script, 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	sh(t, h, "sh /root/join.sh")
	p.awaitMembers(t, 2)
	p.apt(t, h, "purge isthmus")
}

// managed checks that the service stays disabled on a host that has the managed plugin, including after a package
// upgrade.
func (p *packaged) managed(t *testing.T) {
	h := p.Host(2)
	ref, err := p.StorePlugin(pluginDir(t))
	if err == nil {
		err = h.InstallPlugin(t.Context(), ref)
	}
	if err != nil {
		t.Fatal(err)
	}
	if out := p.apt(t, h, "install "+p.old); !strings.Contains(out, "this host has the managed plugin") {
		t.Errorf("the installation does not speak of the managed plugin: %s", out)
	}
	p.apt(t, h, "install "+p.current)
	if got := sh(t, h, "systemctl is-enabled isthmus || systemctl is-active isthmus || true"); got != "disabled\ninactive" {
		t.Errorf("beside the managed plugin, the service is %q", got)
	}
}
