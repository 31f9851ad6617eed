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
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/relay"
)

// Protocol identifies the purpose of a stream. Its name and a wire version form the ALPN value.
type Protocol string

const (
	Gossip         Protocol = "gossip" // memberlist's streams
	Sync           Protocol = "sync"   // anti-entropy of endpoint records
	Raft           Protocol = "raft"   // Raft replication
	RPC            Protocol = "rpc"    // served by Handle and HandleStream
	uplinkProtocol Protocol = "uplink" // see relay.go
	relayProtocol  Protocol = "relay"
)

var protocols = []Protocol{Gossip, Sync, Raft, RPC, uplinkProtocol, relayProtocol}

// forMembers reports whether the protocol is restricted to members of the same cluster.
func (p Protocol) forMembers() bool { return p != RPC && p != uplinkProtocol && p != relayProtocol }

// Config configures a Transport.
type Config struct {
	// Address is the advertised address, and the source address of outgoing traffic. Its port is bound for both TCP and
	// UDP. If the port is 0, a free port is chosen; see Addr. The sockets are bound to the wildcard address,
	// unless Address is a loopback address.
	Address netip.AddrPort
	// Secret is the cluster secret. If it is empty, only the hosts that Cluster.Knows can connect, and membership
	// packets have no key. The Transport does not retain it.
	Secret   []byte
	Former   []FormerSecret // previous secrets, newest first
	Identity ed25519.PrivateKey
	Cluster  Cluster
	Log      logrus.FieldLogger
	// Network replaces the kernel's TCP in tests. Such a Transport has only streams, and must not send datagrams.
	Network Network
}

// Network provides connections that behave like TCP. It is implemented in package memnet.
type Network interface {
	Listen(at netip.AddrPort) (net.Listener, error)
	Dial(ctx context.Context, from netip.Addr, to netip.AddrPort) (net.Conn, error)
}

// Cluster provides the information that a Transport needs about its host's cluster. Its methods must not block.
type Cluster interface {
	// ID returns the cluster ID, or "" while this host has no cluster. It is called for every stream. If both ends have
	// an ID, the IDs must match. If either end has none, only RPC is allowed.
	ID() cluster.ID
	// Admit returns an error if a host may not communicate with this host. It does not apply to RPC, so that a rejected
	// host can find out why.
	Admit(cluster.HostID) error
	// Knows reports whether a host may connect with a former secret, or without a secret.
	Knows(cluster.HostID) bool
	// Routes returns the routes to a relayed host (see cluster.Relayed). Without routes, the host is reachable only if
	// it has an uplink to this host.
	Routes(netip.Addr) RelayRoutes
}

// OpenCluster is a Cluster with a fixed ID that admits every host with the current secret, and has no relays.
type OpenCluster cluster.ID

func (c OpenCluster) ID() cluster.ID              { return cluster.ID(c) }
func (OpenCluster) Admit(cluster.HostID) error    { return nil }
func (OpenCluster) Knows(cluster.HostID) bool     { return false }
func (OpenCluster) Routes(netip.Addr) RelayRoutes { return RelayRoutes{} }

// Transport sends and receives all control traffic of one host. Its methods are safe for concurrent use, and may be
// called before Run.
type Transport struct {
	host    cluster.HostID
	addr    netip.AddrPort
	keys    keys // derived from the newest secret
	ring    ring
	tls     *tls.Config
	wire    versions
	cluster Cluster
	log     logrus.FieldLogger

	uplinks uplinks
	tunnels *relay.Table

	network Network // nil except in tests
	tcp     net.Listener
	udp     *packetSocket // nil if network is set

	packets chan Packet
	dropped atomic.Uint64
	prober  atomic.Pointer[Prober]
	meter   meter

	unknownKeys chan cluster.HostID

	refused    refusals
	handshakes handshakeLimit
	done       chan struct{} // closed when Run shuts down

	mu        sync.Mutex
	closed    bool
	conns     map[net.Conn]struct{} // TCP connections in use
	listeners map[Protocol]*listener
	handlers  map[string]handler
}

// Listen binds the port for TCP and UDP. Nothing is served until Run is called, and the sockets are closed when Run
// returns.
func Listen(c Config) (*Transport, error) {
	if len(c.Identity) != ed25519.PrivateKeySize || c.Cluster == nil || c.Log == nil {
		return nil, errors.New("open transport: Identity, Cluster and Log are required")
	}
	r, err := newRing(c)
	if err != nil {
		return nil, fmt.Errorf("open transport: %w", err)
	}
	tcp, udp, err := bind(c.Network, c.Address)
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
		network:    c.Network,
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
		// Both ends verify the certificate in VerifyConnection, which checks the signature but not names or dates.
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

// Addr returns the advertised address with the bound port.
func (t *Transport) Addr() netip.AddrPort { return t.addr }

// Host returns the ID with which this host authenticates to its peers.
func (t *Transport) Host() cluster.HostID { return t.host }

// Refusals returns the peers that rejected this host or were rejected by it in the last ten minutes, newest first.
// Peers that have connected successfully since then are omitted.
func (t *Transport) Refusals() []Refusal { return t.refused.list(time.Now()) }

// PortState is the result of CheckPort.
type PortState int

// The PortState values.
const (
	PortUnreachable PortState = iota // there is no response or no route
	PortClosed                       // the machine responds, but isthmus is not listening or hangs
	PortRejected                     // the service on the port rejects this host; see Refusals
	PortOpen                         // a host with the same key responds; it may be in another cluster
)

// errNoResponse is wrapped by the fault for a port that accepts a connection but never responds.
var errNoResponse = errors.New("no response after connecting")

// CheckPort connects to an address and reports what responds. For PortOpen, it also returns the ID of the host.
func (t *Transport) CheckPort(ctx context.Context, to netip.AddrPort) (PortState, cluster.HostID) {
	c, err := t.Dial(Anonymous(ctx), to, RPC)
	switch cause := causeOf(err); {
	case err == nil:
		defer c.Close()
		return PortOpen, c.Peer()
	case cause == OtherKey, cause == OtherVersion, cause == NotIsthmus:
		return PortRejected, ""
	case cluster.Relayed(to.Addr()): // the error may come from a relay instead of the host
	case errors.Is(err, syscall.ECONNREFUSED), errors.Is(err, errNoResponse), connectionLost(err):
		return PortClosed, ""
	}
	return PortUnreachable, ""
}

// Run serves until ctx is canceled. It then closes the sockets, the listeners and all streams, including outgoing ones,
// and waits for the handlers to return. It returns an error only if a socket fails before ctx is canceled. Run may be
// called only once.
func (t *Transport) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		<-ctx.Done()
		t.close()
		return nil
	})
	if t.udp != nil {
		g.Go(func() error { return t.receive(ctx) })
	}
	g.Go(func() error { return t.accept(ctx, g) })
	return g.Wait()
}

