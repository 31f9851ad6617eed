package boot

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"
)

const machine = "/.machine" // mount point of the machine's root during setup

// mountAll builds the host's root file system. Finally it makes all mounts shared, as systemd does on a real host, so
// that new sandboxes propagate to plugins.
func mountAll(c Config) error {
	cgroups, err := cgroupMounts()
	if err != nil {
		return err
	}
	if err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""); err != nil {
		return fmt.Errorf("detach mounts from the machine: %w", err)
	}
	layers := fmt.Sprintf("lowerdir=%s,upperdir=%s,workdir=%s", c.Lower, c.Disk, c.Work)
	if err := unix.Mount("overlay", c.Root, "overlay", 0, layers); err != nil {
		return fmt.Errorf("mount disk on %s (%s): %w; the disk must not be on an overlay file system, so set ISTHMUS_LAB_DIR to another directory", c.Root, layers, err)
	}
	if err := os.MkdirAll(c.Root+machine, 0o755); err != nil {
		return err
	}
	if err := unix.PivotRoot(c.Root, c.Root+machine); err != nil {
		return fmt.Errorf("change root to %s: %w", c.Root, err)
	}
	if err := os.Chdir("/"); err != nil {
		return err
	}

	m := mounter{}
	m.mount("proc", "/proc", "proc", 0, "")
	m.mount("sysfs", "/sys", "sysfs", 0, "")
	if c.Systemd {
		m.systemd()
	} else {
		m.mount(machine+"/dev", "/dev", "", unix.MS_BIND|unix.MS_REC, "")
		m.cgroups(cgroups)
	}
	m.mount("tmpfs", "/run", "tmpfs", unix.MS_NOSUID|unix.MS_NODEV, "mode=755")
	m.mount("tmpfs", "/tmp", "tmpfs", unix.MS_NOSUID|unix.MS_NODEV, "mode=1777")
	for target, source := range c.Binds {
		m.mount(machine+source, target, "", unix.MS_BIND, "")
	}
	for _, dir := range []string{"/lib/modules", "/run/lock", "/etc/docker"} {
		m.mkdir(dir)
	}
	if m.err != nil {
		return m.err
	}

	if err := unix.Unmount(machine, unix.MNT_DETACH); err != nil {
		return fmt.Errorf("unmount the machine's root: %w", err)
	}
	os.Remove(machine)
	if err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_SHARED, ""); err != nil {
		return fmt.Errorf("share mounts: %w", err)
	}
	return nil
}

// mounter performs a sequence of mounts and keeps the first error.
type mounter struct{ err error }

func (m *mounter) mkdir(dir string) {
	if m.err == nil {
		m.err = os.MkdirAll(dir, 0o755)
	}
}

func (m *mounter) mount(source, target, kind string, flags uintptr, data string) {
	m.mkdir(target)
	if m.err != nil {
		return
	}
	if err := unix.Mount(source, target, kind, flags, data); err != nil {
		m.err = fmt.Errorf("mount %s on %s: %w", filepath.Base(source), target, err)
	}
}

// cgroups mounts the same hierarchies as the machine. The host's cgroup namespace shows only the host's subtree.
func (m *mounter) cgroups(list []cgroupMount) {
	for i, c := range list {
		if i == 0 && c.dir != cgroupRoot {
			m.mount("tmpfs", cgroupRoot, "tmpfs", 0, "mode=755")
		}
		m.mount(c.kind, c.dir, c.kind, 0, c.options)
		m.leaveRootGroup(c)
	}
}

// leaveRootGroup moves this process into a child group. In cgroup2, a group with processes cannot enable controllers for its
// children.
func (m *mounter) leaveRootGroup(c cgroupMount) {
	if c.kind != "cgroup2" || m.err != nil {
		return
	}

	m.mkdir(filepath.Join(c.dir, hostGroup))
	if m.err == nil {
		m.err = join(filepath.Join(c.dir, hostGroup))
	}

	enableControllers(c.dir)
}

// cgroupMounts returns the mounted cgroup hierarchies.
func cgroupMounts() ([]cgroupMount, error) {
	mounts, err := mountinfo.GetMounts(mountinfo.FSTypeFilter("cgroup", "cgroup2"))
	if err != nil {
		return nil, err
	}
	var list []cgroupMount
	for _, m := range mounts {
		c := cgroupMount{kind: m.FSType, dir: m.Mountpoint}
		if c.kind == "cgroup" {
			var options []string
			for o := range strings.SplitSeq(m.VFSOptions, ",") {
				if o != "rw" && o != "ro" {
					options = append(options, o)
				}
			}
			c.options = strings.Join(options, ",")
		}
		list = append(list, c)
	}
	if len(list) == 0 {
		return nil, fmt.Errorf("find cgroups: none is mounted; mount cgroup2 on %s", cgroupRoot)
	}
	return list, nil
}

const (
	cgroupRoot = "/sys/fs/cgroup"
	hostGroup  = "host" // the cgroup2 group of the host's own processes
)

type cgroupMount struct {
	kind    string // cgroup or cgroup2
	dir     string
	options string // controllers or name of a version 1 hierarchy
}

