package gossip

import (
	"context"
	"encoding/binary"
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
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

const (
	// streamTimeout limits each dial and read of memberlist. It is short so that a dial that started during a partition
	// does not delay the next one.
	streamTimeout = 4 * time.Second
	// memberlist wakes up every gossipInterval to send broadcasts, even if there are none. The interval is longer than
	// the default (200 ms), which is offset by a larger fanout than the default (3).
	gossipInterval = 500 * time.Millisecond
	gossipNodes    = 8
	// reclaimTime is how long the name of a failed host stays bound to its old address. It prevents flapping between
	// two hosts that have the same identity.
	reclaimTime = 5 * time.Second
	// keyExpiryInterval is how often expired cluster keys are removed, and therefore how long such a key may still be
	// accepted.
	keyExpiryInterval = 5 * time.Second
	// datagramSize is memberlist's packet size if the underlay MTU allows it.
	datagramSize = 1400
	// headerSize is the space reserved for the IPv6 and UDP headers and for a tunnel on the path.
	headerSize = 60
	// packetOverhead is the number of bytes that memberlist adds to a message, excluding the label: compound headers,
	// checksum, version, nonce and tag.
	packetOverhead = 2 + 2 + 2 + 1 + 5 + 1 + 12 + 16
	// maxUpdateSize limits the size of a broadcast update. A small datagram size lowers the limit further.
	maxUpdateSize = 1000
)

// membership is a memberlist instance that runs in one cluster.
type membership struct {
	ctx       context.Context // canceled when the membership ends; memberlist does not take contexts
	list      *memberlist.Memberlist
	maxUpdate int // size limit of a broadcast update, in bytes
}

// runMembership runs memberlist in a cluster until ctx is done. It returns nil if this host moves to another cluster.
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
	conf.EnableCompression = false // Compression saves bytes but not packets, and uses two to three times the CPU.
	conf.Transport = memberTransport{ctx, c.net, c.dialer, c.packets, c.streams}
	conf.BindPort = int(c.addr.Port())
	conf.AdvertisePort = conf.BindPort
	conf.GossipInterval, conf.GossipNodes = gossipInterval, gossipNodes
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
	g.Go(func() error { return c.joinLoop(m) })
	g.Go(func() error { return c.syncLoop(m, g) })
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

// errMoved ends a membership when this host has moved to another cluster.
var errMoved = errors.New("this host now belongs to another cluster")

func (c *Cluster) watchCluster(ctx context.Context, current cluster.ID) error {
	for notify.Wait(ctx, nil, c.random.jitter(5*time.Second)) {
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

// expireKeys removes previous cluster keys from memberlist when they expire. It never adds new keys, because a key
// rotation creates a new Cluster.
func (c *Cluster) expireKeys(ctx context.Context, ring *memberlist.Keyring) error {
	for ring != nil && len(ring.GetKeys()) > 1 && notify.Wait(ctx, nil, keyExpiryInterval) {
		held, valid := ring.GetKeys(), c.net.GossipKeys()
		if len(valid) >= len(held) {
			continue
		}
		// Remove keys from the end. For any other position, Keyring.RemoveKey shifts the slice while other goroutines
		// use it to decrypt.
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

// delegate implements memberlist's callbacks. memberlist calls most of them from its packet loop and with its own lock
// held, so they must not block or call back into memberlist.
type delegate struct {
	*state
	*memberlist.TransmitLimitedQueue // provides the pending broadcasts

	ctx      context.Context // context of the membership
	messages chan<- []byte
	throttle *logThrottle
}

var (
	_ memberlist.Delegate         = (*delegate)(nil)
	_ memberlist.EventDelegate    = (*delegate)(nil)
	_ memberlist.AliveDelegate    = (*delegate)(nil)
	_ memberlist.ConflictDelegate = (*delegate)(nil)
)

// The metadata of a memberlist node consists of metaVersion, HostInfo.Boot and the host name. It is kept short because
// every alive message contains it. The other hosts receive it before the host has published its stream.
const (
	metaVersion = 2
	metaHeader  = 1 + 8
	metaName    = 64
)

func (d *delegate) NodeMeta(limit int) []byte {
	info := d.currentInfo()
	meta := binary.BigEndian.AppendUint64([]byte{metaVersion}, info.Boot)

	return append(meta, info.Name[:min(len(info.Name), metaName, limit-metaHeader)]...)
}

// infoFromMeta returns the fields that the metadata contains.
func infoFromMeta(meta []byte) cluster.HostInfo {
	if len(meta) < metaHeader || meta[0] != metaVersion {
		return cluster.HostInfo{}
	}

	return cluster.HostInfo{Boot: binary.BigEndian.Uint64(meta[1:]), Name: string(meta[metaHeader:])}
}

// LocalState returns the root message, which memberlist includes in its own state exchange.
func (d *delegate) LocalState(bool) []byte { return d.rootMessage() }

func (d *delegate) MergeRemoteState(b []byte, _ bool) { d.NotifyMsg(b) }

// NotifyAlive rejects hosts that are not admitted and node names that are not host IDs. memberlist also calls it for
// hosts that it learns of in a state merge.
func (d *delegate) NotifyAlive(n *memberlist.Node) error {
	if id, err := hex.DecodeString(n.Name); err != nil || len(id) != 16 {
		return errors.New("node name is not a host ID")
	}
	return d.checkAdmission(cluster.HostID(n.Name))
}

// NotifyConflict is called when a second address claims the identity of a live host. Either the host has just changed
// its address, and the conflict is transient, or its state was cloned.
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

// network is the part of the transport that gossip uses. Tests substitute an implementation with partitions, packet
// loss and delay.
type network interface {
	// Addr returns the address at which peers reach this host.
	Addr() netip.AddrPort
	// Dial opens a connection. It fails when ctx is done.
	Dial(ctx context.Context, to netip.AddrPort, p transport.Protocol) (peerConn, error)
	// Listener returns the listener for one protocol. Every accepted connection is a peerConn.
	Listener(p transport.Protocol) net.Listener
	// Packets returns the channel of incoming datagrams. The receiver owns their bytes.
	Packets() <-chan transport.Packet
	// WritePacket sends a datagram, which may be lost. It does not block and does not retain b.
	WritePacket(b []byte, to netip.AddrPort) (time.Time, error)
	// GossipKeys returns the keys that encrypt datagrams. The first key is used for sending, and all keys are accepted
	// for receiving. If there are no keys, datagrams are not encrypted.
	GossipKeys() [][]byte
}

// peerConn is a connection to an authenticated peer.
type peerConn interface {
	net.Conn
	Peer() cluster.HostID
}

// hostNetwork adapts a transport.Transport to the network interface.
type hostNetwork struct{ *transport.Transport }

func (n hostNetwork) Dial(ctx context.Context, to netip.AddrPort, p transport.Protocol) (peerConn, error) {
	conn, err := n.Transport.Dial(ctx, to, p)
	if err != nil {
		return nil, err
	}
	return conn, nil
}

// dialer opens connections and records which host responded at each address.
type dialer struct {
	self  cluster.HostID
	net   network
	admit func(cluster.HostID) error

	mu      sync.Mutex
	results map[netip.AddrPort]dialResult
}

// dialResult is the outcome of the last dial of an address.
type dialResult struct {
	peer cluster.HostID // the host that responded, even if another host was expected
	err  error
}

func newDialer(self cluster.HostID, n network, admit func(cluster.HostID) error) *dialer {
	return &dialer{self: self, net: n, admit: admit, results: map[netip.AddrPort]dialResult{}}
}

// dial connects to the host want or, if want is empty, to any host other than this one.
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

// memberTransport adapts the network to memberlist for the duration of one membership.
type memberTransport struct {
	ctx     context.Context
	net     network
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
	// memberlist (failedRemote) suspects a host that it cannot send to only if the error is an unwrapped *net.OpError.
	// With any other error, the host stays alive forever.
	if op := (*net.OpError)(nil); errors.As(err, &op) {
		return at, op
	}
	return at, err
}

func (t memberTransport) WriteTo(p []byte, to string) (time.Time, error) {
	return t.WriteToAddress(p, memberlist.Address{Addr: to})
}

// DialAddressTimeout connects to a host. It fails if a different host responds at the address.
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

// parseAddress parses an address in memberlist's ip:port format.
func parseAddress(s string) (netip.AddrPort, error) {
	a, err := netip.ParseAddrPort(s)
	return netip.AddrPortFrom(a.Addr().Unmap(), a.Port()), err
}

// acceptPackets forwards incoming datagrams to memberlist.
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

// acceptStreams forwards incoming connections to memberlist.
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
