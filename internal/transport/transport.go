package transport

import (
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/sirupsen/logrus"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/relay"
)

// Protocol says what a stream is for. Its name and a wire version make an ALPN value.
type Protocol string

const (
	Gossip    Protocol = "gossip" // membership's own streams
	Sync      Protocol = "sync"   // anti-entropy of endpoint records
	Raft      Protocol = "raft"   // the replicated log
	RPC       Protocol = "rpc"    // served by Handle and HandleStream
	beReached Protocol = "uplink" // see relay.go
	passOn    Protocol = "relay"
)

var protocols = []Protocol{Gossip, Sync, Raft, RPC, beReached, passOn}

// forMembers reports whether only members of one cluster may speak it to each other.
func (p Protocol) forMembers() bool { return p != RPC && p != beReached && p != passOn }

// Config is what a Transport is made from.
type Config struct {
	// Address is advertised, and the source of what this host sends. Its port
	// is bound for TCP and UDP; 0 picks one, which Addr tells. A loopback
	// address is bound as it is, every other one through the wildcard.
	Address netip.AddrPort
	// Secret is the cluster's; empty means no authentication and no
	// membership key. It is not kept.
	Secret   []byte
	Former   []Former // secrets that it had before, the newest first
	Identity ed25519.PrivateKey
	Cluster  Cluster
	Log      logrus.FieldLogger
}

// Cluster is what a transport has to know of the cluster of its host. No method may block.
type Cluster interface {
	// ID is asked at every stream, and "" while this host has no cluster. Where both ends name one, they must be equal; where
	// either is "", only RPC is let through.
	ID() cluster.ID
	// Admit says whether a host may speak to this one, and why not. RPC is open to everybody, so that a host can be told.
	Admit(cluster.HostID) error
	// Knows reports whether a host may use former secrets.
	Knows(cluster.HostID) bool
	// Ways says how a relayed host is reached (cluster.Relayed). Without any, only hosts that have an uplink to this one are.
	Ways(netip.Addr) Ways
}

// OpenCluster is a Cluster, by its id, that admits every host which has the newest secret, and has no relays.
type OpenCluster cluster.ID

func (c OpenCluster) ID() cluster.ID           { return cluster.ID(c) }
func (OpenCluster) Admit(cluster.HostID) error { return nil }
func (OpenCluster) Knows(cluster.HostID) bool  { return false }
func (OpenCluster) Ways(netip.Addr) Ways       { return Ways{} }

// Transport is one host's end of all control traffic. All methods may be
// called at the same time, and before Run.
type Transport struct {
	host    cluster.HostID
	addr    netip.AddrPort
	keys    keys // of the newest secret
	ring    ring
	tls     *tls.Config
	wire    versions
	cluster Cluster
	log     logrus.FieldLogger

	uplinks uplinks
	tunnels *relay.Table

	tcp *net.TCPListener
	udp *packetSocket

	packets chan Packet
	dropped atomic.Uint64
	prober  atomic.Pointer[Prober]
	meter   meter

	unknownKeys chan cluster.HostID

	refused    refusals
	handshakes handshakeLimit
	done       chan struct{} // closed when Run ends

	mu        sync.Mutex
	closed    bool
	conns     map[net.Conn]struct{} // TCP connections in use
	listeners map[Protocol]*listener
	handlers  map[string]handler
}

// Listen binds the port for TCP and UDP. Nothing is served before Run; the
// sockets are closed when Run ends.
func Listen(c Config) (*Transport, error) {
	if len(c.Identity) != ed25519.PrivateKeySize || c.Cluster == nil || c.Log == nil {
		return nil, errors.New("open transport: Identity, Cluster and Log are required")
	}
	r, err := newRing(c)
	if err != nil {
		return nil, fmt.Errorf("open transport: %w", err)
	}
	tcp, udp, err := bind(c.Address)
	if err != nil {
		return nil, err
	}
	port := tcp.Addr().(*net.TCPAddr).AddrPort().Port()
	t := &Transport{
		host:       cluster.HostIDOf(c.Identity.Public().(ed25519.PublicKey)),
		addr:       netip.AddrPortFrom(c.Address.Addr().Unmap(), port),
		keys:       r.all[0].keys,
		ring:       r,
		wire:       wire,
		cluster:    c.Cluster,
		tunnels:    relay.NewTable(),
		log:        c.Log,
		tcp:        tcp,
		udp:        udp,
		packets:    make(chan Packet, packetQueue),
		refused:    refusals{log: c.Log},
		handshakes: handshakeLimit{perAddr: map[netip.Addr]int{}},
		done:       make(chan struct{}),
		conns:      map[net.Conn]struct{}{},
		listeners:  map[Protocol]*listener{},
		handlers:   map[string]handler{},
	}
	t.unknownKeys = make(chan cluster.HostID, 1)
	t.tls = &tls.Config{
		MinVersion: tls.VersionTLS13,
		// Both ends verify in VerifyConnection: by key, without names or time.
		InsecureSkipVerify:     true,
		ClientAuth:             tls.RequireAnyClientCert,
		SessionTicketsDisabled: true,
		VerifyConnection: func(state tls.ConnectionState) error {
			_, _, err := r.verify(state)
			return err
		},
	}
	return t, nil
}