func (t *Transport) close() {
	close(t.done)
	t.tcp.Close()
	if t.udp != nil {
		t.udp.Close()
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.closed = true
	// Close the TCP connections directly, because sending a TLS close message to a dead peer would block.
	for c := range t.conns {
		c.Close()
	}
	for _, l := range t.listeners {
		l.stop()
	}
}

// track registers a TCP connection to be closed when Run shuts down.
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

// retryDelay is the delay before retrying a failed socket call.
const retryDelay = 100 * time.Millisecond

// waitToRetry logs a failed socket call and waits for retryDelay. It returns false if the transport was closed.
func (t *Transport) waitToRetry(ctx context.Context, what string, err error) bool {
	if ctx.Err() != nil || errors.Is(err, net.ErrClosed) {
		return false
	}
	t.log.WithError(err).Warn(what)
	return notify.Wait(ctx, nil, retryDelay)
}

const (
	// maxSegment is the TCP MSS in both directions. It keeps packets within the 1280 bytes that every IPv6 path
	// carries.
	maxSegment = 1280 - 40 - 20
	// peerTimeout limits how long sent data may remain unacknowledged, and how long it takes to detect a dead peer.
	peerTimeout = 10 * time.Second
	// bindTries is the maximum number of attempts to find a port that is free for both TCP and UDP.
	bindTries = 32
)

var keepAlive = net.KeepAliveConfig{Enable: true, Idle: 4 * time.Second, Interval: 3 * time.Second, Count: 2}

// tuneTCP sets the TCP socket options. Accepted connections inherit them from the listener.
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

// bind opens the TCP and UDP sockets on the same port number.
func bind(network Network, addr netip.AddrPort) (net.Listener, *packetSocket, error) {
	if network != nil {
		tcp, err := network.Listen(addr)
		return tcp, nil, err
	}

	host := ""
	if addr.Addr().IsLoopback() {
		host = addr.Addr().String()
	}
	lc := net.ListenConfig{Control: tuneTCP, KeepAliveConfig: keepAlive}
	lc.SetMultipathTCP(false) // MPTCP supports neither of the options in tuneTCP
	for try := 1; ; try++ {
		tcp, err := lc.Listen(context.Background(), "tcp", net.JoinHostPort(host, strconv.Itoa(int(addr.Port()))))
		if err != nil {
			return nil, nil, bindError("TCP", addr.Port(), err)
		}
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

// source returns the local address from which to send to a peer, or an invalid address to let the kernel choose. The
// kernel must choose for peers inside WireGuard, where this host has a different address.
func source(own, peer netip.Addr) netip.Addr {
	own, peer = own.Unmap(), peer.Unmap()
	if cluster.WireGuardNet.Contains(peer) || cluster.Relayed(own) || !own.IsValid() || own.IsUnspecified() || own.IsLoopback() || own.IsLinkLocalUnicast() || own.Is4() != peer.Is4() {
		return netip.Addr{}
	}
	return own
}

// sourceGone reports whether err may mean that the source address is no longer assigned to this host. bind, IPv6
// routing and IPv4 routing each report this with a different error.
func sourceGone(err error) bool {
	return errors.Is(err, syscall.EADDRNOTAVAIL) || errors.Is(err, syscall.EINVAL) || errors.Is(err, syscall.ENETUNREACH)
}

// dialTCP opens a direct connection to a peer.
func (t *Transport) dialTCP(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
	if t.network != nil {
		return t.network.Dial(ctx, t.addr.Addr(), to)
	}
	return dial(ctx, "tcp", t.addr.Addr(), to, tuneTCP)
}

// dial connects from the advertised address, or from any address if that one is no longer assigned.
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

// addrPortOf converts a TCP or UDP address to a netip.AddrPort.
func addrPortOf(a net.Addr) netip.AddrPort {
	if ap, ok := a.(interface{ AddrPort() netip.AddrPort }); ok {
		return unmap(ap.AddrPort())
	}
	return netip.AddrPort{}
}

func unmap(a netip.AddrPort) netip.AddrPort {
	return netip.AddrPortFrom(a.Addr().Unmap(), a.Port())
}
