// Package environment describes where the plugin process runs: on which machine, and whether as a managed plugin, as a
// systemd service or standalone. Paths and remedies differ between these installations.
package environment

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/hostfs"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
)

// IsManaged reports whether this process is the managed plugin. It checks for a mount that only the plugin manifest
// creates.
func IsManaged() bool { return disk.Exists("/host/proc/1") }

// HostRoot returns the directory in which this process finds the host's proc and etc.
func HostRoot() string {
	if IsManaged() {
		return hostfs.Root
	}

	return "/"
}

// MountProblems returns the problems that the host's mounts cause for this managed plugin.
func MountProblems() []problem.Problem { return append(NoexecProblems(), SandboxProblems()...) }

// ProtectHostMounts makes the mounts below /host/etc and /host/proc read-only for this plugin. The option ro in the manifest
// covers only the top mount. The recursive option rro is not usable there: runc fails to start the plugin on kernels before
// 5.12, and Docker does not start without an enabled network plugin.
func ProtectHostMounts() error {
	var errs []error
	for _, dir := range []string{"/host/etc", "/host/proc"} {
		errs = append(errs, unix.MountSetattr(unix.AT_FDCWD, dir, unix.AT_RECURSIVE, &unix.MountAttr{Attr_set: unix.MOUNT_ATTR_RDONLY}))
	}

	return errors.Join(errs...)
}

// EngineSocket returns the path of the Docker API socket. A standalone installation has no mounts, so it uses the
// mount's default source instead.
func EngineSocket(cfg config.Config) string {
	if !IsManaged() && cfg.DockerSocket == config.DockerSocketMount {
		return "/var/run/docker.sock"
	}
	return config.ResolveSocket(cfg.DockerSocket)
}

// BinaryLink is a symbolic link to the binary of the managed plugin, which isthmus install makes available on the PATH.
// The directory belongs to the host and is visible through the mount "sandboxes". The link does not disturb the engine,
// which accesses its own files there by name and looks for plugins only in plugins/ (moby, pkg/plugins/discovery.go).
const BinaryLink = "/var/run/docker/isthmus"

// LinkBinary creates a symbolic link to the binary of this managed plugin. The link stays valid after an upgrade,
// because an upgrade keeps the plugin ID (moby, daemon/pkg/plugin/manager_linux.go).
func LinkBinary(link string) error {
	root, _, err := rootOnHost()
	if err != nil {
		return err
	}
	if was, err := os.Lstat(link); err == nil && was.Mode().Type() != fs.ModeSymlink {
		return fmt.Errorf("%s exists and is not a symbolic link", link)
	}

	program, err := os.Executable()
	if err != nil {
		return err
	}

	next := link + ".new"
	if err := os.Remove(next); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := os.Symlink(filepath.Join(root, program), next); err != nil {
		return err
	}

	return os.Rename(next, link)
}
