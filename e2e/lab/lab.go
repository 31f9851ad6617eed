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

// Lab is a set of hosts, other machines, and the switch between them. Its methods may be called
// concurrently.
type Lab struct {
	config Config
	dir    string
	sw     *node
	hosts  []*Host

	mu    sync.Mutex // guards state
	state state
}

// Up makes a lab, removing those that were left behind first. It returns when
// every engine answers and has the image [Image]. Unless detached, the lab ends
// with this process; Down must be called either way to remove it.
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
		if ctx.Err() != nil { // what failed then failed for that
			err = fmt.Errorf("create lab: %w", context.Cause(ctx))
		}
		return nil, errors.Join(err, l.Down())
	}
	return l, nil
}

// reserve takes an id for the lab, so that no one else takes or sweeps it.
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

// assemble makes the values of a lab without starting anything.
func assemble(s state) *Lab {
	l := &Lab{config: s.Config, dir: s.Dir, state: s}
	l.sw = l.node(switchName)
	for i := 1; i <= s.Config.Hosts; i++ {
		h := &Host{node: l.node(fmt.Sprintf("host%d", i)), Index: i, lab: l}
		h.Name, h.systemd = h.name, s.Config.Systemd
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
	if l.config.Systemd {
		lower, err = tree.Systemd(ctx, "trixie", l.config.Progress)
	}
	if err != nil {
		return err
	}
	l.config.Progress("starting the switch and the registry")
	if err := l.startSwitch(ctx); err != nil {
		return err
	}
	l.config.Progress(fmt.Sprintf("starting %d hosts and their engines", len(l.hosts)))
	l.state.Tree = lower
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
			if err := h.StartEngine(gctx); err != nil {
				return err
			}
			return h.importImage(gctx, image)
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.state.Made = true
	return l.state.write()
}

// Attach returns a detached lab that another process made.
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
	l := assemble(s)
	for _, h := range l.hosts {
		h.lower = s.Tree
	}
	return l, nil
}

// Down ends every process of the lab and removes its disks.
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

// ID names the lab among those of the machine.
func (l *Lab) ID() string { return l.config.ID }

// Hosts returns all hosts, host1 first.
func (l *Lab) Hosts() []*Host { return append([]*Host(nil), l.hosts...) }

// Host returns host i, counted from 1.
func (l *Lab) Host(i int) *Host { return l.hosts[i-1] }

// remember notes a node's new first process for other processes and for Sweep.
func (l *Lab) remember(n *node) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.state.Nodes[n.name] = n.pid()
	return l.state.write()
}

// forget is for a node that is gone for good.
func (l *Lab) forget(n *node) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.state.Nodes, n.name)
	return l.state.write()
}

// Config says what lab to make. The zero value is three hosts with this
// machine's engine on an IPv4 and IPv6 underlay with an MTU of 1500 bytes.
type Config struct {
	// ID names the lab among those of the machine; drawn when empty.
	ID string `json:"id"`
	// Hosts is how many there are, 1 to 200.
	Hosts int `json:"hosts"`
	// IPv6Underlay leaves the hosts without an IPv4 address on the underlay.
	// Otherwise they have both, and know each other's names by IPv4.
	IPv6Underlay bool `json:"ipv6Underlay,omitempty"`
	// MTU of every underlay link in bytes.
	MTU int `json:"mtu"`
	// Engine is empty for docker.io as installed on the machine, the name of
	// the Debian release that it is taken from, such as trixie or sid, or moby
	// for the newest version, built from source.
	Engine string `json:"engine,omitempty"`
	// Legacy is the host whose iptables is iptables-legacy, as on Ubuntu 20.04: what its
	// engine writes is not in nftables. None when 0.
	Legacy int `json:"legacy,omitempty"`
	// Remapped is the host whose engine gives containers users of their own (userns-remap). None when 0.
	Remapped int `json:"remapped,omitempty"`
	// Systemd is the first process of each host, of Debian trixie, and the engine a service of it.
	Systemd bool `json:"systemd,omitempty"`
	// Detached labs stay up when the process that made them ends.
	Detached bool `json:"detached,omitempty"`
	// Progress is told of each long step. It may be nil.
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
	case os.Geteuid() != 0:
		return c, errors.New("create lab: root privileges are required for namespaces and mounts")
	}
	return c, nil
}

// The underlay is the same in every lab. The switch is the hosts' default
// gateway, forwards nothing, and refuses their DNS queries at once.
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

// runDir holds what is known of running labs; it is empty after the machine
// booted, as it must be.
const runDir = "/run/isthmus-lab"

// diskDir holds the hosts' disks. It must not lie on an overlay.
func diskDir() string {
	if dir := os.Getenv("ISTHMUS_LAB_DIR"); dir != "" {
		return dir
	}
	return "/var/tmp/isthmus-lab"
}

func statePath(id string) string  { return filepath.Join(runDir, id, "state.json") }
func labDir(id string) string     { return filepath.Join(diskDir(), id) }
func cgroupPath(id string) string { return "isthmus-lab-" + id }

// New makes a lab that ends with the test, or when the test is interrupted.
// When the test failed, the ends of the engines' logs are shown; it fails if one
// has the crash of a Go program, since the engine starts a plugin again in silence.
// Progress goes to the test's log.
func New(t testing.TB, c Config) *Lab {
	t.Helper()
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

// Must takes the answer of a command that has to succeed:
// lab.Must(t)(h.Docker(ctx, "ps")).
func Must(t testing.TB) func(answer string, err error) string {
	return func(answer string, err error) string {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return answer
	}
}

// ExpectEnginePanic is for a test that makes the engine itself panic. A crash of a plugin still fails it.
func (h *Host) ExpectEnginePanic() { h.panics = true }

// watchedLogs are the lines in which no crash may be.
func (h *Host) watchedLogs() string {
	if !h.panics {
		return h.Logs()
	}
	return strings.Join(slices.DeleteFunc(strings.Split(h.Logs(), "\n"), func(line string) bool { return !strings.Contains(line, " plugin=") }), "\n")
}

// trace begins the stack of a Go program that ended by a panic, a fault of its own or a signal.
var trace = regexp.MustCompile(`(?m)^.*\bgoroutine \d+ .*\[`)

// crashIn returns the lines around the first crash in the log of an engine, which has a line for each
// line of its plugins; empty if there is none.
func crashIn(log string) string {
	at := trace.FindStringIndex(log)
	if at == nil {
		return ""
	}
	after := strings.SplitN(log[at[0]:], "\n", 40)
	return tail(log[:at[0]], 5) + "\n" + strings.Join(after[:len(after)-1], "\n")
}
