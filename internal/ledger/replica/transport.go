package replica

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
)

// addressProvider gives raft the address of a server, whatever is in the log.
type addressProvider struct{}

func (addressProvider) ServerAddr(id raft.ServerID) (raft.ServerAddress, error) {
	return storage.RaftAddress(id), nil
}

// serverAddr is the address of a server as a net.Addr.
type serverAddr raft.ServerID

func (a serverAddr) Network() string { return "raft" }
func (a serverAddr) String() string  { return string(a) }

type connConfig struct {
	server    raft.ServerID
	listener  net.Listener
	dial      func(context.Context, cluster.HostID) (net.Conn, error)
	handshake func(to string) rpc.Handshake // what to say first
	sent      func(rpc.Handshake)           // is called with it once the other end has it
	check     func(rpc.Handshake) error     // refuses what the other end said
	admit     func(raft.ServerID) bool      // who may connect
}

// conns are raft's connections over the cluster's transport: a raft.StreamLayer
// with a handshake before raft uses a connection.
type conns struct {
	connConfig
	ctx      context.Context
	cancel   context.CancelFunc
	accepted chan net.Conn
	tasks    sync.WaitGroup

	mu      sync.Mutex
	tracked map[net.Conn]struct{}
	paused  bool
}

func newConns(c connConfig) *conns {
	ctx, cancel := context.WithCancel(context.Background())
	return &conns{connConfig: c, ctx: ctx, cancel: cancel, accepted: make(chan net.Conn), tracked: map[net.Conn]struct{}{}}
}

// peerOf is the host at the other end, as the transport proved it.
func peerOf(c net.Conn) cluster.HostID {
	if c, ok := c.(interface{ Peer() cluster.HostID }); ok {
		return c.Peer()
	}
	return ""
}

// open begins to accept connections.
func (s *conns) open() {
	s.tasks.Go(func() {
		for {
			conn, err := s.listener.Accept()
			if err != nil {
				return
			}
			if !s.track(conn) {
				continue // after Close, Accept fails next
			}
			s.tasks.Go(func() { s.accept(conn) })
		}
	})
}

// accept does the handshake of a connection that another server opened.
func (s *conns) accept(conn net.Conn) {
	c := &trackedConn{Conn: conn, s: s}
	conn.SetDeadline(time.Now().Add(handshakeTimeout))
	theirs, err := readHandshake(conn)
	if err != nil {
		c.Close()
		return
	}
	from := raft.ServerID(theirs.Own.Server)
	switch {
	case theirs.To != string(s.server):
		err = errors.New("the Raft log of server " + theirs.To + " no longer exists on this host")
	case storage.HostOf(from) != peerOf(conn):
		err = errors.New("server " + theirs.Own.Server + " runs on another host")
	default:
		if err = s.check(theirs); err == nil && !s.admit(from) {
			err = errors.New("server " + theirs.Own.Server + " is not in any Raft configuration known to this host")
		}
	}
	own := s.handshake(theirs.Own.Server)
	own.Terse = true
	if err != nil {
		own.Refused = err.Error()
	}
	if writeHandshake(conn, own) != nil || err != nil {
		c.Close()
		return
	}
	s.sent(own)
	conn.SetDeadline(time.Time{})
	select {
	case s.accepted <- agreed(c, theirs):
	case <-s.ctx.Done():
		c.Close()
	}
}

// Dial connects to another server, and does the handshake.
func (s *conns) Dial(address raft.ServerAddress, _ time.Duration) (net.Conn, error) {
	// Raft's timeout follows the election timeout. If a TLS handshake took longer, no election would ever succeed.
	ctx, cancel := context.WithTimeout(s.ctx, handshakeTimeout)
	defer cancel()
	to := raft.ServerID(address)
	conn, err := s.dial(ctx, storage.HostOf(to))
	if err != nil {
		return nil, fmt.Errorf("dial voter %s: %w", storage.HostOf(to).Short(), err)
	}
	if !s.track(conn) {
		return nil, net.ErrClosed
	}
	c := &trackedConn{Conn: conn, s: s}
	theirs, err := s.introduce(c, string(to))
	if err != nil {
		c.Close()
		return nil, fmt.Errorf("handshake with voter %s: %w", storage.HostOf(to).Short(), err)
	}
	return agreed(c, theirs), nil
}

// agreed is the connection as raft uses it after a handshake.
func agreed(c net.Conn, theirs rpc.Handshake) net.Conn {
	if theirs.Terse {
		return &terse{Conn: c}
	}
	return c
}

