package boot

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/inherited"
)

// init keeps the second stage on the main thread, which only an init function can guarantee. If another thread executed
// systemd, the kernel would first terminate the main thread, and /proc would briefly show the host's init process as a
// zombie without namespaces. The capabilities that runSystemd drops also belong to a single thread.
func init() {
	if len(os.Args) > 1 && os.Args[1] == stageHost {
		runtime.LockOSThread()
	}
}

// Main runs the command in args and exits if the command belongs to this package. Otherwise it returns false.
//
//	enter CMD ARG...        run a command in the host's cgroups
//	enter -log FILE CMD...  start the command in the background and print its PID
//	enter -container PID... run a command in a container; see [InContainer]
func Main(args []string) bool {
	if len(args) == 0 {
		return false
	}
	var err error
	switch args[0] {
	case stageCgroup:
		err = bootCgroup(args[1])
	case stageHost:
		err = bootHost()
	case stageMonitor:
		err = runMonitor(args[1], args[2])
	case stageLXC:
		err = bootLXC(args[1] == "true")
	case stageEnter:
		err = enter(args[1:])
	case stageKeep:
		err = watchOwner()
	default:
		return false
	}
	// Start reads the errors of an init process from standard output. Errors of enter are for users.
	out := os.Stdout
	if args[0] == stageEnter {
		out = os.Stderr
	}
	fmt.Fprintln(out, err)
	os.Exit(127)
	return true
}

func bootCgroup(path string) error {
	runtime.LockOSThread()
	if err := joinCgroups(path); err != nil {
		return err
	}
	if err := unix.Unshare(unix.CLONE_NEWCGROUP); err != nil {
		return fmt.Errorf("unshare cgroup namespace: %w", err)
	}
	err := syscall.Exec("/proc/self/exe", []string{"box", stageHost}, os.Environ())
	return fmt.Errorf("run second stage: %w", err)
}

func bootHost() error {
	var c Config
	in := json.NewDecoder(os.Stdin)
	if err := in.Decode(&c); err != nil {
		return fmt.Errorf("read host's configuration: %w", err)
	}
	if err := mountAll(c); err != nil {
		return err
	}
	if err := unix.Sethostname([]byte(c.Name)); err != nil {
		return fmt.Errorf("set host name: %w", err)
	}

	return runInit(c)
}

// runInit reports that the host is ready, and then performs the duties of its init process.
func runInit(c Config) error {
	// Docker sets the FORWARD policy to DROP only if it enables forwarding itself, and a new namespace may inherit
	// enabled forwarding.
	if err := inherited.Reset(); err != nil {
		return err
	}
	if c.Systemd {
		return runSystemd(c)
	}
	if !c.Detached {
		go func() {
			io.Copy(io.Discard, os.Stdin)
			os.Exit(0)
		}()
	}
	signal.Ignore(unix.SIGTERM, unix.SIGINT, unix.SIGHUP, unix.SIGPIPE)
	children := make(chan os.Signal, 1)
	signal.Notify(children, unix.SIGCHLD)
	if _, err := os.Stdout.WriteString(ready); err != nil {
		return err
	}
	os.Stdout.Close()
	for range children {
		for {
			pid, err := unix.Wait4(-1, nil, unix.WNOHANG, nil)
			if pid <= 0 || err != nil {
				break
			}
		}
	}
	return nil
}

// Config describes a host to its init process. All paths are on the machine.
type Config struct {
	Name     string            `json:"name"`
	Lower    string            `json:"lower"` // read-only lower layer of the disk: "/" or a chroot tree
	Disk     string            `json:"disk"`  // upper layer with the host's changes, which survives reboots
	Work     string            `json:"work"`  // overlayfs work directory, on the same file system as Disk
	Root     string            `json:"root"`  // empty directory on which the overlay is mounted
	Binds    map[string]string `json:"binds"` // directory on the host -> directory on the machine
	Detached bool              `json:"detached"`
	Systemd  bool              `json:"systemd"` // execute the systemd in Lower as the init process
}

// UmaskVariable is the environment variable with the octal umask for a command that enters a host.
const UmaskVariable = "ISTHMUS_LAB_UMASK"

// Tool is the path of this program on a host.
const Tool = "/usr/local/bin/box"

const (
	stageCgroup = "boot-cgroup"
	stageHost   = "boot-host"
	stageEnter  = "enter"
	stageKeep   = "keep"
	ready       = "ready\n"
)

// Process is the init process of a host.
type Process struct {
	*exec.Cmd
	owner io.Closer
}

// Start boots a host. tool is the path of the program that calls [Main], cgroup is the host's path in every cgroup
// hierarchy, and console receives the host's later output. Start returns when the host is ready for commands or has
// failed to boot. The caller must call Process.Wait.
func Start(tool, cgroup string, console *os.File, c Config) (*Process, error) {
	cmd := exec.Command(tool, stageCgroup, cgroup)
	cmd.Env = Environ()
	cmd.Stderr = console
	cmd.SysProcAttr = &syscall.SysProcAttr{
		Setsid: true,
		Cloneflags: syscall.CLONE_NEWPID | syscall.CLONE_NEWNS | syscall.CLONE_NEWNET |
			syscall.CLONE_NEWUTS | syscall.CLONE_NEWIPC,
	}
	in, err := cmd.StdinPipe()
	if err != nil {
		return nil, fmt.Errorf("boot %s: %w", c.Name, err)
	}
	readyR, readyW, err := os.Pipe()
	if err != nil {
		return nil, fmt.Errorf("boot %s: %w", c.Name, err)
	}
	defer readyR.Close()
	cmd.Stdout = readyW
	err = cmd.Start()
	readyW.Close()
	if err != nil {
		return nil, fmt.Errorf("boot %s: %w", c.Name, err)
	}
	p := &Process{Cmd: cmd, owner: in}
	if err := json.NewEncoder(in).Encode(c); err != nil {
		p.stop()
		return nil, fmt.Errorf("boot %s: %w", c.Name, err)
	}
	answer, err := io.ReadAll(readyR)
	if err == nil && string(answer) == ready {
		return p, nil
	}
	p.stop()
	if err == nil {
		err = fmt.Errorf("%s", strings.TrimSpace(string(answer)))
	}
	return nil, fmt.Errorf("boot %s: %w", c.Name, err)
}

