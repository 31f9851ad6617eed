package doctor

import (
	"context"
	"net"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// Process is the ID of a running plugin. It is 0 if the process is unknown or in another PID namespace.
type Process int

// Listener returns the process that listens on a socket.
func Listener(socket string) Process {
	conn, err := net.Dial("unix", socket)
	if err != nil {
		return 0
	}
	defer conn.Close()
	raw, err := conn.(*net.UnixConn).SyscallConn()
	if err != nil {
		return 0
	}
	var pid Process
	_ = raw.Control(func(fd uintptr) {
		if peer, err := unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED); err == nil {
			pid = Process(peer.Pid)
		}
	})
	return pid
}

// Path returns the path of one of the process's files in /proc.
func (p Process) Path(name string) string { return filepath.Join("/proc", strconv.Itoa(int(p)), name) }

func (p Process) read(name string) string {
	b, _ := os.ReadFile(p.Path(name))
	return string(b)
}

// Argument returns the value of a flag on the process's command line.
func (p Process) Argument(flag, otherwise string) string {
	args := strings.Split(strings.TrimRight(p.read("cmdline"), "\x00"), "\x00")
	for i, arg := range args {
		if value, ok := strings.CutPrefix(arg, flag+"="); ok {
			return value
		}
		if arg == flag && i+1 < len(args) {
			return args[i+1]
		}
	}
	return otherwise
}

// Getenv returns a variable of the process's environment.
func (p Process) Getenv(name string) string {
	for assignment := range strings.SplitSeq(p.read("environ"), "\x00") {
		if value, ok := strings.CutPrefix(assignment, name+"="); ok {
			return value
		}
	}
	return ""
}

// Unit returns the systemd service whose main process this is, or "". The control group alone is not enough: a process that
// was started from a shell may be in the group of the SSH server.
func (p Process) Unit(ctx context.Context) string {
	for line := range strings.Lines(p.read("cgroup")) {
		if unit := path.Base(strings.TrimSpace(line)); strings.HasSuffix(unit, ".service") {
			out, _ := exec.CommandContext(ctx, "systemctl", "show", "--property=MainPID", "--value", "--", unit).Output()
			if strings.TrimSpace(string(out)) == strconv.Itoa(int(p)) {
				return unit
			}
		}
	}
	return ""
}
