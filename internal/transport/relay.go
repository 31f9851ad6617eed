package transport

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/yamux"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/relay"
)

// A relayed host (see cluster.Relayed) keeps an uplink to each of its relays. An uplink is a connection over which the
// relay can open streams to the host and forward packets to it. To reach the host, a peer requests a stream from one of
// the relays, and performs the usual TLS handshake inside that stream. A relay therefore sees neither the content nor
// the identities that the two hosts exchange.

// RelayRoutes lists the routes to a relayed host.
type RelayRoutes struct {
	Local  netip.AddrPort   // the host's private address, if this host is behind the same NAT router
	Relays []netip.AddrPort // in order of preference
}

const (
	streamKind = 's' // an uplink stream that carries a connection
	packetKind = 'p' // an uplink stream that carries membership packets

	// relayMagic is the prefix of a datagram for a relayed host. The host's address follows it.
	relayMagic = ownMagic + "f"
	// packetRelays is the number of relays through which each packet is sent. One of them may have lost its uplink, and
	// duplicates are harmless.
	packetRelays     = 2
	uplinkQueue      = 256
	localDialTimeout = time.Second
)

// errNoUplink indicates that a relay has no uplink from the requested host.
var errNoUplink = errors.New("the host is not currently connected to the relay")

// muxConfig returns the yamux configuration. Its keepalives are disabled, because TCP keepalives already detect a dead
// peer.
func muxConfig() *yamux.Config {
	c := yamux.DefaultConfig()
	c.EnableKeepAlive, c.LogOutput = false, io.Discard
	c.ConnectionWriteTimeout, c.StreamOpenTimeout = peerTimeout, peerTimeout
	return c
}

// uplinks is the set of uplinks from relayed hosts to this host.
type uplinks struct {
	mu   sync.Mutex
	from map[netip.Addr]*upstream
}

// upstream is the relay's end of an uplink.
type upstream struct {
	*yamux.Session
	packets chan []byte
}

func (u *uplinks) of(host netip.Addr) *upstream {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.from[host.Unmap()]
}

// set registers a host's uplink, replacing any earlier one, and returns a function that unregisters it.
func (u *uplinks) set(host netip.Addr, is *upstream) (remove func()) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.from == nil {
		u.from = map[netip.Addr]*upstream{}
	}
	u.from[host] = is
	return func() {
		u.mu.Lock()
		defer u.mu.Unlock()
		if u.from[host] == is {
			delete(u.from, host)
		}
	}
}

// stream opens a stream that carries a connection to the host.
func (u *upstream) stream() (net.Conn, error) { return u.open(streamKind) }

func (u *upstream) open(kind byte) (net.Conn, error) {
	s, err := u.Open()
	if err != nil {
		return nil, err
	}
	if _, err := s.Write([]byte{kind}); err != nil {
		s.Close()
		return nil, err
	}
	return s, nil
}

// enqueue queues a packet for the host. If the queue is full, the packet is dropped, as with UDP.
func (u *upstream) enqueue(b []byte) {
	select {
	case u.packets <- slices.Clone(b):
	default:
	}
}

// serveUplink serves the relay's end of an uplink. It rejects uplinks if the cluster has no secret, because relayed
// hosts can take part only in encrypted networks.
func (t *Transport) serveUplink(ctx context.Context, c *Conn) {
	defer c.abort()
	if !t.keys.secret {
		return
	}
	session, err := yamux.Client(c, muxConfig())
	if err != nil {
		return
	}
	defer session.Close()
	u := &upstream{session, make(chan []byte, uplinkQueue)}
	packets, err := u.open(packetKind)
	if err != nil {
		return
	}
	defer t.uplinks.set(cluster.RelayedAddr(c.Peer()), u)()
	for {
		select {
		case <-ctx.Done():
			return
		case <-session.CloseChan():
			return
		case b := <-u.packets:
			if writeFrame(packets, maxPacket, b) != nil {
				return
			}
		}
	}
}

// maxPacket is the maximum size of a datagram.
const maxPacket = 64 << 10

