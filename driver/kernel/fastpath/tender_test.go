//go:build kernel

package fastpath

import (
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// connect returns both ends of a connection from one port, which end with RST.
func connect(t *testing.T, from *host, l net.Listener) (client, server net.Conn) {
	t.Helper()
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{Port: 40000}, Timeout: 10 * time.Second, KeepAlive: -1}
	err := from.box.In(func() (err error) { client, err = dialer.Dial("tcp", l.Addr().String()); return err })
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

// pour sends so many MB.
func pour(t *testing.T, from, to net.Conn, megabytes int) {
	t.Helper()
	go func() {
		b := make([]byte, 1<<20)
		for range megabytes {
			_, _ = from.Write(b) // or it does not arrive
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

// pourFast sends until more was carried than a window holds.
func pourFast(t *testing.T, from, to net.Conn, h *host) {
	t.Helper()
	out, in := h.programs.Carried()
	lantest.Await(t, "the fast path", func() error {
		pour(t, from, to, 32)
		if nowOut, nowIn := h.programs.Carried(); nowOut == out || nowIn == in {
			return errors.New("one direction is not carried")
		}
		return nil
	})
	pour(t, from, to, 64)
}

// What was allowed for one connection does not count for the next one of its port.
func TestPortUsedAgain(t *testing.T) {
	t.Parallel()
	a, b := pair(t)
	l := listen(t, b.box, "10.0.2.2:80")
	for range 4 {
		client, server := connect(t, a, l)
		pourFast(t, server, client, a)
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

// After more than half of all sequence numbers, an RST seems to come before what connection tracking saw last.
func TestResetAfterGigabytes(t *testing.T) {
	t.Parallel()
	a, b := pair(t)
	client, server := connect(t, a, listen(t, b.box, "10.0.2.2:80"))
	pourFast(t, server, client, a)
	pour(t, server, client, 2200)
	server.Close()
	awaitReset(t, client)
}

// A connection that falls silent is kept for days, also if its process ends, or is killed and has a successor.
func TestIdle(t *testing.T) {
	for name, then := range map[string]func(*testing.T, *host){
		"running": func(*testing.T, *host) {},
		"stopped": func(_ *testing.T, h *host) { h.programs.Close() },
		"killed": func(t *testing.T, h *host) {
			h.programs.tender.mu.Lock()
			clear(h.programs.tender.connections)
			h.programs.tender.mu.Unlock()
			h.load(t)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a, b := pair(t)
			client, server := connect(t, a, listen(t, b.box, "10.0.2.2:80"))
			pourFast(t, server, client, a)
			var k flowKey // gets the five minutes that some of such connections are left with
			if err := a.programs.Maps["eased"].NextKey(nil, &k); err != nil {
				t.Fatal(err)
			}
			if err := a.programs.tender.conntrack.ease(k, 5*time.Minute); err != nil {
				t.Fatal(err)
			}
			then(t, a)
			lantest.Await(t, "days", a.keeps)
			pour(t, client, server, 1)
		})
	}
}

// keeps reports whether connection tracking has its only connection of TCP for days.
func (h *host) keeps() error {
	var protocol, seconds int
	entry := strings.TrimSpace(h.Sh("conntrack -L -p tcp"))
	if _, err := fmt.Sscanf(entry[max(0, strings.Index(entry, "tcp ")):], "tcp %d %d", &protocol, &seconds); err != nil || seconds < 400000 {
		return errors.New(entry)
	}
	return nil
}

// What connection tracking has to read, or has where it is not found, is not carried.
func TestNotAllowed(t *testing.T) {
	for _, target := range []string{"--zone 5", "--helper ftp"} {
		t.Run(target, func(t *testing.T) {
			t.Parallel()
			a, b := pair(t)
			a.Sh("iptables-nft -t raw -A PREROUTING -p tcp -j CT %s", target)
			client, server := connect(t, a, listen(t, b.box, "10.0.2.2:21"))
			pourFast(t, server, client, b)
			if out, in := a.programs.Carried(); out+in > 0 {
				t.Errorf("%d and %d packets were carried", out, in)
			}
		})
	}
}

// Without their process nobody looks at new rules, so the programs carry nothing.
func TestUntended(t *testing.T) {
	t.Parallel()
	a, b := pair(t)
	echo(t, b.box, "10.0.2.2:53")
	c := dial(t, a.box, "udp", "10.0.2.2:53")
	until(t, c, a, b)
	a.programs.tender.stop()
	lantest.Await(t, "the plain path", func() error {
		before, _ := a.programs.Carried()
		for range 1000 {
			if err := ask(c, 100); err != nil {
				return err
			}
		}
		if after, _ := a.programs.Carried(); after != before {
			return fmt.Errorf("%d packets were carried", after-before)
		}
		return nil
	})
}