// Addr is the advertised address with the port that was bound.
func (t *Transport) Addr() netip.AddrPort { return t.addr }

// Host is the identity that this host proves to its peers.
func (t *Transport) Host() cluster.HostID { return t.host }

// Refusals lists the peers of the last ten minutes that refused this host or
// were refused by it, newest first. A peer that got through since is not
// listed.
func (t *Transport) Refusals() []Refusal { return t.refused.list(time.Now()) }

// Door is what a knock found at an address.
type Door int

// What may be there.
const (
	Nothing Door = iota // no answer, or no way there
	Shut                // a machine on which isthmus does not listen, or hangs
	Refuses             // something that turns this host away: see Refusals
	Opens               // a host with the same key, of whatever cluster
)

// errMute is below the fault of a port that accepts a connection, and says nothing.
var errMute = errors.New("no response after connecting")

// Knock finds out what is at an address, and which host if that opens.
func (t *Transport) Knock(ctx context.Context, to netip.AddrPort) (Door, cluster.HostID) {
	c, err := t.Dial(Anonymous(ctx), to, RPC)
	switch cause := causeOf(err); {
	case err == nil:
		defer c.Close()
		return Opens, c.Peer()
	case cause == OtherKey, cause == OtherVersion, cause == NotIsthmus:
		return Refuses, ""
	case cluster.Relayed(to.Addr()): // the error may be that of a relay
	case errors.Is(err, syscall.ECONNREFUSED), errors.Is(err, errMute), connectionLost(err):
		return Shut, ""
	}
	return Nothing, ""
}

// Run serves until ctx ends, then closes sockets, listeners and every stream,
// dialed ones too, and waits for the handlers. It returns an error only when a
// socket failed before ctx ended. It may be called once.
func (t *Transport) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		<-ctx.Done()
		t.close()
		return nil
	})
	g.Go(func() error { return t.receive(ctx) })
	g.Go(func() error { return t.accept(ctx, g) })
	return g.Wait()
}

func (t *Transport) close() {
	close(t.done)
	t.tcp.Close()
	t.udp.Close()
	t.mu.Lock()
	defer t.mu.Unlock()
	t.closed = true
	// The TCP connections are closed below TLS: a close message to a dead peer
	// would block.
	for c := range t.conns {
		c.Close()
	}
	for _, l := range t.listeners {
		l.stop()
	}
}

// track registers a TCP connection, to be closed when Run ends.
func (t *Transport) track(c net.Conn) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed {
		return fmt.Errorf("this host is stopping: %w", net.ErrClosed)
	}
	t.conns[c] = struct{}{}
	return nil
}

func (t *Transport) untrack(c net.Conn) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.conns, c)
}

// retryDelay is the time before a socket that failed is used again.
const retryDelay = 100 * time.Millisecond

// pause waits before a failed socket call is tried again. It returns false if the
// transport was closed.
func (t *Transport) pause(ctx context.Context, what string, err error) bool {
	if ctx.Err() != nil || errors.Is(err, net.ErrClosed) {
		return false
	}
	t.log.WithError(err).Warn(what)
	select {
	case <-ctx.Done():
		return false
	case <-time.After(retryDelay):
		return true
	}
}

const (
	// maxSegment bounds TCP segments both ways, so that no packet is larger than
	// the 1280 bytes that every IPv6 path carries.
	maxSegment = 1280 - 40 - 20
	// peerTimeout bounds how long sent data may stay unacknowledged, and a silent
	// peer unnoticed.
	peerTimeout = 10 * time.Second
	// bindTries bounds the search for a port that is free for TCP and UDP.
	bindTries = 32
)

