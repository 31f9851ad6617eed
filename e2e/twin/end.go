// Package twin plays traffic between two containers, and says what arrived, in terms that can be compared with those of two other
// containers. One process holds the sockets of both ends, each made in its container's namespace.
package twin

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// End is a container, by one of its addresses.
type End struct {
	Sandbox string // file of its network namespace
	IP      netip.Addr
}

// Pair are two, of which the first begins all.
type Pair struct {
	A, B     End
	Patience time.Duration // with what has to arrive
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

// udp opens a socket that is told of the headers of what it gets.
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

// connection has both ends of one by TCP.
type connection struct{ client, server *net.TCPConn }

// connect makes one between two ports; 0 is any.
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
	dialer := net.Dialer{LocalAddr: net.TCPAddrFromAddrPort(p.A.at(from)), Timeout: p.Patience, KeepAlive: -1, Control: with(options...)}
	if err := p.A.in(func() error {
		client, err := dialer.Dial("tcp", l.Addr().String())
		c.client, _ = client.(*net.TCPConn)
		return err
	}); err != nil {
		return c, err
	}
	_ = l.(*net.TCPListener).SetDeadline(time.Now().Add(p.Patience))
	if c.server, err = l.(*net.TCPListener).AcceptTCP(); err != nil {
		c.client.Close()
	}
	return c, err
}

// abort ends a connection, and leaves nothing that would be sent again.
func (c connection) abort() {
	for _, end := range []*net.TCPConn{c.client, c.server} {
		_ = end.SetLinger(0)
		end.Close()
	}
}
