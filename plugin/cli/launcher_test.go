package cli

import (
	"fmt"
	"os"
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
	writeHostFile(t, h.program, strings.Repeat("ELF\x00", 2000))

	var err error
	if h.launcher, err = writeLauncher(h.root+"/lib/isthmus", h.program); err != nil {
		t.Fatal(err)
	}

	return h
}

func writeHostFile(t *testing.T, path, text string) {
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
		"unchanged": {func(*testing.T, launcherHost) {}, 0, "/data/plugins/"},
		"moved and started": {func(t *testing.T, h launcherHost) {
			move(t, h)
			symlink(t, filepath.Join(h.root, "moved/plugins", pluginID, "rootfs/isthmus"), h.root+"/run/docker/isthmus")
		}, 0, "/run/docker/isthmus"},
		"moved and configured": {func(t *testing.T, h launcherHost) {
			move(t, h)
			writeHostFile(t, h.root+"/etc/docker/daemon.json", "\ufeff"+`{"data-root" : "`+h.root+`/moved", "debug": true}`)
		}, 0, "/moved/plugins/"},
		"replaced by the package": {func(t *testing.T, h launcherHost) {
			move(t, h)
			file(t, h.root+"/usr/bin/isthmus")
		}, 0, "/usr/bin/isthmus"},
		"linked from /usr/bin": {func(t *testing.T, h launcherHost) {
			move(t, h)
			symlink(t, h.launcher, h.root+"/usr/bin/isthmus")
		}, 127, "the managed plugin is no longer in"},
		"removed": {move, 127, "the managed plugin is no longer in"},
	} {
		t.Run(name, func(t *testing.T) {
			h := newLauncherHost(t)
			tt.change(t, h)

			program, status, err := findProgram(h.root, h.launcher)
			if out := fmt.Sprint(program, err); status != tt.status || !strings.Contains(out, tt.prints) {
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

	_, _, err := findProgram(h.root, h.launcher)
	out := fmt.Sprint(err)
	for _, want := range []string{string(problem.PluginNoexec), string(problem.AllowExecCommand(h.plugins))} {
		if !strings.Contains(out, want) {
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
