package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// metricsAddress is where the plugins of the density benchmark serve their metrics, inside their hosts.
const metricsAddress = "127.0.0.1:7951"

// usage is the sum of several measurements of one host.
type usage struct {
	samples    int
	elapsed    time.Duration
	plugin     time.Duration // CPU time
	docker     time.Duration // CPU time of dockerd, containerd and their children
	reconciles int64
}

// A meter is a host to measure, and the sum to which the result is added.
type meter struct {
	host *densityHost
	sum  *usage
}

// measureUsage measures the hosts while do runs. It reads the metrics outside the period in which it measures CPU time.
func measureUsage(ctx context.Context, meters []meter, do func() error) error {
	reconcilesBefore, err := readReconciles(ctx, meters)
	if err != nil {
		return err
	}

	before, err := readCPUTimes(meters)
	if err != nil {
		return err
	}

	begin := time.Now()
	if err := do(); err != nil {
		return err
	}
	elapsed := time.Since(begin)

	after, err := readCPUTimes(meters)
	if err != nil {
		return err
	}

	reconcilesAfter, err := readReconciles(ctx, meters)
	if err != nil {
		return err
	}

	for i, m := range meters {
		m.sum.samples++
		m.sum.elapsed += elapsed
		m.sum.plugin += after[i].plugin - before[i].plugin
		m.sum.docker += after[i].docker - before[i].docker
		m.sum.reconciles += reconcilesAfter[i] - reconcilesBefore[i]
	}

	return nil
}

// readReconciles returns the number of reconciles that each host's plugin has run.
func readReconciles(ctx context.Context, meters []meter) ([]int64, error) {
	counts := make([]int64, len(meters))
	for i, m := range meters {
		if m.host.pluginPID == 0 {
			continue
		}

		metrics, err := m.host.Exec(ctx, "busybox", "wget", "-qO-", "http://"+metricsAddress+"/metrics")
		if err != nil {
			return nil, err
		}

		counts[i], err = numberAfter(metrics, "isthmus_reconcile_plan_duration_seconds_count ")
		if err != nil {
			return nil, fmt.Errorf("read the metrics of %s: %w", m.host.Name, err)
		}
	}

	return counts, nil
}

// readCPUTimes returns the CPU time that Docker and the plugin have used on each host.
func readCPUTimes(meters []meter) (times []usage, err error) {
	times = make([]usage, len(meters))
	for i, m := range meters {
		times[i].docker, err = timeWithChildren(m.host.daemonStats...)
		if err != nil {
			return nil, fmt.Errorf("read the CPU time of Docker on %s: %w", m.host.Name, err)
		}

		if m.host.pluginPID == 0 {
			continue
		}

		times[i].plugin, err = processTime(m.host.pluginPID)
		if err != nil {
			return nil, fmt.Errorf("read the CPU time of the plugin on %s: %w", m.host.Name, err)
		}
	}

	return times, nil
}

// timeWithChildren returns the CPU time of processes and of their exited children, given their files /proc/PID/stat.
// A containerd shim detaches from its parent, so the time of containerd excludes shims, runc, containers and plugins.
func timeWithChildren(files ...string) (sum time.Duration, err error) {
	const tick = 10 * time.Millisecond // USER_HZ

	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			return 0, err
		}

		_, afterName, _ := strings.Cut(string(text), ") ")
		fields := strings.Fields(afterName)
		if len(fields) < 15 {
			return 0, fmt.Errorf("parse %s: too few fields", file)
		}

		for _, field := range fields[11:15] { // utime, stime, cutime and cstime
			ticks, err := strconv.Atoi(field)
			if err != nil {
				return 0, fmt.Errorf("parse %s: %w", file, err)
			}

			sum += time.Duration(ticks) * tick
		}
	}

	return sum, nil
}

// processTime returns the CPU time of a process. The resolution of /proc, 10 ms, is too coarse for the plugin.
func processTime(pid int) (time.Duration, error) {
	const cpuClockSched = 2
	clock := ^int32(pid)<<3 | cpuClockSched // as in clock_getcpuclockid(3)

	var t unix.Timespec
	err := unix.ClockGettime(clock, &t)

	return time.Duration(t.Nano()), err
}

// anonymousMemory returns the resident memory of a process in bytes, without files such as its executable.
func anonymousMemory(pid int) (int64, error) {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return 0, err
	}

	kibibytes, err := numberAfter(string(status), "RssAnon:")

	return kibibytes << 10, err
}

// listenerPID returns the process that listens on a Unix socket, in the caller's PID namespace.
func listenerPID(socket string) (int, error) {
	fd, err := unix.Socket(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return 0, err
	}
	defer unix.Close(fd)

	if err := unix.Connect(fd, &unix.SockaddrUnix{Name: socket}); err != nil {
		return 0, fmt.Errorf("connect to %s: %w", socket, err)
	}

	peer, err := unix.GetsockoptUcred(fd, unix.SOL_SOCKET, unix.SO_PEERCRED)
	if err != nil {
		return 0, fmt.Errorf("identify the listener of %s: %w", socket, err)
	}

	return int(peer.Pid), nil
}

// numberAfter returns the integer that follows prefix in the first line that begins with prefix.
func numberAfter(text, prefix string) (n int64, err error) {
	for line := range strings.Lines(text) {
		if rest, found := strings.CutPrefix(line, prefix); found {
			_, err = fmt.Sscan(rest, &n)
			return n, err
		}
	}

	return 0, fmt.Errorf("no line begins with %q", prefix)
}