// joinCgroups creates the group path in every hierarchy and moves this process into it.
func joinCgroups(path string) error {
	list, err := cgroupMounts()
	if err != nil {
		return err
	}
	for _, c := range list {
		dir := c.dir
		for name := range strings.SplitSeq(path, "/") {
			if c.kind == "cgroup2" {
				enableControllers(dir)
			}
			dir = filepath.Join(dir, name)
			if err := os.Mkdir(dir, 0o755); err != nil && !errors.Is(err, fs.ErrExist) {
				return fmt.Errorf("create cgroup: %w", err)
			}
			inheritCpuset(dir)
		}
		if err := join(dir); err != nil {
			return err
		}
	}
	return nil
}

func join(dir string) error {
	if err := os.WriteFile(filepath.Join(dir, "cgroup.procs"), []byte("0"), 0); err != nil {
		return fmt.Errorf("join cgroup: %w", err)
	}
	return nil
}

// inheritCpuset copies the parent's CPUs and memory nodes to a new version 1 cpuset, which starts empty and would
// accept no process.
func inheritCpuset(dir string) {
	for _, file := range []string{"cpuset.cpus", "cpuset.mems"} {
		own, err := os.ReadFile(filepath.Join(dir, file))
		if err != nil || len(bytes.TrimSpace(own)) > 0 {
			continue
		}
		if parent, err := os.ReadFile(filepath.Join(filepath.Dir(dir), file)); err == nil {
			os.WriteFile(filepath.Join(dir, file), parent, 0)
		}
	}
}

// enableControllers enables each cgroup2 controller for the children of a group. It ignores errors, because containers
// work without the affected controller.
func enableControllers(dir string) {
	b, err := os.ReadFile(filepath.Join(dir, "cgroup.controllers"))
	if err != nil {
		return
	}
	for name := range strings.FieldsSeq(string(b)) {
		os.WriteFile(filepath.Join(dir, "cgroup.subtree_control"), []byte("+"+name), 0)
	}
}

// enter moves this process, which has entered the host's namespaces from outside, into the host's cgroups and executes
// a command.
func enter(args []string) error {
	list, err := cgroupMounts()
	if err != nil {
		return err
	}
	for _, c := range list {
		dir := c.dir
		if c.kind == "cgroup2" {
			dir = filepath.Join(dir, hostGroup)
		}
		if err := join(dir); err != nil {
			return err
		}
	}
	if mask, err := strconv.ParseUint(os.Getenv(UmaskVariable), 8, 9); err == nil {
		unix.Umask(int(mask))
	}
	if len(args) > 2 && args[0] == "-log" {
		return background(args[1], args[2:])
	}
	if len(args) > 0 && args[0] == containerFlag {
		return runInContainer(args[1:])
	}
	if len(args) == 0 {
		return errors.New("enter host: no command given")
	}
	program, err := lookPath(args[0])
	if err != nil {
		return err
	}
	return fmt.Errorf("run %s: %w", program, unix.Exec(program, args, os.Environ()))
}

// RemoveCgroups removes the group path and its descendants from every hierarchy. Their processes must have exited.
func RemoveCgroups(path string) error {
	dirs, err := groups(path)
	if err != nil {
		return err
	}
	var errs []error
	for _, dir := range slices.Backward(dirs) {
		if err := os.Remove(dir); err != nil && !errors.Is(err, fs.ErrNotExist) {
			errs = append(errs, fmt.Errorf("remove cgroup: %w", err))
		}
	}
	return errors.Join(errs...)
}

// Thaw resumes the paused containers in the group path. With cgroup version 1, a frozen process survives SIGKILL, and
// its host would never stop.
func Thaw(path string) error {
	dirs, err := groups(path)

	for _, dir := range dirs {
		// Only the groups of one hierarchy have this file, and a container may remove its group concurrently.
		os.WriteFile(filepath.Join(dir, "freezer.state"), []byte("THAWED"), 0)
	}

	return err
}

// CgroupProcesses returns the machine PIDs of the processes in the group path and its descendants.
func CgroupProcesses(path string) ([]int, error) {
	dirs, err := groups(path)
	if err != nil {
		return nil, err
	}
	var pids []int
	for _, dir := range dirs {
		b, err := os.ReadFile(filepath.Join(dir, "cgroup.procs"))
		if err != nil {
			continue // removed concurrently
		}
		for field := range strings.FieldsSeq(string(b)) {
			if pid, err := strconv.Atoi(field); err == nil && pid > 0 {
				pids = append(pids, pid)
			}
		}
	}
	slices.Sort(pids)
	return slices.Compact(pids), nil
}

// groups returns the directories of the group path and its descendants in all hierarchies, parents first.
func groups(path string) ([]string, error) {
	list, err := cgroupMounts()
	if err != nil {
		return nil, err
	}
	var dirs []string
	for _, c := range list {
		filepath.WalkDir(filepath.Join(c.dir, path), func(dir string, e fs.DirEntry, err error) error {
			if err == nil && e.IsDir() {
				dirs = append(dirs, dir)
			}
			return nil
		})
	}
	return dirs, nil
}
