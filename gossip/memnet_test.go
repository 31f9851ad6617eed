package gossip

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// memNet is an in-memory network with partitions, packet loss and delay. It uses the clock of the synctest bubble that
// it runs in.
type memNet struct {
	delay time.Duration // one-way delay

	mu        sync.Mutex
	rand      *rand.Rand
	nodes     map[netip.AddrPort]*memNode
	loss      float64                            // probability that a datagram is lost
	partition func(from, to netip.AddrPort) bool // reports whether traffic is blocked; may be nil
	down      map[netip.AddrPort]bool            // hosts whose interface is down, so that their sockets fail to send

	traffic
}

// traffic counts what all hosts have sent.
type traffic struct{ datagrams, datagramBytes, streams, streamBytes int }

func newMemNet(seed uint64, delay time.Duration) *memNet {
	return &memNet{delay: delay, rand: rand.New(rand.NewPCG(seed, 0)), nodes: map[netip.AddrPort]*memNode{}, down: map[netip.AddrPort]bool{}}
}

func (n *memNet) setPartition(cut func(from, to netip.AddrPort) bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.partition = cut
}

func (n *memNet) setDown(a netip.AddrPort, down bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.down[a] = down
}

// noLink returns the error that the transport returns while the host's interface is down, or nil if it is up.
func (n *memNode) noLink(network, op string, to netip.AddrPort) error {
	n.net.mu.Lock()
	defer n.net.mu.Unlock()
	if !n.net.down[n.addr] {
		return nil
	}
	return fmt.Errorf("send to %s: %w", to, &net.OpError{Op: op, Net: network, Err: os.NewSyscallError("sendmsg", syscall.ENETUNREACH)})
}

func (n *memNet) setLoss(loss float64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.loss = loss
}

func (n *memNet) isPartitioned(a, b netip.AddrPort) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.down[a] || n.down[b] || (n.partition != nil && n.partition(a, b))
}

// takeTraffic returns the traffic since the previous call.
func (n *memNet) takeTraffic() traffic {
	n.mu.Lock()
	defer n.mu.Unlock()
	sent := n.traffic
	n.traffic = traffic{}
	return sent
}

// memNode is one host's attachment to a memNet.
type memNode struct {
	net       *memNet
	id        cluster.HostID
	addr      netip.AddrPort
	keys      func() [][]byte
	packets   chan transport.Packet
	listeners map[transport.Protocol]*memListener
}

var _ network = (*memNode)(nil)

