package cli

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/disk"
)

// launcherHost is a directory that stands for the root directory of a host with a managed plugin and its launcher.
type launcherHost struct {
	root, plugins, program, launcher string
}

var pluginID = strings.Repeat("f", 64)

func newLauncherHost(t *testing.T) launcherHost {
	h := launcherHost{root: canonical(t.TempDir())}
	h.plugins = h.root + "/data/plugins"
	h.program = file(t, filepath.Join(h.plugins, pluginID, "rootfs/isthmus"))
	writeScript(t, h.program, "#!/bin/sh\necho \"plugin $*\"\n")

	var err error
	if h.launcher, err = writeLauncher(h.root+"/lib/isthmus", h.program); err != nil {
		t.Fatal(err)
	}

	script, _ := os.ReadFile(h.launcher)
	inRoot := strings.NewReplacer("/run/docker/", h.root+"/run/", "/etc/docker/", h.root+"/", "/usr/bin/", h.root+"/usr/", "/var/lib/", h.root+"/")
	writeScript(t, h.launcher, inRoot.Replace(string(script)))

	return h
}

func writeScript(t *testing.T, path, text string) {
	if err := os.WriteFile(file(t, path), []byte(text), 0o755); err != nil {
		t.Fatal(err)
	}
}

func TestLauncher(t *testing.T) {
	move := func(t *testing.T, h launcherHost) {
		if err := os.Rename(h.root+"/data", h.root+"/moved"); err != nil {
			t.Fatal(err)
		}
	}

	for name, tt := range map[string]struct {
		change func(*testing.T, launcherHost)
		status int
		prints string
	}{
		"unchanged": {func(*testing.T, launcherHost) {}, 0, "plugin status --json"},
		"moved and started": {func(t *testing.T, h launcherHost) {
			move(t, h)
			symlink(t, filepath.Join(h.root, "moved/plugins", pluginID, "rootfs/isthmus"), h.root+"/run/isthmus")
		}, 0, "plugin status --json"},
		"moved and configured": {func(t *testing.T, h launcherHost) {
			move(t, h)
			writeScript(t, h.root+"/daemon.json", `{"data-root" : "`+h.root+`/moved", "debug": true}`)
		}, 0, "plugin status --json"},
		"replaced by the package": {func(t *testing.T, h launcherHost) {
			move(t, h)
			writeScript(t, h.root+"/usr/isthmus", "#!/bin/sh\necho \"package $*\"\n")
		}, 0, "package status --json"},
		"removed": {move, 127, "the managed plugin is no longer in"},
	} {
		t.Run(name, func(t *testing.T) {
			h := newLauncherHost(t)
			tt.change(t, h)

			cmd := exec.Command(h.launcher, "status", "--json")
			out, _ := cmd.CombinedOutput()
			if status := cmd.ProcessState.ExitCode(); status != tt.status || !strings.Contains(string(out), tt.prints) {
				t.Errorf("exit status %d and %q, want %d and %q", status, out, tt.status, tt.prints)
			}
		})
	}
}

// TestLauncherRemedy checks that the launcher prints the same code and command as doctor.
func TestLauncherRemedy(t *testing.T) {
	h := newLauncherHost(t)
	if err := os.Chmod(h.program, 0o644); err != nil {
		t.Fatal(err)
	}

	out, _ := exec.Command(h.launcher, "doctor").CombinedOutput()
	for _, want := range []string{string(problem.PluginNoexec), string(problem.AllowExecCommand(h.plugins))} {
		if !strings.Contains(string(out), want) {
			t.Errorf("the output lacks %s:\n%s", want, out)
		}
	}
}

// TestLauncherReplacesLink checks that install replaces the direct link of an earlier release, and that nothing remains of
// the launcher afterwards.
func TestLauncherReplacesLink(t *testing.T) {
	h := newLauncherHost(t)
	command := h.root + "/bin/isthmus"
	symlink(t, h.program, command)
	t.Setenv("PATH", h.root+"/bin")

	i := installation{Program: h.program}
	i.addLauncher(h.root + "/lib/isthmus")
	if err := i.install(h.root+"/bin", []string{h.root + "/cli-plugins"}); err != nil {
		t.Fatal(err)
	}

	if !sameFile(command, h.launcher) || i.checkPath() != nil || len(ownLinks(nil, command)) != 1 {
		t.Errorf("%s is not an own link to the launcher: %v", command, i.checkPath())
	}

	if err := removeLaunchers(h.root + "/lib/isthmus"); err != nil || disk.Exists(h.root+"/lib/isthmus") || !disk.Exists(h.root+"/lib") {
		t.Errorf("the launcher's directory remains, or its parent is gone: %v", err)
	}
}
