package resolver

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"runtime"
	"runtime/debug"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/miekg/dns"
	"github.com/sirupsen/logrus"
	"go.uber.org/goleak"
)

func TestServer(t *testing.T) {
	d := newDocker(t, address("192.0.2.1"))
	addr := serve(t, d)
	for _, c := range []struct {
		network string
		query   *dns.Msg
		want    string
	}{
		{"udp", ask("web.", dns.TypeA), "NOERROR web. 10.0.0.2"},
		{"tcp", ask("web.", dns.TypeA), "NOERROR web. 10.0.0.2"},
		{"udp", ask("many.", dns.TypeA), "NOERROR TC many. 30 records"},
		{"tcp", ask("many.", dns.TypeA), "NOERROR many. 300 records"},
		{"udp", ask("example.com.", dns.TypeA), "NOERROR example.com. 192.0.2.1"},
		{"tcp", ask("example.com.", dns.TypeA), "NOERROR example.com. 192.0.2.1"},
	} {
		if got := exchange(t, c.network, addr, c.query); got != c.want {
			t.Errorf("%s: got %s, want %s", c.network, got, c.want)
		}
	}
}

func dialUDP(t testing.TB, addr string) *net.UDPConn {
	t.Helper()
	conn, err := net.Dial("udp", addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	_ = conn.SetDeadline(time.Now().Add(generousTimeout))
	return conn.(*net.UDPConn)
}

func TestUnreachable(t *testing.T) {
	d := newDocker(t, address("192.0.2.1"))
	addr := serve(t, d, func(c *Config) {
		c.DialDocker = func(context.Context, string) (net.Conn, error) { return nil, errors.New("no such namespace") }
	})
	d.stop()
	for _, network := range []string{"udp", "tcp"} {
		if got, want := exchange(t, network, addr, ask("example.com.", dns.TypeA, edns(1232))), "SERVFAIL example.com. OPT do=true"; got != want {
			t.Errorf("got %s, want %s", got, want)
		}
		if got, want := exchange(t, network, addr, ask("web.", dns.TypeA)), "NOERROR web. 10.0.0.2"; got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

// generousTimeout is the timeout for events that should be immediate, but may be delayed on a busy machine.
const generousTimeout = 30 * time.Second

// docker is a fake of Docker's resolver.
type docker struct {
	addr string
	stop func()
}

func newDocker(t testing.TB, answer dns.HandlerFunc) *docker {
	t.Helper()
	udp, tcp := sockets(t)
	var running sync.WaitGroup
	for _, s := range []*dns.Server{{PacketConn: udp, Handler: answer}, {Listener: tcp, Handler: answer}} {
		started := make(chan struct{})
		s.NotifyStartedFunc = func() { close(started) }
		running.Go(func() { _ = s.ActivateAndServe() })
		<-started
	}
	d := &docker{udp.LocalAddr().String(), sync.OnceFunc(func() {
		_, _ = udp.Close(), tcp.Close()
		running.Wait()
	})}
	t.Cleanup(d.stop)
	return d
}

func (d *docker) dial(ctx context.Context, network string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, network, d.addr)
}

// sockets opens a UDP and a TCP socket on the same loopback port.
func sockets(t testing.TB) (*net.UDPConn, *net.TCPListener) {
	t.Helper()
	for range 100 {
		udp, err := net.ListenUDP("udp4", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
		if err != nil {
			t.Fatal(err)
		}
		tcp, err := net.ListenTCP("tcp4", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: udp.LocalAddr().(*net.UDPAddr).Port})
		if err == nil {
			return udp, tcp
		}
		_ = udp.Close() // the TCP port is in use
	}
	t.Fatal("no port is free for both UDP and TCP")
	return nil, nil
}

// serve runs a server until the test ends, and returns its address.
func serve(t testing.TB, d *docker, change ...func(*Config)) string {
	t.Helper()
	udp, tcp := sockets(t)
	log := logrus.New()
	log.SetOutput(io.Discard)
	docker, err := net.Dial("udp", d.addr)
	if err != nil {
		t.Fatal(err)
	}
	cfg := Config{UDP: udp, TCP: tcp, Docker: docker.(*net.UDPConn), DialDocker: d.dial, Names: known, Log: log}
	for _, f := range change {
		f(&cfg)
	}
	s := New(cfg)
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error)
	go func() { ended <- s.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := <-ended; err != nil {
			t.Errorf("Run: %v", err)
		}
	})
	return udp.LocalAddr().String()
}

// exchange queries a server, retrying as real clients do, and returns the reply as one line.
func exchange(t *testing.T, network, addr string, m *dns.Msg) string {
	t.Helper()
	var reply *dns.Msg
	err := os.ErrDeadlineExceeded
	for end := time.Now().Add(generousTimeout); errors.Is(err, os.ErrDeadlineExceeded) && time.Now().Before(end); {
		reply, _, err = (&dns.Client{Net: network, Timeout: 5 * time.Second}).Exchange(m, addr)
	}
	if err != nil {
		t.Fatalf("ask for %v: %v", m.Question, err)
	}
	return render(t, packed(t, reply), false)
}

