package machine

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"

	"github.com/isthmus-net/isthmus/e2e/lab/tree"
)

// Spec describes a machine.
type Spec struct {
	Release       string // Debian release of the engine and all other programs
	KernelRelease string // Debian release of the kernel; the default is Release
	Architecture  string // amd64, which is the default, arm64 or armv7
	BootOptions   string // additions to the kernel command line
}

// Disk is the set of read-only files from which a machine boots.
type Disk struct {
	Spec
	Kernel string // path of the kernel image
	Initrd string // path of the initrd, which mounts the disk
	Image  string // path of the ext4 file system with everything else

	arch architecture
}

// packages lists what hosts, labs and their tests need inside a machine. Compose is
// left out, because it would double the size and does not depend on the kernel.
func packages(release string) []string {
	list := slices.DeleteFunc(tree.HostPackages(release), func(p string) bool { return p == "docker-compose" })
	if release == "sid" { // The tests of host kinds use the engine of this release.
		list = append(list, "ufw", "firewalld", "dbus-daemon")
	}

	return append(list, "docker-registry", "busybox-static", "tcpdump", "ethtool", "dnsmasq-base", "iputils-ping", "conntrack", "frr", "bird2")
}

// cacheName returns a name in the cache that changes with the inputs.
func cacheName(prefix string, inputs ...any) string {
	sum := sha256.Sum256(fmt.Append(nil, inputs...))
	return fmt.Sprintf("%s-%x", prefix, sum[:4])
}

// DiskOf returns the disk for a machine. If the disk is not cached, DiskOf builds it, which takes minutes.
func DiskOf(ctx context.Context, spec Spec, progress func(string)) (Disk, error) {
	spec.KernelRelease = cmp.Or(spec.KernelRelease, spec.Release)
	spec.Architecture = cmp.Or(spec.Architecture, "amd64")

	arch, ok := architectures[spec.Architecture]
	if !ok {
		return Disk{}, fmt.Errorf("create machine: unknown architecture %q; use amd64, arm64 or armv7", spec.Architecture)
	}

	name := cacheName("kernel-"+spec.KernelRelease+"-"+arch.debian, initrdModules, initrdScript)
	kernel, err := tree.Cached(name, func(dir string) error {
		progress("fetching the kernel of Debian " + spec.KernelRelease)
		return makeKernel(ctx, spec.KernelRelease, arch, dir)
	})
	if err != nil {
		return Disk{}, err
	}

	name = cacheName("root-"+spec.Release+"-"+arch.debian, packages(spec.Release))
	root, err := tree.Cached(name, func(dir string) error {
		progress("fetching the engine of Debian " + spec.Release)
		return makeRoot(ctx, spec.Release, arch, dir)
	})
	if err != nil {
		return Disk{}, err
	}

	disk, err := tree.Cached(cacheName("machine", kernel, root), func(dir string) error { return makeDisk(ctx, kernel, root, dir) })
	if err != nil {
		return Disk{}, err
	}

	return Disk{
		Spec:   spec,
		Kernel: filepath.Join(kernel, "vmlinuz"),
		Initrd: filepath.Join(kernel, "initrd"),
		Image:  filepath.Join(disk, "disk"),
		arch:   arch,
	}, nil
}

// makeRoot installs the programs of a machine in dir.
func makeRoot(ctx context.Context, release string, arch architecture, dir string) error {
	if arch.isNative() {
		return tree.Debian(ctx, release, packages(release), dir)
	}

	if err := tree.Extract(ctx, release, arch.debian, append(packages(release), "?essential", "mount", "mawk"), dir); err != nil {
		return err
	}

	return runScript(ctx, configureUnpacked, dir)
}

// configureUnpacked does the part of the packages' own scripts that a lab depends on.
const configureUnpacked = `
	cp usr/share/base-passwd/passwd.master etc/passwd
	cp usr/share/base-passwd/group.master etc/group
	ln -s mawk usr/bin/awk
	for program in iptables ip6tables; do
		for suffix in "" -save -restore; do ln -s "$program-nft$suffix" "usr/sbin/$program$suffix"; done
	done
	rm -rf var/run var/lock var/cache/apt
	ln -s /run var/run
	ln -s /run/lock var/lock`

// makeDisk creates the file disk in dir from a root file system and the modules of a kernel.
func makeDisk(ctx context.Context, kernel, root, dir string) error {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}

	const combine = `cp -al "$1" root; cp -al "$2/lib/modules" root/lib/; mkdir root` + payloadDir
	if err := runScript(ctx, combine, dir, root, kernel); err != nil {
		return err
	}

	combined := filepath.Join(dir, "root")
	if err := makeFileSystem(ctx, combined, filepath.Join(dir, "disk"), 16<<30); err != nil {
		return err
	}

	return os.RemoveAll(combined)
}

// runScript runs shell commands in dir.
func runScript(ctx context.Context, script, dir string, args ...string) error {
	cmd := exec.CommandContext(ctx, "sh", append([]string{"-ec", script, "sh"}, args...)...)
	cmd.Dir = dir

	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("prepare %s: %w: %s", dir, err, bytes.TrimSpace(out))
	}

	return nil
}

// makeFileSystem creates a sparse ext4 image of size bytes from a directory, without mounting anything.
func makeFileSystem(ctx context.Context, dir, image string, size int64) error {
	f, err := os.Create(image)
	if err != nil {
		return err
	}
	err = errors.Join(f.Truncate(size), f.Close())
	if err != nil {
		return err
	}
	out, err := exec.CommandContext(ctx, "mkfs.ext4", "-q", "-O", "^has_journal", "-m", "0", "-d", dir, image).CombinedOutput()
	if err != nil {
		return fmt.Errorf("create file system from %s: %w: %s", dir, err, bytes.TrimSpace(out))
	}
	return nil
}
