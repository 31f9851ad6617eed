package machine

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strings"

	"github.com/isthmus-net/isthmus/e2e/lab/tree"
)

// makeKernel creates the files vmlinuz and initrd and the directory lib/modules in dir.
func makeKernel(ctx context.Context, release string, arch architecture, dir string) error {
	root := filepath.Join(dir, "root")
	if err := os.MkdirAll(root, 0o755); err != nil {
		return err
	}
	if err := tree.Extract(ctx, release, arch.debian, []string{arch.kernelPackage, "busybox-static"}, root); err != nil {
		return err
	}

	if err := runScript(ctx, arrangeKernel, dir); err != nil {
		return err
	}

	version, err := kernelOf(dir)
	if err != nil {
		return err
	}

	initrd, err := makeInitrd(ctx, dir, version)
	if err != nil {
		return err
	}

	return os.WriteFile(filepath.Join(dir, "initrd"), initrd, 0o644)
}

// arrangeKernel moves the files out of the unpacked packages, whose layout depends on the release.
const arrangeKernel = `
	mkdir lib bin
	mv "$(find root -type f -name 'vmlinuz*' | head -n 1)" vmlinuz
	mv "$(find root -type f -path '*/bin/busybox')" bin
	mv "$(find root -type d -path '*/lib/modules')" lib
	rm -r root
	depmod --basedir . "$(ls lib/modules)"`

// kernelOf returns the version of the only kernel in a tree.
func kernelOf(root string) (string, error) {
	found, err := filepath.Glob(filepath.Join(root, "lib/modules/*/modules.dep"))
	if err != nil || len(found) != 1 {
		return "", errors.Join(fmt.Errorf("find kernel in %s: found %d kernels with modules, want 1", root, len(found)), err)
	}
	return filepath.Base(filepath.Dir(found[0])), nil
}

// modules returns the files of the named kernel modules and their dependencies, in load order.
func modules(ctx context.Context, root, version string, names []string) ([]string, error) {
	args := append([]string{"--show-depends", "--dirname", root, "--set-version", version, "--all"}, names...)
	out, err := exec.CommandContext(ctx, "modprobe", args...).CombinedOutput()
	if err != nil {
		return nil, fmt.Errorf("find modules of Linux %s: %w: %s", version, err, bytes.TrimSpace(out))
	}
	var files []string
	seen := map[string]bool{}
	for line := range strings.Lines(string(out)) {
		f := strings.Fields(line)
		if len(f) >= 2 && f[0] == "insmod" && !seen[f[1]] { // other lines are built-in modules
			seen[f[1]] = true
			files = append(files, f[1])
		}
	}
	return files, nil
}

const payloadDir = "/isthmus" // mount point of the second disk in the machine

// initrdModules are the modules needed for the disks and the serial port.
var initrdModules = []string{"virtio_pci", "virtio_blk", "virtio_console", "ext4"}

const initrdScript = `#!/bin/busybox sh
die() { echo "initrd: $*"; exec /bin/busybox reboot -f; }
/bin/busybox mount -t devtmpfs dev /dev || die "no /dev"
while read -r module; do
	/bin/busybox insmod "/modules/$module" # An optional module fails if the CPU lacks its instructions.
done </modules/list
/bin/busybox mount -t ext4 -o noatime /dev/vda /root || die "no disk"
/bin/busybox mount -t ext4 -o ro /dev/vdb /root` + payloadDir + ` || die "no payload"
/bin/busybox mount -o move /dev /root/dev
exec /bin/busybox switch_root /root /bin/sh ` + payloadDir + `/` + initFile + `
die "nothing to start"
`

// makeInitrd returns an initrd for the kernel in a tree.
func makeInitrd(ctx context.Context, root, version string) ([]byte, error) {
	var a archive
	for _, dir := range []string{"bin", "dev", "modules", "root"} {
		a.add(dir, 0o40755, nil)
	}
	a.device("dev/console", 0o20600, 5, 1) // needed for the output of init
	busybox, err := os.ReadFile(filepath.Join(root, "bin/busybox"))
	if err != nil {
		return nil, fmt.Errorf("create initrd: %w", err)
	}
	a.add("bin/busybox", 0o100755, busybox)
	files, err := modules(ctx, root, version, initrdModules)
	if err != nil {
		return nil, fmt.Errorf("create initrd: %w", err)
	}
	var list strings.Builder
	for _, file := range files {
		content, err := uncompressed(ctx, file)
		if err != nil {
			return nil, fmt.Errorf("create initrd: %w", err)
		}
		name := strings.TrimSuffix(path.Base(file), ".xz")
		a.add("modules/"+name, 0o100644, content)
		fmt.Fprintln(&list, name)
	}
	a.add("modules/list", 0o100644, []byte(list.String()))
	a.add("init", 0o100755, []byte(initrdScript))
	a.add("TRAILER!!!", 0, nil)
	return a.Bytes(), nil
}

// uncompressed reads and decompresses a module. Newer releases compress modules, and BusyBox cannot load compressed
// ones.
func uncompressed(ctx context.Context, file string) ([]byte, error) {
	if !strings.HasSuffix(file, ".xz") {
		return os.ReadFile(file)
	}
	content, err := exec.CommandContext(ctx, "xz", "-dc", file).Output()
	if err != nil {
		return nil, fmt.Errorf("uncompress %s: %w", file, err)
	}
	return content, nil
}

// archive is a cpio archive in the format of the kernel's Documentation/driver-api/early-userspace/buffer-format.rst.
type archive struct {
	bytes.Buffer
	files int
}

func (a *archive) add(name string, mode int, content []byte) {
	a.entry(name, mode, content, 0, 0)
}

func (a *archive) device(name string, mode, major, minor int) {
	a.entry(name, mode, nil, major, minor)
}

func (a *archive) entry(name string, mode int, content []byte, major, minor int) {
	a.files++
	fmt.Fprintf(a, "070701%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x",
		a.files, mode, 0, 0, 1, 0, len(content), 0, 0, major, minor, len(name)+1, 0)
	a.WriteString(name + "\x00")
	a.pad()
	a.Write(content)
	a.pad()
}

func (a *archive) pad() {
	for a.Len()%4 != 0 {
		a.WriteByte(0)
	}
}
