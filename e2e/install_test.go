//go:build e2e

package e2e

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestReadme runs the commands in the first section of the README verbatim on hosts that have only Docker.
func TestReadme(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 4*time.Minute) // the time that the README promises
	defer cancel()

	l := lab.New(t, lab.Config{Hosts: 4, Engine: selectedEngine("")})
	runQuickStart(ctx, t, l)
	t.Run("output", func(t *testing.T) { checkShownStatus(t, l.Host(2)) })
	t.Run("pasted-twice", func(t *testing.T) {
		const describe = "cat /etc/isthmus.key; pidof isthmus"

		before := sh(t, l.Host(1), describe)
		sh(t, l.Host(1), "cd /root; ./isthmus setup")

		if now := sh(t, l.Host(1), describe); now != before {
			t.Error("the second run has replaced the cluster key or restarted the plugin")
		}
	})
	t.Run("host-access", func(t *testing.T) {
		sh(t, l.Host(1), block(t, "../docs/host-access.md", "gateway=distributed"))
		awaitPrints(t, l.Host(1), block(t, "../docs/host-access.md", "isthmus trace"), "status=0")
	})
	t.Run("manual-join", func(t *testing.T) { joinManually(t, l.Host(1), l.Host(4), 4) })
}

// TestRegistryInstallation follows the manual to install the plugin from a registry, and invites other hosts.
func TestRegistryInstallation(t *testing.T) {
	t.Parallel()

	s := &site{Lab: lab.New(t, lab.Config{Hosts: 3})}
	one := s.Host(1)
	ref := lab.Must(t)(s.PushPluginAs(t.Context(), pluginDir(t), "isthmus"))

	installFromRegistry(t, one, ref)

	key := sh(t, one, "cat /etc/isthmus.key")
	createKey, _, _ := strings.Cut(block(t, "../docs/install.md", "docker plugin install --alias"), "\n")
	if now := sh(t, one, createKey+"; cat /etc/isthmus.key"); now != key {
		t.Error("the command in the manual replaces the cluster key")
	}

	s.createNetwork(t, "app", []string{"--subnet", "10.32.0.0/16", "-o", "everywhere=on"}, one)
	inviteHost(t, one, s.Host(2), true, vxlanIsOpen)
	joinManually(t, one, s.Host(3), 3)

	for _, h := range s.Hosts() {
		awaitPrints(t, h, "docker plugin inspect -f {{.PluginReference}} isthmus", ref)
	}

	awaitApp(t, s.Hosts()...)
	wantTraffic(t, s.Host(2), s.Host(3))

	// A change of settings leaves the plugin as the registry has supplied it.
	sh(t, one, "isthmus setup LOG_LEVEL=debug docker.source=/run")
	awaitPrints(t, one, "isthmus invite --json", ref)
}

// installFromRegistry runs the commands of the manual for a first host.
func installFromRegistry(t *testing.T, h *lab.Host, ref string) {
	t.Helper()

	install := strings.ReplaceAll(block(t, "../docs/install.md", "docker plugin install --alias"), "REGISTRY/isthmus", ref)
	runScript(t, h, "set -e; "+install, "y\n", true)
	(&site{}).awaitMembers(t, 1, h)
}

// executable returns the path of the program that scripts/test has built.
func executable(t *testing.T) string { return filepath.Join(pluginDir(t), "rootfs", "isthmus") }

// copyExecutable copies a program to /root/isthmus on a host.
func copyExecutable(t *testing.T, h *lab.Host, program string) {
	t.Helper()

	content, err := os.ReadFile(program)
	lab.Must(t)("", errors.Join(err, h.WriteFile("/root/isthmus", string(content), 0o755)))
}

// runQuickStart runs the commands of the README's quick start on the first three hosts of a lab.
func runQuickStart(ctx context.Context, t *testing.T, l *lab.Lab) {
	runQuickStartWith(ctx, t, l, executable(t), "")
}