func (s *conns) introduce(conn net.Conn, to string) (theirs rpc.Handshake, err error) {
	conn.SetDeadline(time.Now().Add(handshakeTimeout))
	own := s.handshake(to)
	own.Terse = true
	if err := writeHandshake(conn, own); err != nil {
		return theirs, err
	}
	if theirs, err = readHandshake(conn); err != nil {
		return theirs, err
	}
	// What it says of this host's log counts even if it refuses.
	if theirs.Own.Server == to {
		if err := s.check(theirs); err != nil {
			return theirs, err
		}
	}
	if theirs.Refused != "" {
		return theirs, errors.New(theirs.Refused)
	}
	if theirs.Own.Server != to {
		return theirs, fmt.Errorf("a different server responded: %s", theirs.Own.Server)
	}
	s.sent(own)
	return theirs, conn.SetDeadline(time.Time{})
}

// Accept returns the next connection of another server, after its handshake.
func (s *conns) Accept() (net.Conn, error) {
	select {
	case c := <-s.accepted:
		return c, nil
	case <-s.ctx.Done():
		return nil, net.ErrClosed
	}
}

func (s *conns) Addr() net.Addr { return serverAddr(s.server) }

// Close ends all connections at once.
func (s *conns) Close() error {
	s.cancel()
	s.listener.Close()
	s.mu.Lock()
	s.closeAll()
	s.tracked = nil
	s.mu.Unlock()
	s.tasks.Wait()
	return nil
}

// pause closes all connections and opens no new ones, until it is called with
// false.
func (s *conns) pause(paused bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.paused = paused; paused {
		s.closeAll()
	}
}

// closeAll is called with s.mu held.
func (s *conns) closeAll() {
	for c := range s.tracked {
		c.SetDeadline(time.Unix(1, 0)) // else closing waits for the peer
		c.Close()
	}
}

// track notes a connection. While paused, and after Close, it closes it instead
// and reports false.
func (s *conns) track(c net.Conn) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ctx.Err() != nil || s.paused {
		c.Close()
		return false
	}
	s.tracked[c] = struct{}{}
	return true
}

type trackedConn struct {
	net.Conn
	s *conns
}

func (c *trackedConn) Close() error {
	c.s.mu.Lock()
	delete(c.s.tracked, c.Conn)
	c.s.mu.Unlock()
	return c.Conn.Close()
}

// shortWrite is the length up to which both ends remember a write.
const shortWrite = 1024

// terse is a connection on which a write that repeats the one before costs a byte. An idle log consists of such: raft's heartbeats and
// their answers spell out the same names and numbers each time, in some hundred bytes.
//
// On the wire each write follows its length, as a uvarint. Length 0 stands for the last short write. After an error the
// connection is of no use, and raft closes it.
type terse struct {
	net.Conn
	written []byte // the last short write

	read   []byte // the last short one of the other end
	unread []byte // of that
	long   int    // bytes of a long one that are still to come
}

func (c *terse) Write(b []byte) (int, error) {
	if len(b) == 0 {
		return 0, nil
	}
	frame := binary.AppendUvarint(nil, uint64(len(b)))
	switch {
	case len(b) > shortWrite:
		if _, err := c.Conn.Write(frame); err != nil {
			return 0, err
		}
		return c.Conn.Write(b)
	case bytes.Equal(b, c.written):
		frame = []byte{0}
	default:
		frame, c.written = append(frame, b...), append(c.written[:0], b...)
	}
	if _, err := c.Conn.Write(frame); err != nil {
		return 0, err
	}
	return len(b), nil
}

func (c *terse) Read(b []byte) (int, error) {
	if len(c.unread) == 0 && c.long == 0 {
		if err := c.next(); err != nil {
			return 0, err
		}
	}
	if c.long > 0 {
		n, err := c.Conn.Read(b[:min(len(b), c.long)])
		c.long -= n
		return n, err
	}
	n := copy(b, c.unread)
	c.unread = c.unread[n:]
	return n, nil
}

// next begins to read a write of the other end.
func (c *terse) next() error {
	length, err := binary.ReadUvarint(byteReader{c.Conn})
	switch {
	case err != nil:
		return err
	case length > math.MaxInt32, length == 0 && c.read == nil:
		return fmt.Errorf("read Raft message: invalid length %d", length)
	case length > shortWrite:
		c.long = int(length)
		return nil
	case length > 0:
		c.read = make([]byte, length)
		if _, err := io.ReadFull(c.Conn, c.read); err != nil {
			return err
		}
	}
	c.unread = c.read
	return nil
}

// byteReader needs no buffer of its own above TLS.
type byteReader struct{ io.Reader }

func (r byteReader) ReadByte() (byte, error) {
	var b [1]byte
	_, err := io.ReadFull(r, b[:])
	return b[0], err
}
