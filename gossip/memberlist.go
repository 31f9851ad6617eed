package gossip

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"log"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
	"github.com/sirupsen/logrus"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
)

const (
	// streamTimeout bounds memberlist's dials and each of its reads. It is short,
	// so that a dial that began in a partition does not delay the next one.
	streamTimeout = 4 * time.Second
	// Memberlist looks that often for something to pass on, also while there is nothing. More hosts at a time than by default (3)
	// make up for longer pauses (200 ms).
	gossipEvery = 500 * time.Millisecond
	gossipNodes = 8
	// reclaimTime is how long a failed host's name stays bound to its old
	// address, against flapping between two hosts with one identity.
	reclaimTime = 5 * time.Second
	// expireEvery is how long a former key of the cluster may be heard beyond its time.
	expireEvery = 5 * time.Second
	// datagramSize is memberlist's packet size where the underlay's MTU allows it.
	datagramSize = 1400
	// headerSize leaves room for IPv6, UDP, and a tunnel on the path.
	headerSize = 60
	// packetOverhead is what memberlist adds to a message but for the label:
	// compound headers, checksum, version, nonce and tag.
	packetOverhead = 2 + 2 + 2 + 1 + 5 + 1 + 12 + 16
	// maxUpdateSize bounds a broadcast update where the datagram does not.
	maxUpdateSize = 1000
)

// membership is a memberlist that runs in one cluster.
type membership struct {
	ctx       context.Context // ends with it; memberlist has no contexts
	list      *memberlist.Memberlist
	maxUpdate int // largest update in a broadcast, in bytes
}

// runMembership runs memberlist in a cluster until ctx ends, or until this host
// belongs to another cluster (nil).
func (c *Cluster) runMembership(ctx context.Context, id cluster.ID) error {
	g, ctx := errgroup.WithContext(ctx)
	conf := memberlist.DefaultLANConfig()
	conf.Name = string(c.cfg.ID)
	conf.Label = string(id)
	if keys := c.net.GossipKeys(); len(keys) > 0 {
		ring, err := memberlist.NewKeyring(keys, keys[0])
		if err != nil {
			return fmt.Errorf("start membership: %w", err)
		}
		conf.Keyring = ring
	}
	conf.EnableCompression = false // saves bytes, no packets, at two to three times the CPU
	conf.Transport = memberTransport{ctx, c.net, c.dialer, c.packets, c.streams}
	conf.BindPort = int(c.addr.Port())
	conf.AdvertisePort = conf.BindPort
	conf.GossipInterval, conf.GossipNodes = gossipEvery, gossipNodes
	conf.TCPTimeout = streamTimeout
	conf.DeadNodeReclaimTime = reclaimTime
	conf.UDPBufferSize = datagramSize
	if mtu := c.currentInfo().MTU; mtu > 0 {
		conf.UDPBufferSize = max(500, min(datagramSize, mtu-headerSize))
	}
	d := &delegate{c.state, &c.queue, ctx, c.messages, c.throttle}
	conf.Delegate, conf.Events, conf.Alive, conf.Conflict = d, d, d, d
	conf.Logger = log.New(c.throttle, "", 0)

	list, err := memberlist.Create(conf)
	if err != nil {
		return fmt.Errorf("start membership: %w", err)
	}
	m := &membership{ctx: ctx, list: list, maxUpdate: min(maxUpdateSize, conf.UDPBufferSize-packetOverhead-len(conf.Label))}
	c.setMember(m)
	g.Go(func() error { return c.watchCluster(ctx, id) })
	g.Go(func() error { return c.expireKeys(ctx, conf.Keyring) })
	g.Go(func() error { return c.keepJoined(m) })
	g.Go(func() error { return c.keepSynced(m, g) })
	g.Go(func() error { return c.sendUpdates(m) })
	g.Go(func() error { return c.receiveMessages(ctx) })

	err = g.Wait()
	c.setMember(nil)
	if e := list.Shutdown(); e != nil {
		err = errors.Join(err, fmt.Errorf("stop membership: %w", e))
	}
	if errors.Is(err, errMoved) {
		return nil
	}
	return err
}

func (s *state) setMember(m *membership) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.member = m
}

// errMoved ends a membership.
var errMoved = errors.New("this host now belongs to another cluster")

func (c *Cluster) watchCluster(ctx context.Context, current cluster.ID) error {
	for sleep(ctx, c.random.jitter(5*time.Second)) {
		id, err := c.cfg.Ledger.Cluster(ctx)
		if err != nil {
			return err
		}
		if id != current {
			c.log.WithField("cluster", id).Info("moving to another cluster")
			return errMoved
		}
	}
	return ctx.Err()
}

