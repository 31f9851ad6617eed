package memnet

import (
	"bytes"
	"io"
	"net"
	"net/netip"
	"os"
	"sync"
	"syscall"
	"time"
)

// bufferSize is the number of unread bytes at which Write blocks. net.Pipe has no buffer, so two TLS peers that write
// at the same time would block each other.
const bufferSize = 1 << 20

// conn is one end of a connection.
type conn struct {
	addr netip.AddrPort
	peer *conn

	changed       *sync.Cond // shared with the peer; its lock guards the fields below
	received      bytes.Buffer
	closed        bool
	readDeadline  time.Time
	writeDeadline time.Time
}

func connect(from, to netip.AddrPort) (client, server *conn) {
	changed := sync.NewCond(new(sync.Mutex))

	client = &conn{addr: from, changed: changed}
	server = &conn{addr: to, changed: changed, peer: client}
	client.peer = server
	return client, server
}

func (c *conn) LocalAddr() net.Addr  { return net.TCPAddrFromAddrPort(c.addr) }
func (c *conn) RemoteAddr() net.Addr { return c.peer.LocalAddr() }

func (c *conn) Read(b []byte) (int, error) {
	c.changed.L.Lock()
	defer c.changed.L.Unlock()

	for {
		switch {
		case c.closed:
			return 0, net.ErrClosed
		case expired(c.readDeadline):
			return 0, os.ErrDeadlineExceeded
		case c.received.Len() > 0:
			c.changed.Broadcast()
			return c.received.Read(b)
		case c.peer.closed:
			return 0, io.EOF
		}

		c.wait(c.readDeadline)
	}
}

func (c *conn) Write(b []byte) (int, error) {
	c.changed.L.Lock()
	defer c.changed.L.Unlock()

	for {
		switch {
		case c.closed:
			return 0, net.ErrClosed
		case expired(c.writeDeadline):
			return 0, os.ErrDeadlineExceeded
		case c.peer.closed:
			return 0, syscall.EPIPE
		case c.peer.received.Len() < bufferSize:
			c.changed.Broadcast()
			return c.peer.received.Write(b)
		}

		c.wait(c.writeDeadline)
	}
}

func (c *conn) Close() error {
	c.update(func() { c.closed = true })
	return nil
}

func (c *conn) SetDeadline(t time.Time) error {
	c.update(func() { c.readDeadline, c.writeDeadline = t, t })
	return nil
}

func (c *conn) SetReadDeadline(t time.Time) error {
	c.update(func() { c.readDeadline = t })
	return nil
}

func (c *conn) SetWriteDeadline(t time.Time) error {
	c.update(func() { c.writeDeadline = t })
	return nil
}

// update calls change with the lock held, and wakes the blocked calls of both ends.
func (c *conn) update(change func()) {
	c.changed.L.Lock()
	defer c.changed.L.Unlock()

	change()
	c.changed.Broadcast()
}

// wait blocks until the connection changes or the deadline expires. The caller holds the lock.
func (c *conn) wait(deadline time.Time) {
	if !deadline.IsZero() {
		timer := time.AfterFunc(time.Until(deadline), func() { c.update(func() {}) })
		defer timer.Stop()
	}

	c.changed.Wait()
}

func expired(deadline time.Time) bool {
	return !deadline.IsZero() && !time.Now().Before(deadline)
}
