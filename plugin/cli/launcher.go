package cli

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/daemonjson"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// launcherDir contains the launcher, through which the isthmus command runs the program of a managed plugin. A direct link
// would stop working without an explanation when Docker's data directory moves or is mounted noexec.
//
// The launcher is a copy of the program, followed by a zero byte and the path of the original. Outside launcherDir, it
// is the ordinary command, so that users can mount it into any container.
const launcherDir = "/usr/local/lib/isthmus"

// The exit statuses of a launcher that cannot run the program are those of a shell.
const (
	exitNotExecutable = 126
	exitNotFound      = 127
)

// writeLauncher writes the launcher for the program of a managed plugin below dir, and returns its path. The path matches
// managedProgram, so that the install and uninstall commands of all releases recognize a link to the launcher as their own.
func writeLauncher(dir, program string) (string, error) {
	content, err := os.ReadFile(program)
	if err != nil {
		return "", err
	}

	if err := removeLaunchers(dir); err != nil {
		return "", err
	}

	launcher := filepath.Join(dir, managedProgram.FindString(program))
	if err := writeExecutable(launcher, append(content, "\x00"+program...)); err != nil {
		return "", errors.Join(err, removeLaunchers(dir)) // The disk may be full.
	}

	return launcher, nil
}

// writeExecutable creates a program for all users. The file becomes executable only when it is complete.
func writeExecutable(path string, content []byte) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	if err := os.WriteFile(path, content, 0o600); err != nil {
		return err
	}
	if err := os.Chmod(path, 0o755); err != nil {
		return err
	}

	return unix.Access(path, unix.X_OK)
}

// launch replaces this process with the program of the plugin if this program is the launcher. Only root can access the
// plugin's program, so other users run the copy.
func launch() {
	self, _ := os.Executable()
	isSelf := func(launcher string) bool { return sameFile(launcher, self) }
	if os.Geteuid() != 0 || !slices.ContainsFunc(launchers(launcherDir), isSelf) {
		return
	}

	// A user has copied a new executable to the command's path, and so has overwritten the launcher.
	if original, err := originalOf(self); err == nil && !managedProgram.MatchString(original) {
		return
	}

	program, status, err := findProgram("/", self)
	if err == nil {
		status = exitNotExecutable
		err = fmt.Errorf("run %s: %w", program, unix.Exec(program, os.Args, os.Environ()))
	}

	fmt.Fprintf(escaper{to: os.Stderr}, "isthmus: %v\n", err)
	os.Exit(status)
}

// findProgram returns the program that a launcher runs on the host below root, or else an exit status and an error.
func findProgram(root, launcher string) (program string, status int, err error) {
	original, err := originalOf(launcher)
	if err != nil {
		return "", exitNotExecutable, fmt.Errorf("read %s: %w; run /run/docker/isthmus install", launcher, err)
	}

	for _, program := range []string{
		filepath.Join(root, "run/docker/isthmus"),
		filepath.Join(dataRoot(root), managedProgram.FindString(original)), // The data directory may have moved.
		original,
		filepath.Join(root, "usr/bin/isthmus"), // The package may have replaced the plugin.
	} {
		switch err := unix.Access(program, unix.X_OK); {
		case err == nil && !sameFile(program, launcher):
			return program, 0, nil
		case errors.Is(err, fs.ErrPermission):
			return "", exitNotExecutable, noexecError(pluginsDirOf(canonical(program)))
		}
	}

	return "", exitNotFound, fmt.Errorf("the managed plugin is no longer in %s. If Docker's data directory has moved, start Docker. "+
		"If the plugin was removed, install it again", pluginsDirOf(original))
}

// originalOf returns the path at the end of a launcher.
func originalOf(launcher string) (string, error) {
	f, err := os.Open(launcher)
	if err != nil {
		return "", err
	}
	defer f.Close()

	_, _ = f.Seek(-unix.PathMax, io.SeekEnd) // A shorter file is read from its start.
	tail, err := io.ReadAll(f)

	return string(tail[bytes.LastIndexByte(tail, 0)+1:]), err
}

// dataRoot returns Docker's data directory according to daemon.json.
func dataRoot(root string) string {
	return cmp.Or(daemonjson.DataRoot(filepath.Join(root, daemonjson.DefaultPath)), filepath.Join(root, "var/lib/docker"))
}

func pluginsDirOf(program string) string { return managedProgram.ReplaceAllString(program, "/plugins") }

func noexecError(dir string) error {
	p := problem.New(problem.PluginNoexec, problem.Facts{
		Subject: dir,
		Words:   problem.Words{"mend": problem.AllowExecCommand(dir), "then": problem.Shell("")},
	})

	return errors.New(p.String() + " Then run isthmus doctor." + codeText(p.Code))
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
