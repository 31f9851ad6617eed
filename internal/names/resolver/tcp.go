package resolver

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/miekg/dns"

	"github.com/isthmus-net/isthmus/internal/names/localquery"
)

const (
	// maxClients is the maximum number of concurrent TCP clients. An additional client evicts the one that has been
	// idle the longest.
	maxClients = 128
	// acceptPause is the delay after Accept fails, for example because the process is out of file descriptors.
	acceptPause = 100 * time.Millisecond
)

// serveTCP accepts clients until the listener is closed or its deadline passes. It then gives the remaining clients
// drainTimeout to finish.
func (s *Server) serveTCP() error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	clients := clients{slots: make(chan struct{}, maxClients)}
	failing := false
	for {
		conn, err := s.cfg.TCP.AcceptTCP()
		switch {
		case err == nil:
			failing = false
			clients.serve(ctx, newClient(s.cfg, conn))
		case errors.Is(err, net.ErrClosed), errors.Is(err, os.ErrDeadlineExceeded):
			defer time.AfterFunc(drainTimeout, cancel).Stop()
			clients.running.Wait()
			return err
		default:
			if !failing {
				failing = true
				s.cfg.Log.WithError(err).Warn("cannot accept DNS connections over TCP; retrying")
			}
			time.Sleep(acceptPause)
		}
	}
}

// clients is the set of connected TCP clients.
type clients struct {
	running sync.WaitGroup
	slots   chan struct{}

	mu   sync.Mutex
	open map[*client]context.CancelFunc
}

// serve starts serving a client, and evicts another client if all slots are taken.
func (s *clients) serve(ctx context.Context, c *client) {
	select {
	case s.slots <- struct{}{}:
	default:
		s.evictOldest()
		s.slots <- struct{}{}
	}
	ctx, cancel := context.WithCancel(ctx)
	s.mu.Lock()
	if s.open == nil {
		s.open = map[*client]context.CancelFunc{}
	}
	s.open[c] = cancel
	s.mu.Unlock()
	s.running.Go(func() {
		c.serve(ctx)
		cancel()
		s.mu.Lock()
		delete(s.open, c)
		s.mu.Unlock()
		<-s.slots
	})
}

func (s *clients) evictOldest() {
	s.mu.Lock()
	defer s.mu.Unlock()
	var oldest *client
	for c := range s.open {
		if oldest == nil || c.lastQuery.Load() < oldest.lastQuery.Load() {
			oldest = c
		}
	}
	if oldest != nil { // otherwise a client has just finished, which frees a slot
		s.open[oldest]()
	}
}

const (
	// clientTimeout is how long the server waits for a client's next query. Docker's resolver uses the same value.
	clientTimeout = 8 * time.Second
	// dialTimeout is the time limit for connecting to Docker's resolver.
	dialTimeout = 2 * time.Second
	// writeTimeout is the time limit for a write, in case a client does not read.
	writeTimeout = 2 * time.Second
)

// client is a TCP client. When the first of its queries must be forwarded, it gets a dedicated connection to Docker's
// resolver. The two connections are closed together.
type client struct {
	cfg  Config
	conn *net.TCPConn

	docker  net.Conn // nil until a query is forwarded
	answers sync.WaitGroup

	writing   sync.Mutex   // serializes replies
	lastQuery atomic.Int64 // time of the last query, in Unix nanoseconds
}

func newClient(cfg Config, conn *net.TCPConn) *client {
	c := &client{cfg: cfg, conn: conn}
	c.lastQuery.Store(time.Now().UnixNano())
	return c
}

func (c *client) serve(ctx context.Context) {
	defer c.conn.Close()
	defer context.AfterFunc(ctx, func() { _ = c.conn.Close() })()
	for c.serveQuery(ctx) == nil {
	}
	// Some clients close their side of the connection before they have received all replies.
	if c.docker != nil {
		_ = c.docker.SetReadDeadline(time.Now().Add(dockerTimeout))
		if half, ok := c.docker.(interface{ CloseWrite() error }); ok {
			_ = half.CloseWrite()
		}
		c.answers.Wait()
	}
}

func (c *client) serveQuery(ctx context.Context) error {
	_ = c.conn.SetReadDeadline(time.Now().Add(clientTimeout))
	message, err := readMessage(c.conn, maxQuery)
	if err != nil {
		return err
	}
	c.lastQuery.Store(time.Now().UnixNano())
	reply, forward := c.cfg.answer(message, true)
	c.cfg.Queries.count(reply, forward)
	if forward {
		if err = c.connect(ctx); err == nil {
			return writeMessage(c.docker, message)
		}
		if errors.Is(err, syscall.ECONNREFUSED) { // The container may be restricted to local names.
			reply, err = c.askLocally(ctx, message)
		}
		if err != nil {
			reply = serverFailure(message)
		}
	}
	if reply == nil {
		return errors.New("not a query")
	}
	return c.write(reply)
}

// connect opens the client's connection to Docker's resolver, unless it is already open, and starts relaying the
// replies.
func (c *client) connect(ctx context.Context) error {
	if c.docker != nil {
		return nil
	}
	dialing, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	docker, err := c.cfg.DialDocker(dialing, "tcp4")
	if err != nil {
		return err
	}
	c.docker = docker
	c.answers.Go(func() {
		defer c.conn.Close()
		defer docker.Close()
		defer context.AfterFunc(ctx, func() { _ = docker.Close() })()
		for {
			reply, err := readMessage(docker, dns.MaxMsgSize)
			if err != nil {
				return
			}
			shortenTTLs(c.cfg.Names, reply)
			if c.write(reply) != nil {
				return
			}
		}
	})
	return nil
}

// askLocally returns the reply of Docker's resolver to a query that it must not forward.
func (c *client) askLocally(ctx context.Context, message []byte) ([]byte, error) {
	query, err := localquery.From(message, true)
	if err != nil {
		return nil, err
	}

	docker, err := c.cfg.DialDocker(ctx, "udp4")
	if err != nil {
		return nil, err
	}
	defer docker.Close()

	_ = docker.SetDeadline(time.Now().Add(dialTimeout))
	if _, err := docker.Write(query); err != nil {
		return nil, err
	}

	reply := make([]byte, maxUDP)

	n, err := docker.Read(reply)
	if err != nil {
		return nil, err
	}

	shortenTTLs(c.cfg.Names, reply[:n])

	return reply[:n], nil
}

func (c *client) write(reply []byte) error {
	c.writing.Lock()
	defer c.writing.Unlock()
	return writeMessage(c.conn, reply)
}

// readMessage reads a length-prefixed DNS message.
func readMessage(r io.Reader, limit int) ([]byte, error) {
	length := make([]byte, 2)
	if _, err := io.ReadFull(r, length); err != nil {
		return nil, err
	}
	n := int(binary.BigEndian.Uint16(length))
	if n > limit {
		return nil, errors.New("the message is too long")
	}
	message := make([]byte, n)
	_, err := io.ReadFull(r, message)
	return message, err
}

func writeMessage(conn net.Conn, message []byte) error {
	_ = conn.SetWriteDeadline(time.Now().Add(writeTimeout))
	_, err := conn.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(message))), message...))
	return err
}
