//go:build kernel

package fastpath

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// connect returns both ends of a TCP connection from a fixed source port. Closing either end sends an RST.
func connect(t *testing.T, from *host, l net.Listener) (client, server net.Conn) {
	t.Helper()
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{Port: 40000}, Timeout: 10 * time.Second, KeepAlive: -1}
	err := from.container.In(func() (err error) { client, err = dialer.Dial("tcp", l.Addr().String()); return err })
	if err == nil {
		server, err = l.Accept()
	}
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []net.Conn{client, server} {
		t.Cleanup(func() { c.Close() })
		if err := errors.Join(c.(*net.TCPConn).SetLinger(0), c.(*net.TCPConn).SetKeepAlive(false)); err != nil {
			t.Fatal(err)
		}
	}
	return client, server
}

// sendBulk sends the given number of megabytes and waits until they have arrived.
func sendBulk(t *testing.T, from, to net.Conn, megabytes int) {
	t.Helper()
	go func() {
		b := make([]byte, 1<<20)
		for range megabytes {
			_, _ = from.Write(b) // a failed write makes the read below fail
		}
	}()
	b := make([]byte, 1<<20)
	for n := range megabytes {
		_ = to.SetReadDeadline(time.Now().Add(15 * time.Second))
		if _, err := io.ReadFull(to, b); err != nil {
			t.Fatalf("after %d MB: %v", n, err)
		}
	}
}

// sendBulkFast sends data until the fast path has forwarded more than one TCP window.
func sendBulkFast(t *testing.T, from, to net.Conn, h *host) {
	t.Helper()
	out, in := h.programs.PacketCounts()
	lantest.Await(t, "the fast path", func() error {
		sendBulk(t, from, to, 32)
		if nowOut, nowIn := h.programs.PacketCounts(); nowOut == out || nowIn == in {
			return errors.New("one direction is not on the fast path")
		}
		return nil
	})
	sendBulk(t, from, to, 64)
}

// The approval of a connection does not apply to the next connection that uses the same port.
func TestPortReuse(t *testing.T) {
	t.Parallel()
	a, b := pair(t)
	l := listen(t, b.container, "10.0.2.2:80")
	for range 4 {
		client, server := connect(t, a, l)
		sendBulkFast(t, server, client, a)
		client.Close()
		awaitReset(t, server)
	}
}

func awaitReset(t *testing.T, c net.Conn) {
	t.Helper()
	_ = c.SetReadDeadline(time.Now().Add(10 * time.Second))
	if _, err := c.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
		t.Fatalf("the end of the connection did not arrive: %v", err)
	}
}

// After more than half of the sequence number space has been used, an RST appears older than the last segment that
// conntrack saw. It must still be delivered.
func TestResetAfterGigabytes(t *testing.T) {
	t.Parallel()
	a, b := pair(t)
	client, server := connect(t, a, listen(t, b.container, "10.0.2.2:80"))
	sendBulkFast(t, server, client, a)
	sendBulk(t, server, client, 2200)
	server.Close()
	awaitReset(t, client)
}

// The conntrack entry of an idle connection keeps a timeout of several days, even if the process exits, or is killed
// and replaced.
func TestIdleConnectionKeepsTimeout(t *testing.T) {
	for name, then := range map[string]func(*testing.T, *host){
		"running": func(*testing.T, *host) {},
		"stopped": func(_ *testing.T, h *host) { h.programs.Close() },
		"killed": func(t *testing.T, h *host) {
			h.programs.manager.mu.Lock()
			clear(h.programs.manager.connections)
			h.programs.manager.mu.Unlock()
			h.load(t)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a, b := pair(t)
			client, server := connect(t, a, listen(t, b.container, "10.0.2.2:80"))
			sendBulkFast(t, server, client, a)
			var k flowKey // gets the five-minute timeout that such connections sometimes end up with
			if err := a.programs.Maps["eased"].NextKey(nil, &k); err != nil {
				t.Fatal(err)
			}
			if err := a.programs.manager.conntrack.relax(k, 5*time.Minute); err != nil {
				t.Fatal(err)
			}
			then(t, a)
			lantest.Await(t, "a timeout of several days", a.checkLongTimeout)
			sendBulk(t, client, server, 1)
		})
	}
}

// checkLongTimeout returns an error unless the only TCP conntrack entry has a timeout of several days.
func (h *host) checkLongTimeout() error {
	var protocol, seconds int
	entry := strings.TrimSpace(h.Sh("conntrack -L -p tcp"))
	if _, err := fmt.Sscanf(entry[max(0, strings.Index(entry, "tcp ")):], "tcp %d %d", &protocol, &seconds); err != nil || seconds < 400000 {
		return errors.New(entry)
	}
	return nil
}

// Connections that have a conntrack helper or are in another conntrack zone stay on the kernel path.
func TestHelpersAndZonesUseKernelPath(t *testing.T) {
	for _, target := range []string{"--zone 5", "--helper ftp"} {
		t.Run(target, func(t *testing.T) {
			t.Parallel()
			a, b := pair(t)
			a.Sh("iptables-nft -t raw -A PREROUTING -p tcp -j CT %s", target)
			client, server := connect(t, a, listen(t, b.container, "10.0.2.2:21"))
			sendBulkFast(t, server, client, b)
			if out, in := a.programs.PacketCounts(); out+in > 0 {
				t.Errorf("%d and %d packets took the fast path", out, in)
			}
		})
	}
}

