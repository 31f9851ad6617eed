package lab

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab/tree"
)

// Host is one Docker host of a lab.
type Host struct {
	*node
	Name  string // for example host1
	Index int    // for example 1
	lab   *Lab

	panics bool // see ExpectEnginePanic
}

// IP returns the host's underlay address, which is IPv4 unless Config.IPv6Underlay is set.
func (h *Host) IP() netip.Addr {
	if h.lab.config.IPv6Underlay {
		return h.IP6()
	}
	return address(underlay4, h.Index)
}

// IP6 returns the host's IPv6 underlay address.
func (h *Host) IP6() netip.Addr { return address(underlay6, h.Index) }

// Docker runs the docker command on the host and returns its output.
func (h *Host) Docker(ctx context.Context, args ...string) (string, error) {
	args = append([]string{"docker"}, args...)

	cmd := h.Command(ctx, args...)
	cmd.Env = append(cmd.Env, h.dockerEnv()...)

	return h.run(cmd, args)
}

// Client returns an HTTP client for the host's Engine API, which avoids starting a process for each call. Use URLs of
// the form http://docker/...
func (h *Host) Client() *http.Client {
	return &http.Client{Transport: &http.Transport{
		DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			var d net.Dialer
			conn, err := d.DialContext(ctx, "unix", h.Path("/run/docker.sock"))
			if err == nil && !h.pid().alive() { // the PID may have been reused by another host
				return nil, errors.Join(errors.New("the host is powered off"), conn.Close())
			}
			return conn, err
		},
	}}
}

// Flows returns the host's conntrack entries for connections to an IPv4 address. It runs this machine's conntrack, which
// the files of other engines lack.
func (h *Host) Flows(ctx context.Context, to string) (string, error) {
	args := []string{"conntrack", "-L", "--orig-dst", to}

	return h.run(h.tool(ctx, args...), args)
}

// SetMTU sets the MTU of the host's underlay interface and of its switch port.
func (h *Host) SetMTU(ctx context.Context, mtu int) error {
	if _, err := h.ip(ctx, "link", "set", "eth0", "mtu", strconv.Itoa(mtu)); err != nil {
		return err
	}
	_, err := h.lab.sw.ip(ctx, "link", "set", h.Name, "mtu", strconv.Itoa(mtu))
	return err
}

// install populates the host's disk before its first boot.
func (h *Host) install() error {
	if err := os.MkdirAll(filepath.Join(h.dir, "docker"), 0o710); err != nil {
		return err
	}
	id := sha256.Sum256([]byte(h.lab.config.ID + h.Name))
	files := map[string]string{
		"/etc/hostname":           h.Name + "\n",
		"/etc/machine-id":         hex.EncodeToString(id[:16]) + "\n",
		"/etc/hosts":              h.lab.hostsFile(),
		"/etc/resolv.conf":        fmt.Sprintf("nameserver %s\n", h.lab.gateway()),
		"/etc/docker/daemon.json": fmt.Sprintf("{\"insecure-registries\": [%q]}\n", registryAddress),
	}
	if h.Index == h.lab.config.Remapped {
		files["/etc/subuid"], files["/etc/subgid"] = "daemon:100000:65536\n", "daemon:100000:65536\n"
		files["/etc/docker/daemon.json"] = fmt.Sprintf("{\"insecure-registries\": [%q], \"userns-remap\": \"daemon\"}\n", registryAddress)
	}
	for file, content := range files {
		if err := h.WriteFile(file, content, 0o644); err != nil {
			return err
		}
	}
	if h.Index == h.lab.config.Legacy {
		if err := h.chooseLegacy(); err != nil {
			return err
		}
	}
	if h.systemd {
		if err := h.installSystemd(); err != nil {
			return err
		}
	}
	return installTool(h.lab.toolPath(), h.node)
}

// chooseLegacy selects iptables-legacy, as update-alternatives would.
func (h *Host) chooseLegacy() error {
	dir := h.disk("/etc/alternatives")
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	for _, family := range []string{"iptables", "ip6tables"} {
		for _, program := range []string{"", "-save", "-restore"} {
			if err := os.Symlink("/usr/sbin/"+family+"-legacy"+program, filepath.Join(dir, family+program)); err != nil {
				return err
			}
		}
	}
	return nil
}

