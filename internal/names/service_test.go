//go:build kernel

package names

import (
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/miekg/dns"
	"github.com/sirupsen/logrus"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// dockerSandbox is a network namespace in which a resolver like Docker's can be started.
type dockerSandbox struct {
	path string
	ns   *os.File
	addr string // address of the resolver
	stop func()

	lookups atomic.Int32 // queries for web that the resolver has received
}

func newDockerSandbox(t testing.TB) *dockerSandbox {
	t.Helper()
	d := &dockerSandbox{}
	made := make(chan error)
	go func() {
		runtime.LockOSThread() // the thread ends with the goroutine
		made <- func() (err error) {
			if err = unix.Unshare(unix.CLONE_NEWNET); err != nil {
				return err
			}
			if d.ns, err = os.Open("/proc/thread-self/ns/net"); err != nil {
				return err
			}
			lo, err := netlink.LinkByName("lo")
			if err != nil {
				return err
			}
			return netlink.LinkSetUp(lo)
		}()
	}()
	if err := <-made; err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { d.ns.Close() })
	d.path = fmt.Sprintf("/proc/self/fd/%d", d.ns.Fd())
	return d
}

func (d *dockerSandbox) enter(t testing.TB, fn func() error) {
	t.Helper()
	if err := sandbox.Enter(int(d.ns.Fd()), fn); err != nil {
		t.Fatal(err)
	}
}

// start starts a resolver on a random port, as a restarted engine does. It answers every query with NXDOMAIN.
func (d *dockerSandbox) start(t testing.TB) {
	t.Helper()
	server := &dns.Server{PacketConn: d.listen(t), Handler: dns.HandlerFunc(func(w dns.ResponseWriter, m *dns.Msg) {
		if m.Question[0].Name == "web." {
			d.lookups.Add(1)
		}

		_ = w.WriteMsg(new(dns.Msg).SetRcode(m, dns.RcodeNameError))
	})}
	go func() { _ = server.ActivateAndServe() }()
}

// listen opens the sockets of a resolver.
func (d *dockerSandbox) listen(t testing.TB) (udp net.PacketConn) {
	t.Helper()
	var tcp net.Listener
	d.enter(t, func() (err error) {
		if udp, err = net.ListenPacket("udp4", "127.0.0.11:0"); err == nil {
			tcp, err = net.Listen("tcp4", "127.0.0.11:0")
		}
		return err
	})
	d.addr = udp.LocalAddr().String()
	d.stop = func() { _, _ = udp.Close(), tcp.Close() }
	t.Cleanup(func() { d.stop() })
	return udp
}

// finds waits until a container in the sandbox gets an answer for a name.
func (d *dockerSandbox) finds(t *testing.T, name, want string) {
	t.Helper()
	for start := time.Now(); ; {
		var conn net.Conn
		d.enter(t, func() (err error) { conn, err = net.Dial("udp4", d.addr); return err })
		reply, _, err := (&dns.Client{Timeout: time.Second}).ExchangeWithConn(new(dns.Msg).SetQuestion(name, dns.TypeA), &dns.Conn{Conn: conn})
		conn.Close()
		got := fmt.Sprint(err)
		if err == nil {
			got = dns.RcodeToString[reply.Rcode]
			for _, r := range reply.Answer {
				got += " " + r.(*dns.A).A.String()
			}
		}
		if got == want {
			return
		}
		if time.Since(start) > 30*time.Second {
			t.Fatalf("%s is %s, want %s", name, got, want)
		}
	}
}

// TestService checks that a sandbox is served across engine restarts, and what happens when the container has its own
// firewall.
func TestService(t *testing.T) {
	log := logrus.New()
	log.SetOutput(io.Discard)
	web := cluster.Record{Network: 1, Endpoint: cluster.EndpointID{1}, Names: cluster.NamesOf([]string{"web"}), IPv4: netip.MustParseAddr("10.0.0.2")}
	d := newDockerSandbox(t)
	host := local{called: "web", sandboxes: []Sandbox{{Path: d.path, Networks: []Network{{ID: 1, Name: "app"}}}}}
	p := &Publisher{Local: host, Gossip: emptyGossip{}}
	p.Publish([]cluster.Record{web})
	s := NewService(Config{Local: host, Gossip: emptyGossip{}, Publisher: p, Dir: t.TempDir(), Log: log})
	ended := make(chan error, 1)
	go func() { ended <- s.Run(t.Context()) }()

	s.AwaitServing(t.Context(), d.path, 1) // returns because the sandbox has no resolver

	d.start(t)
	s.AwaitServing(t.Context(), d.path, 1)
	d.finds(t, "web.", "NOERROR 10.0.0.2")
	if d.lookups.Load() > 0 {
		t.Error("the first query has reached Docker's resolver")
	}

	d.finds(t, "example.com.", "NXDOMAIN")
	d.stop()
	s.EngineStarted() // the engine's resolvers start later
	d.finds(t, "web.", "NOERROR 10.0.0.2")
	d.start(t)
	d.finds(t, "web.", "NOERROR 10.0.0.2")
	if err := s.Err(); err != nil {
		t.Error(err)
	}

	// This firewall lets only Docker's sockets send, so Docker's resolver must answer all queries.
	d.enter(t, func() error {
		c := exec.Command("nft", "-f", "-")
		c.Stdin = strings.NewReader("table ip own {\nchain out { type filter hook output priority 0; ip saddr 127.0.0.12 drop; }\n}")
		return c.Run()
	})
	d.finds(t, "example.com.", "NXDOMAIN")
	d.finds(t, "web.", "NXDOMAIN")
	if err := s.Err(); err == nil || !strings.Contains(err.Error(), "firewall") {
		t.Errorf("the reason is %v", err)
	}
}

