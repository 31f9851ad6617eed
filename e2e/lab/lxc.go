package lab

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/isthmus-net/isthmus/e2e/lab/boot"
)

// startInit boots the node. It returns the process to wait for, and the PID of the node's init process.
func (n *node) startInit(tool string, console *os.File, c boot.Config) (*boot.Process, int, error) {
	if !n.lxc {
		p, err := boot.Start(tool, n.cgroup, console, c)
		if err != nil {
			return nil, 0, err
		}

		return p, p.Process.Pid, nil
	}

	if err := shiftOwners(c.Disk); err != nil {
		return nil, 0, err
	}

	for _, dir := range c.Binds {
		if err := shiftOwner(dir); err != nil {
			return nil, 0, err
		}
	}

	return boot.StartLXC(tool, n.cgroup, console, c)
}

// attach implements Command for an LXC host. The parent of the host's init process is lxc-start.
func (n *node) attach(ctx context.Context, args []string) *exec.Cmd {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", n.pid().Pid)) // The command reports a host that is powered off.
	_, rest, _ := strings.Cut(string(status), "\nPPid:\t")
	parent, _, _ := strings.Cut(rest, "\n")

	namespaces := []string{"--mount=/proc/" + parent + "/ns/mnt", "--net=/proc/" + parent + "/ns/net"}

	return n.enter(ctx, namespaces, slices.Concat(boot.AttachLXC(n.name), []string{boot.Tool, "enter"}, args))
}

// handOver makes root of a running LXC host the owner of a file or directory that the machine has written there, and of its
// new parent directories. Other nodes share the machine's IDs.
func (n *node) handOver(file string) error {
	if !n.lxc || !n.pid().alive() {
		return nil
	}

	for dir := filepath.Dir(file); dir != "/"; dir = filepath.Dir(dir) {
		if err := shiftOwner(n.Path(dir)); err != nil {
			return err
		}
	}

	return shiftOwners(n.Path(file))
}

// shiftOwners applies shiftOwner to a tree.
func shiftOwners(root string) error {
	return filepath.WalkDir(root, func(path string, _ fs.DirEntry, err error) error {
		if err != nil {
			return err
		}

		return shiftOwner(path)
	})
}

// shiftOwner gives a file that has IDs of the machine the corresponding IDs of an LXC host.
func shiftOwner(path string) error {
	info, err := os.Lstat(path)
	if err != nil {
		return err
	}

	owner := info.Sys().(*syscall.Stat_t)
	if owner.Uid >= boot.IDCount {
		return nil
	}

	return os.Lchown(path, boot.FirstID+int(owner.Uid), boot.FirstID+int(owner.Gid))
}
