package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/e2e/release"
)

// An end is one end of a path: a network namespace and an address in it.
type end struct {
	netns   string // path of the namespace file
	addr    netip.Addr
	service netip.Addr // if valid, costs connects to this service address instead of addr
}

// packets is the number of packets per direction in one batch.
const packets = 500

// costs returns the CPU time in microseconds that the kernel spends on one round trip of small UDP packets over each
// path. The sending thread carries each packet through both hosts without wakeups or waiting, so other load on the
// machine has little effect. The batches of all paths are interleaved, and the result is the 10th percentile for each
// path.
func costs(paths [][2]end, batches int) ([]float64, error) {
	var out []float64
	done := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked, so that the thread, now in another namespace, exits with the goroutine
		done <- func() error {
			var cpu unix.CPUSet
			cpu.Set(runtime.NumCPU() - 1)
			if err := unix.SchedSetaffinity(0, &cpu); err != nil {
				return fmt.Errorf("pin thread to a CPU: %w", err)
			}
			var pairs [][2]int
			for _, p := range paths {
				pair, err := connected(p)
				defer func() { _, _ = unix.Close(pair[0]), unix.Close(pair[1]) }()
				if err != nil {
					return err
				}
				pairs = append(pairs, pair)
			}
			spent := make([][]float64, len(pairs))
			for range batches {
				for i, pair := range pairs {
					t, err := batch(pair)
					if err != nil {
						return fmt.Errorf("from %s to %s: %w", paths[i][0].addr, paths[i][1].addr, err)
					}
					spent[i] = append(spent[i], t)
				}
			}
			for _, s := range spent {
				slices.Sort(s)
				out = append(out, s[len(s)/10])
			}
			return nil
		}()
	}()
	if err := <-done; err != nil {
		return nil, fmt.Errorf("measure CPU time: %w", err)
	}
	return out, nil
}

// costPort is the UDP port of both ends of a path.
const costPort = 7777

// connected opens a UDP socket at each end and connects the two.
func connected(ends [2]end) (pair [2]int, err error) {
	pair = [2]int{-1, -1}
	at := func(a netip.Addr) *unix.SockaddrInet4 { return &unix.SockaddrInet4{Port: costPort, Addr: a.As4()} }
	for i, e := range ends {
		if err := enter(e); err != nil {
			return pair, err
		}
		if pair[i], err = unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0); err != nil {
			return pair, err
		}
		peer := cmp.Or(ends[1-i].service, ends[1-i].addr)
		if err := errors.Join(unix.Bind(pair[i], at(e.addr)), unix.Connect(pair[i], at(peer))); err != nil {
			return pair, fmt.Errorf("connect %s: %w", e.addr, err)
		}
	}
	return pair, nil
}

// batch runs one batch and returns the CPU time per round trip in microseconds.
func batch(pair [2]int) (float64, error) {
	buffer := make([]byte, 8)
	start, err := cpuTime()
	if err != nil {
		return 0, err
	}
	for n := range 2 * packets {
		from, to := pair[n%2], pair[1-n%2]
		if _, err := unix.Write(from, buffer[:1]); err != nil {
			return 0, err
		}
		for sent := time.Now(); ; {
			_, err := unix.Read(to, buffer)
			if err == nil {
				break
			}
			if err != unix.EAGAIN && err != unix.EINTR {
				return 0, err
			}
			if time.Since(sent) > time.Second {
				return 0, errors.New("a packet was lost")
			}
		}
	}
	stop, err := cpuTime()
	return float64((stop - start).Nanoseconds()) / 1000 / packets, err
}

// cpuTime returns the CPU time of the calling thread.
func cpuTime() (time.Duration, error) {
	var t unix.Timespec
	err := unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &t)
	return time.Duration(t.Nano()), err
}

// busyTime returns the CPU time of the whole machine, with a resolution of 10 ms.
func busyTime() (time.Duration, error) {
	b, err := os.ReadFile("/proc/stat")
	if err != nil {
		return 0, err
	}
	first, _, _ := strings.Cut(string(b), "\n")
	var user, nice, system, idle, wait, irq, softirq int64
	if _, err := fmt.Sscanf(first, "cpu %d %d %d %d %d %d %d", &user, &nice, &system, &idle, &wait, &irq, &softirq); err != nil {
		return 0, fmt.Errorf("read CPU time from %q: %w", first, err)
	}
	return time.Duration(user+nice+system+irq+softirq) * 10 * time.Millisecond, nil
}

// warmup is the time that a TCP flow gets to reach full speed before bulk starts measuring.
const warmup = 200 * time.Millisecond