func (l *Lab) hostsFile() string {
	var b strings.Builder
	b.WriteString("127.0.0.1 localhost\n::1 localhost ip6-localhost\n")
	fmt.Fprintf(&b, "%s %s\n", l.gateway(), registryName)
	for _, h := range l.hosts {
		fmt.Fprintf(&b, "%s %s\n", h.IP(), h.Name)
	}
	return b.String()
}

// gateway returns the switch's address, which is the default gateway of every host.
func (l *Lab) gateway() netip.Addr {
	if l.config.IPv6Underlay {
		return address(underlay6, switchIndex)
	}
	return address(underlay4, switchIndex)
}

// powerOn boots the host and connects it to the switch, without starting the engine.
func (h *Host) powerOn(ctx context.Context) error {
	if err := h.boot(h.lab.toolPath(), h.lab.config.Detached); err != nil {
		return err
	}
	if err := h.lab.saveNode(h.node); err != nil {
		return err
	}
	if err := h.preparePlatform(ctx); err != nil {
		return err
	}
	if err := h.lab.plugIn(ctx, h); err != nil || !h.lab.config.Hardened {
		return err
	}
	return h.harden(ctx)
}

// PowerOff simulates a power cut by killing all processes on the host at once. The disk is preserved.
func (h *Host) PowerOff(ctx context.Context) error {
	if err := h.halt(ctx); err != nil {
		return err
	}
	return h.lab.unplug(ctx, h.Name)
}

// Boot powers the host off and on again, without starting its engine.
func (h *Host) Boot(ctx context.Context) error {
	unlock, err := lockFile(lockPath(h.lab.ID(), h.Name))
	if err != nil {
		return err
	}
	defer unlock()

	return h.powerCycle(ctx)
}

// Reboot powers the host off and on again, and starts its engine. Concurrent reboots of one host run one after another.
func (h *Host) Reboot(ctx context.Context) error {
	unlock, err := lockFile(lockPath(h.lab.ID(), h.Name))
	if err != nil {
		return err
	}
	defer unlock()

	if err := h.powerCycle(ctx); err != nil {
		return err
	}
	return h.StartEngine(ctx)
}

// powerCycle powers the host off and on again. The caller must hold the host's lock file.
func (h *Host) powerCycle(ctx context.Context) error {
	// While the caller waited for the lock, it may have been canceled, and another process may have rebooted the host.
	if err := ctx.Err(); err != nil {
		return fmt.Errorf("reboot %s: %w", h.Name, err)
	}
	s, err := readState(h.lab.ID())
	if err != nil {
		return err
	}

	h.mu.Lock()
	h.first = s.Nodes[h.Name]
	h.mu.Unlock()

	if err := h.PowerOff(ctx); err != nil {
		return err
	}
	if err := h.powerOn(ctx); err != nil || h.lab.config.Firewall == "" {
		return err
	}
	return h.startFirewall(ctx, h.lab.config.Firewall)
}

const (
	engineLog    = "/var/log/dockerd.log"
	enginePID    = "/run/docker.pid"
	startLimit   = 3 * time.Minute // crash recovery on a busy machine can be slow
	stopLimit    = 60 * time.Second
	logTailLines = 60 // log lines to search for transientErrors
)

// transientErrors are log messages of engine failures after which systemd would restart the engine.
var transientErrors = []string{
	// The engine waits 15 s for containerd, which is too short on an emulated or busy machine.
	"timeout waiting for containerd to start",
	// The engine waits less than 2 s for a network plugin, and crashes if the plugin is late (moby pull request 51488).
	"drivers/remote.(*driver).getCapabilities",
}

// StartEngine starts the host's engine unless it is already running, and waits until it responds.
func (h *Host) StartEngine(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, startLimit)
	defer cancel()
	if h.systemd {
		return h.startEngineService(ctx)
	}
	for {
		pid, err := h.enginePID()
		if err != nil {
			if pid, err = h.startDockerd(ctx); err != nil {
				return fmt.Errorf("start engine of %s: %w", h.Name, err)
			}
		}
		err = h.awaitEngine(ctx, pid)
		if err != nil && ctx.Err() != nil {
			return fmt.Errorf("%w%s", err, lastPluginFailure(h.Logs()))
		}

		output := tail(h.Logs(), logTailLines)
		if err == nil || !slices.ContainsFunc(transientErrors, func(words string) bool { return strings.Contains(output, words) }) {
			return err
		}
	}
}