// node attaches a host to the network, replacing any host at the same address.
func (n *memNet) node(id cluster.HostID, addr netip.AddrPort, keys func() [][]byte) *memNode {
	node := &memNode{net: n, id: id, addr: addr, keys: keys, packets: make(chan transport.Packet, 256)}
	node.listeners = map[transport.Protocol]*memListener{
		transport.Gossip: newMemListener(addr),
		transport.Sync:   newMemListener(addr),
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.nodes[addr] = node
	return node
}

// unplug detaches the host from the network.
func (n *memNode) unplug() {
	n.net.mu.Lock()
	defer n.net.mu.Unlock()
	if n.net.nodes[n.addr] == n {
		delete(n.net.nodes, n.addr)
	}
}

func (n *memNode) Addr() netip.AddrPort                       { return n.addr }
func (n *memNode) GossipKeys() [][]byte                       { return n.keys() }
func (n *memNode) Packets() <-chan transport.Packet           { return n.packets }
func (n *memNode) Listener(p transport.Protocol) net.Listener { return n.listeners[p] }

func (n *memNode) WritePacket(b []byte, to netip.AddrPort) (time.Time, error) {
	if err := n.noLink("udp", "write", to); err != nil {
		return time.Time{}, err
	}
	m := n.net
	m.mu.Lock()
	m.datagrams++
	m.datagramBytes += len(b) + 28
	isUnreachable := m.down[to] || (m.partition != nil && m.partition(n.addr, to))
	lost := isUnreachable || m.rand.Float64() < m.loss
	m.mu.Unlock()
	if !lost {
		p := transport.Packet{Data: append([]byte(nil), b...), From: n.addr}
		time.AfterFunc(m.delay, func() {
			m.mu.Lock()
			peer := m.nodes[to]
			m.mu.Unlock()
			if peer == nil {
				return
			}
			p.Time = time.Now()
			select {
			case peer.packets <- p:
			default: // dropped, as by a full socket buffer
			}
		})
	}
	return time.Now(), nil
}

// Dial takes two round trips, like TCP with TLS. During a partition it retries every second, like TCP.
func (n *memNode) Dial(ctx context.Context, to netip.AddrPort, p transport.Protocol) (peerConn, error) {
	if err := n.noLink("tcp", "dial", to); err != nil {
		return nil, err
	}
	for n.net.isPartitioned(n.addr, to) || n.net.isPartitioned(to, n.addr) {
		if !notify.Wait(ctx, nil, time.Second) {
			return nil, ctx.Err()
		}
	}
	if !notify.Wait(ctx, nil, 4*n.net.delay) {
		return nil, ctx.Err()
	}
	n.net.mu.Lock()
	peer := n.net.nodes[to]
	n.net.streams++
	n.net.mu.Unlock()
	if peer == nil {
		return nil, errors.New("connection refused")
	}
	here, there := net.Pipe()
	mine := &memConn{Conn: here, peer: peer.id, net: n.net, from: n.addr, to: to}
	remote := &memConn{Conn: there, peer: n.id, net: n.net, from: to, to: n.addr}
	select {
	case peer.listeners[p].conns <- remote:
		return mine, nil
	case <-peer.listeners[p].closed:
		return nil, errors.New("connection reset")
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// memConn is an in-memory connection. During a partition, writes block until the partition heals or the deadline
// passes.
type memConn struct {
	net.Conn
	peer     cluster.HostID
	net      *memNet
	from, to netip.AddrPort

	mu       sync.Mutex
	deadline time.Time
	closed   bool
}

func (c *memConn) Peer() cluster.HostID { return c.peer }
func (c *memConn) LocalAddr() net.Addr  { return net.TCPAddrFromAddrPort(c.from) }
func (c *memConn) RemoteAddr() net.Addr { return net.TCPAddrFromAddrPort(c.to) }

func (c *memConn) SetDeadline(t time.Time) error {
	c.mu.Lock()
	c.deadline = t
	c.mu.Unlock()
	return c.Conn.SetDeadline(t)
}

func (c *memConn) Close() error {
	c.mu.Lock()
	c.closed = true
	c.mu.Unlock()
	return c.Conn.Close()
}

func (c *memConn) Write(b []byte) (int, error) {
	for c.net.isPartitioned(c.from, c.to) {
		c.mu.Lock()
		deadline, closed := c.deadline, c.closed
		c.mu.Unlock()
		if closed {
			return 0, net.ErrClosed
		}
		if !deadline.IsZero() && time.Now().After(deadline) {
			return 0, os.ErrDeadlineExceeded
		}
		time.Sleep(time.Second)
	}
	time.Sleep(c.net.delay)
	c.net.mu.Lock()
	c.net.streamBytes += len(b)
	c.net.mu.Unlock()
	return c.Conn.Write(b)
}

type memListener struct {
	addr   netip.AddrPort
	conns  chan net.Conn
	closed chan struct{}
	once   sync.Once
}

func newMemListener(addr netip.AddrPort) *memListener {
	return &memListener{addr: addr, conns: make(chan net.Conn), closed: make(chan struct{})}
}

func (l *memListener) Accept() (net.Conn, error) {
	select {
	case c := <-l.conns:
		return c, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l *memListener) Close() error {
	l.once.Do(func() { close(l.closed) })
	return nil
}

func (l *memListener) Addr() net.Addr { return net.TCPAddrFromAddrPort(l.addr) }