var keepAlive = net.KeepAliveConfig{Enable: true, Idle: 4 * time.Second, Interval: 3 * time.Second, Count: 2}

// tuneTCP sets what a listener hands down to its connections.
func tuneTCP(_, _ string, c syscall.RawConn) error {
	return control(c, func(fd int) error {
		return errors.Join(
			unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_MAXSEG, maxSegment),
			unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(peerTimeout.Milliseconds())),
		)
	})
}

func control(c syscall.RawConn, set func(fd int) error) error {
	var failed error
	if err := c.Control(func(fd uintptr) { failed = set(int(fd)) }); err != nil {
		return err
	}
	return failed
}

// bind opens the TCP and the UDP socket on one port number.
func bind(addr netip.AddrPort) (*net.TCPListener, *packetSocket, error) {
	host := ""
	if addr.Addr().IsLoopback() {
		host = addr.Addr().String()
	}
	lc := net.ListenConfig{Control: tuneTCP, KeepAliveConfig: keepAlive}
	lc.SetMultipathTCP(false) // knows neither of the options
	for try := 1; ; try++ {
		ln, err := lc.Listen(context.Background(), "tcp", net.JoinHostPort(host, strconv.Itoa(int(addr.Port()))))
		if err != nil {
			return nil, nil, bindError("TCP", addr.Port(), err)
		}
		tcp := ln.(*net.TCPListener)
		port := tcp.Addr().(*net.TCPAddr).AddrPort().Port()
		udp, err := listenUDP(net.JoinHostPort(host, strconv.Itoa(int(port))))
		if err == nil {
			return tcp, udp, nil
		}
		tcp.Close()
		if addr.Port() != 0 || try == bindTries || !errors.Is(err, syscall.EADDRINUSE) {
			return nil, nil, bindError("UDP", port, err)
		}
	}
}

func bindError(network string, port uint16, err error) error {
	if errors.Is(err, syscall.EADDRINUSE) {
		return fmt.Errorf("listen on %s port %d: another process uses the port (choose another GOSSIP_PORT on all hosts): %w", network, port, err)
	}
	return fmt.Errorf("listen on %s port %d: %w", network, port, err)
}

// source is the local address to send from to a peer; an invalid one lets the
// kernel choose. Inside of WireGuard, a host has another address.
func source(own, peer netip.Addr) netip.Addr {
	own, peer = own.Unmap(), peer.Unmap()
	if cluster.WireGuardNet.Contains(peer) || cluster.Relayed(own) || !own.IsValid() || own.IsUnspecified() || own.IsLoopback() || own.IsLinkLocalUnicast() || own.Is4() != peer.Is4() {
		return netip.Addr{}
	}
	return own
}

// sourceGone reports whether an error may mean that this host lost its source
// address: bind, IPv6 and IPv4 routing report that differently.
func sourceGone(err error) bool {
	return errors.Is(err, syscall.EADDRNOTAVAIL) || errors.Is(err, syscall.EINVAL) || errors.Is(err, syscall.ENETUNREACH)
}

// dial connects from the advertised address, or from any when that is gone.
func dial(ctx context.Context, network string, own netip.Addr, to netip.AddrPort, tune func(string, string, syscall.RawConn) error) (net.Conn, error) {
	d := net.Dialer{Control: tune, KeepAliveConfig: keepAlive}
	d.SetMultipathTCP(false)
	if src := source(own, to.Addr()); src.IsValid() {
		switch network {
		case "tcp":
			d.LocalAddr = net.TCPAddrFromAddrPort(netip.AddrPortFrom(src, 0))
		case "udp":
			d.LocalAddr = net.UDPAddrFromAddrPort(netip.AddrPortFrom(src, 0))
		}
	}
	conn, err := d.DialContext(ctx, network, to.String())
	if err != nil && d.LocalAddr != nil && sourceGone(err) {
		d.LocalAddr = nil
		conn, err = d.DialContext(ctx, network, to.String())
	}
	return conn, err
}

// addrPortOf reads the address of a TCP or UDP connection.
func addrPortOf(a net.Addr) netip.AddrPort {
	if ap, ok := a.(interface{ AddrPort() netip.AddrPort }); ok {
		return unmap(ap.AddrPort())
	}
	return netip.AddrPort{}
}

func unmap(a netip.AddrPort) netip.AddrPort {
	return netip.AddrPortFrom(a.Addr().Unmap(), a.Port())
}