// A flow is a TCP connection with one thread at each end. Each thread has its own CPU, as it would on two machines.
type flow struct {
	congestion string // the sender's congestion control algorithm

	phase atomic.Int32 // 0: warming up, 1: measuring, 2: done
	spent [2]time.Duration
	busy  time.Duration // CPU time of the whole machine
}

// bulk sends one TCP flow over a path for the given duration, and returns the bytes transferred and the CPU time used.
// The CPU time covers the two threads, or the whole machine if others is set because other threads do part of the work.
func bulk(ends [2]end, congestion string, length time.Duration, others bool) (bytes int64, spent time.Duration, err error) {
	f := flow{congestion: congestion}
	listens, done := make(chan error, 1), make(chan error, 2)
	go func() {
		done <- onThread(ends[1], runtime.NumCPU()-1, func() error { return f.receive(ends[1], listens, length, &bytes) })
	}()
	if err := <-listens; err != nil {
		return 0, 0, err
	}
	go func() { done <- onThread(ends[0], 0, func() error { return f.send(ends[1]) }) }()
	err = errors.Join(<-done, <-done)
	if others {
		return bytes, f.busy, err
	}
	return bytes, f.spent[0] + f.spent[1], err
}

// onThread runs fn on the given CPU in the network namespace of an end.
func onThread(e end, processor int, fn func() error) error {
	runtime.LockOSThread() // never unlocked, so that the thread, now in another namespace, exits with the goroutine
	var cpu unix.CPUSet
	cpu.Set(processor)
	if err := unix.SchedSetaffinity(0, &cpu); err != nil {
		return fmt.Errorf("pin thread to a CPU: %w", err)
	}
	if err := enter(e); err != nil {
		return err
	}
	return fn()
}

func enter(e end) error {
	f, err := os.Open(e.netns)
	if err != nil {
		return err
	}
	defer f.Close()
	if err := unix.Setns(int(f.Fd()), unix.CLONE_NEWNET); err != nil {
		return fmt.Errorf("enter %s: %w", e.netns, err)
	}
	return nil
}

// flowPort is the port on which bulk listens.
const flowPort = 7778

var flowTimeout = unix.NsecToTimeval(int64(5 * time.Second))

// retryInterrupted repeats a system call that a signal has interrupted. The kernel does not restart calls on a socket
// with a timeout.
func retryInterrupted(call func() error) error {
	for {
		if err := call(); err != unix.EINTR {
			return err
		}
	}
}

func (f *flow) receive(at end, listens chan<- error, length time.Duration, bytes *int64) error {
	l, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err == nil {
		defer unix.Close(l)
		err = errors.Join(unix.SetsockoptInt(l, unix.SOL_SOCKET, unix.SO_REUSEADDR, 1), unix.SetsockoptTimeval(l, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &flowTimeout),
			unix.Bind(l, &unix.SockaddrInet4{Port: flowPort, Addr: at.addr.As4()}), unix.Listen(l, 1))
	}
	listens <- err
	if err != nil {
		return nil // already reported through listens
	}
	var c int
	err = retryInterrupted(func() (err error) {
		c, _, err = unix.Accept4(l, unix.SOCK_CLOEXEC)
		return err
	})
	if err != nil {
		return fmt.Errorf("wait for a connection to %s: %w", at.addr, err)
	}
	defer unix.Close(c)
	defer f.phase.Store(2)
	if err := unix.SetsockoptTimeval(c, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &flowTimeout); err != nil {
		return err
	}
	b := make([]byte, 256<<10)
	count := func(length time.Duration) (sum int64, err error) {
		for begun := time.Now(); time.Since(begun) < length; {
			n, err := unix.Read(c, b)
			switch {
			case err == unix.EINTR:
			case err != nil:
				return 0, fmt.Errorf("receive at %s: %w", at.addr, err)
			case n == 0:
				return 0, fmt.Errorf("receive at %s: the flow ended", at.addr)
			}
			sum += int64(max(n, 0))
		}
		return sum, nil
	}
	if _, err := count(warmup); err != nil {
		return err
	}
	f.phase.Store(1)
	before, err := cpuTime()
	busy, unknown := busyTime()
	if err == nil {
		*bytes, err = count(length)
	}
	after, failed := cpuTime()
	f.spent[1] = after - before
	later, gone := busyTime()
	f.busy = later - busy
	return errors.Join(err, unknown, failed, gone)
}

