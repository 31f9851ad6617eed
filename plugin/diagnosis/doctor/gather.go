package doctor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/miekg/dns"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/portmap"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/sandbox"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/health"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/report"
	"github.com/isthmus-net/isthmus/plugin/stored"
)

// Kernel is the subset of kernel operations that doctor uses. None of them may change the host or load a module.
type Kernel interface {
	health.NATReader
	health.LinkReader
	Dump(ctx context.Context) (kernel.State, error)
	CheckHealth(ctx context.Context, uplink string) (kernel.Health, error)
	LinkTowards(ctx context.Context, to netip.Addr) (kernel.UnderlayLink, error)
	DroppedPackets(ctx context.Context, packets []kernel.Packet) ([]kernel.Packet, error)
	GatewayObstacles(ctx context.Context, link string, subnets []netip.Prefix) ([]problem.Problem, error)
	Close()
}

// A Collector gathers facts about a host. Its exported fields specify the sources.
type Collector struct {
	Version      string // version of the CLI
	Get          func(ctx context.Context, name string, answer any) error
	Socket       string // the plugin's socket; empty if the plugin is not listening
	PluginErr    error  // why Socket is empty
	Packaged     bool   // the plugin runs as a systemd service
	InsidePlugin bool   // doctor runs inside a managed plugin, where the host's files are under /host
	EngineSocket string // path of the Docker socket
	Kernel       func() (Kernel, error)
	Running      []Installation // all installations that listen on a socket, even if the user selected one

	process Process // the plugin's process
	state   kernel.State
	journal []string
}

// Gather collects the facts that Examine needs.
func (h *Collector) Gather(ctx context.Context) Facts {
	f := unprivilegedFacts(h.Version)
	if os.Geteuid() != 0 {
		return f
	}
	f.Root, f.EngineErr, f.KernelErr, f.Running = true, nil, nil, h.Running
	if f.StatusErr = h.PluginErr; h.Socket != "" {
		var s report.Status
		if f.StatusErr = h.Get(ctx, "status", &s); f.StatusErr == nil {
			f.Status = &s
		}
		h.process = Listener(h.Socket)
		f.MissingCapabilities = missingCapabilities(h.process)
	}
	h.queryEngine(ctx, &f)
	h.readComposeFiles(ctx, &f)
	h.checkMounts(&f)
	if h.Packaged {
		f.Service = serviceState(ctx)
	}
	h.journal = h.readJournal(ctx, f)
	if f.Status == nil {
		f.LastError = lastError(h.journal)
	}
	h.queryKernel(ctx, &f, readModules("/"))
	if !h.InsidePlugin { // The host's processes are not visible inside a managed plugin.
		f.Ports = h.ports(ctx, f)
	}
	h.checkState(&f)
	h.checkResolver(ctx, &f)
	return f
}

// unprivilegedFacts returns the facts for a user other than root, who cannot run any check.
func unprivilegedFacts(version string) Facts {
	return Facts{Version: version, EngineErr: fs.ErrPermission, KernelErr: fs.ErrPermission}
}

func (h *Collector) queryEngine(ctx context.Context, f *Facts) {
	client := engine.New(h.EngineSocket)
	defer client.Close()
	if f.Engine, f.EngineErr = client.Info(ctx); f.EngineErr != nil {
		return
	}
	f.networks, _ = client.Networks(ctx)
	f.Plugins, _ = client.Plugins(ctx) // An engine that responds to Info also lists its plugins.
	f.Plugins = slices.DeleteFunc(f.Plugins, func(p engine.Plugin) bool { return p.Config.Interface.Socket != filepath.Base(config.PluginSocket) })
}

// queryModules are the modules that the kernel loads when doctor queries it. A running plugin has already loaded them.
var queryModules = []string{"nf_tables", "af_packet"}