// KeepUplink maintains an uplink to a relay until ctx is canceled or the connection is lost. It calls up once this host
// is reachable through the relay.
func (t *Transport) KeepUplink(ctx context.Context, by netip.AddrPort, up func()) error {
	c, err := t.Dial(ctx, by, uplinkProtocol)
	if err != nil {
		return err
	}
	defer c.abort()
	defer context.AfterFunc(ctx, c.abort)()
	session, err := yamux.Server(c, muxConfig())
	if err != nil {
		return fmt.Errorf("uplink to relay %s: %w", by, err)
	}
	var streams sync.WaitGroup
	defer streams.Wait()
	defer session.Close()
	for first := true; ; first = false {
		s, err := session.Accept()
		if err != nil {
			return fmt.Errorf("uplink to relay %s: %w", by, err)
		}
		if first { // the first stream is the packet stream
			up()
		}
		streams.Go(func() { t.serveUplinkStream(ctx, s, by) })
	}
}

// serveUplinkStream serves a stream that a relay opened.
func (t *Transport) serveUplinkStream(ctx context.Context, s net.Conn, by netip.AddrPort) {
	kind := make([]byte, 1)
	s.SetReadDeadline(time.Now().Add(handshakeTime))
	_, err := io.ReadFull(s, kind)
	s.SetReadDeadline(time.Time{})
	switch {
	case err != nil:
	case kind[0] == streamKind:
		t.serveConn(ctx, s, by)
		return
	case kind[0] == packetKind:
		for {
			b, err := readFrame(s, maxPacket)
			if err != nil {
				break
			}
			t.deliver(Packet{Data: b, From: by, Time: time.Now()})
		}
	}
	s.Close()
}

// serveRelay forwards a connection to a relayed host.
func (t *Transport) serveRelay(ctx context.Context, c *Conn) {
	defer c.abort()
	c.SetDeadline(time.Now().Add(handshakeTime))
	var to [4]byte
	if _, err := io.ReadFull(c, to[:]); err != nil {
		return
	}
	u := t.uplinks.of(netip.AddrFrom4(to))
	if u == nil {
		c.Write([]byte{0})
		return
	}
	s, err := u.stream()
	if err != nil {
		c.Write([]byte{0})
		return
	}
	defer s.Close()
	if _, err := c.Write([]byte{1}); err != nil {
		return
	}
	c.SetDeadline(time.Time{})
	defer context.AfterFunc(ctx, c.abort)()
	var back sync.WaitGroup
	back.Go(func() {
		io.Copy(c, s)
		c.abort()
		s.Close()
	})
	io.Copy(s, c)
	c.abort()
	s.Close()
	back.Wait()
}

// relayedConn is a connection through a relay.
type relayedConn struct{ *Conn }

// Close closes the underlying TCP connection, so that it never blocks.
func (p relayedConn) Close() error { return p.tcp.Close() }

// dialFunc connects to a host over one route.
type dialFunc func(ctx context.Context) (net.Conn, error)

// dialersFor returns a dialFunc for each route to a host, in order of preference.
func (t *Transport) dialersFor(to netip.AddrPort) (out []dialFunc) {
	direct := func(to netip.AddrPort) dialFunc {
		return func(ctx context.Context) (net.Conn, error) {
			c, err := t.dialTCP(ctx, to)
			if err != nil {
				err = explainConnect(ctx, to, err)
			}
			return c, err
		}
	}
	if !cluster.Relayed(to.Addr()) {
		return []dialFunc{direct(to)}
	}
	if u := t.uplinks.of(to.Addr()); u != nil {
		out = append(out, func(context.Context) (net.Conn, error) { return u.stream() })
	}
	routes := t.cluster.Routes(to.Addr())
	if routes.Local.IsValid() {
		out = append(out, func(ctx context.Context) (net.Conn, error) {
			ctx, cancel := context.WithTimeout(ctx, localDialTimeout)
			defer cancel()
			return direct(routes.Local)(ctx)
		})
	}
	for _, r := range routes.Relays {
		if r != t.addr {
			out = append(out, func(ctx context.Context) (net.Conn, error) { return t.dialViaRelay(ctx, r, to.Addr()) })
		}
	}
	return out
}

