package tree

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

// layerScript installs packages in an overlay, without starting their services. The upper directory remains.
const layerScript = `
	lower=$1 upper=$2 scratch=$3
	shift 3
	mkdir "$upper" "$scratch/work" "$scratch/root"
	dir=$scratch/root
	mount -t overlay -o "lowerdir=$lower,upperdir=$upper,workdir=$scratch/work,index=off,metacopy=off" overlay "$dir"
	mount -t proc proc "$dir/proc"
	for downloads in var/cache/apt var/lib/apt/lists; do
		mkdir -p "$dir/$downloads"
		mount -t tmpfs tmpfs "$dir/$downloads"
	done` + installScript

// WithPackages returns the result of [Engine] with one more directory, which contains additional Debian packages. The
// machine's own root stays as it is, because scripts/install adds the packages there.
func WithPackages(ctx context.Context, lower string, packages []string, progress func(string)) (string, error) {
	if lower == "/" || len(packages) == 0 {
		return lower, nil
	}

	// The packages fit only the tree on which they were installed, and a tree can be fetched again.
	base := lower[strings.LastIndexByte(lower, ':')+1:]
	status, err := os.Stat(filepath.Join(base, "var/lib/dpkg/status"))
	if err != nil {
		return "", fmt.Errorf("add packages to %s: %w", base, err)
	}

	name := fmt.Sprintf("%s-%d-%s", filepath.Base(base), status.ModTime().Unix(), strings.Join(packages, "-"))
	layer, err := Cached(name, func(dir string) error {
		progress("fetching " + strings.Join(packages, " and "))
		return fillLayer(ctx, base, packages, dir)
	})

	return layer + ":" + lower, err
}

func fillLayer(ctx context.Context, base string, packages []string, dir string) error {
	scratch, err := os.MkdirTemp(cacheDir(), "layer")
	if err != nil {
		return err
	}
	defer os.RemoveAll(scratch)

	return runInstaller(ctx, layerScript, append([]string{base, dir, scratch}, packages...))
}

// runInstaller runs a script that mounts file systems and installs packages.
func runInstaller(ctx context.Context, script string, args []string) error {
	cmd := exec.CommandContext(ctx, "sh", append([]string{"-ec", script, "sh"}, args...)...)
	cmd.Env = append(os.Environ(), "INITRD=No", "DEBIAN_FRONTEND=noninteractive") // skip the kernel package's initrd, which would take longer than everything else

	// A private mount namespace makes the script's mounts disappear however it exits.
	cmd.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS, Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	cmd.WaitDelay = 5 * time.Second

	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, tail(string(out), 5))
	}

	return nil
}