// TestServiceReportsUnknownResolver checks that the service reports a resolver that it cannot identify after an engine
// restart, and serves the sandbox again when the cause is gone.
func TestServiceReportsUnknownResolver(t *testing.T) {
	d := newDockerSandbox(t)
	d.start(t)

	s := serveWeb(t, d.path)
	d.finds(t, "web.", "NOERROR 10.0.0.2")

	d.stop()
	d.start(t)

	var other net.PacketConn

	d.enter(t, func() (err error) {
		other, err = net.ListenPacket("udp4", "127.0.0.11:0")
		return err
	})
	defer other.Close()

	s.EngineStarted()

	lantest.Await(t, "wait for the report", func() error {
		if report := fmt.Sprint(s.Err()); !strings.Contains(report, "several sockets") {
			return fmt.Errorf("the service reports %s", report)
		}

		return nil
	})

	other.Close()
	d.finds(t, "web.", "NOERROR 10.0.0.2")

	if err := s.Err(); err != nil {
		t.Error(err)
	}
}

// serveWeb runs a service that resolves the name web in one sandbox, until the test ends.
func serveWeb(t *testing.T, path string) *Service {
	log := logrus.New()
	log.SetOutput(io.Discard)

	host := local{called: "web", sandboxes: []Sandbox{{Path: path, Networks: []Network{{ID: 1, Name: "app"}}}}}

	p := &Publisher{Local: host, Gossip: emptyGossip{}}
	p.Publish([]cluster.Record{{Network: 1, Endpoint: cluster.EndpointID{1}, IPv4: netip.MustParseAddr("10.0.0.2")}})

	s := NewService(Config{Local: host, Gossip: emptyGossip{}, Publisher: p, Dir: t.TempDir(), Log: log})
	ended := make(chan error, 1)

	go func() { ended <- s.Run(t.Context()) }()
	t.Cleanup(func() { <-ended })

	return s
}

// TestServiceAwaitsSandbox checks that the service does not poll for a sandbox that Docker creates after Join.
func TestServiceAwaitsSandbox(t *testing.T) {
	path := filepath.Join(t.TempDir(), "sandbox")
	s := serveWeb(t, path)

	lantest.Await(t, "wait for the sandbox", func() error {
		s.creations.mu.Lock()
		defer s.creations.mu.Unlock()

		if n := len(s.creations.waiting); n != 1 {
			return fmt.Errorf("%d servers wait for a notification", n)
		}

		return nil
	})

	d := newDockerSandbox(t)
	if err := os.Symlink(d.path, path); err != nil {
		t.Fatal(err)
	}

	d.start(t)
	d.finds(t, "web.", "NOERROR 10.0.0.2")
}

// emptyGossip is a Gossip without any other hosts.
type emptyGossip struct{}

func (emptyGossip) Publish([]cluster.Record)   {}
func (emptyGossip) Streams() []cluster.Stream  { return nil }
func (emptyGossip) Members() []cluster.Member  { return nil }
func (emptyGossip) Converged() bool            { return true }
func (emptyGossip) Subscribe() <-chan struct{} { return nil }

// BenchmarkSandboxes serves a thousand idle sandboxes. It reports the memory per sandbox, excluding kernel memory, and
// the total CPU usage.
func BenchmarkSandboxes(b *testing.B) {
	const count = 1000
	log := logrus.New()
	log.SetOutput(io.Discard)
	for range b.N {
		var sandboxes []Sandbox
		for range count {
			d := newDockerSandbox(b)
			d.listen(b)
			sandboxes = append(sandboxes, Sandbox{Path: d.path, Networks: []Network{{ID: 1, Name: "app"}}})
		}
		before := resident(b)
		s := NewService(Config{
			Gossip: emptyGossip{}, Local: local{sandboxes: sandboxes}, Dir: b.TempDir(), Log: log,
			Publisher: &Publisher{},
		})
		go s.Run(b.Context())
		for _, box := range sandboxes {
			s.AwaitServing(b.Context(), box.Path, 1)
		}
		if err := s.Err(); err != nil {
			b.Fatal(err)
		}
		b.ReportMetric(float64(resident(b)-before)/count, "kB/sandbox")
		spent, start := cpuTime(b), time.Now()
		time.Sleep(5 * time.Second)
		b.ReportMetric(100*float64(cpuTime(b)-spent)/float64(time.Since(start)), "%processor")
	}
}

// resident returns the resident memory of this process in kB, after garbage collection.
func resident(b *testing.B) (kB int) {
	debug.FreeOSMemory()
	text, err := os.ReadFile("/proc/self/statm")
	var size, pages int
	if err == nil {
		_, err = fmt.Sscan(string(text), &size, &pages)
	}
	if err != nil {
		b.Fatal(err)
	}
	return pages * os.Getpagesize() / 1000
}

func cpuTime(b *testing.B) time.Duration {
	var used unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &used); err != nil {
		b.Fatal(err)
	}
	return time.Duration(used.Utime.Nano() + used.Stime.Nano())
}
