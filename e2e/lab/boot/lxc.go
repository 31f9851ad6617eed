package boot

import (
	"bufio"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

// FirstID is the user and group ID on the machine of root in an LXC host. The host has IDCount IDs, as on Proxmox.
const (
	FirstID = 100000
	IDCount = 65536
)

const (
	stageMonitor = "boot-monitor"
	stageLXC     = "boot-lxc"
)

// lxcConfig describes an unprivileged container with nesting. As on Proxmox, most of /sys is read-only. The lab adds the
// container's interface. The container has no AppArmor profile, because loading one would change the machine.
const lxcConfig = `lxc.include = /usr/share/lxc/config/common.conf
lxc.include = /usr/share/lxc/config/userns.conf
lxc.include = /usr/share/lxc/config/nesting.conf
lxc.apparmor.profile = unconfined
lxc.idmap = u 0 %[1]d %[2]d
lxc.idmap = g 0 %[1]d %[2]d
lxc.uts.name = %[3]s
lxc.rootfs.path = dir:%[4]s
lxc.mount.auto =
lxc.mount.auto = proc:mixed sys:mixed cgroup:rw:force
lxc.cgroup.relative = 1
lxc.net.0.type = empty
lxc.console.path = none
lxc.tty.max = 0
lxc.init.cmd = %[5]s
lxc.hook.version = 1
lxc.hook.start-host = echo $LXC_PID >` + initPIDFile + `
`

// These paths are in the private /run of lxc-start.
const (
	lxcPath     = "/run/containers"
	lxcRoot     = "/run/root" // Root of the container cannot reach the lab's directory.
	initPIDFile = "/run/init.pid"
)

// StartLXC is like [Start], but boots the host as an unprivileged LXC container. The returned process is lxc-start, which
// has its own mount and network namespaces, and exits with the container. pid belongs to the container's init process.
func StartLXC(tool, cgroup string, console *os.File, c Config) (p *Process, pid int, err error) {
	config, err := json.Marshal(c)
	if err != nil {
		return nil, 0, err
	}

	cmd := exec.Command(tool, stageMonitor, cgroup, string(config))
	cmd.Env = Environ()
	cmd.Stderr = console
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Cloneflags: syscall.CLONE_NEWNS | syscall.CLONE_NEWNET}

	in, err := cmd.StdinPipe()
	if err != nil {
		return nil, 0, fmt.Errorf("boot %s: %w", c.Name, err)
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		return nil, 0, fmt.Errorf("boot %s: %w", c.Name, err)
	}
	if err := cmd.Start(); err != nil {
		return nil, 0, fmt.Errorf("boot %s: %w", c.Name, err)
	}

	p = &Process{Cmd: cmd, owner: in}

	// lxc-start keeps the pipe open, so the answer ends with its first line. An error leaves the answer incomplete.
	answer, _ := bufio.NewReader(out).ReadString('\n')
	if answer != ready {
		p.stop()
		log, _ := os.ReadFile(console.Name())

		return nil, 0, fmt.Errorf("boot %s with LXC: %s\n%s", c.Name, strings.TrimSpace(answer), log)
	}

	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/root%s", cmd.Process.Pid, initPIDFile))
	if err == nil {
		pid, err = strconv.Atoi(strings.TrimSpace(string(text)))
	}
	if err != nil {
		p.stop()
		return nil, 0, fmt.Errorf("find the init process of %s: %w", c.Name, err)
	}

	return p, pid, nil
}

// AttachLXC returns the start of a command line that runs a program in an LXC host, with the container's seccomp profile.
// The command must run in the mount and network namespaces of lxc-start.
func AttachLXC(name string) []string {
	return []string{"lxc-attach", "--lxcpath", lxcPath, "--name", name, "--"}
}

