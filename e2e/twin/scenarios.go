// Package twin generates traffic between two containers and summarizes what arrived, so that the result can be compared
// with another pair of containers. One process holds the sockets of both ends, each created in its container's network
// namespace.
package twin

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// ConntrackTimeout is the conntrack timeout that hosts should use for connections with unacknowledged data. The Linux
// default is five minutes.
const ConntrackTimeout = 15 * time.Second

// A Scenario is a TCP usage pattern that must work through any stateful firewall.
type Scenario struct {
	Name string
	Do   func(Pair, *rand.Rand) error
}

// Scenarios lists all scenarios.
var Scenarios = []Scenario{
	{"segments", Pair.segments}, {"port-reuse", Pair.portReuse}, {"half-closed", Pair.halfClosed}, {"idle", Pair.idle},
	{"closed-window", Pair.closedWindow}, {"short-and-long", Pair.shortAndLong}, {"ftp", Pair.ftp},
}

// pump sends size bytes in writes of varying sizes and verifies the received data.
func (p Pair) pump(from, to *net.TCPConn, size int, r *rand.Rand) error {
	seed, sizes := [32]byte{byte(r.Int())}, rand.New(rand.NewPCG(r.Uint64(), 0))
	go func() {
		data, b := rand.NewChaCha8(seed), make([]byte, 1<<16)
		for left := size; left > 0; {
			n, _ := data.Read(b[:min(left, []int{1, 100, 1448, 9000, len(b)}[sizes.IntN(5)])])
			if _, err := from.Write(b[:n]); err != nil {
				return // the reader reports the missing data
			}
			left -= n
		}
	}()
	data, got, want := rand.NewChaCha8(seed), make([]byte, 1<<16), make([]byte, 1<<16)
	for have := 0; have < size; {
		_ = to.SetReadDeadline(time.Now().Add(p.Timeout))
		n, err := to.Read(got)
		if _, _ = data.Read(want[:n]); err != nil || !bytes.Equal(got[:n], want[:n]) {
			return fmt.Errorf("after %d of %d bytes: %w", have, size, cmp.Or(err, errors.New("the received data differs")))
		}
		have += n
	}
	return nil
}

func (p Pair) bothWays(c connection, size int, r *rand.Rand) error {
	if err := p.pump(c.client, c.server, size, r); err != nil {
		return err
	}
	return p.pump(c.server, c.client, size, r)
}

// withBusyConn opens a connection, sends enough data to engage the fast path, calls fn and closes the connection.
func (p Pair) withBusyConn(port int, r *rand.Rand, fn func(connection) error, options ...option) error {
	c, err := p.connect(port, port, options...)
	if err != nil {
		return err
	}
	defer c.abort()
	if err := p.bothWays(c, 8<<20, r); err != nil || fn == nil {
		return err
	}
	return fn(c)
}

// expectReadError checks that the next read from a socket fails with the given error.
func (p Pair) expectReadError(c *net.TCPConn, by error) error {
	_ = c.SetReadDeadline(time.Now().Add(p.Timeout))
	if _, err := c.Read(make([]byte, 1)); !errors.Is(err, by) {
		return fmt.Errorf("want %v, got %v", by, err)
	}
	return nil
}

func (p Pair) segments(r *rand.Rand) error {
	for _, mss := range []int{536, 900, 0} {
		if err := p.withBusyConn(0, r, nil, option{unix.SOL_TCP, unix.TCP_MAXSEG, mss}); err != nil {
			return fmt.Errorf("MSS %d: %w", mss, err)
		}
	}
	return nil
}

// portReuse reuses the same ports immediately after either side has reset the connection.
func (p Pair) portReuse(r *rand.Rand) error {
	port := 21000 + r.IntN(1000)
	for n := range 4 {
		if err := p.withBusyConn(port, r, func(c connection) error {
			if n%2 == 1 {
				c.client, c.server = c.server, c.client
			}
			return errors.Join(c.client.SetLinger(0), c.client.Close(), p.expectReadError(c.server, syscall.ECONNRESET))
		}); err != nil {
			return fmt.Errorf("connection %d: %w", n+1, err)
		}
	}
	return nil
}

func (p Pair) halfClosed(r *rand.Rand) error {
	return p.withBusyConn(0, r, func(c connection) error {
		return errors.Join(c.client.CloseWrite(), p.expectReadError(c.server, io.EOF), p.pump(c.server, c.client, 5<<20, r), c.server.CloseWrite(), p.expectReadError(c.client, io.EOF))
	})
}

func (p Pair) idle(r *rand.Rand) error {
	var all errgroup.Group
	for range 6 {
		r := rand.New(rand.NewPCG(r.Uint64(), 0))
		all.Go(func() error {
			return p.withBusyConn(0, r, func(c connection) error {
				time.Sleep(ConntrackTimeout + time.Second) // the idle period is what is tested
				return p.bothWays(c, 1000, r)
			})
		})
	}
	return all.Wait()
}

// closedWindow closes the receive window by not reading for a while.
func (p Pair) closedWindow(r *rand.Rand) error {
	return p.withBusyConn(0, r, func(c connection) error {
		_ = c.client.SetWriteDeadline(time.Now().Add(2 * time.Second))
		n, _ := c.client.Write(make([]byte, 64<<20))
		_ = c.server.SetReadDeadline(time.Now().Add(3 * p.Timeout))
		_, err := io.CopyN(io.Discard, c.server, int64(n))
		return errors.Join(err, c.client.SetWriteDeadline(time.Time{}), p.bothWays(c, 4<<20, r))
	})
}