// lastPluginFailure returns a suffix for an error with the last reason why the engine could not start a plugin, or "". The
// stack trace of the resulting crash does not contain that reason.
func lastPluginFailure(log string) string {
	for _, line := range slices.Backward(strings.Split(log, "\n")) {
		if strings.Contains(line, "failed to enable plugin") || strings.Contains(line, "Failed to restore plugin") {
			return "; " + line
		}
	}

	return ""
}

// StartEngineAsync starts the host's engine without waiting for it to respond.
func (h *Host) StartEngineAsync(ctx context.Context) error {
	if _, err := h.startDockerd(ctx); err != nil {
		return fmt.Errorf("start engine of %s: %w", h.Name, err)
	}
	return nil
}

func (h *Host) awaitEngine(ctx context.Context, pid int) error {
	return await(ctx, "start engine of "+h.Name, func() (bool, error) {
		if !h.running(pid) {
			return false, fmt.Errorf("the process exited:\n%s", tail(h.Logs(), 20))
		}
		return h.responds(ctx), nil
	})
}

func (h *Host) responds(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://docker/_ping", nil)
	if err != nil {
		return false
	}
	resp, err := h.Client().Do(req)
	if err != nil {
		return false
	}
	io.Copy(io.Discard, resp.Body)
	resp.Body.Close()
	return resp.StatusCode == http.StatusOK
}

// enginePID returns the PID of the running engine in the host's PID namespace.
func (h *Host) enginePID() (int, error) {
	b, err := os.ReadFile(h.Path(enginePID))
	if err != nil {
		return 0, fmt.Errorf("find engine of %s: %w", h.Name, err)
	}
	pid, err := strconv.Atoi(strings.TrimSpace(string(b)))
	if err != nil {
		return 0, fmt.Errorf("find engine of %s: %w", h.Name, err)
	}
	name, err := os.ReadFile(h.Path(fmt.Sprintf("/proc/%d/comm", pid)))
	if err != nil || !strings.HasPrefix(string(name), "dockerd") {
		return 0, fmt.Errorf("find engine of %s: it is not running", h.Name)
	}
	return pid, nil
}

// StopEngine stops the engine gracefully, which first stops containers and plugins.
func (h *Host) StopEngine(ctx context.Context) error { return h.signalEngine(ctx, "TERM") }

// KillEngine kills the engine. Containers and plugins keep running.
func (h *Host) KillEngine(ctx context.Context) error { return h.signalEngine(ctx, "KILL") }

func (h *Host) signalEngine(ctx context.Context, signal string) error {
	ctx, cancel := context.WithTimeout(ctx, stopLimit)
	defer cancel()
	pid, err := h.enginePID()
	if err != nil {
		return err
	}
	if _, err := h.Exec(ctx, "kill", "-"+signal, strconv.Itoa(pid)); err != nil {
		return err
	}
	return await(ctx, "stop engine of "+h.Name, func() (bool, error) { return !h.running(pid), nil })
}

// Logs returns the complete log of the host's engine, which includes the output of plugins.
func (h *Host) Logs() string {
	if h.systemd {
		return h.journal()
	}
	b, err := os.ReadFile(h.disk(engineLog))
	if err != nil {
		return err.Error()
	}
	return string(b)
}

// tail returns the last n lines of a text.
func tail(text string, n int) string {
	lines := strings.Split(strings.TrimRight(text, "\n"), "\n")
	return strings.Join(lines[max(0, len(lines)-n):], "\n")
}

// onlineUnit delays network-online.target until the host is connected to the switch, as a network manager would.
const onlineUnit = `[Unit]
Before=network-online.target
[Service]
Type=oneshot
ExecStart=/bin/sh -c 'until ip -4 route show default | grep -q . || ip -6 route show default | grep -q .; do sleep 0.1; done'
`

