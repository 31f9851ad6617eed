package boot

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"
)

const (
	containerFlag       = "-container"
	containerNamespaces = unix.CLONE_NEWNS | unix.CLONE_NEWNET | unix.CLONE_NEWPID | unix.CLONE_NEWUTS | unix.CLONE_NEWIPC
	containerUmask      = 0o022 // the default of runc
)

// InContainer returns the arguments of enter that run a command in a container, with the given environment. pid is the PID
// of the container's init process on the host. The container must be in the host's user namespace.
func InContainer(pid int, env, command []string) []string {
	return slices.Concat([]string{containerFlag, strconv.Itoa(pid)}, env, []string{"--"}, command)
}

// runInContainer takes the arguments that follow containerFlag, runs the command, and exits with its status. It does the
// work of nsenter, which cannot limit the command to the capabilities of the container.
func runInContainer(args []string) error {
	separator := slices.Index(args, "--")
	if separator < 1 || separator == len(args)-1 {
		return errors.New("enter container: want a PID, optional variables, -- and a command")
	}

	env := args[1:separator]
	command := args[separator+1:]

	pid, err := strconv.Atoi(args[0])
	if err != nil {
		return fmt.Errorf("enter container: %w", err)
	}

	// Namespaces and capabilities belong to a thread, and the command inherits them from the thread that starts it.
	runtime.LockOSThread()

	if err := joinContainer(pid); err != nil {
		return fmt.Errorf("enter container with PID %d: %w", pid, err)
	}

	status, err := runChild(command, env)
	if err != nil {
		return err
	}

	if status.Signaled() {
		os.Exit(128 + int(status.Signal()))
	}

	os.Exit(status.ExitStatus())

	return nil
}

// joinContainer gives the current thread the namespaces, the root directory and the capability bounding set of a process.
func joinContainer(pid int) error {
	pidfd, err := unix.PidfdOpen(pid, 0)
	if err != nil {
		return fmt.Errorf("open process: %w", err)
	}
	defer unix.Close(pidfd)

	capabilities, err := boundingSet(pid)
	if err != nil {
		return fmt.Errorf("read capabilities: %w", err)
	}

	// Without pivot_root, the container's root directory can differ from the root of its mount namespace.
	root, err := os.Open(fmt.Sprintf("/proc/%d/root", pid))
	if err != nil {
		return err
	}
	defer root.Close()

	// A thread cannot change its mount namespace while it shares its root directory with other threads.
	if err := unix.Unshare(unix.CLONE_FS); err != nil {
		return fmt.Errorf("unshare root directory: %w", err)
	}

	if err := unix.Setns(pidfd, containerNamespaces); err != nil {
		return fmt.Errorf("join namespaces: %w", err)
	}

	if err := root.Chdir(); err != nil {
		return err
	}

	if err := unix.Chroot("."); err != nil {
		return fmt.Errorf("change root directory: %w", err)
	}

	unix.Umask(containerUmask)

	return limitCapabilities(capabilities)
}

// boundingSet returns the capability bounding set of a process as a bit mask.
func boundingSet(pid int) (uint64, error) {
	process, err := procfs.NewProc(pid)
	if err != nil {
		return 0, err
	}

	status, err := process.NewStatus()

	return status.CapBnd, err
}

// limitCapabilities removes all capabilities that are not in keep from the bounding set of the current thread. A program
// that root executes gets the capabilities of that set.
func limitCapabilities(keep uint64) error {
	for capability := range 64 {
		if keep&(1<<capability) != 0 {
			continue
		}

		err := unix.Prctl(unix.PR_CAPBSET_DROP, uintptr(capability), 0, 0, 0)
		if errors.Is(err, unix.EINVAL) { // The kernel has no further capabilities.
			return nil
		}
		if err != nil {
			return fmt.Errorf("drop capability %d: %w", capability, err)
		}
	}

	return nil
}

// runChild runs a command and waits for it. Only a child process becomes a member of the PID namespace that the thread has
// joined, so that the kernel kills it when the container stops.
func runChild(command, env []string) (syscall.WaitStatus, error) {
	for _, variable := range env {
		if path, isPath := strings.CutPrefix(variable, "PATH="); isPath {
			os.Setenv("PATH", path) // for lookPath
		}
	}

	program, err := lookPath(command[0])
	if err != nil {
		return 0, err
	}

	files := []*os.File{os.Stdin, os.Stdout, os.Stderr}

	child, err := os.StartProcess(program, command, &os.ProcAttr{Env: env, Files: files})
	if err != nil {
		return 0, fmt.Errorf("run %s: %w", program, err)
	}

	state, err := child.Wait()
	if err != nil {
		return 0, fmt.Errorf("wait for %s: %w", program, err)
	}

	return state.Sys().(syscall.WaitStatus), nil
}
