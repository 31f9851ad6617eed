package lab

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/e2e/lab/tree"
)

const switchName = "switch"

// Lab is a set of hosts and stations that are connected by a switch. Its methods may be called concurrently.
type Lab struct {
	config Config
	dir    string
	sw     *node
	hosts  []*Host

	mu    sync.Mutex // guards state
	state state
}

// Up removes stale labs and creates a new one. It returns when every engine responds and has the image [Image]. Unless
// the lab is detached, it stops when this process exits. In either case, the caller must call Down to remove it.
func Up(ctx context.Context, c Config) (*Lab, error) {
	c, err := c.checked()
	if err != nil {
		return nil, err
	}
	l, err := reserve(ctx, c)
	if err != nil {
		return nil, err
	}
	if err := l.up(ctx); err != nil {
		if ctx.Err() != nil { // the cancellation caused the failure
			err = fmt.Errorf("create lab: %w", context.Cause(ctx))
		}
		return nil, errors.Join(err, l.Down())
	}
	return l, nil
}

// reserve claims an ID for the lab, so that no other process uses or sweeps it.
func reserve(ctx context.Context, c Config) (*Lab, error) {
	unlock, err := lock()
	if err != nil {
		return nil, err
	}
	defer unlock()
	if _, err := sweep(ctx); err != nil {
		return nil, err
	}
	if c.ID == "" {
		b := make([]byte, 3)
		rand.Read(b)
		c.ID = hex.EncodeToString(b)
	}
	if _, err := readState(c.ID); err == nil {
		return nil, fmt.Errorf("create lab: %q is already running; stop it with `lab down --id %s`, or choose another ID", c.ID, c.ID)
	}
	owner, err := processOf(os.Getpid())
	if err != nil {
		return nil, err
	}
	l := assemble(state{Config: c, Dir: labDir(c.ID), Owner: owner, Since: time.Now(), Nodes: map[string]process{}})
	return l, l.state.write()
}

// assemble builds a Lab from its state without starting anything.
func assemble(s state) *Lab {
	l := &Lab{config: s.Config, dir: s.Dir, state: s}
	l.sw = l.node(switchName)
	for i := 1; i <= s.Config.Hosts; i++ {
		h := &Host{node: l.node(fmt.Sprintf("host%d", i)), Index: i, lab: l}
		h.Name, h.systemd = h.name, s.Config.Systemd
		h.lxc = s.Config.LXC
		h.lower = s.Tree
		if s.Config.Hardened {
			h.umask = hardenedUmask
		}
		h.binds = map[string]string{"/var/lib/docker": filepath.Join(h.dir, "docker")}
		l.hosts = append(l.hosts, h)
	}
	return l
}

func (l *Lab) node(name string) *node {
	return &node{
		name: name, dir: filepath.Join(l.dir, name), cgroup: cgroupPath(l.config.ID) + "/" + name,
		lower: "/", first: l.state.Nodes[name],
	}
}