// The programs stop forwarding when their process stops, because nothing checks new firewall rules any more.
func TestWatchdogStopsFastPath(t *testing.T) {
	t.Parallel()
	a, b := pair(t)
	echo(t, b.container, "10.0.2.2:53")
	c := dial(t, a.container, "udp", "10.0.2.2:53")
	awaitFastPath(t, c, a, b)
	a.programs.manager.stop()
	lantest.Await(t, "the kernel path", func() error {
		before, _ := a.programs.PacketCounts()
		for range 1000 {
			if err := roundTrip(c, 100); err != nil {
				return err
			}
		}
		if after, _ := a.programs.PacketCounts(); after != before {
			return fmt.Errorf("%d packets took the fast path", after-before)
		}
		return nil
	})
}

// BenchmarkFlows measures the UDP RTT with different numbers of flows, which take turns sending one packet each. max-ms
// is the longest RTT.
//
//	go test -tags kernel -run '^$' -bench Flows -benchtime 1000000x ./driver/kernel/fastpath
func BenchmarkFlows(b *testing.B) {
	for _, side := range []int{1, 32, 320} { // number of sockets at each end
		for _, fast := range []bool{true, false} {
			b.Run(fmt.Sprintf("%d/fast=%v", side*side, fast), func(b *testing.B) {
				left, right := pair(b)
				if !fast {
					for _, h := range []*host{left, right} {
						h.detach(b, "u0", "c0")
					}
				}
				var clients []*net.UDPConn
				for n := range side {
					echo(b, right.container, fmt.Sprintf("10.0.2.2:%d", 20000+n))
					if err := left.container.In(func() error {
						c, err := net.ListenUDP("udp4", nil)
						clients = append(clients, c)
						return err
					}); err != nil {
						b.Fatal(err)
					}
				}
				defer func() {
					for _, c := range clients {
						c.Close()
					}
				}()
				longest, buffer := time.Duration(0), make([]byte, 64)
				trip := func(n int) {
					c, to := clients[n%side], netip.AddrPortFrom(netip.MustParseAddr("10.0.2.2"), uint16(20000+n/side%side))
					begun := time.Now()
					if _, err := c.WriteToUDPAddrPort(buffer, to); err != nil {
						b.Fatal(err)
					}
					if _, _, err := c.ReadFromUDPAddrPort(buffer); err != nil {
						b.Fatal(err)
					}
					longest = max(longest, time.Since(begun))
				}
				trip(0) // resolves the neighbors
				longest = 0
				n := 0
				for b.Loop() {
					n++
					trip(n)
				}
				out, _ := left.programs.PacketCounts()
				b.ReportMetric(float64(longest.Microseconds())/1000, "max-ms")
				b.ReportMetric(float64(out)/float64(b.N), "carried")
			})
		}
	}
}

// BenchmarkConnections opens TCP connections, sends one byte in each direction, and closes them. It alternates between
// a thousand connections with the fast path and a thousand without it, and reports the median and the quartiles of the
// ratio of their CPU times.
//
//	go test -tags kernel -run '^$' -bench Connections -benchtime 50x ./driver/kernel/fastpath
func BenchmarkConnections(b *testing.B) {
	var connect [2]func()
	for i := range connect {
		left, right := pair(b)
		if i == 1 {
			for _, h := range []*host{left, right} {
				h.detach(b, "u0", "c0")
			}
		}
		l := listen(b, right.container, "10.0.2.2:80")
		go func() {
			for {
				c, err := l.Accept()
				if err != nil {
					return
				}
				go func() { _, _ = io.Copy(c, c); c.Close() }()
			}
		}()
		connect[i] = func() {
			if err := left.container.In(func() error { // runs on one locked thread
				buffer := make([]byte, 1)
				for range 1000 {
					c, err := net.Dial("tcp", "10.0.2.2:80")
					if err != nil {
						return err
					}
					_ = c.(*net.TCPConn).SetLinger(0)
					if _, err := c.Write(buffer); err != nil {
						return err
					}
					if _, err := io.ReadFull(c, buffer); err != nil {
						return err
					}
					c.Close()
				}
				return nil
			}); err != nil {
				b.Fatal(err)
			}
		}
	}
	var ratios []float64
	for b.Loop() {
		var took [2]time.Duration
		for i := range took {
			before := cpuTime()
			connect[i]()
			took[i] = cpuTime() - before
		}
		ratios = append(ratios, took[0].Seconds()/took[1].Seconds())
	}
	slices.Sort(ratios)
	for i, unit := range []string{"lower-quarter", "fast/plain", "upper-quarter"} {
		b.ReportMetric(ratios[len(ratios)*(i+1)/4], unit)
	}
}

// cpuTime returns the CPU time of this process, which runs both the client and the server.
func cpuTime() time.Duration {
	var u unix.Rusage
	_ = unix.Getrusage(unix.RUSAGE_SELF, &u)
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