// runQuickStartWith is like runQuickStart for another executable, and with settings for the first host.
func runQuickStartWith(ctx context.Context, t *testing.T, l *lab.Lab, program, settings string) {
	copyExecutable(t, l.Host(1), program)

	page, err := os.ReadFile("../README.md")
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(page), "\n## Quick start\n")
	section, _, _ = strings.Cut(section, "\n## ")
	section, _, _ = strings.Cut(section, "`isthmus status`")
	var commands [][2]string // host number and command; the preceding text names the host
	on := ""
	for _, m := range regexp.MustCompile(`(?m)^    (.*)$|\b[Oo]n host([123])\b`).FindAllStringSubmatch(section, -1) {
		if on = cmp.Or(m[2], on); m[1] != "" && on != "" {
			commands = append(commands, [2]string{on, m[1]})
		}
	}
	if len(commands) < 6 {
		t.Fatalf("the README has %d commands", len(commands))
	}

	for _, h := range l.Hosts() {
		installStandIns(t, h)
	}
	for _, line := range commands {
		h, command := l.Host(int(line[0][0]-'0')), strings.ReplaceAll(line[1], "setup", "setup "+settings)
		out := ""
		do := func() error {
			cmd := h.Command(ctx, "sh", "-c", "PATH=/usr/local/bin:$PATH; cd /root; "+command) // as in a login shell
			text, err := cmd.CombinedOutput()
			out = string(text)
			return err
		}
		err := do()
		// A network takes a moment to appear on all hosts, and an emulated machine loads its modules slowly.
		mayBeLoadingModules := testing.Short() && mayRetry(errors.New(out))
		if err != nil && (h != l.Host(1) || mayBeLoadingModules) {
			err = retry(10*time.Second, 50*time.Millisecond, do)
		}
		t.Logf("%s# %s\n%s", h.Name, command, out)
		if err != nil {
			t.Fatal(err)
		}
		if web := "{{.Config.Hostname}}"; strings.Contains(command, "wget") && !strings.HasPrefix(out, docker(t, l.Host(1), "inspect", "-f", web, "web")) {
			t.Error("that is not the container on the other host")
		}
	}
}

// checkShownStatus compares isthmus status with the excerpt in the README, in which "…" replaces omitted text.
func checkShownStatus(t *testing.T, h *lab.Host) {
	page, err := os.ReadFile("../README.md")
	_, shown, found := strings.Cut(string(page), "```text\n")
	if !found {
		t.Fatalf("the README shows no output: %v", err)
	}

	shown, _, _ = strings.Cut(shown, "```")
	awaitPrints(t, h, "isthmus status", strings.Split(shown, "…")...)
}

// joinManually adds a host with the commands that isthmus invite prints in a terminal, and waits for n members.
func joinManually(t *testing.T, member, h *lab.Host, n int) {
	must := lab.Must(t)
	printed := must(member.Exec(t.Context(), "script", "-qc", "isthmus invite", "/dev/null"))
	_, lines, found := strings.Cut(strings.ReplaceAll(printed, "\r", ""), "Or run these commands on that host, as root:\n\n")
	key := must(member.Exec(t.Context(), "isthmus", "invite", "--key"))
	if !found || strings.Contains(printed, strings.TrimSpace(key)) {
		t.Fatalf("isthmus invite says\n%s", printed)
	}
	if strings.Contains(printed, "copy /run/docker/isthmus") {
		copyExecutable(t, h, member.Path(strings.TrimSpace(sh(t, member, "readlink /run/docker/isthmus"))))
	}
	for command := range strings.Lines(lines) {
		cmd := h.Command(t.Context(), "sh", "-c", "cd /root; "+command)
		if cmd.Stdin = strings.NewReader("y\n"); strings.Contains(command, "cat >") {
			cmd.Stdin = strings.NewReader(key)
		}
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%s%v\n%s", command, err, out)
		}
	}
	(&site{Lab: nil}).awaitMembers(t, n, h)
}

