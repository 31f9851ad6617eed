//go:build kernel

package intercept

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cilium/ebpf/link"
	vishvananda "github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// TestIntercept checks that queries from every client and socket are intercepted, and that they reach Docker's resolver
// again as soon as the plugin is gone.
func TestIntercept(t *testing.T) {
	eachMechanism(t, func(t *testing.T) {
		t.Run("ends", testShutdown)
		t.Run("firewall", firewall)
	})
}

// eachMechanism runs a test with the program, and with the fallback.
func eachMechanism(t *testing.T, test func(*testing.T)) {
	t.Run("program", test)

	t.Run("fallback", func(t *testing.T) {
		useFallback(t)
		test(t)
	})
}

func useFallback(t *testing.T) {
	attach = func(*Sockets) (link.Link, error) { return nil, errors.New("an old kernel") }
	t.Cleanup(func() { attach = attachProgram })
}

// awaitAnswers waits until who answers a client that keeps its socket, a new UDP client and a new TCP client.
func awaitAnswers(t *testing.T, ns *os.File, steady net.Conn, who string, within time.Duration) {
	t.Helper()

	for deadline := time.Now().Add(within); ; time.Sleep(10 * time.Millisecond) {
		got := []string{ask(steady), ask(dial(t, ns, "udp")), ask(dial(t, ns, "tcp"))}
		if slices.Equal(got, []string{who, who, who}) {
			return
		}

		if time.Now().After(deadline) {
			t.Fatalf("answered by %q, want %s", got, who)
		}
	}
}

// testShutdown stops the interception in every possible way. One client keeps its socket open, as c-ares does, so that
// its conntrack entry persists.
func testShutdown(t *testing.T) {
	ns := dockerSandbox(t)
	steady := dial(t, ns, "udp")
	wants := func(who string, within time.Duration) {
		t.Helper()
		awaitAnswers(t, ns, steady, who, within)
	}
	wants("docker", 0)
	for _, end := range []struct {
		name   string
		do     func(*Sockets) error
		within time.Duration
	}{
		{"closed", (*Sockets).Close, 0},
		{"killed", func(s *Sockets) error { // close only what the kernel closes when a process dies
			if _, ok := s.redirect.(*fallback); ok {
				stall(s)
				s.redirect = nil
			}
			return s.Close()
		}, 2 * time.Second},
		{"closed after that", (*Sockets).Close, 0},
	} {
		s := open(t, ns)
		wants("isthmus", 0)
		c, err := s.DialDocker(t.Context(), "tcp4")
		if err != nil {
			t.Fatal(err)
		}
		if got := []string{ask(c), ask(s.Docker)}; got[0] != "docker" || got[1] != "docker" {
			t.Errorf("Docker's resolver is %q by TCP and UDP", got)
		}
		// A container may run its own DNS server.
		err = sandbox.Enter(int(ns.Fd()), func() error {
			c, err := net.ListenPacket("udp", ":53")
			if err == nil {
				err = c.Close()
			}
			return err
		})
		if err != nil {
			t.Errorf("the container cannot use port 53: %v", err)
		}
		if err := end.do(s); err != nil {
			t.Errorf("%s: %v", end.name, err)
		}
		wants("docker", end.within)
	}
}

