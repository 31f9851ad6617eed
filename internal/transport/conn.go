package transport

import (
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"io"
	"net"
	"net/netip"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// handshakeTime bounds connection, TLS and prelude together.
const handshakeTime = 5 * time.Second

// Conn is an authenticated stream. It is a net.Conn; CloseWrite ends one
// direction, which the peer reads as io.EOF while it may still send.
type Conn struct {
	*tls.Conn
	t        *Transport
	tcp      net.Conn
	key      ed25519.PublicKey
	protocol Protocol
	version  int
}

// Peer is the other host: the hash of the key that it proved to hold.
func (c *Conn) Peer() cluster.HostID { return cluster.HostIDOf(c.key) }

// Version is the wire version that both ends speak.
func (c *Conn) Version() int { return c.version }

// Close closes the stream with a TLS close message. It may take up to five
// seconds when the peer does not read.
func (c *Conn) Close() error {
	defer c.t.untrack(c.tcp) // last, so that the end of Run can interrupt a blocked close
	return c.Conn.Close()
}

// abort closes the stream at once, from any goroutine.
func (c *Conn) abort() {
	c.t.untrack(c.tcp)
	c.tcp.Close()
}

// Dial opens a stream to a peer, within five seconds or ctx. The error is a
// *DialError, whose text is meant for people as it is. A host may dial itself.
func (t *Transport) Dial(ctx context.Context, to netip.AddrPort, p Protocol) (*Conn, error) {
	to = unmap(to)
	bounded, cancel := context.WithTimeout(ctx, handshakeTime)
	defer cancel()
	c, err := t.open(bounded, to, p)
	if err == nil {
		t.refused.clear(to, true)
		return c, nil
	}
	failed := &DialError{Peer: to, Cause: causeOf(err), Err: err}
	t.refused.add(Refusal{Time: time.Now(), Peer: to, Outgoing: true, Cause: failed.Cause, Reason: err.Error()})
	return nil, failed
}

// Reaches reports whether another host answers what this one sends from one of its addresses. It takes a handshake: some VPNs
// accept every connection themselves.
func (t *Transport) Reaches(ctx context.Context, from netip.Addr, to netip.AddrPort) bool {
	ctx, cancel := context.WithTimeout(ctx, handshakeTime)
	defer cancel()
	c, err := t.openBy(ctx, func(ctx context.Context) (net.Conn, error) {
		d := net.Dialer{Control: tuneTCP, LocalAddr: net.TCPAddrFromAddrPort(netip.AddrPortFrom(from, 0))}
		d.SetMultipathTCP(false)
		return d.DialContext(ctx, "tcp", unmap(to).String())
	}, RPC)
	if err != nil {
		return false
	}
	defer c.Close()
	return c.Peer() != t.host
}

// open tries all ways to a host.
func (t *Transport) open(ctx context.Context, to netip.AddrPort, p Protocol) (*Conn, error) {
	err := error(&fault{Unreachable, "it is behind a router, and no host is known that passes on what is for it", nil})
	for _, by := range t.waysTo(to) {
		var c *Conn
		if c, err = t.openBy(ctx, by, p); err == nil && cluster.Relayed(to.Addr()) && cluster.RelayedAddr(c.Peer()) != to.Addr() {
			err = &fault{Unreachable, "another host answers in its place", nil}
			c.abort()
		}
		if err == nil {
			return c, nil
		}
		if ctx.Err() != nil {
			break
		}
	}
	return nil, err
}

func (t *Transport) openBy(ctx context.Context, by way, p Protocol) (*Conn, error) {
	tcp, err := by(ctx)
	if err != nil {
		return nil, err
	}
	if err := t.track(tcp); err != nil {
		tcp.Close()
		return nil, err
	}
	// Closing the connection interrupts every step below.
	stop := context.AfterFunc(ctx, func() { tcp.Close() })
	own := t.prelude()
	if ctx.Value(anonymous{}) != nil {
		own.Cluster = ""
	}
	c, err := t.dialHandshake(tcp, p, own)
	if !stop() && err == nil {
		err = ctx.Err()
	}
	if err != nil {
		t.untrack(tcp)
		if causeOf(err) != "" {
			linger(tcp)
		}
		tcp.Close()
		return nil, t.explainHandshake(ctx, err)
	}
	return c, nil
}

type anonymous struct{}

// Anonymous makes Dial and Call name no cluster, so that a host of another
// cluster answers. Only RPC is let through then.
func Anonymous(ctx context.Context) context.Context {
	return context.WithValue(ctx, anonymous{}, true)
}

// dialHandshake is the handshake of the end that dials.
func (t *Transport) dialHandshake(tcp net.Conn, p Protocol, own prelude) (*Conn, error) {
	config := t.ring.dialer(t.tls)
	config.NextProtos = t.wire.alpn(p)
	c := &Conn{Conn: tls.Client(tcp, config), t: t, tcp: tcp, protocol: p}
	if err := c.Handshake(); err != nil {
		return nil, err
	}
	var answered Protocol
	if answered, c.version = parseALPN(c.ConnectionState().NegotiatedProtocol); answered != p {
		return nil, errNotIsthmus("it does not know the protocol " + string(p))
	}
	own.Version = c.version
	var err error
	if c.key, _, err = t.ring.verify(c.ConnectionState()); err != nil {
		return nil, err
	}
	if err := writeJSON(c, preludeLimit, own); err != nil {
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
	if err := own.check(peer, p, c.Peer()); err != nil {
		return nil, err
	}
	if err := t.checkAdmitted(p, c.Peer()); err != nil {
		return nil, err
	}
	if peer.Refusal != "" {
		return nil, &fault{cause: peer.Cause, text: "the peer refused: " + peer.Refusal}
	}
	return c, nil
}

// checkAdmitted asks Config.Admit where only members may speak.
func (t *Transport) checkAdmitted(p Protocol, peer cluster.HostID) error {
	if !p.forMembers() {
		return nil
	}
	if err := t.admits(peer); err != nil {
		return &fault{cause: NotAdmitted, text: err.Error(), err: err}
	}
	return nil
}

func (t *Transport) prelude() prelude {
	return prelude{Min: t.wire.min, Max: t.wire.max, Cluster: t.cluster(), Host: t.host}
}

// linger gives the peer time to read why it was refused: closing a socket with
// unread data would reset the connection.
func linger(tcp net.Conn) {
	if c, ok := tcp.(*net.TCPConn); ok {
		c.CloseWrite()
	}
	tcp.SetReadDeadline(time.Now().Add(250 * time.Millisecond))
	io.Copy(io.Discard, io.LimitReader(tcp, 64<<10))
}