// runMonitor mounts the host's disk, and replaces this process with lxc-start.
func runMonitor(cgroup, config string) error {
	var c Config
	if err := json.Unmarshal([]byte(config), &c); err != nil {
		return fmt.Errorf("read host's configuration: %w", err)
	}

	program, err := lookPath("lxc-start")
	if err != nil {
		return fmt.Errorf("%w; install LXC with scripts/install e2e", err)
	}

	if err := joinCgroups(cgroup); err != nil {
		return err
	}
	if err := mountShiftedDisk(c); err != nil {
		return err
	}

	dir := filepath.Join(lxcPath, c.Name)
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}

	command := fmt.Sprint(Tool, " ", stageLXC, " ", c.Detached)
	text := fmt.Sprintf(lxcConfig, FirstID, IDCount, c.Name, lxcRoot, command)

	if err := os.WriteFile(filepath.Join(dir, "config"), []byte(text), 0o644); err != nil {
		return err
	}

	return syscall.Exec(program, []string{program, "--foreground", "--lxcpath", lxcPath, "--name", c.Name}, os.Environ())
}

// mountShiftedDisk mounts a private /run, and the host's disk on lxcRoot. The files of the lower layer appear with the IDs of
// the container, which requires Linux 5.19.
func mountShiftedDisk(c Config) error {
	const lower = "/run/lower"

	if err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""); err != nil {
		return fmt.Errorf("detach mounts from the machine: %w", err)
	}

	m := mounter{}
	m.mount("tmpfs", "/run", "tmpfs", 0, "mode=755")
	m.mkdir(lower)

	if m.err != nil {
		return m.err
	}

	if err := bindShifted(c.Lower, lower); err != nil {
		return fmt.Errorf("mount %s with the IDs of the container: %w", c.Lower, err)
	}

	m.mount("overlay", lxcRoot, "overlay", 0, fmt.Sprintf("lowerdir=%s,upperdir=%s,workdir=%s", lower, c.Disk, c.Work))
	for target, source := range c.Binds {
		m.mount(source, lxcRoot+target, "", unix.MS_BIND, "")
	}

	return m.err
}

// bindShifted creates an ID-mapped bind mount. The kernel takes the map from a user namespace, which needs a process.
func bindShifted(source, target string) error {
	ids := []syscall.SysProcIDMap{{HostID: FirstID, Size: IDCount}}

	holder := exec.Command("sleep", "infinity")
	holder.SysProcAttr = &syscall.SysProcAttr{Cloneflags: unix.CLONE_NEWUSER, UidMappings: ids, GidMappings: ids}

	if err := holder.Start(); err != nil {
		return err
	}

	users, err := os.Open(fmt.Sprintf("/proc/%d/ns/user", holder.Process.Pid))
	holder.Process.Kill()
	holder.Wait()

	if err != nil {
		return err
	}
	defer users.Close()

	tree, err := unix.OpenTree(unix.AT_FDCWD, source, unix.OPEN_TREE_CLONE|unix.OPEN_TREE_CLOEXEC)
	if err != nil {
		return err
	}
	defer unix.Close(tree)

	shift := unix.MountAttr{Attr_set: unix.MOUNT_ATTR_IDMAP, Userns_fd: uint64(users.Fd())}
	if err := unix.MountSetattr(tree, "", unix.AT_EMPTY_PATH, &shift); err != nil {
		return err
	}

	return unix.MoveMount(tree, "", unix.AT_FDCWD, target, unix.MOVE_MOUNT_F_EMPTY_PATH)
}

// bootLXC is the init process of the container. It adds what a distribution's init process would add to LXC's mounts.
func bootLXC(detached bool) error {
	cgroups, err := cgroupMounts()
	if err != nil {
		return err
	}

	m := mounter{}
	for _, c := range cgroups {
		m.leaveRootGroup(c)
	}

	m.mount("tmpfs", "/run", "tmpfs", unix.MS_NOSUID|unix.MS_NODEV, "mode=755")
	m.mount("tmpfs", "/tmp", "tmpfs", unix.MS_NOSUID|unix.MS_NODEV, "mode=1777")
	m.mkdir("/lib/modules")
	m.mkdir("/run/lock")
	m.mount("", "/", "", unix.MS_REC|unix.MS_SHARED, "")

	if m.err != nil {
		return m.err
	}

	return runInit(Config{Detached: detached})
}
