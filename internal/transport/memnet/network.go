// Package memnet replaces TCP with connections in memory, so that tests can run transports in virtual time. A goroutine
// that waits for a real socket would stop the clock of testing/synctest.
package memnet

import (
	"context"
	"net"
	"net/netip"
	"sync"
	"syscall"
	"time"

	"github.com/isthmus-net/isthmus/internal/notify"
)

const (
	// backlog is the number of connections that can wait for Accept.
	backlog = 4096

	// connectTime is the duration of Dial. Without it, a loop that repeats a request would stop the virtual clock.
	connectTime = time.Millisecond
)

// Network implements transport.Network. The zero value is an empty network. Several synctest bubbles can share a
// Network if they use different addresses.
type Network struct {
	mu        sync.Mutex
	listeners map[netip.AddrPort]*listener
}

// Listen opens a port.
func (n *Network) Listen(at netip.AddrPort) (net.Listener, error) {
	n.mu.Lock()
	defer n.mu.Unlock()

	if n.listeners[at] != nil {
		return nil, &net.OpError{Op: "listen", Net: "tcp", Err: syscall.EADDRINUSE}
	}
	if n.listeners == nil {
		n.listeners = map[netip.AddrPort]*listener{}
	}

	l := &listener{network: n, at: at, pending: make(chan net.Conn, backlog)}
	n.listeners[at] = l
	return l, nil
}

// Dial connects to a port. As with TCP, it does not wait for Accept, and a closed port refuses the connection.
func (n *Network) Dial(ctx context.Context, from netip.Addr, to netip.AddrPort) (net.Conn, error) {
	if !notify.Wait(ctx, nil, connectTime) {
		return nil, ctx.Err()
	}

	n.mu.Lock()
	defer n.mu.Unlock()

	l := n.listeners[to]
	if l == nil || len(l.pending) == backlog {
		return nil, &net.OpError{Op: "dial", Net: "tcp", Err: syscall.ECONNREFUSED}
	}

	client, server := connect(netip.AddrPortFrom(from, 0), to)
	l.pending <- server
	return client, nil
}

type listener struct {
	network *Network
	at      netip.AddrPort
	pending chan net.Conn
}

func (l *listener) Addr() net.Addr { return net.TCPAddrFromAddrPort(l.at) }

func (l *listener) Accept() (net.Conn, error) {
	c, open := <-l.pending
	if !open {
		return nil, net.ErrClosed
	}
	return c, nil
}

// Close frees the port, and closes the connections that were not accepted.
func (l *listener) Close() error {
	l.network.mu.Lock()
	defer l.network.mu.Unlock()

	if l.network.listeners[l.at] != l {
		return net.ErrClosed
	}
	delete(l.network.listeners, l.at)

	close(l.pending)
	for c := range l.pending {
		c.Close()
	}
	return nil
}