func (h *Collector) queryKernel(ctx context.Context, f *Facts, installed modules) {
	f.Kinds = map[kernel.Kind]bool{}
	for _, entry := range kinds {
		if available, known := installed.available(entry.kind.Module()); known {
			f.Kinds[entry.kind] = available
		}
	}

	if i := slices.IndexFunc(queryModules, installed.wouldLoad); i >= 0 {
		f.KernelErr = fmt.Errorf("doctor does not load the module %s; start isthmus first", queryModules[i])
		return
	}

	k, err := h.Kernel()
	if err != nil {
		f.KernelErr = err
		return
	}
	defer k.Close()
	if f.Status != nil {
		f.Uplink = f.Status.Underlay.Link
	}
	if u, err := k.LinkTowards(ctx, netip.Addr{}); err == nil && f.Uplink == "" {
		f.Uplink = u.Name
	}
	var examineErr error
	f.Health, examineErr = k.CheckHealth(ctx, f.Uplink)
	f.Unmasqueraded, _ = health.FindUnmasqueraded(ctx, k, f.networks) // Examine fails as well if the rules cannot be read.
	f.BrokenGateway, _ = health.FindBrokenGateway(ctx, k, f.networks) // Dump fails as well if the interfaces cannot be read.
	h.state, f.DumpErr = k.Dump(ctx)
	f.DumpErr = cmp.Or(f.DumpErr, examineErr)
}

func sysctl(name string) string {
	b, _ := os.ReadFile("/proc/sys/" + name)
	return strings.TrimSpace(string(b))
}

// requiredCapabilities are the capabilities that the plugin cannot work without.
var requiredCapabilities = map[string]int{"CAP_NET_ADMIN": unix.CAP_NET_ADMIN, "CAP_NET_RAW": unix.CAP_NET_RAW, "CAP_SYS_ADMIN": unix.CAP_SYS_ADMIN}

// missingCapabilities returns the required capabilities that process lacks.
func missingCapabilities(process Process) (out []string) {
	_, rest, found := strings.Cut(process.read("status"), "\nCapEff:")
	text, _, _ := strings.Cut(rest, "\n")
	has, err := strconv.ParseUint(strings.TrimSpace(text), 16, 64)
	if !found || err != nil {
		return nil
	}
	for name, bit := range requiredCapabilities {
		if has&(1<<bit) == 0 {
			out = append(out, name)
		}
	}
	slices.Sort(out)
	return out
}

// serviceState returns the ActiveState of the packaged systemd service.
func serviceState(ctx context.Context) string {
	out, _ := exec.CommandContext(ctx, "systemctl", "show", "--property=ActiveState", "--value", "isthmus.service").Output()
	return strings.TrimSpace(string(out))
}

// ports finds the holders of the ports of isthmus, and of the ports of other overlay networks: Swarm and Calico (4789,
// 7946) and flannel (8472).
func (h *Collector) ports(ctx context.Context, f Facts) []Port {
	client := engine.New(h.EngineSocket)
	defer client.Close()
	tunnels, gossip := f.tunnelPort(), f.gossipPort()
	out := []Port{
		{Protocol: "udp", Port: tunnels, Needed: true},
		{Protocol: "udp", Port: tunnels + 1, Needed: true},
		{Protocol: "tcp", Port: gossip, Needed: true},
		{Protocol: "udp", Port: gossip, Needed: true},
		{Protocol: "udp", Port: 4789}, {Protocol: "udp", Port: 8472}, {Protocol: "tcp", Port: 7946}, {Protocol: "udp", Port: 7946},
	}
	for i, p := range out {
		at := netip.IPv4Unspecified()
		if f.Status != nil && f.Status.Underlay.Addr.Is6() {
			at = netip.IPv6Unspecified()
		}
		if f.Status != nil && f.Status.Ready && p.Port == gossip { // Another program may use the same port on other addresses.
			at = f.Status.Address.Addr()
		}
		out[i].Process, out[i].Held = portmap.SocketOwner(p.Protocol, netip.AddrPortFrom(at, p.Port))
		if p.Needed && f.EngineErr == nil {
			by, _ := client.Published(ctx, p.Protocol, p.Port)
			out[i].Container = by.Name
		}
		holds := func(p Process) bool {
			return p != 0 && strings.HasSuffix(out[i].Process, "(process "+strconv.Itoa(int(p))+")")
		}
		out[i].Ours = holds(h.process) || slices.ContainsFunc(h.Running, func(r Installation) bool { return holds(r.Process) })
	}
	return out
}

