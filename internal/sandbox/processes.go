package sandbox

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
)

// Processes examines the processes in a sandbox. Docker Engine 28 and later create the first process of a container before they
// connect its networks. No method needs CAP_SYS_PTRACE.
type Processes struct {
	Host string // the directory that contains the host's proc
	Dir  string // see Open
}

var containerID = regexp.MustCompile(`[0-9a-f]{64}`)

// ContainersIn returns the container IDs in the names of the cgroups of the processes in a sandbox.
func (p Processes) ContainersIn(path string) (ids []string, err error) {
	found, err := p.in(path)

	for _, process := range found {
		cgroups, _ := os.ReadFile(filepath.Join(process, "cgroup"))
		ids = append(ids, containerID.FindAllString(string(cgroups), -1)...)
	}

	slices.Sort(ids)

	return slices.Compact(ids), err
}

// HasGVisor reports whether gVisor runs its own network stack in a sandbox. That stack exchanges frames directly with the
// interfaces, so the routes and firewall rules of the sandbox do not apply to it.
func (p Processes) HasGVisor(path string) (bool, error) {
	found, err := p.in(path)

	return slices.ContainsFunc(found, func(process string) bool {
		cmdline, _ := os.ReadFile(filepath.Join(process, "cmdline"))
		args := strings.Split(string(cmdline), "\x00")

		return args[0] == "runsc-sandbox" && !slices.Contains(args, "--network=host")
	}), err
}

// in returns the directories in proc of the processes in a sandbox. The files in net have other inode numbers in each network
// namespace, and unlike the link ns/net, everyone may examine them.
func (p Processes) in(path string) ([]string, error) {
	ns, err := Open(path, p.Dir)
	if err != nil {
		return nil, err
	}
	defer ns.Close()

	var own unix.Stat_t
	if err := Enter(int(ns.Fd()), func() error { return unix.Stat("/proc/thread-self/net/dev", &own) }); err != nil {
		return nil, err
	}

	processes, _ := filepath.Glob(filepath.Join(p.Host, "proc/[0-9]*"))

	return slices.DeleteFunc(processes, func(process string) bool {
		var other unix.Stat_t
		return unix.Stat(filepath.Join(process, "net/dev"), &other) != nil || other.Ino != own.Ino
	}), nil
}
