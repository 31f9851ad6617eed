package cli

import (
	_ "embed"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/problem"
)

// launcherDir contains the launcher, a script through which the isthmus command runs the program of a managed plugin. A
// direct link would stop working without an explanation when Docker's data directory moves or is mounted noexec.
const launcherDir = "/usr/local/lib/isthmus"

//go:embed launcher.sh
var launcherScript string

// writeLauncher writes the launcher for the program of a managed plugin below dir, and returns its path. The path matches
// managedProgram, so that the install and uninstall commands of all releases recognize a link to the launcher as their own.
func writeLauncher(dir, program string) (string, error) {
	if err := removeLaunchers(dir); err != nil {
		return "", err
	}

	plugin := strings.TrimSuffix(program, "/rootfs/isthmus")
	plugins, id := filepath.Split(plugin)
	script := fmt.Sprintf("#!/bin/sh\nplugins=%s\nid=%s\nnoexec=%s\n\n%s", quote(filepath.Clean(plugins)), id, quote(noexecMessage()), launcherScript)

	launcher := filepath.Join(dir, "plugins", id, "rootfs", "isthmus")
	if err := os.MkdirAll(filepath.Dir(launcher), 0o755); err != nil {
		return "", err
	}
	if err := os.WriteFile(launcher, []byte(script), 0o700); err != nil {
		return "", err
	}

	return launcher, unix.Access(launcher, unix.X_OK)
}

// noexecMessage returns what the launcher prints if the program cannot run. The launcher fills in the directory.
func noexecMessage() string {
	const dir = "/PLUGINS"

	p := problem.New(problem.PluginNoexec, problem.Facts{
		Subject: dir,
		Words:   problem.Words{"mend": problem.AllowExecCommand(dir), "then": problem.Shell("")},
	})

	return p.String() + " Then run isthmus doctor." + codeText(p.Code)
}

// launchers returns the launchers below dir.
func launchers(dir string) []string {
	found, _ := filepath.Glob(filepath.Join(dir, "plugins", "*", "rootfs", "isthmus"))
	return found
}

// removeLaunchers deletes the launchers below dir, and their directories if nothing else is in them.
func removeLaunchers(dir string) error {
	for _, launcher := range launchers(dir) {
		if err := os.Remove(launcher); err != nil {
			return err
		}

		for parent := filepath.Dir(launcher); strings.HasPrefix(parent, dir); parent = filepath.Dir(parent) {
			_ = unix.Rmdir(parent)
		}
	}

	return nil
}
