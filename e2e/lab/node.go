package lab

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab/boot"
)

// node is the common part of hosts, stations and the switch: an init process, its namespaces, and a disk.
type node struct {
	name   string
	dir    string // directory on the machine with disk, work, root and console
	cgroup string
	lower  string
	binds  map[string]string

	systemd bool
	umask   string // of commands, in octal; empty for that of this process
	lxc     bool

	mu    sync.RWMutex
	first process
	ended chan struct{} // closed when the init process has been reaped, if this process started it
}

// boot starts tool as the node's init process.
func (n *node) boot(tool string, detached bool) error {
	for _, dir := range []string{"disk", "work", "root"} {
		if err := os.MkdirAll(filepath.Join(n.dir, dir), 0o755); err != nil {
			return err
		}
	}
	console, err := os.OpenFile(filepath.Join(n.dir, "console"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	defer console.Close()
	p, pid, err := n.startInit(tool, console, boot.Config{
		Name: n.name, Lower: n.lower, Binds: n.binds, Detached: detached,
		Disk: filepath.Join(n.dir, "disk"), Work: filepath.Join(n.dir, "work"), Root: filepath.Join(n.dir, "root"),
		Systemd: n.systemd,
	})
	if err != nil {
		return err
	}
	first, err := processOf(pid)
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		p.Wait()
	}()
	n.mu.Lock()
	defer n.mu.Unlock()
	n.first, n.ended = first, ended
	return err
}

func (n *node) pid() process {
	n.mu.RLock()
	defer n.mu.RUnlock()
	return n.first
}

// halt kills all processes of the node, which also destroys its namespaces.
func (n *node) halt(ctx context.Context) error {
	n.mu.RLock()
	first, ended := n.first, n.ended
	n.mu.RUnlock()
	if err := errors.Join(boot.Thaw(n.cgroup), first.kill(ctx)); err != nil {
		return fmt.Errorf("halt %s: %w", n.name, err)
	}
	if ended != nil {
		<-ended
	}
	return removeCgroups(ctx, n.cgroup)
}

// removeCgroups removes the cgroups under path. It retries because the kernel takes a moment to remove killed processes
// from them.
func removeCgroups(ctx context.Context, path string) error {
	var last error
	err := await(ctx, "remove cgroups "+path, func() (bool, error) {
		last = boot.RemoveCgroups(path)
		return last == nil, nil
	})
	if err != nil {
		return errors.Join(err, last)
	}
	return nil
}

// Command returns a command that runs on the host, with the host's files, processes, network and environment. Canceling
// ctx kills the command and its children.
func (n *node) Command(ctx context.Context, args ...string) *exec.Cmd {
	if n.lxc {
		return n.attach(ctx, args)
	}

	return n.enter(ctx, []string{"-m", "-u", "-i", "-n", "-p", "-C", "-r", "-w"}, append([]string{boot.Tool, "enter"}, args...))
}

// tool returns a command that runs in the node's network and PID namespaces but with the machine's files. It works
// regardless of what is on the node's disk, and exits with the node.
func (n *node) tool(ctx context.Context, args ...string) *exec.Cmd {
	return n.enter(ctx, []string{"-n", "-p"}, args)
}

func (n *node) enter(ctx context.Context, namespaces, args []string) *exec.Cmd {
	first := n.pid()
	all := slices.Concat([]string{"-t", strconv.Itoa(first.Pid)}, namespaces, []string{"--"}, args)
	cmd := exec.CommandContext(ctx, "nsenter", all...)
	if !first.alive() { // the PID may have been reused by a process on another host
		cmd.Err = errors.New("the host is powered off")
	}
	cmd.Env = boot.Environ()
	if n.umask != "" {
		cmd.Env = append(cmd.Env, boot.UmaskVariable+"="+n.umask)
	}
	// nsenter forks to enter a PID namespace, so only a signal to the process group reaches the child.
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	cmd.WaitDelay = 5 * time.Second
	return cmd
}

// Exec runs a command on the host and returns its standard output. On failure, the error includes the standard error
// output.
func (n *node) Exec(ctx context.Context, args ...string) (string, error) {
	return n.run(n.Command(ctx, args...), args)
}

func (n *node) run(cmd *exec.Cmd, args []string) (string, error) {
	var stdout, stderr bytes.Buffer
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	err := cmd.Run()
	if err != nil {
		err = fmt.Errorf("%s: %s: %w: %s", n.name, strings.Join(args, " "), err, bytes.TrimSpace(append(stderr.Bytes(), stdout.Bytes()...)))
	}
	return strings.TrimSpace(stdout.String()), err
}

// start runs a command in the background, appends its output to a file on the node's disk, and returns its PID on the
// node.
func (n *node) start(ctx context.Context, log string, args ...string) (int, error) {
	out, err := n.Exec(ctx, append([]string{"-log", log}, args...)...)
	if err != nil {
		return 0, err
	}
	return strconv.Atoi(out)
}

// running reports whether the node has a process with the given PID.
func (n *node) running(pid int) bool {
	_, err := os.Stat(n.Path(fmt.Sprintf("/proc/%d", pid)))
	return err == nil
}

// Path returns the path on the machine of a file on the running host. Use /run instead of /var/run, because absolute
// symbolic links resolve to the machine's own files.
func (n *node) Path(file string) string {
	return fmt.Sprintf("/proc/%d/root%s", n.pid().Pid, file)
}

// disk returns the path on the machine of a file that the node wrote, whether or not the node is running.
func (n *node) disk(file string) string { return filepath.Join(n.dir, "disk", file) }

// DiskPath returns the path on the machine of a file that the host wrote. It also works while the host is powered off.
// While the host is running, the file must not be modified through this path.
func (n *node) DiskPath(file string) string {
	for mountPoint, source := range n.binds {
		if rest, below := strings.CutPrefix(file, mountPoint+"/"); below {
			return filepath.Join(source, rest)
		}
	}

	return n.disk(file)
}

// WriteFile writes a file on the host and creates its parent directories.
func (n *node) WriteFile(file, content string, mode os.FileMode) error {
	path := n.disk(file)
	if n.pid().alive() {
		path = n.Path(file)
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return fmt.Errorf("write %s on %s: %w", file, n.name, err)
	}
	if err := os.WriteFile(path, []byte(content), mode); err != nil {
		return fmt.Errorf("write %s on %s: %w", file, n.name, err)
	}
	return errors.Join(n.handOver(file), os.Chmod(path, mode))
}

// CopyDir copies a directory from the machine to the host, preserving modes and links.
func (n *node) CopyDir(from, to string) error {
	target := n.Path(to)
	if err := os.MkdirAll(target, 0o755); err != nil {
		return fmt.Errorf("copy %s to %s: %w", from, n.name, err)
	}
	if out, err := exec.Command("cp", "-a", from+"/.", target).CombinedOutput(); err != nil {
		return fmt.Errorf("copy %s to %s: %w: %s", from, n.name, err, out)
	}
	return n.handOver(to)
}

const bridge = "br0"

// ip runs the machine's ip(8) in the node's network namespace.
func (n *node) ip(ctx context.Context, args ...string) (string, error) {
	args = append([]string{"ip"}, args...)
	return n.run(n.tool(ctx, args...), args)
}

// batch runs several ip(8) commands in one process.
func (n *node) batch(ctx context.Context, lines ...string) error {
	cmd := n.tool(ctx, "ip", "-batch", "-")
	cmd.Stdin = strings.NewReader(strings.Join(lines, "\n") + "\n")
	_, err := n.run(cmd, cmd.Args)
	return err
}

func (n *node) setSysctl(ctx context.Context, name, value string) error {
	_, err := n.Exec(ctx, "sysctl", "-q", "-w", name+"="+value)
	return err
}

func (l *Lab) startSwitch(ctx context.Context) error {
	if err := installTool(l.toolPath(), l.sw); err != nil {
		return err
	}
	if err := l.sw.boot(l.toolPath(), l.config.Detached); err != nil {
		return err
	}
	if err := l.saveNode(l.sw); err != nil {
		return err
	}
	lines := append([]string{
		"link set lo up",
		fmt.Sprintf("link add %s address %s mtu %d type bridge mcast_snooping 0 forward_delay 0", bridge, mac(switchIndex), l.config.MTU),
		"link set " + bridge + " up",
	}, l.addressLines(bridge, switchIndex)...)
	if err := l.sw.batch(ctx, lines...); err != nil {
		return err
	}
	// A switch must not pass bridged frames to iptables.
	for _, family := range []string{"arptables", "iptables", "ip6tables"} {
		if err := l.sw.setSysctl(ctx, "net.bridge.bridge-nf-call-"+family, "0"); err != nil {
			return fmt.Errorf("%w; run scripts/install lab, which loads the module br_netfilter", err)
		}
	}
	return l.startRegistry(ctx)
}

func (l *Lab) addressLines(dev string, index int) []string {
	var lines []string
	for _, p := range []netip.Prefix{underlay4, underlay6} {
		if p == underlay4 && l.config.IPv6Underlay {
			continue
		}
		if p == underlay6 && !HasIPv6() {
			continue
		}

		option := ""
		if p == underlay6 {
			option = " nodad"
		}
		lines = append(lines, fmt.Sprintf("addr add %s/%d dev %s%s", address(p, index), p.Bits(), dev, option))
	}
	return lines
}

// plugIn connects a booted host to the switch. The host gets the same MAC address at each boot.
func (l *Lab) plugIn(ctx context.Context, h *Host) error {
	if err := l.connect(ctx, h.node, h.Name, "eth0", mac(h.Index)); err != nil {
		return err
	}
	lines := append([]string{"link set lo up", "link set eth0 up"}, l.addressLines("eth0", h.Index)...)
	if !l.config.IPv6Underlay {
		lines = append(lines, "route add default via "+address(underlay4, switchIndex).String())
	}
	if HasIPv6() {
		lines = append(lines, "route add default via "+address(underlay6, switchIndex).String())
	}
	return h.batch(ctx, lines...)
}

// connect creates a switch port that is connected to a new interface dev on n. If mac is empty, the interface gets a
// random MAC address.
func (l *Lab) connect(ctx context.Context, n *node, port, dev, mac string) error {
	mtu := strconv.Itoa(l.config.MTU)
	// Enter only the switch's network namespace. The node's init process has a PID in the machine's PID namespace, but
	// not in the switch's.
	args := []string{"ip", "link", "add", port, "mtu", mtu, "type", "veth",
		"peer", "name", dev, "mtu", mtu, "netns", strconv.Itoa(n.pid().Pid)}
	if mac != "" {
		args = append(args, "address", mac)
	}
	add := l.sw.enter(ctx, []string{"-n"}, args)
	if _, err := l.sw.run(add, add.Args); err != nil {
		return err
	}
	if l.config.Segmenting {
		if err := l.segment(ctx, n, port, dev); err != nil {
			return err
		}
	}
	return l.sw.batch(ctx, fmt.Sprintf("link set %s master %s up", port, bridge))
}

// portsOf returns the names of the switch ports that are connected to a node, including ports from AddLink.
func (l *Lab) portsOf(ctx context.Context, name string) ([]string, error) {
	out, err := l.sw.ip(ctx, "-o", "link", "show", "master", bridge)
	var ports []string
	for line := range strings.Lines(out) {
		_, rest, _ := strings.Cut(line, ": ")
		port, _, _ := strings.Cut(rest, "@") // 7: host1@if2: <...
		if port == name || strings.HasPrefix(port, name+"-") {
			ports = append(ports, port)
		}
	}
	return ports, err
}

// unplug deletes the switch ports of a node. The kernel would also delete them, but only some time after the node has
// exited.
func (l *Lab) unplug(ctx context.Context, name string) error {
	ports, err := l.portsOf(ctx, name)
	for _, port := range ports {
		_, failed := l.sw.ip(ctx, "link", "del", port)
		gone := failed != nil && (strings.Contains(failed.Error(), "Cannot find device") || strings.Contains(failed.Error(), "No such device"))
		if failed != nil && !gone { // the kernel may delete the port before or after ip looks it up
			err = errors.Join(err, failed)
		}
	}
	return err
}