// expireKeys takes the cluster's former keys from memberlist when they count no more. New keys come with a new Cluster.
func (c *Cluster) expireKeys(ctx context.Context, ring *memberlist.Keyring) error {
	for ring != nil && len(ring.GetKeys()) > 1 && sleep(ctx, expireEvery) {
		held, valid := ring.GetKeys(), c.net.GossipKeys()
		if len(valid) >= len(held) {
			continue
		}
		// From the end: for any other key, Keyring.RemoveKey shifts the list under those who decrypt with it.
		var err error
		for _, key := range slices.Backward(held[1:]) {
			err = errors.Join(err, ring.RemoveKey(key))
		}
		for _, key := range valid[1:] {
			err = errors.Join(err, ring.AddKey(key))
		}
		if err != nil {
			return fmt.Errorf("remove expired cluster key: %w", err)
		}
	}
	return nil
}

// delegate is what memberlist calls, mostly with its own lock held and from its
// packet loop. So its methods do not block, and do not call memberlist.
type delegate struct {
	*state
	*memberlist.TransmitLimitedQueue // has what to broadcast

	ctx      context.Context // of the membership
	messages chan<- []byte
	throttle *logThrottle
}

var (
	_ memberlist.Delegate         = (*delegate)(nil)
	_ memberlist.EventDelegate    = (*delegate)(nil)
	_ memberlist.AliveDelegate    = (*delegate)(nil)
	_ memberlist.ConflictDelegate = (*delegate)(nil)
)

// The metadata of a node is metaVersion and the host's name. It is kept short,
// since every message that says that a host is alive contains it.
const (
	metaVersion = 1
	metaName    = 64
)

func (d *delegate) NodeMeta(limit int) []byte {
	name := d.currentInfo().Name
	return append([]byte{metaVersion}, name[:min(len(name), metaName, limit-1)]...)
}

func nameIn(meta []byte) string {
	if len(meta) < 1 || meta[0] != metaVersion {
		return ""
	}
	return string(meta[1:])
}

// LocalState goes with memberlist's own state exchange.
func (d *delegate) LocalState(bool) []byte { return d.rootMessage() }

func (d *delegate) MergeRemoteState(b []byte, _ bool) { d.NotifyMsg(b) }

// NotifyAlive refuses hosts that may not take part, and names that are no host
// ids. memberlist calls it for hosts that it learns of in a merge as well.
func (d *delegate) NotifyAlive(n *memberlist.Node) error {
	if id, err := hex.DecodeString(n.Name); err != nil || len(id) != 16 {
		return errors.New("node name is not a host ID")
	}
	return d.checkAdmission(cluster.HostID(n.Name))
}

// NotifyConflict is called when a second address claims to be a host that is
// alive. Either the host just moved, which passes, or its state was copied.
func (d *delegate) NotifyConflict(existing, other *memberlist.Node) {
	if !d.throttle.allow("conflict " + existing.Name) {
		return
	}
	d.log.WithFields(logrus.Fields{
		"host": cluster.HostID(existing.Name).Short(), "address": nodeAddress(existing), "claims": nodeAddress(other),
	}).Warn("two addresses claim the same host identity; if this warning repeats, one machine is a clone of the other, so reset isthmus on the clone")
}

func nodeAddress(n *memberlist.Node) netip.AddrPort {
	a, _ := netip.AddrFromSlice(n.Addr)
	return netip.AddrPortFrom(a.Unmap(), n.Port)
}

// carrier is what gossip needs of the transport. Tests replace it by one with
// partitions, loss and delay.
type carrier interface {
	// Addr is where peers reach this host.
	Addr() netip.AddrPort
	// Dial opens a stream; it gives up when ctx ends.
	Dial(ctx context.Context, to netip.AddrPort, p transport.Protocol) (peerConn, error)
	// Listener accepts streams of one protocol, each of them a peerConn.
	Listener(p transport.Protocol) net.Listener
	// Packets are what others sent; the receiver owns the bytes.
	Packets() <-chan transport.Packet
	// WritePacket sends a datagram, which may be lost. It does not block and does
	// not keep b.
	WritePacket(b []byte, to netip.AddrPort) (time.Time, error)
	// GossipKeys encrypt datagrams: the first one what is sent, each of them what arrives. Without one nothing is encrypted.
	GossipKeys() [][]byte
}

// peerConn is a stream whose other end is authenticated.
type peerConn interface {
	net.Conn
	Peer() cluster.HostID
}

// hostNetwork makes a transport.Transport a network.
type hostNetwork struct{ *transport.Transport }

func (n hostNetwork) Dial(ctx context.Context, to netip.AddrPort, p transport.Protocol) (peerConn, error) {
	conn, err := n.Transport.Dial(ctx, to, p)
	if err != nil {
		return nil, err
	}
	return conn, nil
}

// dialer opens streams, and remembers who answers at which address.
type dialer struct {
	self  cluster.HostID
	net   carrier
	admit func(cluster.HostID) error

	mu      sync.Mutex
	results map[netip.AddrPort]dialResult
}

// dialResult is the outcome of the last dial of an address.
type dialResult struct {
	peer cluster.HostID // who answered, also if another host was expected
	err  error
}