func (p Pair) shortAndLong(r *rand.Rand) error {
	var all errgroup.Group
	other := rand.New(rand.NewPCG(r.Uint64(), 0))
	all.Go(func() error { return p.withBusyConn(0, other, nil) })
	all.Go(func() error {
		for range 100 {
			c, err := p.connect(0, 0)
			if err != nil {
				return err
			}
			if err := errors.Join(p.bothWays(c, 3000, r), c.client.Close(), p.expectReadError(c.server, io.EOF), c.server.Close()); err != nil {
				return err
			}
		}
		return nil
	})
	return all.Wait()
}

// ftp announces data ports from 20000 to 20999, which the firewall opens only if its conntrack helper saw the
// announcement.
func (p Pair) ftp(r *rand.Rand) error {
	c, err := p.connect(0, 21)
	if err != nil {
		return err
	}
	defer c.abort()
	say := func(from, to *net.TCPConn, line string) error {
		_ = to.SetReadDeadline(time.Now().Add(p.Timeout))
		_, err := io.WriteString(from, line+"\r\n")
		_, failed := io.ReadFull(to, make([]byte, len(line)+2))
		return errors.Join(err, failed)
	}
	for n, first := 0, 20000+r.IntN(800); n < 150; n++ {
		port := first + n
		ask, answer := "EPSV", fmt.Sprintf("229 Entering Extended Passive Mode (|||%d|)", port)
		if p.B.IP.Is4() {
			ask, answer = "PASV", fmt.Sprintf("227 Entering Passive Mode (%s,%d,%d).", strings.ReplaceAll(p.B.IP.String(), ".", ","), port/256, port%256)
		}
		if err := errors.Join(say(c.server, c.client, "200 OK"), say(c.client, c.server, ask), say(c.server, c.client, answer)); err != nil {
			return err
		}
		data, err := p.connect(0, port)
		if err != nil {
			return fmt.Errorf("file %d: %w", n+1, err)
		}
		data.abort()
	}
	return nil
}

// End is a container and one of its addresses.
type End struct {
	Sandbox string // path of its network namespace
	IP      netip.Addr
}

// Pair is two containers. A initiates all traffic.
type Pair struct {
	A, B    End
	Timeout time.Duration // for data that must arrive

	// Simple makes a Stream avoid GSO packets and ECT(1). After such a packet, the receiver may leave all packets of
	// a tunnel to the VXLAN device, which would hide faults in the decapsulation of the fast path.
	Simple bool
}

func (e End) in(fn func() error) error {
	ns, err := os.Open(e.Sandbox)
	if err != nil {
		return err
	}
	defer ns.Close()
	return sandbox.Enter(int(ns.Fd()), fn)
}

func (e End) at(port int) netip.AddrPort { return netip.AddrPortFrom(e.IP, uint16(port)) }

type option struct{ level, name, value int }

func with(options ...option) func(_, _ string, c syscall.RawConn) error {
	return func(_, _ string, c syscall.RawConn) (err error) {
		failed := c.Control(func(fd uintptr) {
			for _, o := range options {
				err = errors.Join(err, unix.SetsockoptInt(int(fd), o.level, o.name, o.value))
			}
		})
		return errors.Join(failed, err)
	}
}

// udp opens a UDP socket that reports the TTL and TOS of received packets.
func (e End) udp(port int) (c *net.UDPConn, err error) {
	options := []option{{unix.SOL_IP, unix.IP_RECVTTL, 1}, {unix.SOL_IP, unix.IP_RECVTOS, 1}}
	if e.IP.Is6() {
		options = []option{{unix.SOL_IPV6, unix.IPV6_RECVHOPLIMIT, 1}, {unix.SOL_IPV6, unix.IPV6_RECVTCLASS, 1}}
	}
	config := net.ListenConfig{Control: with(append(options, option{unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, 4 << 20})...)}
	err = e.in(func() error {
		socket, err := config.ListenPacket(context.Background(), "udp", e.at(port).String())
		c, _ = socket.(*net.UDPConn)
		return err
	})
	return c, err
}

// connection holds both ends of a TCP connection.
type connection struct{ client, server *net.TCPConn }

// connect opens a connection between two ports. Port 0 selects any free port.
func (p Pair) connect(from, to int, options ...option) (c connection, err error) {
	var l net.Listener
	if err := p.B.in(func() (err error) {
		l, err = (&net.ListenConfig{KeepAlive: -1}).Listen(context.Background(), "tcp", p.B.at(to).String())
		return err
	}); err != nil {
		return c, err
	}
	defer l.Close()
	options = append(options, option{unix.SOL_SOCKET, unix.SO_REUSEADDR, 1})
	dialer := net.Dialer{LocalAddr: net.TCPAddrFromAddrPort(p.A.at(from)), Timeout: p.Timeout, KeepAlive: -1, Control: with(options...)}
	if err := p.A.in(func() error {
		client, err := dialer.Dial("tcp", l.Addr().String())
		c.client, _ = client.(*net.TCPConn)
		return err
	}); err != nil {
		return c, err
	}
	_ = l.(*net.TCPListener).SetDeadline(time.Now().Add(p.Timeout))
	if c.server, err = l.(*net.TCPListener).AcceptTCP(); err != nil {
		c.client.Close()
	}
	return c, err
}

// abort resets a connection, so that nothing is left to retransmit.
func (c connection) abort() {
	for _, end := range []*net.TCPConn{c.client, c.server} {
		_ = end.SetLinger(0)
		end.Close()
	}
}
