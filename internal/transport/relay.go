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

// A relayed host (cluster.Relayed) keeps an uplink to each of its relays: a connection by which these open streams to it, and
// pass on packets. Who wants to reach it asks one of them for a stream, and begins TLS inside of it as on any other
// connection. So a relay sees neither what two hosts say nor under whose name.

// Ways are how a relayed host is reached.
type Ways struct {
	Near   netip.AddrPort   // its own address, if this host is behind the same router
	Relays []netip.AddrPort // the first one first
}

const (
	streamKind = 's' // a stream of an uplink carries a connection,
	packetKind = 'p' // or membership packets

	// passedMagic begins a datagram for a relayed host, whose address comes next.
	passedMagic = ownMagic + "f"
	// packetRelays is by how many relays a packet goes: one of them may have lost its uplink, and a second copy does no harm.
	packetRelays = 2
	uplinkQueue  = 256
	nearTime     = time.Second
)

// errNoUplink is what a relay says of a host that it cannot reach.
var errNoUplink = errors.New("the host is not currently connected to the relay")

// muxConfig leaves it to TCP to notice a dead peer (keepAlive).
func muxConfig() *yamux.Config {
	c := yamux.DefaultConfig()
	c.EnableKeepAlive, c.LogOutput = false, io.Discard
	c.ConnectionWriteTimeout, c.StreamOpenTimeout = peerTimeout, peerTimeout
	return c
}

// uplinks are those that relayed hosts have to this one.
type uplinks struct {
	mu   sync.Mutex
	from map[netip.Addr]*upstream
}

// upstream is one of them, as the relay has it.
type upstream struct {
	*yamux.Session
	packets chan []byte
}

func (u *uplinks) of(host netip.Addr) *upstream {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.from[host.Unmap()]
}

// set takes the newest one of a host, and returns what removes it.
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

// stream opens one for a connection to the host.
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

// pass hands a packet to the host. It is lost where others wait, as with UDP.
func (u *upstream) pass(b []byte) {
	select {
	case u.packets <- slices.Clone(b):
	default:
	}
}

// serveUplink is a relay's end of an uplink. Without a secret anybody could come, and there is nothing to relay then: such
// hosts take part in encrypted networks alone.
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

// maxPacket is what one datagram may have.
const maxPacket = 64 << 10

// KeepUplink has this host reached by a relay, until ctx ends or the connection is lost. It calls up once it is.
func (t *Transport) KeepUplink(ctx context.Context, by netip.AddrPort, up func()) error {
	c, err := t.Dial(ctx, by, beReached)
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
		if first { // that for packets
			up()
		}
		streams.Go(func() { t.takeStream(ctx, s, by) })
	}
}

// takeStream serves a stream that a relay opened.
func (t *Transport) takeStream(ctx context.Context, s net.Conn, by netip.AddrPort) {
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

// serveRelay passes a connection on to a relayed host.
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

// passage is a connection by way of a relay.
type passage struct{ *Conn }

// Close is never held up, as that of a TCP connection.
func (p passage) Close() error { return p.tcp.Close() }

// way is one of those by which a host may be reached.
type way func(ctx context.Context) (net.Conn, error)

// waysTo lists them in the order to try.
func (t *Transport) waysTo(to netip.AddrPort) (out []way) {
	direct := func(to netip.AddrPort) way {
		return func(ctx context.Context) (net.Conn, error) {
			c, err := dial(ctx, "tcp", t.addr.Addr(), to, tuneTCP)
			if err != nil {
				err = explainConnect(ctx, to, err)
			}
			return c, err
		}
	}
	if !cluster.Relayed(to.Addr()) {
		return []way{direct(to)}
	}
	if u := t.uplinks.of(to.Addr()); u != nil {
		out = append(out, func(context.Context) (net.Conn, error) { return u.stream() })
	}
	ways := t.cluster.Ways(to.Addr())
	if ways.Near.IsValid() {
		out = append(out, func(ctx context.Context) (net.Conn, error) {
			ctx, cancel := context.WithTimeout(ctx, nearTime)
			defer cancel()
			return direct(ways.Near)(ctx)
		})
	}
	for _, r := range ways.Relays {
		if r != t.addr {
			out = append(out, func(ctx context.Context) (net.Conn, error) { return t.askRelay(ctx, r, to.Addr()) })
		}
	}
	return out
}

// askRelay opens a connection to a relayed host.
func (t *Transport) askRelay(ctx context.Context, by netip.AddrPort, to netip.Addr) (net.Conn, error) {
	c, err := t.open(ctx, by, passOn)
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
	t.untrack(c.tcp) // what is inside of it is tracked in its place
	return passage{c}, nil
}

// writeRelayed sends a packet to a relayed host.
func (t *Transport) writeRelayed(b []byte, to netip.Addr) error {
	if u := t.uplinks.of(to); u != nil {
		u.pass(b)
		return nil
	}
	ways := t.cluster.Ways(to)
	var errs []error
	if ways.Near.IsValid() {
		errs = append(errs, t.udp.send(b, netip.Addr{}, 0, ways.Near))
	}
	raw := to.Unmap().As4()
	passed := append(append([]byte(passedMagic), raw[:]...), b...)
	for _, r := range ways.Relays[:min(len(ways.Relays), packetRelays)] {
		errs = append(errs, t.udp.send(passed, source(t.addr.Addr(), r.Addr()), 0, r))
	}
	if len(errs) == 0 { // of a kind that callers know
		return &net.OpError{Op: "write", Net: "udp", Addr: net.UDPAddrFromAddrPort(netip.AddrPortFrom(to, t.addr.Port())), Err: errNoUplink}
	}
	if slices.Contains(errs, nil) {
		return nil
	}
	return errors.Join(errs...)
}

// passOn gives a packet to the relayed host that it is for.
func (t *Transport) passPacket(b []byte) {
	head := len(passedMagic) + 4
	if len(b) <= head || !t.keys.secret {
		return
	}
	if u := t.uplinks.of(netip.AddrFrom4([4]byte(b[len(passedMagic):head]))); u != nil {
		u.pass(b[head:])
	}
}

// RegisterWireGuard tells a relay that the WireGuard device of this host speaks from a port, so that it passes on what others send
// there for it. Only a packet from that very port shows the relay which one the router made of it. The kernel has a socket
// there, so this one is written as a whole, without a checksum (RFC 768).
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

// passWireGuard passes on what came for another WireGuard device, and reports whether it did.
func (t *Transport) passWireGuard(b []byte, from netip.AddrPort) bool {
	if bytes.HasPrefix(b, []byte(ownMagic)) {
		r, ok := relay.ParseRegistration(t.DatagramKeys(), b)
		return ok && t.tunnels.Register(r, from, time.Now())
	}
	if !t.tunnels.Knows(from) {
		return false
	}
	for _, to := range t.tunnels.Forward(b, from, time.Now()) {
		if err := t.udp.send(b, source(t.addr.Addr(), to.Addr()), 0, to); err != nil {
			t.log.WithField("peer", to).WithError(err).Debug("cannot relay a WireGuard packet")
		}
	}
	return true
}