func newDialer(self cluster.HostID, n carrier, admit func(cluster.HostID) error) *dialer {
	return &dialer{self: self, net: n, admit: admit, results: map[netip.AddrPort]dialResult{}}
}

// dial opens a stream to the host want, or to any other host if that is empty.
func (d *dialer) dial(ctx context.Context, to netip.AddrPort, p transport.Protocol, want cluster.HostID) (peerConn, error) {
	conn, err := d.net.Dial(ctx, to, p)
	r := dialResult{err: err}
	if err == nil {
		r.peer = conn.Peer()
		r.err = d.check(to, r.peer, want)
	}
	d.mu.Lock()
	d.results[to] = r
	d.mu.Unlock()
	if r.err == nil {
		return conn, nil
	}
	if conn != nil {
		_ = conn.Close()
	}
	return nil, r.err
}

func (d *dialer) check(to netip.AddrPort, peer, want cluster.HostID) error {
	if peer == d.self {
		return fmt.Errorf("dial %s: the address belongs to this host", to)
	}
	if refused := d.admit(peer); refused != nil {
		return fmt.Errorf("dial %s: host %s is not admitted: %w", to, peer.Short(), refused)
	}
	if want != "" && peer != want {
		return fmt.Errorf("dial %s: reached host %s instead of %s", to, peer.Short(), want.Short())
	}
	return nil
}

func (d *dialer) lastResult(a netip.AddrPort) dialResult {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.results[a]
}

// memberTransport connects memberlist with the network, during one membership.
type memberTransport struct {
	ctx     context.Context
	net     carrier
	dialer  *dialer
	packets <-chan *memberlist.Packet
	streams <-chan net.Conn
}

var _ memberlist.NodeAwareTransport = memberTransport{}

func (t memberTransport) FinalAdvertiseAddr(string, int) (net.IP, int, error) {
	a := t.net.Addr()
	return a.Addr().Unmap().AsSlice(), int(a.Port()), nil
}

func (t memberTransport) WriteToAddress(p []byte, to memberlist.Address) (time.Time, error) {
	a, err := parseAddress(to.Addr)
	if err != nil {
		return time.Time{}, fmt.Errorf("send datagram: %w", err)
	}
	at, err := t.net.WritePacket(p, a)
	// memberlist (failedRemote) doubts a host that it cannot send to only if it gets
	// this type itself. With any other error the host stays alive for ever.
	if op := (*net.OpError)(nil); errors.As(err, &op) {
		return at, op
	}
	return at, err
}

func (t memberTransport) WriteTo(p []byte, to string) (time.Time, error) {
	return t.WriteToAddress(p, memberlist.Address{Addr: to})
}

// DialAddressTimeout fails if another host than the expected one answers.
func (t memberTransport) DialAddressTimeout(to memberlist.Address, timeout time.Duration) (net.Conn, error) {
	a, err := parseAddress(to.Addr)
	if err != nil {
		return nil, fmt.Errorf("dial: %w", err)
	}
	ctx, cancel := context.WithTimeout(t.ctx, timeout)
	defer cancel()
	return t.dialer.dial(ctx, a, transport.Gossip, cluster.HostID(to.Name))
}

func (t memberTransport) DialTimeout(to string, timeout time.Duration) (net.Conn, error) {
	return t.DialAddressTimeout(memberlist.Address{Addr: to}, timeout)
}

func (t memberTransport) PacketCh() <-chan *memberlist.Packet { return t.packets }
func (t memberTransport) StreamCh() <-chan net.Conn           { return t.streams }
func (t memberTransport) Shutdown() error                     { return nil }

// parseAddress reads what memberlist calls an address.
func parseAddress(s string) (netip.AddrPort, error) {
	a, err := netip.ParseAddrPort(s)
	return netip.AddrPortFrom(a.Addr().Unmap(), a.Port()), err
}

// acceptPackets passes datagrams to memberlist.
func (c *Cluster) acceptPackets(ctx context.Context) error {
	for {
		var p transport.Packet
		select {
		case <-ctx.Done():
			return ctx.Err()
		case p = <-c.net.Packets():
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case c.packets <- &memberlist.Packet{Buf: p.Data, From: net.UDPAddrFromAddrPort(p.From), Timestamp: p.Time}:
		}
	}
}

// acceptStreams passes streams to memberlist.
func (c *Cluster) acceptStreams(ctx context.Context) error {
	l := c.net.Listener(transport.Gossip)
	defer context.AfterFunc(ctx, func() { _ = l.Close() })()
	for {
		conn, err := l.Accept()
		if err != nil {
			return fmt.Errorf("accept membership stream: %w", err)
		}
		if c.reject(conn.(peerConn).Peer()) {
			_ = conn.Close()
			continue
		}
		select {
		case <-ctx.Done():
			_ = conn.Close()
			return ctx.Err()
		case c.streams <- conn:
		}
	}
}