// address answers all questions with an address.
func address(addr string) dns.HandlerFunc {
	return func(w dns.ResponseWriter, m *dns.Msg) {
		reply := new(dns.Msg).SetReply(m)
		reply.RecursionAvailable = true
		record, err := dns.NewRR(m.Question[0].Name + " 2 IN A " + addr)
		if err == nil {
			reply.Answer = []dns.RR{record}
		}
		_ = w.WriteMsg(reply)
	}
}

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// TestIdleMemory checks the memory use of a server that is idle after answering and forwarding queries. A host may run
// a thousand servers.
func TestIdleMemory(t *testing.T) {
	const servers, limit = 100, 30_000
	used := func() uint64 {
		// The second collection empties the pools, and each collection halves the stacks.
		for range 5 {
			debug.FreeOSMemory()
		}
		var m runtime.MemStats
		runtime.ReadMemStats(&m)
		return m.HeapAlloc + m.StackInuse
	}
	d := newDocker(t, address("192.0.2.1"))
	before := used()
	for range servers {
		addr := serve(t, d)
		for _, network := range []string{"udp", "tcp"} {
			exchange(t, network, addr, ask("many.", dns.TypeA))
			exchange(t, network, addr, ask("example.com.", dns.TypeA))
		}
	}
	each := (used() - before) / servers
	t.Logf("%d bytes per server", each)
	if each > limit {
		t.Errorf("an idle server takes %d bytes, more than %d", each, limit)
	}
}

func dialTCP(t *testing.T, addr string) *net.TCPConn {
	t.Helper()
	conn, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	_ = conn.SetDeadline(time.Now().Add(generousTimeout))
	return conn.(*net.TCPConn)
}

// TestPipeline checks a client that sends all of its queries at once and then closes its side. Replies for known names
// must not wait for forwarded queries.
func TestPipeline(t *testing.T) {
	release := make(chan struct{})
	d := newDocker(t, func(w dns.ResponseWriter, m *dns.Msg) {
		<-release
		address("192.0.2.1")(w, m)
	})
	conn := dialTCP(t, serve(t, d))
	for _, name := range []string{"a.example.", "web.", "b.example.", "db.app."} {
		if err := writeMessage(conn, packed(t, ask(name, dns.TypeA))); err != nil {
			t.Fatal(err)
		}
	}
	_ = conn.CloseWrite()
	var got []string
	for {
		reply, err := readMessage(conn, dns.MaxMsgSize)
		if err == io.EOF {
			break
		}
		if err != nil {
			t.Fatal(err)
		}
		got = append(got, render(t, reply, false))
		if len(got) == 2 {
			close(release)
		}
	}
	want := []string{"NOERROR web. 10.0.0.2", "NOERROR db.app. 10.0.0.3", "NOERROR a.example. 192.0.2.1", "NOERROR b.example. 192.0.2.1"}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

// TestManyClients checks that a thousand idle or stalled connections do not lock out other clients.
func TestManyClients(t *testing.T) {
	d := newDocker(t, address("192.0.2.1"))
	addr := serve(t, d)
	conns := make([]*net.TCPConn, 1000)
	for i := range conns {
		conns[i] = dialTCP(t, addr)
		if i%2 == 0 {
			if _, err := conns[i].Write([]byte{0, 100, 1, 2, 3}); err != nil {
				t.Fatal(err)
			}
		}
	}
	for _, name := range []string{"web.", "example.com."} {
		exchange(t, "tcp", addr, ask(name, dns.TypeA))
		exchange(t, "udp", addr, ask(name, dns.TypeA))
	}
	for _, conn := range conns[:len(conns)-maxClients] {
		if _, err := conn.Read(make([]byte, 1)); err == nil {
			t.Fatal("an answer to nothing")
		}
	}
}

// TestHalfMessage checks that a client that stalls in the middle of a message is disconnected.
func TestHalfMessage(t *testing.T) {
	t.Parallel()
	conn := dialTCP(t, serve(t, newDocker(t, address("192.0.2.1"))))
	if _, err := conn.Write([]byte{0, 100, 1, 2, 3}); err != nil {
		t.Fatal(err)
	}
	if n, err := conn.Read(make([]byte, 1)); n != 0 || err != io.EOF {
		t.Errorf("read %d bytes: %v", n, err)
	}
}

// TestRunEnds checks that Run returns when one of its sockets is closed.
func TestRunEnds(t *testing.T) {
	for _, which := range []string{"udp", "tcp"} {
		udp, tcp := sockets(t)
		docker, err := net.Dial("udp", udp.LocalAddr().String())
		if err != nil {
			t.Fatal(err)
		}
		ended := make(chan error)
		go func() {
			ended <- New(Config{UDP: udp, TCP: tcp, Docker: docker.(*net.UDPConn), Names: known}).Run(context.Background())
		}()
		if which == "udp" {
			_ = udp.Close()
		} else {
			_ = tcp.Close()
		}
		if err := <-ended; err != nil {
			t.Errorf("%s closed: %v", which, err)
		}
	}
}