func (f *flow) send(to end) error {
	c, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(c)
	if err := unix.SetsockoptString(c, unix.IPPROTO_TCP, unix.TCP_CONGESTION, f.congestion); err != nil {
		return fmt.Errorf("use the congestion control algorithm %q (see sysctl net.ipv4.tcp_available_congestion_control): %w", f.congestion, err)
	}
	connect := func() error { return unix.Connect(c, &unix.SockaddrInet4{Port: flowPort, Addr: to.addr.As4()}) }
	if err := errors.Join(unix.SetsockoptTimeval(c, unix.SOL_SOCKET, unix.SO_SNDTIMEO, &flowTimeout), retryInterrupted(connect)); err != nil {
		return fmt.Errorf("connect to %s: %w", to.addr, err)
	}
	b := make([]byte, 1<<20) // much larger than a GSO packet, because the remainder of each write goes out as a small packet
	var before time.Duration
	for phase := int32(0); phase < 2; {
		if now := f.phase.Load(); now != phase {
			at, err := cpuTime()
			if err != nil {
				return err
			}
			phase, before, f.spent[0] = now, at, at-before
			continue
		}
		if _, err := unix.Write(c, b); err != nil && err != unix.EINTR && f.phase.Load() < 2 {
			return fmt.Errorf("send to %s: %w", to.addr, err)
		}
	}
	return nil
}

// idleRelease is the default baseline for the CPU time of idle hosts: release 0.2.0.
const idleRelease = "4f32766"

// startupTime is how long a host stays busy after it starts.
const startupTime = 30 * time.Second

// idle measures the CPU time of idle plugins. It compares a cluster with one network against a cluster of the same size
// that runs an earlier commit.
func idle(ctx context.Context, o options) (err error) {
	progress("building the plugin of " + o.idleAgainst)
	old, err := release.Build(ctx, o.idleAgainst)
	if err != nil {
		return err
	}
	size := o.idleHosts
	l, down, err := up(ctx, 2*size)
	if err != nil {
		return err
	}
	defer down(&err)
	clusters := [2][]*lab.Host{l.Hosts()[:size], l.Hosts()[size:]}
	for i, plugin := range []string{o.plugin, old} {
		ref, err := l.PushPluginAs(ctx, plugin, fmt.Sprintf("plugin%d", i))
		if err != nil {
			return err
		}
		if err := install(ctx, clusters[i], ref); err != nil {
			return err
		}
		for _, h := range clusters[i] {
			if _, err := h.Docker(ctx, "network", "create", "-d", driver, "--ipam-driver", driver, "--subnet", "10.61.0.0/24", "app"); err != nil {
				return err
			}
			if _, err := h.Docker(ctx, "run", "-d", "--network", "app", lab.Image, "sleep", "100000"); err != nil {
				return err
			}
		}
		for _, h := range clusters[i] {
			c, err := newPluginClient(ctx, h)
			if err != nil {
				return err
			}
			err = c.awaitVoters(ctx, min(size, 5)) // a cluster has at most five voters
			c.dir.Close()
			if err != nil {
				return err
			}
		}
	}
	progress(fmt.Sprintf("measuring idle hosts for %s", startupTime+o.idle))
	if err := sleep(ctx, startupTime); err != nil {
		return err
	}
	before, err := clusterCPUTime(ctx, clusters)
	if err != nil {
		return err
	}
	if err := sleep(ctx, o.idle); err != nil {
		return err
	}
	after, err := clusterCPUTime(ctx, clusters)
	if err != nil {
		return err
	}
	now, then := after[0]-before[0], after[1]-before[1]
	share := func(t time.Duration) float64 { return 100 * t.Seconds() / o.idle.Seconds() / float64(size) }
	fmt.Printf("\nCPU time of %d idle hosts with one network, current / %s: %.2f (a host uses %.2f %% of a CPU now, and used %.2f %% before).\n",
		size, o.idleAgainst, now.Seconds()/then.Seconds(), share(now), share(then))
	return nil
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(d):
		return nil
	}
}

// clusterCPUTime returns the total CPU time of the plugins in each cluster.
func clusterCPUTime(ctx context.Context, clusters [2][]*lab.Host) (out [2]time.Duration, err error) {
	for i, hosts := range clusters {
		for _, h := range hosts {
			t, err := pluginTime(ctx, h)
			if err != nil {
				return out, err
			}
			out[i] += t
		}
	}
	return out, nil
}

// pluginTime returns the CPU time that the plugin of a host has used.
func pluginTime(ctx context.Context, h *lab.Host) (time.Duration, error) {
	out, err := h.Exec(ctx, "sh", "-c", "cat /proc/$(pidof isthmus)/stat")
	if err != nil {
		return 0, err
	}
	var user, system int64
	_, fields, _ := strings.Cut(out, ") ") // skip the command name
	if f := strings.Fields(fields); len(f) > 12 {
		_, err = fmt.Sscan(f[11]+" "+f[12], &user, &system)
	} else {
		err = fmt.Errorf("%d fields", len(f))
	}
	if err != nil {
		return 0, fmt.Errorf("read the CPU time of the plugin on %s: %w", h.Name, err)
	}
	return time.Duration(user+system) * 10 * time.Millisecond, nil // USER_HZ
}