// firewall checks that a container's own firewall rules treat the plugin exactly like Docker's resolver.
func firewall(t *testing.T) {
	const byState = "policy drop; ct state new,established,related accept;"
	for name, rules := range map[string]string{
		"by state out":         "chain out { type filter hook output priority 0; " + byState + " }",
		"by state in":          "chain in { type filter hook input priority 0; " + byState + " }",
		"untracked is dropped": "chain out { type filter hook output priority 0; ct state invalid,untracked drop; }",
		"untracked on arrival": "chain pre { type filter hook prerouting priority 0; ct state invalid,untracked drop; ip daddr 127.0.0.12 ct state new drop; }",
		"to Docker's resolver": "chain out { type filter hook output priority 0; ct state established accept; ip daddr 127.0.0.11 accept; drop; }",
	} {
		ns := dockerSandbox(t)
		nft(t, ns, "table ip own {\n"+rules+"\n}")
		s := open(t, ns)
		if got := []string{ask(dial(t, ns, "udp")), ask(dial(t, ns, "tcp")), ask(s.Docker)}; !slices.Equal(got, []string{"isthmus", "isthmus", "docker"}) {
			t.Errorf("%s: answered by %q", name, got)
		}
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	}

	// A resolver inside the container receives all queries to port 53, but not the queries that the plugin forwards.
	ns := dockerSandbox(t)
	nft(t, ns, "table ip own { chain out { type nat hook output priority -110; ip daddr 127.0.0.11 udp dport 53 redirect to :5353; }\n}")
	s := open(t, ns)
	defer s.Close()
	err := sandbox.Enter(int(ns.Fd()), func() error {
		proxy, err := net.ListenPacket("udp", ":5353")
		if err == nil {
			t.Cleanup(func() { proxy.Close() })
			serve(proxy, nil, "proxy", nil)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	if got := []string{ask(dial(t, ns, "udp")), ask(s.Docker)}; !slices.Equal(got, []string{"proxy", "docker"}) {
		t.Errorf("with a resolver of its own: answered by %q", got)
	}
}

// TestUserNamespace checks interception with userns-remap. The container's network namespace then belongs to another
// user namespace, in which the kernel rejects rules that modify packets.
func TestUserNamespace(t *testing.T) { eachMechanism(t, testUserNamespace) }

func testUserNamespace(t *testing.T) {
	c := exec.Command("sleep", "infinity")
	root := []syscall.SysProcIDMap{{ContainerID: 0, HostID: 100000, Size: 1}}
	c.SysProcAttr = &syscall.SysProcAttr{Cloneflags: unix.CLONE_NEWUSER | unix.CLONE_NEWNET, UidMappings: root, GidMappings: root}
	if err := c.Start(); err != nil {
		t.Fatal(err)
	}
	defer c.Wait()
	defer c.Process.Kill()
	ns, err := os.Open(fmt.Sprintf("/proc/%d/ns/net", c.Process.Pid))
	if err != nil {
		t.Fatal(err)
	}
	defer ns.Close()
	if err := sandbox.Enter(int(ns.Fd()), loopback); err != nil {
		t.Fatal(err)
	}
	resolverIn(t, ns)
	open(t, ns)
	if got := []string{ask(dial(t, ns, "udp")), ask(dial(t, ns, "tcp"))}; !slices.Equal(got, []string{"isthmus", "isthmus"}) {
		t.Errorf("answered by %q", got)
	}
}

// TestFinder checks that Docker's resolver is found only when both of its sockets exist.
func TestFinder(t *testing.T) {
	if !hasDiag() {
		t.Error("the kernel does not answer sock_diag requests; load the module tcp_diag")
	}

	t.Run("sock_diag", testFinder)

	before := hasDiag
	t.Cleanup(func() { hasDiag = before })
	hasDiag = func() bool { return false }

	t.Run("proc", testFinder)
}

// TestFinderInEmptySandbox checks that polling reads no socket table before the sandbox has a socket.
func TestFinderInEmptySandbox(t *testing.T) {
	f, err := NewFinder(namespace(t))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()

	if err := errors.Join(f.udp.Close(), f.tcp.Close()); err != nil {
		t.Fatal(err)
	}

	if _, err := f.Find(); !errors.Is(err, ErrNoResolver) {
		t.Errorf("a table was read: %v", err)
	}
}

// TestFinderInBusySandbox checks that the resolver is found while the container opens and closes other UDP sockets, as
// it does for every DNS query.
func TestFinderInBusySandbox(t *testing.T) {
	ns := dockerSandbox(t)

	f, err := NewFinder(ns)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()

	want, err := f.Find()
	if err != nil {
		t.Fatal(err)
	}

	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error, 1)

	go func() { ended <- sandbox.Enter(int(ns.Fd()), func() error { return reopenSockets(ctx) }) }()

	for range 500 {
		if got, err := f.Find(); err != nil || got != want {
			t.Errorf("found %+v, %v; want %+v", got, err, want)
			break
		}
	}

	stop()

	if err := <-ended; err != nil {
		t.Error(err)
	}
}

// reopenSockets replaces a few UDP sockets continuously, until ctx is canceled.
func reopenSockets(ctx context.Context) error {
	for ctx.Err() == nil {
		var sockets [12]net.PacketConn

		for i := range sockets {
			c, err := net.ListenPacket("udp4", "127.0.0.1:0")
			if err != nil {
				return err
			}

			sockets[i] = c
		}

		for _, c := range sockets {
			c.Close()
		}
	}

	return nil
}

// openOtherTCPSockets opens sockets that differ from Docker's resolver in their address, owner or state.
func openOtherTCPSockets(t *testing.T) error {
	const nobody = 65534

	other, err := net.Listen("tcp4", "127.0.0.1:0")
	if err != nil {
		return err
	}
	t.Cleanup(func() { other.Close() })

	connected, err := net.DialTCP("tcp4", &net.TCPAddr{IP: dockerIP[:]}, other.Addr().(*net.TCPAddr))
	if err != nil {
		return err
	}
	t.Cleanup(func() { connected.Close() })

	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	t.Cleanup(func() { unix.Close(fd) })

	return errors.Join(unix.Fchown(fd, nobody, nobody), unix.Bind(fd, &unix.SockaddrInet4{Addr: dockerIP}), unix.Listen(fd, 1))
}

func testFinder(t *testing.T) {
	ns := namespace(t)
	f, err := NewFinder(ns)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	var want Ports
	for _, open := range []func() error{
		func() error { return nil },
		func() error { return openOtherTCPSockets(t) },
		func() error { // a socket of another program
			_, err := listenPacket(t, "127.0.0.1:0")
			return err
		},
		func() error {
			c, err := listenPacket(t, "127.0.0.11:0")
			if err == nil {
				want.UDP = c.LocalAddr().(*net.UDPAddr).AddrPort().Port()
			}
			return err
		},
	} {
		if err := sandbox.Enter(int(ns.Fd()), open); err != nil {
			t.Fatal(err)
		}
		if got, err := f.Find(); !errors.Is(err, ErrNoResolver) {
			t.Fatalf("found %+v, %v before there was any", got, err)
		}
	}
	err = sandbox.Enter(int(ns.Fd()), func() error {
		l, err := net.Listen("tcp4", "127.0.0.11:0")
		if err == nil {
			t.Cleanup(func() { l.Close() })
			want.TCP = l.Addr().(*net.TCPAddr).AddrPort().Port()
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	if got, err := f.Find(); err != nil || got != want {
		t.Errorf("found %+v, %v; want %+v", got, err, want)
	}
	if err := sandbox.Enter(int(ns.Fd()), func() error { _, err := listenPacket(t, "127.0.0.11:0"); return err }); err != nil {
		t.Fatal(err)
	}
	if got, err := f.Find(); err == nil || errors.Is(err, ErrNoResolver) {
		t.Errorf("of two, %+v was taken", got)
	}
}

func listenPacket(t *testing.T, address string) (net.PacketConn, error) {
	c, err := net.ListenPacket("udp4", address)
	if err == nil {
		t.Cleanup(func() { c.Close() })
	}
	return c, err
}

// open starts intercepting queries with sockets that answer "isthmus".
func open(t *testing.T, ns *os.File) *Sockets {
	t.Helper()
	f, err := NewFinder(ns)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	docker, err := f.Find()
	if err != nil {
		t.Fatal(err)
	}
	s, err := Open(ns, docker)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close() })
	serve(s.UDP, s.TCP, "isthmus", Source)
	return s
}

// namespace makes a network namespace with a loopback interface.
func namespace(t *testing.T) *os.File {
	t.Helper()
	var ns *os.File
	made := make(chan error)
	go func() {
		runtime.LockOSThread() // the thread ends with the goroutine
		made <- func() (err error) {
			if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
				return err
			}
			if ns, err = os.Open("/proc/thread-self/ns/net"); err != nil {
				return err
			}
			return loopback()
		}()
	}()
	if err := <-made; err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { ns.Close() })
	return ns
}

func loopback() error {
	lo, err := vishvananda.LinkByName("lo")
	if err != nil {
		return err
	}
	return vishvananda.LinkSetUp(lo)
}

// nft adds rules in a namespace.
func nft(t *testing.T, ns *os.File, rules string) {
	t.Helper()
	err := sandbox.Enter(int(ns.Fd()), func() error {
		c := exec.Command("nft", "-f", "-")
		c.Stdin = strings.NewReader(rules)
		if out, err := c.CombinedOutput(); err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}

// dockerSandbox returns a network namespace with a resolver like Docker's.
func dockerSandbox(t *testing.T) *os.File {
	t.Helper()
	ns := namespace(t)
	resolverIn(t, ns)
	return ns
}

// resolverIn starts a resolver in a namespace the way Docker does, on a random port behind NAT rules.
func resolverIn(t *testing.T, ns *os.File) {
	t.Helper()
	var packets net.PacketConn
	var streams net.Listener
	err := sandbox.Enter(int(ns.Fd()), func() (err error) {
		if packets, err = listenPacket(t, "127.0.0.11:0"); err == nil {
			streams, err = net.Listen("tcp", "127.0.0.11:0")
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { streams.Close() })
	serve(packets, streams, "docker", nil)
	nft(t, ns, fmt.Sprintf(`table ip docker-dns {
		chain out { type nat hook output priority -100; ip daddr 127.0.0.11 udp dport 53 dnat to %s; ip daddr 127.0.0.11 tcp dport 53 dnat to %s; }
	}`, packets.LocalAddr(), streams.Addr()))
}

// serve answers every line with a name, until the sockets are closed.
func serve(packets net.PacketConn, streams net.Listener, name string, source []byte) {
	go func() {
		buf := make([]byte, 100)
		for {
			_, from, err := packets.ReadFrom(buf)
			if err != nil {
				return
			}
			packets.(*net.UDPConn).WriteMsgUDP([]byte(name+"\n"), source, from.(*net.UDPAddr))
		}
	}()
	if streams == nil {
		return
	}
	go func() {
		for {
			c, err := streams.Accept()
			if err != nil {
				return
			}
			fmt.Fprintln(c, name)
			c.Close()
		}
	}()
}

func dial(t *testing.T, ns *os.File, network string) (c net.Conn) {
	t.Helper()
	err := sandbox.Enter(int(ns.Fd()), func() (err error) {
		c, err = new(net.Dialer).DialContext(context.Background(), network, "127.0.0.11:53")
		return err
	})
	if err != nil {
		return nil // the caller retries
	}
	t.Cleanup(func() { c.Close() })
	return c
}

// ask sends a query and returns the name of the server that answers.
func ask(c net.Conn) string {
	if c == nil {
		return "nobody"
	}
	c.SetDeadline(time.Now().Add(time.Second))
	fmt.Fprintln(c, "who?")
	line, err := bufio.NewReader(c).ReadString('\n')
	if err != nil {
		return err.Error()
	}
	return strings.TrimSpace(line)
}