// checkState locates the state directory and makes a test write there. The state of a managed plugin is next to the
// plugin's root file system (moby, daemon/pkg/plugin/manager_linux.go).
func (h *Collector) checkState(f *Facts) {
	dir := h.process.Argument("--state", "/var/lib/isthmus")
	if len(f.Plugins) == 1 && !h.Packaged && !h.InsidePlugin {
		dir = filepath.Join(f.Engine.DockerRootDir, "plugins", f.Plugins[0].ID, "propagated-mount")
	}
	if !disk.Exists(dir) {
		return
	}
	f.Disk = health.CheckDiskWithWrite(dir)
	if f.Disk.Unwritable == nil && h.process == 0 { // A running plugin has already opened the state.
		if err := stored.Check(dir); !errors.Is(err, stored.ErrInUse) { // A plugin on another socket may be using it.
			f.StateErr = err
		}
	}
}

// checkResolver queries the DNS resolver of a local container for the container's own name. Any response counts as
// success. If there is none, it tries another container, up to three in total, because the first may be stopping.
func (h *Collector) checkResolver(ctx context.Context, f *Facts) {
	var endpoints []driver.EndpointStatus
	if f.Status == nil || !f.Status.Ready || h.Get(ctx, "endpoints", &endpoints) != nil {
		return
	}
	for attempts := 0; len(endpoints) > 0 && attempts < 3; endpoints = endpoints[1:] {
		e := endpoints[0]
		if e.State != "joined" || e.Sandbox == "" || e.Name == "" {
			continue
		}
		err := query(ctx, e)
		if errors.Is(err, sandbox.ErrNone) { // The container is gone, or its namespace is not visible from here.
			continue
		}
		attempts++
		if f.QueriedContainer, f.ResolverErr = e.Name, err; err == nil {
			return
		}
	}
}

// query sends a DNS query from inside the container's network namespace.
func query(ctx context.Context, e driver.EndpointStatus) error {
	ns, err := sandbox.Open(e.Sandbox, sandbox.Dir)
	if err != nil {
		return err
	}
	defer ns.Close()
	return sandbox.Enter(int(ns.Fd()), func() error {
		client := dns.Client{Timeout: 3 * time.Second}
		_, _, err := client.ExchangeContext(ctx, new(dns.Msg).SetQuestion(dns.Fqdn(e.Name), dns.TypeA), "127.0.0.11:53")
		return err
	})
}

// Facts are the results of Gather. An error field next to a fact explains why that fact is unknown.
type Facts struct {
	Version string // version of the CLI
	Root    bool   // if false, almost no facts are known

	Status              *report.Status // nil if the plugin does not respond
	StatusErr           error
	Running             []Installation
	Service             string   // systemd's state of the packaged service; empty if it is not installed
	LastError           string   // the last error logged by a plugin that does not respond
	MissingCapabilities []string // capabilities that the plugin's process lacks

	Engine     engine.Info
	EngineErr  error
	Plugins    []engine.Plugin // the managed isthmus plugins
	LostMounts []LostMount
	Compose    []ComposeService

	SystemFiles []problem.Problem // problems with /etc/hosts and /etc/resolv.conf
	Noexec      []problem.Problem // problems with the mount options of Docker's plugin directory

	networks []engine.Network

	KernelErr error
	Kinds     map[kernel.Kind]bool // whether the kernel supports each interface type; lacks the types for which this is unknown
	DumpErr   error                // why the kernel's state could not be read
	Uplink    string               // the underlay interface, or else the interface of the default route
	health.Facts
	StateErr error // error from opening the state; checked only if no plugin has it open

	Ports []Port

	QueriedContainer string // the container whose resolver was queried; empty if none is running
	ResolverErr      error
}

