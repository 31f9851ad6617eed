package transport

import (
	"context"
	"crypto/tls"
	"net"
	"net/netip"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	// Connections that have not proven themselves: in all, and from one
	// address. A handshake takes milliseconds, so honest peers stay far below.
	maxHandshakes        = 512
	maxHandshakesPerAddr = 128
)

// accept serves the TCP socket until ctx ends.
func (t *Transport) accept(ctx context.Context, g *errgroup.Group) error {
	for {
		tcp, err := t.tcp.Accept()
		if err != nil {
			if t.pause(ctx, "cannot accept a connection", err) {
				continue
			}
			if ctx.Err() != nil {
				return nil
			}
			return err
		}
		from := addrPortOf(tcp.RemoteAddr())
		if !t.handshakes.acquire(from.Addr()) {
			tcp.Close()
			continue
		}
		g.Go(func() error {
			t.serveAccepted(ctx, tcp, from)
			return nil
		})
	}
}

// serveConn serves a connection that came by way of a relay.
func (t *Transport) serveConn(ctx context.Context, c net.Conn, from netip.AddrPort) {
	if !t.handshakes.acquire(from.Addr()) {
		c.Close()
		return
	}
	t.serveAccepted(ctx, c, from)
}

// serveAccepted serves one that counts as a handshake.
func (t *Transport) serveAccepted(ctx context.Context, tcp net.Conn, from netip.AddrPort) {
	if t.track(tcp) != nil {
		t.handshakes.release(from.Addr())
		tcp.Close()
		return
	}
	c := t.acceptConn(tcp, from)
	t.handshakes.release(from.Addr())
	if c == nil {
		t.untrack(tcp)
		tcp.Close()
		return
	}
	t.dispatch(ctx, c)
}

// acceptConn runs the handshake of an incoming connection; nil when the peer was
// refused.
func (t *Transport) acceptConn(tcp net.Conn, from netip.AddrPort) *Conn {
	tcp.SetDeadline(time.Now().Add(handshakeTime))
	c, err := t.acceptHandshake(tcp)
	if err != nil {
		err = t.explainIncoming(err)
		cause := causeOf(err)
		t.refused.add(refusalOf(from, false, err))
		if cause != "" {
			linger(tcp)
		} else {
			t.log.WithField("peer", from).WithError(err).Debug("handshake failed")
		}
		return nil
	}
	tcp.SetDeadline(time.Time{})
	t.refused.clear(from, false)
	t.noteUnknownKey(c)
	return c
}

// acceptHandshake is the handshake of the end that accepts.
func (t *Transport) acceptHandshake(tcp net.Conn) (*Conn, error) {
	c := &Conn{Conn: tls.Server(meteredConn{tcp, &t.meter}, &tls.Config{GetConfigForClient: t.answer}), t: t, tcp: tcp}
	if err := c.Handshake(); err != nil {
		return nil, err
	}
	if c.protocol, c.version = parseALPN(c.ConnectionState().NegotiatedProtocol); c.protocol == "" {
		return nil, errNotIsthmus("the peer did not request an isthmus protocol")
	}
	var err error
	if c.key, _, err = t.ring.verify(c.ConnectionState()); err != nil {
		return nil, err
	}
	b, err := readFrame(c, preludeLimit)
	if err != nil {
		return nil, err
	}
	peer, err := parsePrelude(b)
	if err != nil {
		return nil, err
	}
	own := t.prelude()
	if own.Version = c.version; t.wire.compare(peer.speaks()) != nil {
		own.Version = t.wire.max // the first release compares nothing else
	}
	turnedAway := t.checkAdmitted(c.protocol, c.Peer())
	switch {
	case turnedAway != nil:
		own.Refusal, own.Cause = printable(turnedAway.Error()), causeOf(turnedAway)
	case !t.serves(c.protocol):
		own.Refusal = string(c.protocol) + " is not served on this host yet"
	}
	// The answer goes out before the check: the dialer shall see the same
	// reason.
	if err := writeJSON(c, preludeLimit, own); err != nil {
		return nil, err
	}
	if err := own.check(peer, c.protocol, c.Peer()); err != nil {
		return nil, err
	}
	if turnedAway != nil {
		return nil, turnedAway
	}
	if own.Refusal != "" {
		return nil, &fault{text: own.Refusal}
	}
	return c, nil
}

// dispatch passes an accepted stream to the listener of its protocol.
func (t *Transport) dispatch(ctx context.Context, c *Conn) {
	switch c.protocol {
	case RPC:
		t.serve(ctx, c)
		return
	case beReached:
		t.serveUplink(ctx, c)
		return
	case passOn:
		t.serveRelay(ctx, c)
		return
	}
	t.mu.Lock()
	l := t.listeners[c.protocol]
	t.mu.Unlock()
	if l != nil && l.offer(c) {
		return
	}
	c.abort()
}

// handshakeLimit counts the connections that are still in the handshake.
type handshakeLimit struct {
	mu      sync.Mutex
	total   int
	perAddr map[netip.Addr]int
}

func (l *handshakeLimit) acquire(a netip.Addr) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.total >= maxHandshakes || l.perAddr[a] >= maxHandshakesPerAddr {
		return false
	}
	l.total++
	l.perAddr[a]++
	return true
}

func (l *handshakeLimit) release(a netip.Addr) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.total--
	if l.perAddr[a]--; l.perAddr[a] == 0 {
		delete(l.perAddr, a)
	}
}

// listener hands out the accepted streams of one protocol.
type listener struct {
	t     *Transport
	conns chan *Conn
	done  chan struct{}
	once  sync.Once
}

// Listener returns the accepted streams of a protocol, each of type *Conn.
// Until it is called, and after it was closed, dialers are told that the
// protocol is not served. There is one per protocol: a second call returns the
// same, or a new one after Close. RPC has none; its listener is closed.
func (t *Transport) Listener(p Protocol) net.Listener {
	t.mu.Lock()
	defer t.mu.Unlock()
	if l := t.listeners[p]; l != nil && !l.stopped() {
		return l
	}
	l := &listener{t: t, conns: make(chan *Conn), done: make(chan struct{})}
	if t.closed || p == RPC {
		l.stop()
		return l
	}
	t.listeners[p] = l
	return l
}

func (t *Transport) serves(p Protocol) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	l := t.listeners[p]
	return !p.forMembers() || l != nil && !l.stopped()
}

// offer waits until somebody accepts c, as long as a handshake may take.
func (l *listener) offer(c *Conn) bool {
	timer := time.NewTimer(handshakeTime)
	defer timer.Stop()
	select {
	case l.conns <- c:
		return true
	case <-l.done:
	case <-timer.C:
	}
	return false
}

func (l *listener) Accept() (net.Conn, error) {
	select {
	case <-l.done:
		return nil, net.ErrClosed
	default:
	}
	select {
	case c := <-l.conns:
		return c, nil
	case <-l.done:
		return nil, net.ErrClosed
	}
}

func (l *listener) Addr() net.Addr { return net.TCPAddrFromAddrPort(l.t.addr) }

func (l *listener) Close() error {
	l.stop()
	return nil
}

func (l *listener) stop() { l.once.Do(func() { close(l.done) }) }

func (l *listener) stopped() bool {
	select {
	case <-l.done:
		return true
	default:
		return false
	}
}