// installStandIns provides substitutes for what the README assumes and the lab lacks: two images from Docker Hub, and
// ssh.
func installStandIns(t *testing.T, h *lab.Host) {
	t.Helper()
	docker(t, h, "tag", lab.Image, "alpine")
	docker(t, h, "create", "--name", "original", lab.Image, "box", "serve")
	docker(t, h, "commit", "--change", `CMD ["box", "serve"]`, "original", "nginx")
	docker(t, h, "cp", "original:/bin/busybox", "/usr/local/bin/busybox") // The trees of other engines lack it.
	docker(t, h, "rm", "original")
	if err := h.WriteFile("/usr/local/bin/ssh", "#!/bin/sh\nexec busybox nc \"${1#*@}\" 22\n", 0o755); err != nil {
		t.Fatal(err)
	}
	sshd := h.Command(t.Context(), "busybox", "nc", "-ll", "-p", "22", "-e", "sh")
	if err := sshd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		sshd.Process.Kill()
		sshd.Wait()
	})
}

// TestManualUpgrade runs the upgrade commands from docs/upgrade.md as a script. One host has the plugin from a
// registry, and the other created it from the archive as described in docs/install.md. Both must then run the new
// binary and keep their identity.
func TestManualUpgrade(t *testing.T) {
	t.Parallel()
	l := lab.New(t, lab.Config{Hosts: 2})
	next := t.TempDir()
	if err := os.CopyFS(next, os.DirFS(pluginDir(t))); err != nil {
		t.Fatal(err)
	}
	program := filepath.Join(next, "rootfs", "isthmus")
	f, err := os.OpenFile(program, os.O_APPEND|os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := f.WriteString("newer"); err != nil || f.Close() != nil { // data appended to an ELF file is ignored
		t.Fatal(err)
	}

	upgrade := func(t *testing.T, h *lab.Host, commands string) {
		sh(t, h, "/run/docker/isthmus install")
		eventually(t, 30*time.Second, func() error { _, err := membersOf(t.Context(), h); return err })
		identity := func() string { return sh(t, h, "cat /var/lib/docker/plugins/*/propagated-mount/identity") }
		was := identity()
		sh(t, h, commands)
		sh(t, h, "tail -c 5 /run/docker/isthmus | grep newer")
		eventually(t, 30*time.Second, func() error { _, err := membersOf(t.Context(), h); return err })
		if identity() != was {
			t.Error("the host is a new one")
		}
		if found, err := problemsOn(t.Context(), h, "status"); err != nil || len(found) > 0 {
			t.Errorf("after the upgrade: %+v, %v", found, err)
		}
		if key := strings.TrimSpace(sh(t, h, "isthmus invite --key")); key != clusterKey {
			t.Errorf("after the upgrade, the key is %q", key)
		}
	}
	t.Run("registry", func(t *testing.T) {
		h, must := l.Host(1), lab.Must(t)
		old := must(l.StorePluginAs(pluginDir(t), "isthmus:OLD"))
		must(l.StorePluginAs(next, "isthmus:NEW"))
		if err := h.WriteFile("/etc/isthmus.key", clusterKey, 0o600); err != nil {
			t.Fatal(err)
		}
		if err := h.InstallPlugin(t.Context(), old, "key.source=/etc/isthmus.key"); err != nil {
			t.Fatal(err)
		}
		upgrade(t, h, strings.ReplaceAll(block(t, "../docs/upgrade.md", "docker plugin upgrade"), "REGISTRY", l.Registry()))
	})
	t.Run("archive", func(t *testing.T) {
		h := l.Host(2)
		lab.Must(t)(runLocal(t, "../scripts/pluginarchive", filepath.Join(pluginDir(t), "rootfs", "isthmus"), h.Path("/root/isthmus-plugin_OLD_linux_amd64.tar.gz")))
		if err := h.WriteFile("/etc/isthmus.key", clusterKey, 0o600); err != nil {
			t.Fatal(err)
		}
		sh(t, h, `cd /root; tar -xf isthmus-plugin_*_linux_amd64.tar.gz
			docker plugin create isthmus:latest isthmus-plugin
			docker plugin set isthmus:latest KEY_FILE=/etc/isthmus.key
			docker plugin enable --timeout 0 isthmus:latest
			/run/docker/isthmus install`)
		copyExecutable(t, h, program)
		upgrade(t, h, "cd /root; "+block(t, "../docs/upgrade.md", "./isthmus setup"))
	})
}

// TestOtherArchitecture checks that the manual contains Docker's error for a plugin that the CPU cannot run, and its remedy.
func TestOtherArchitecture(t *testing.T) {
	t.Parallel()

	const message = "isthmus.sock: connect: no such file or directory"

	foreign := t.TempDir()
	lab.Must(t)("", os.CopyFS(foreign, os.DirFS(pluginDir(t))))

	// An ELF header without a machine fails like a foreign one, even if this machine has emulators.
	header := "\x7fELF\x02\x01\x01" + strings.Repeat("\x00", 57)
	lab.Must(t)("", os.WriteFile(filepath.Join(foreign, "rootfs", "isthmus"), []byte(header), 0o755))

	s := withoutPlugin(t, lab.Config{Hosts: 1})
	h := s.Host(1)
	ref := lab.Must(t)(s.StorePluginAs(foreign, "foreign"))

	runScript(t, h, "docker plugin install --grant-all-permissions --alias isthmus "+ref, "", false, message)
	if !strings.Contains(h.Logs(), "exec format error") {
		t.Error("Docker's log does not name the cause")
	}

	if page, err := os.ReadFile("../docs/troubleshooting.md"); !strings.Contains(string(page), message) {
		t.Errorf("the manual lacks Docker's error: %v", err)
	}

	docker(t, h, "plugin", "rm", "isthmus")
	installAs(t, s, h, "isthmus")
}

// block returns the code block of a manual page that contains the given command.
func block(t *testing.T, page, command string) string {
	t.Helper()
	text, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	for part := range strings.SplitSeq(string(text), "\n\n") {
		if strings.HasPrefix(part, "    ") && strings.Contains(part, command) {
			return part
		}
	}
	t.Fatalf("%s has no commands with %q", page, command)
	return ""
}

// TestGoInstall checks that the binary from go install works as the driver "isthmus". git is configured to fetch the
// current commit from the local repository.
func TestGoInstall(t *testing.T) {
	t.Parallel()
	here, err := filepath.Abs("..")
	if err != nil {
		t.Fatal(err)
	}
	commit, err := exec.CommandContext(t.Context(), "git", "rev-parse", "HEAD").Output()
	if err != nil {
		t.Fatal(err)
	}
	const module = "github.com/isthmus-net/isthmus"
	dir := t.TempDir()
	install := exec.CommandContext(t.Context(), "go", "install", module+"/cmd/isthmus@"+strings.TrimSpace(string(commit)))
	install.Dir = dir
	install.Env = append(os.Environ(), "GOBIN="+dir, "CGO_ENABLED=0", "GOPRIVATE="+module,
		"GIT_CONFIG_COUNT=1", "GIT_CONFIG_KEY_0=url.file://"+here+".insteadOf", "GIT_CONFIG_VALUE_0=https://"+module)
	if out, err := install.CombinedOutput(); err != nil {
		t.Fatalf("%s: %v\n%s", install, err, out)
	}
	binary, err := os.ReadFile(filepath.Join(dir, "isthmus"))
	if err != nil {
		t.Fatal(err)
	}

	s := &site{Lab: lab.New(t, lab.Config{Hosts: 2})}
	for _, h := range s.Hosts() {
		if err := h.WriteFile("/usr/local/bin/isthmus", string(binary), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := h.WriteFile("/etc/isthmus.key", clusterKey+"\n", 0o600); err != nil {
			t.Fatal(err)
		}
		serve := h.Command(context.WithoutCancel(t.Context()), "isthmus", "serve", "--key-file=/etc/isthmus.key", "--join=host1")
		if err := serve.Start(); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { serve.Process.Kill(); serve.Wait() })
	}
	s.awaitMembers(t, 2)
	for _, h := range s.Hosts() {
		eventually(t, 20*time.Second, func() error {
			_, err := h.Docker(t.Context(), "network", "create", "-d", "isthmus", "--ipam-driver", "isthmus", "--subnet", "10.32.0.0/16", "app")
			return err
		})
	}
	boxes := s.oneOnEach(t, "app")
	for i, b := range boxes {
		to := boxes[1-i]
		if out := b.must(t, "wget", "-qO-", fmt.Sprintf("http://%s/", to.name)); !strings.HasPrefix(out, to.name+" ") {
			t.Errorf("%s is answered by %q", to.name, out)
		}
	}
}