// installSystemd adds onlineUnit and the tuning of Docker's services to a host with systemd.
func (h *Host) installSystemd() error {
	if err := h.tuneServices(); err != nil {
		return err
	}

	const unit = "/etc/systemd/system/lab-online.service"
	if err := h.WriteFile(unit, onlineUnit, 0o644); err != nil {
		return err
	}
	wants := h.disk("/etc/systemd/system/network-online.target.wants")
	if err := os.MkdirAll(wants, 0o755); err != nil {
		return err
	}
	return os.Symlink(unit, filepath.Join(wants, "lab-online.service"))
}

// startEngineService waits for systemd to boot, and then for the engine's service.
func (h *Host) startEngineService(ctx context.Context) error {
	err := await(ctx, "boot "+h.Name, func() (bool, error) {
		_, err := os.Stat(h.Path("/run/systemd/private")) // the socket that systemctl uses
		return err == nil, nil
	})
	if err != nil {
		return err
	}
	if _, err := h.Exec(ctx, "systemctl", "start", "docker"); err != nil {
		return fmt.Errorf("%w:\n%s", err, tail(h.Logs(), 20))
	}
	return await(ctx, "start engine of "+h.Name, func() (bool, error) { return h.responds(ctx), nil })
}

// journal returns the systemd journal of the current boot.
func (h *Host) journal() string {
	out, err := h.Exec(context.Background(), "journalctl", "--no-pager", "-b")
	if err != nil {
		return err.Error()
	}
	return out
}

// Compose copies a Compose file from the machine to the host and runs docker-compose on it, for example:
//
//	h.Compose(ctx, "examples/a.yml", "shop", "up", "-d")
func (h *Host) Compose(ctx context.Context, file, project string, args ...string) (string, error) {
	content, err := os.ReadFile(file)
	if err != nil {
		return "", fmt.Errorf("run compose on %s: %w", h.Name, err)
	}
	copied := filepath.Join("/srv", project, filepath.Base(file))
	if err := h.WriteFile(copied, string(content), 0o644); err != nil {
		return "", err
	}
	return h.Exec(ctx, append([]string{"docker-compose", "-f", copied, "-p", project}, args...)...)
}

// InstallCompose installs the newest Compose as the docker compose plugin on all hosts. Hosts with the newest engine
// already have it.
func (l *Lab) InstallCompose(ctx context.Context) error {
	if l.config.Engine == tree.MobyEngine {
		return nil
	}

	path, err := tree.Compose(ctx, l.config.Progress)
	if err != nil {
		return err
	}

	return l.installCompose(path)
}

// InstallComposeOf installs the Compose of a Debian release as the docker compose plugin on all hosts.
func (l *Lab) InstallComposeOf(ctx context.Context, release string) error {
	root, err := tree.Engine(ctx, release, l.config.Progress)
	if err != nil {
		return err
	}

	return l.installCompose(filepath.Join(root, "usr/libexec/docker/cli-plugins/docker-compose"))
}

func (l *Lab) installCompose(path string) error {
	program, err := os.ReadFile(path)
	for _, h := range l.hosts {
		if err == nil {
			err = h.WriteFile("/usr/local/lib/docker/cli-plugins/docker-compose", string(program), 0o755)
		}
	}
	return err
}

// Swarm joins all engines into one Swarm, with host1 as the manager.
func (l *Lab) Swarm(ctx context.Context) error { return SwarmOf(ctx, l.hosts[0], l.hosts[1:]...) }

// SwarmOf joins the engines of the given hosts into one Swarm.
func SwarmOf(ctx context.Context, manager *Host, workers ...*Host) error {
	if _, err := manager.Docker(ctx, "swarm", "init", "--advertise-addr", manager.IP().String()); err != nil {
		return err
	}
	token, err := manager.Docker(ctx, "swarm", "join-token", "-q", "worker")
	if err != nil {
		return err
	}
	for _, h := range workers {
		if _, err := h.Docker(ctx, "swarm", "join", "--advertise-addr", h.IP().String(), "--token", token, manager.IP().String()+":2377"); err != nil {
			return err
		}
	}
	return nil
}

// LeaveSwarm undoes Swarm.
func (l *Lab) LeaveSwarm(ctx context.Context) error {
	for i := len(l.hosts); i >= 1; i-- {
		if _, err := l.Host(i).Docker(ctx, "swarm", "leave", "--force"); err != nil {
			return err
		}
	}
	return nil
}