// dialViaRelay opens a connection to a relayed host through the given relay.
func (t *Transport) dialViaRelay(ctx context.Context, by netip.AddrPort, to netip.Addr) (net.Conn, error) {
	c, err := t.open(ctx, by, relayProtocol)
	if err != nil {
		return nil, fmt.Errorf("via relay %s: %w", by, err)
	}
	defer context.AfterFunc(ctx, c.abort)()
	raw := to.Unmap().As4()
	answer := make([]byte, 1)
	if _, err = c.Write(raw[:]); err == nil {
		_, err = io.ReadFull(c, answer)
	}
	if err == nil && answer[0] != 1 {
		err = errNoUplink
	}
	if err != nil {
		c.abort()
		return nil, &fault{Unreachable, fmt.Sprintf("via relay %s: %v", by, err), err}
	}
	t.untrack(c.tcp) // the caller tracks the returned connection instead
	return relayedConn{c}, nil
}

// writeRelayed sends a packet to a relayed host.
func (t *Transport) writeRelayed(b []byte, to netip.Addr) error {
	if u := t.uplinks.of(to); u != nil {
		u.enqueue(b)
		return nil
	}
	routes := t.cluster.Routes(to)
	var errs []error
	if routes.Local.IsValid() {
		errs = append(errs, t.udp.send(b, netip.Addr{}, 0, routes.Local))
	}
	raw := to.Unmap().As4()
	passed := append(append([]byte(relayMagic), raw[:]...), b...)
	for _, r := range routes.Relays[:min(len(routes.Relays), packetRelays)] {
		errs = append(errs, t.udp.send(passed, source(t.addr.Addr(), r.Addr()), 0, r))
	}
	if len(errs) == 0 { // return an error type that callers recognize
		return &net.OpError{Op: "write", Net: "udp", Addr: net.UDPAddrFromAddrPort(netip.AddrPortFrom(to, t.addr.Port())), Err: errNoUplink}
	}
	if slices.Contains(errs, nil) {
		return nil
	}
	return errors.Join(errs...)
}

// relayPacket forwards a datagram to the relayed host that it is addressed to.
func (t *Transport) relayPacket(b []byte) {
	head := len(relayMagic) + 4
	if len(b) <= head || !t.keys.secret {
		return
	}
	if u := t.uplinks.of(netip.AddrFrom4([4]byte(b[len(relayMagic):head]))); u != nil {
		u.enqueue(b[head:])
	}
}

// RegisterWireGuard registers the port of this host's WireGuard device with a relay, so that the relay can forward
// packets from other hosts to it. The relay learns the NAT mapping only from a packet that is sent from that same port.
// The kernel already has a socket on the port, so the datagram is sent through a raw socket, without a UDP checksum
// (RFC 768).
func (t *Transport) RegisterWireGuard(by netip.AddrPort, port uint16, key cluster.WireGuardKey) error {
	datagram := relay.Registration{Key: key, Count: uint64(time.Now().UnixNano())}.Encode(t.keys.datagram)
	b := binary.BigEndian.AppendUint16(nil, port)
	b = binary.BigEndian.AppendUint16(b, by.Port())
	b = binary.BigEndian.AppendUint16(b, uint16(8+len(datagram)))
	b = append(append(b, 0, 0), datagram...)
	conn, err := net.DialIP("ip:17", nil, &net.IPAddr{IP: by.Addr().AsSlice()})
	if err == nil {
		defer conn.Close()
		_, err = conn.Write(b)
	}
	if err != nil {
		return fmt.Errorf("register the WireGuard port with relay %s: %w", by, err)
	}
	return nil
}

// relayWireGuard handles a WireGuard registration, or forwards a WireGuard packet to another host. It reports whether
// it consumed the datagram.
func (t *Transport) relayWireGuard(b []byte, from netip.AddrPort) bool {
	if bytes.HasPrefix(b, []byte(ownMagic)) {
		r, ok := relay.ParseRegistration(t.DatagramKeys(), b)
		return ok && t.tunnels.Register(r, from, time.Now())
	}
	if !t.tunnels.IsRegistered(from) {
		return false
	}
	for _, to := range t.tunnels.Forward(b, from, time.Now()) {
		if err := t.udp.send(b, source(t.addr.Addr(), to.Addr()), 0, to); err != nil {
			t.log.WithField("peer", to).WithError(err).Debug("cannot relay a WireGuard packet")
		}
	}
	return true
}