// Port describes the use of a port on this host.
type Port struct {
	Protocol string // tcp or udp
	Port     uint16
	Needed   bool // true for ports of isthmus, false for ports of other overlay networks
	Held     bool
	Process  string // the process that holds the port; empty for a kernel socket
	Ours     bool   // the plugin holds the port
	// Container is the name of the container that publishes the port, if any.
	Container string
}

// tunnelPort returns the plugin's VXLAN port, or the default port if the plugin does not report one.
func (f Facts) tunnelPort() uint16 {
	if f.Status != nil && f.Status.VXLANPort != 0 {
		return f.Status.VXLANPort
	}
	return 8475
}

func (f Facts) gossipPort() uint16 {
	if f.Status != nil && f.Status.Address.Port() != 0 {
		return f.Status.Address.Port()
	}
	return 7950
}

// unroutedSubnets returns the overlay subnets that this host has no route to. Each maps to the subnets of its network.
func unroutedSubnets(s report.Status) map[netip.Prefix]string {
	out := map[netip.Prefix]string{}
	for _, n := range s.Networks {
		for _, p := range n.Pools {
			if n.Mode == "vxlan" && n.NAT == "" && !n.UsesDockerGateway() && !n.HasVPN() {
				out[p.Prefix] = report.PoolsText(n.Pools)
			}
		}
	}
	return out
}

const (
	journalLines = 20000 // lines to read from Docker's journal, which includes the output of managed plugins
	logLines     = 2000  // lines of plugin output to keep
)

// engineLogs are the files that Docker logs to on hosts without systemd.
var engineLogs = []string{"/var/log/docker.log", "/var/log/dockerd.log"}

// readJournal returns the most recent lines of the plugin's log. A managed plugin's lines are in Docker's log, tagged
// with the plugin's ID.
func (h *Collector) readJournal(ctx context.Context, f Facts) []string {
	unit, ours := "docker.service", func(line string) bool {
		for _, p := range f.Plugins {
			if strings.Contains(line, "plugin="+p.ID) {
				return true
			}
		}
		return false
	}
	if h.Packaged {
		unit, ours = "isthmus.service", func(string) bool { return true }
	}
	text := ""
	if disk.Exists("/run/systemd/system") { // systemd is running, see sd_booted(3).
		out, _ := exec.CommandContext(ctx, "journalctl", "--quiet", "--no-pager", "--output=cat", "--lines", strconv.Itoa(journalLines), "--unit", unit).Output()
		text = string(out)
	}
	for _, file := range engineLogs {
		if text == "" {
			text = readTail(file)
		}
	}
	lines := slices.DeleteFunc(strings.Split(text, "\n"), func(line string) bool { return line == "" || !ours(line) })
	return lines[max(0, len(lines)-logLines):]
}

// readTail returns the last 8 MiB of a file, or "" if the file cannot be read.
func readTail(file string) string {
	const maxBytes = 8 << 20
	f, err := os.Open(file)
	if err != nil {
		return ""
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return ""
	}
	b := make([]byte, min(info.Size(), maxBytes))
	n, _ := f.ReadAt(b, max(0, info.Size()-maxBytes))
	return string(b[:n])
}

// logLine captures the level, message and error of a line in the plugin's log. Docker quotes the plugin's line inside a
// line that has its own level, so the pattern matches the last level.
var logLine = regexp.MustCompile(`^.*level=(\w+) msg=\\*"(.*?)\\*"(?: error=\\*"(.*?)\\*"(?:"| |$))?`)

// lastError returns the most recent error in the log lines, or "" if there is none.
func lastError(lines []string) string {
	for _, line := range slices.Backward(lines) {
		if m := logLine.FindStringSubmatch(line); m != nil && (m[1] == "error" || m[1] == "fatal") {
			return strings.TrimSuffix(m[2]+": "+m[3], ": ")
		}
	}
	return ""
}