func (l *Lab) up(ctx context.Context) error {
	l.config.Progress("building the box tool for the hosts")
	if err := l.buildTool(ctx); err != nil {
		return err
	}
	image, err := buildImage(l.toolPath())
	if err != nil {
		return err
	}
	lower, err := tree.Engine(ctx, l.config.Engine, l.config.Progress)
	packages := firewallProfiles[l.config.Firewall].packages
	if l.config.Systemd {
		lower, err = tree.Systemd(ctx, "trixie", l.config.Packages, l.config.Progress)
	} else {
		packages = slices.Concat(packages, l.config.Packages)
	}
	if err != nil {
		return err
	}
	lower, err = tree.WithPackages(ctx, lower, packages, l.config.Progress)
	if err != nil {
		return err
	}
	l.config.Progress("starting the switch and the registry")
	if err := l.startSwitch(ctx); err != nil {
		return err
	}
	l.config.Progress(fmt.Sprintf("starting %d hosts and their engines", len(l.hosts)))
	g, gctx := errgroup.WithContext(ctx)
	for _, h := range l.hosts {
		h.lower = lower
		g.Go(func() error {
			if err := h.install(); err != nil {
				return err
			}
			if err := h.powerOn(gctx); err != nil {
				return err
			}
			if l.config.Firewall != "" {
				if err := h.EnableFirewall(gctx, l.config.Firewall); err != nil {
					return err
				}
			}
			if err := h.StartEngine(gctx); err != nil {
				return err
			}
			return h.importImage(gctx, image)
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}

	return l.update(func(s *state) error {
		s.Tree = lower
		s.Made = true
		return nil
	})
}

// Attach returns a detached lab that another process created.
func Attach(id string) (*Lab, error) {
	s, err := readState(id)
	if err != nil {
		return nil, err
	}
	switch {
	case !s.live():
		return nil, fmt.Errorf("attach to lab %q: the lab is no longer running; run `lab sweep` to remove its files", id)
	case !s.Config.Detached:
		return nil, fmt.Errorf("attach to lab %q: the lab is not detached and belongs to process %d", id, s.Owner.Pid)
	case !s.Made:
		return nil, fmt.Errorf("attach to lab %q: process %d is still creating the lab", id, s.Owner.Pid)
	}
	s.Config.Progress = func(string) {}
	return assemble(s), nil
}

// Down kills every process of the lab and removes its disks.
func (l *Lab) Down() error {
	ctx, cancel := context.WithTimeout(context.Background(), 60*time.Second)
	defer cancel()
	unlock, err := lock()
	if err != nil {
		return err
	}
	defer unlock()
	l.mu.Lock()
	defer l.mu.Unlock()
	return remove(ctx, l.config.ID, l.state)
}

// ID returns the lab's ID, which is unique on the machine.
func (l *Lab) ID() string { return l.config.ID }

// Hosts returns all hosts, host1 first.
func (l *Lab) Hosts() []*Host { return append([]*Host(nil), l.hosts...) }

// Host returns host i, counted from 1.
func (l *Lab) Host(i int) *Host { return l.hosts[i-1] }

// saveNode records a node's new init process for other processes and for Sweep.
func (l *Lab) saveNode(n *node) error {
	return l.update(func(s *state) error {
		s.Nodes[n.name] = n.pid()
		return nil
	})
}

// deleteNode removes a node permanently from the lab's state.
func (l *Lab) deleteNode(n *node) error {
	return l.update(func(s *state) error {
		delete(s.Nodes, n.name)
		return nil
	})
}

// Config describes a lab. The zero value is three hosts with this machine's engine, on a dual-stack underlay with an
// MTU of 1500 bytes.
type Config struct {
	// ID identifies the lab on the machine. If it is empty, a random ID is chosen.
	ID string `json:"id"`
	// Hosts is the number of hosts, from 1 to 200.
	Hosts int `json:"hosts"`
	// IPv6Underlay gives the hosts only an IPv6 address on the underlay. Otherwise they have both families, and their
	// names resolve to the IPv4 addresses.
	IPv6Underlay bool `json:"ipv6Underlay,omitempty"`
	// MTU is the MTU of every underlay interface in bytes.
	MTU int `json:"mtu"`
	// Segmenting makes every link behave like a physical link. The switch splits GSO packets into frames with complete
	// checksums, as the sender's network card would. The receiver verifies the checksums, and merges the frames with
	// GRO. Otherwise, a veth pair passes GSO packets whole, and no checksum is computed.
	Segmenting bool `json:"segmenting,omitempty"`
	// LXC makes each host an unprivileged LXC container with nesting, as on Proxmox. It needs Linux 5.19 or later.
	LXC bool `json:"lxc,omitempty"`
	// Engine selects the Docker Engine: empty for the docker.io package installed on the machine, a Debian release such
	// as trixie or sid, or moby for the newest engine and Compose, built from source.
	Engine string `json:"engine,omitempty"`
	// Legacy is the number of the host that uses iptables-legacy, as Ubuntu 20.04 does, or 0 for none. The rules of
	// that host's engine are not visible in nftables.
	Legacy int `json:"legacy,omitempty"`
	// Remapped is the number of the host whose engine uses userns-remap, or 0 for none.
	Remapped int `json:"remapped,omitempty"`
	// Hardened gives each host the sysctls, mount options and umask of common hardening guides.
	Hardened bool `json:"hardened,omitempty"`
	// Platform gives each host the mounts of a platform that differs from an ordinary distribution. It may be empty.
	Platform Platform `json:"platform,omitempty"`
	// Firewall runs on each host and denies all traffic that docs/firewall.md does not allow. It may be empty.
	Firewall Firewall `json:"firewall,omitempty"`
	// Systemd makes each host boot Debian trixie with systemd, which runs the engine as a service.
	Systemd bool `json:"systemd,omitempty"`
	// Packages are additional Debian packages for hosts with systemd, or with an Engine other than that of the machine.
	Packages []string `json:"packages,omitempty"`
	// Tuned makes Docker's programs collect garbage less often and run Go code on one CPU, which saves 10 to 25% of their
	// CPU time. It does not affect isthmus. It can hide races in the engine, and would distort benchmarks.
	Tuned bool `json:"tuned,omitempty"`
	// Detached keeps the lab running after the process that created it exits.
	Detached bool `json:"detached,omitempty"`
	// Progress is called before each slow step. It may be nil.
	Progress func(step string) `json:"-"`
}

var idPattern = regexp.MustCompile(`^[a-z0-9][a-z0-9-]{0,30}$`)

func (c Config) checked() (Config, error) {
	if c.Hosts == 0 {
		c.Hosts = 3
	}
	if c.MTU == 0 {
		c.MTU = 1500
	}
	if c.Progress == nil {
		c.Progress = func(string) {}
	}
	_, isKnownFirewall := firewallProfiles[c.Firewall]
	_, isKnownPlatform := platformProfiles[c.Platform]
	hasOwnMounts := c.Systemd || c.LXC || c.Hardened
	switch {
	case c.ID != "" && !idPattern.MatchString(c.ID):
		return c, fmt.Errorf("create lab: invalid id %q; use up to 31 characters from a-z, 0-9 and -", c.ID)
	case c.Hosts < 1 || c.Hosts > 200:
		return c, fmt.Errorf("create lab: %d hosts are not supported; use 1 to 200", c.Hosts)
	case c.MTU < 1280 || c.MTU > 65535:
		return c, fmt.Errorf("create lab: MTU %d is not supported; use 1280 to 65535", c.MTU)
	case c.Engine != "" && !idPattern.MatchString(c.Engine):
		return c, fmt.Errorf("create lab: invalid engine %q; use the name of a Debian release, or moby", c.Engine)
	case c.Systemd && c.Engine != "":
		return c, errors.New("create lab: hosts with systemd always use the engine of Debian trixie; omit the engine")
	case c.LXC && (c.Systemd || c.Remapped != 0):
		return c, errors.New("create lab: LXC hosts support neither systemd nor userns-remap")
	case c.Firewall != "" && !isKnownFirewall:
		return c, fmt.Errorf("create lab: unknown firewall %q; use ufw, nftables or firewalld", c.Firewall)
	case c.Firewall != "" && c.Systemd:
		return c, errors.New("create lab: hosts with systemd do not support a firewall; omit one of the two")
	case !isKnownPlatform:
		return c, fmt.Errorf("create lab: unknown platform %q; use private, ramdisk or snap", c.Platform)
	case c.Platform != "" && hasOwnMounts:
		return c, errors.New("create lab: a platform cannot be combined with systemd, LXC or hardening")
	case os.Geteuid() != 0:
		return c, errors.New("create lab: root privileges are required for namespaces and mounts")
	}
	return c, nil
}

// Every lab uses the same underlay subnets. The switch is the hosts' default gateway, but it forwards nothing and
// rejects DNS queries immediately.
var (
	underlay4 = netip.MustParsePrefix("10.99.0.0/24")
	underlay6 = netip.MustParsePrefix("fd99::/64")
)

const switchIndex = 254

func address(p netip.Prefix, index int) netip.Addr {
	b := p.Addr().AsSlice()
	b[len(b)-1] = byte(index)
	a, _ := netip.AddrFromSlice(b)
	return a
}

func mac(index int) string { return fmt.Sprintf("02:00:0a:63:00:%02x", index) }

// runDir holds the state of running labs. It is under /run because it must be empty after the machine boots.
const runDir = "/run/isthmus-lab"

// diskDir returns the directory for the hosts' disks. It must not be on an overlay file system.
func diskDir() string {
	if dir := os.Getenv("ISTHMUS_LAB_DIR"); dir != "" {
		return dir
	}
	return "/var/tmp/isthmus-lab"
}

func statePath(id string) string  { return filepath.Join(runDir, id, "state.json") }
func labDir(id string) string     { return filepath.Join(diskDir(), id) }
func cgroupPath(id string) string { return "isthmus-lab-" + id }

// lockPath returns the lock file for one part of a lab: its state, or a host.
func lockPath(id, part string) string { return filepath.Join(runDir, id, part+".lock") }

// New creates a lab that is removed when the test ends or is interrupted. Progress goes to the test's log. If the test
// fails, the last lines of the engine logs are printed. A Go crash in those logs fails the test, because the engine
// would otherwise restart a crashed plugin unnoticed. New sets Config.Tuned unless the variable ISTHMUS_LAB_UNTUNED is set.
func New(t testing.TB, c Config) *Lab {
	t.Helper()
	c.Tuned = os.Getenv(untunedVariable) == ""
	if c.Progress == nil {
		c.Progress = func(step string) { t.Log(step) }
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	interrupt := make(chan os.Signal, 1)
	signal.Notify(interrupt, os.Interrupt, syscall.SIGTERM)
	up, over := make(chan *Lab, 1), make(chan struct{})
	go func() {
		select {
		case <-interrupt:
		case <-over:
			return
		}
		cancel()
		if l := <-up; l != nil {
			l.Down()
		}
		os.Exit(1)
	}()
	l, err := Up(ctx, c)
	up <- l
	if err != nil {
		close(over)
		t.Fatal(err)
	}
	t.Cleanup(func() {
		defer close(over)
		for _, h := range l.hosts {
			if crash := crashIn(h.watchedLogs()); crash != "" {
				t.Errorf("a program on %s crashed:\n%s", h.Name, crash)
			}
		}
		if t.Failed() {
			for _, h := range l.hosts {
				t.Logf("engine of %s:\n%s", h.Name, tail(h.Logs(), 40))
			}
		}
		if err := l.Down(); err != nil {
			t.Error(err)
		}
	})
	return l
}

// Must returns a function that fails the test if a command failed, and otherwise returns its output:
//
//	lab.Must(t)(h.Docker(ctx, "ps"))
func Must(t testing.TB) func(answer string, err error) string {
	return func(answer string, err error) string {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return answer
	}
}

// ExpectEnginePanic allows the host's engine to panic without failing the test. A plugin crash still fails the test.
func (h *Host) ExpectEnginePanic() { h.panics = true }

// watchedLogs returns the log lines that must not contain a crash.
func (h *Host) watchedLogs() string {
	if !h.panics {
		return h.Logs()
	}
	return strings.Join(slices.DeleteFunc(strings.Split(h.Logs(), "\n"), func(line string) bool { return !strings.Contains(line, " plugin=") }), "\n")
}

// stackTrace matches the start of the stack trace that a Go program prints after a panic, a fatal error or a signal.
var stackTrace = regexp.MustCompile(`(?m)^.*\bgoroutine \d+ .*\[`)

// crashIn returns the lines around the first crash in an engine log, which includes the output of plugins. It returns
// "" if there is no crash.
func crashIn(log string) string {
	at := stackTrace.FindStringIndex(log)
	if at == nil {
		return ""
	}
	after := strings.SplitN(log[at[0]:], "\n", 40)
	return tail(log[:at[0]], 5) + "\n" + strings.Join(after[:len(after)-1], "\n")
}