func (p *Process) stop() {
	p.Process.Kill()
	p.Wait()
}

// Wait waits for the host to stop and releases its resources.
func (p *Process) Wait() error {
	err := p.Cmd.Wait()
	p.owner.Close()
	return err
}

// Environ returns the environment of every process on a host. Debian's own directories come first in PATH, because the
// machine may have other programs with the same names.
func Environ() []string {
	return []string{"PATH=/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/sbin:/usr/local/bin", "HOME=/root", "LANG=C.UTF-8", "TERM=dumb"}
}

func lookPath(name string) (string, error) {
	program, err := exec.LookPath(name)
	if err != nil {
		return "", fmt.Errorf("run %s: %w", name, err)
	}
	return program, nil
}

// background starts a command that outlives this process and becomes a child of the host's init process. Its output is
// appended to file.
func background(file string, args []string) error {
	program, err := lookPath(args[0])
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		return err
	}
	log, err := os.OpenFile(file, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	cmd := exec.Command(program, args[1:]...)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if err := cmd.Start(); err != nil {
		return fmt.Errorf("start %s: %w", program, err)
	}
	fmt.Println(cmd.Process.Pid)
	os.Exit(0)
	return nil
}

// runSystemd replaces this process with systemd in container mode, in which systemd leaves the machine's clock, modules
// and consoles alone.
func runSystemd(c Config) error {
	if !c.Detached {
		keeper := exec.Command("/proc/self/exe", stageKeep)
		keeper.Stdin = os.Stdin
		if err := keeper.Start(); err != nil {
			return fmt.Errorf("watch the owner: %w", err)
		}
	}
	for _, capability := range []uintptr{unix.CAP_SYS_TIME, unix.CAP_AUDIT_CONTROL, unix.CAP_AUDIT_READ} {
		if err := unix.Prctl(unix.PR_CAPBSET_DROP, capability, 0, 0, 0); err != nil {
			return fmt.Errorf("drop capability %d: %w", capability, err)
		}
	}
	null, err := os.OpenFile("/dev/null", os.O_RDWR, 0)
	if err != nil {
		return err
	}
	if _, err := os.Stdout.WriteString(ready); err != nil {
		return err
	}
	for _, fd := range []int{0, 1} {
		if err := unix.Dup3(int(null.Fd()), fd, 0); err != nil {
			return err
		}
	}
	return syscall.Exec("/sbin/init", []string{"/sbin/init"}, append(Environ(), "container=lab"))
}

// watchOwner stops the host when its owner exits. In a PID namespace, the power-off system call stops only that
// namespace.
func watchOwner() error {
	io.Copy(io.Discard, os.Stdin)
	return unix.Reboot(unix.LINUX_REBOOT_CMD_POWER_OFF)
}

// systemd sets up what systemd expects in a container: a private /dev, read-only sysctls except for the network, and
// cgroup2 without version 1 hierarchies. The read-only /sys keeps udev from starting and from configuring the machine's devices.
func (m *mounter) systemd() {
	m.mount("", "/sys", "", unix.MS_BIND|unix.MS_REMOUNT|unix.MS_RDONLY, "")
	m.mount("/proc/sys", "/proc/sys", "", unix.MS_BIND, "")
	m.mount("", "/proc/sys", "", unix.MS_BIND|unix.MS_REMOUNT|unix.MS_RDONLY, "")
	m.mount("/proc/sys/net", "/proc/sys/net", "", unix.MS_BIND, "")
	m.mount("", "/proc/sys/net", "", unix.MS_BIND|unix.MS_REMOUNT, "")

	m.mount("tmpfs", "/dev", "tmpfs", unix.MS_NOSUID, "mode=755")
	for name, minor := range map[string]uint32{"null": 3, "zero": 5, "full": 7, "random": 8, "urandom": 9} {
		if m.err == nil {
			m.err = errors.Join(unix.Mknod("/dev/"+name, unix.S_IFCHR, int(unix.Mkdev(1, minor))), os.Chmod("/dev/"+name, 0o666))
		}
	}
	m.mount("devpts", "/dev/pts", "devpts", 0, "newinstance,ptmxmode=0666,mode=620,gid=5")
	for name, target := range map[string]string{"ptmx": "pts/ptmx", "fd": "/proc/self/fd", "stdin": "/proc/self/fd/0", "stdout": "/proc/self/fd/1", "stderr": "/proc/self/fd/2"} {
		if m.err == nil {
			m.err = os.Symlink(target, "/dev/"+name)
		}
	}

	m.mount("cgroup2", cgroupRoot, "cgroup2", 0, "")
	m.mkdir(cgroupRoot + "/" + hostGroup) // for commands that enter from outside
}
