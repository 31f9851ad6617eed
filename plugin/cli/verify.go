package cli

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/textfile"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/doctor"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/report"
	"github.com/isthmus-net/isthmus/plugin/stored"
)

// A path on the command line may be mistyped. The checks in this file run before a command deletes, replaces or stops
// anything at such a path.

// verifyStateFlag checks the value of --state. Only the default directory may be missing.
func verifyStateFlag(dir string) error {
	if dir != defaultState && !disk.Exists(dir) {
		return fmt.Errorf("the state directory %s does not exist. Check the path", quote(dir))
	}

	_, err := stored.Verify(dir)

	return err
}

// verifyStateUnused fails if the state belongs to a running plugin, which may listen on a socket of its own.
func verifyStateUnused(dir string) error {
	if stored.InUse(dir) {
		return fmt.Errorf("a running process is using the state in %s. Pass the socket of that process with --socket, or stop the process", dir)
	}

	return nil
}

// checkState fails unless dir contains only the state of isthmus, so that the directory can be deleted.
func checkState(dir string) error {
	foreign, err := stored.Verify(dir)
	if len(foreign) > 0 {
		return fmt.Errorf("the state directory %s contains files that isthmus did not create: %s. Move them elsewhere", dir, printable(strings.Join(foreign, ", ")))
	}

	return err
}

// verifyListener fails unless isthmus serve listens on the socket. An answer alone is no proof, because the listener may
// be a proxy. The default socket needs no answer, so that a process that hangs can be uninstalled.
func verifyListener(ctx context.Context, socket string) error {
	process := doctor.Listener(socket)
	commandLine, err := os.ReadFile(process.Path("cmdline"))
	visible := err == nil
	args := strings.Split(string(commandLine), "\x00")

	if visible && !slices.Contains(args[1:], "serve") {
		return fmt.Errorf("the socket %s belongs to %s (process %d), not to isthmus. Check --socket", socket, printable(args[0]), process)
	}
	if visible && socket == config.PluginSocket {
		return nil
	}

	var s report.Status
	if err := clientOf(socket).Get(ctx, "status", &s); err != nil {
		return fmt.Errorf("%s is not the socket of the plugin, or the plugin does not answer: %w", socket, err)
	}
	if s.Host == "" && len(s.Problems) == 0 {
		return notIsthmusError(socket)
	}

	return nil
}

// backupStart matches the start of a backup, even if the rest is truncated.
var backupStart = regexp.MustCompile(`^\s*\{\s*"(format"\s*:\s*\d+\s*,\s*"cluster|checksum)"`)

// backupTarget returns the file to which a backup is written, after following symbolic links. An existing file must be
// empty or an earlier backup.
func backupTarget(path string) (string, error) {
	info, err := os.Stat(path)
	if err != nil {
		return path, nil // Writing reports any error other than a missing file.
	}
	if !info.Mode().IsRegular() {
		return "", fmt.Errorf("%s is not a regular file; specify a file, or - for standard output", path)
	}

	f, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer f.Close()

	start, err := io.ReadAll(io.LimitReader(f, 256))
	if err != nil {
		return "", err
	}

	text, err := textfile.Decode(start)
	if err != nil {
		return "", fmt.Errorf("%s exists and is binary, or UTF-16 without a byte-order mark; choose another file, or delete that file first", path)
	}
	if len(start) > 0 && !backupStart.MatchString(text) {
		return "", fmt.Errorf("%s exists and is not a backup of isthmus; choose another file, or delete that file first", path)
	}

	return filepath.EvalSymlinks(path)
}
