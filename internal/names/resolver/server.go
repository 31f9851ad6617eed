package resolver

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/miekg/dns"
	"github.com/sirupsen/logrus"
	"golang.org/x/sys/unix"
)

// Names answers for the containers on the networks of a sandbox. Its methods are
// called at the same time, for each query. While one waits, so do all queries by UDP.
type Names interface {
	// Lookup returns the addresses of one family that a name has, in any order; they
	// are not changed. known is true also when it has none of that family. The name
	// is as the client wrote it, without the final dot.
	Lookup(name string, v6 bool) (addrs []netip.Addr, known bool)
	// Reverse returns the name of an address, without the final dot; empty: unknown.
	Reverse(addr netip.Addr) string
}

// Config has what a server needs in its sandbox. The sockets belong to the server from New on.
type Config struct {
	UDP *net.UDPConn
	TCP *net.TCPListener
	// Source is the control message of answers by UDP, which says from where they leave. Empty: from the socket's address.
	Source []byte
	// Docker is connected to Docker's resolver by UDP, and DialDocker connects to it by TCP.
	Docker     *net.UDPConn
	DialDocker func(ctx context.Context) (net.Conn, error)
	Names      Names
	Queries    *Queries // counts them; may be nil
	Log        logrus.FieldLogger
}

// Server is the DNS server of one sandbox.
type Server struct {
	cfg   Config
	relay relay
}

// Queries counts those of many servers.
type Queries struct {
	Answered atomic.Uint64 // by us
	Passed   atomic.Uint64 // on to Docker's resolver
}

// count counts a query after answer.
func (q *Queries) count(reply []byte, pass bool) {
	switch {
	case q == nil:
	case pass:
		q.Passed.Add(1)
	case reply != nil:
		q.Answered.Add(1)
	}
}

// New returns a server that Run starts.
func New(cfg Config) *Server {
	s := &Server{cfg: cfg}
	s.relay = relay{docker: cfg.Docker, answer: s.send}
	return s
}

// arrived is how long queries may still come in when the server ends: they were sent before, and nobody else has them.
const arrived = 50 * time.Millisecond

// Run serves until ctx ends, and then who has asked already, or until somebody closes a socket. Neither is an error. It closes
// all sockets, and leaves no goroutine behind.
func (s *Server) Run(ctx context.Context) error {
	defer context.AfterFunc(ctx, func() {
		end := time.Now().Add(arrived)
		_, _ = s.cfg.UDP.SetReadDeadline(end), s.cfg.TCP.SetDeadline(end)
	})()
	var running sync.WaitGroup
	var tcpErr error
	running.Go(func() { tcpErr = s.until(s.serveTCP) })
	udpErr := s.until(s.serveUDP)
	s.relay.end()
	running.Wait()
	s.close()
	return errors.Join(udpErr, tcpErr)
}

// until serves by one protocol. If that ends before its time, so does the other.
func (s *Server) until(serve func() error) error {
	err := serve()
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return nil
	}
	s.close()
	if errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}

func (s *Server) close() {
	_, _ = s.cfg.UDP.Close(), s.cfg.TCP.Close()
}

// send sends an answer by UDP. If that fails, the client asks again.
func (s *Server) send(reply []byte, client netip.AddrPort) {
	_, _, _ = s.cfg.UDP.WriteMsgUDPAddrPort(reply, s.cfg.Source, client)
}

// serveUDP answers one query after the other: that takes less time than to start a
// goroutine, and bounds what a flood can use.
func (s *Server) serveUDP() error {
	for {
		if err := s.receive(); err != nil {
			return err
		}
	}
}

func (s *Server) receive() error {
	if err := waitReadable(s.cfg.UDP); err != nil {
		return err
	}
	buffer := buffers.Get().(*[maxUDP]byte)
	defer buffers.Put(buffer)
	n, client, err := s.cfg.UDP.ReadFromUDPAddrPort(buffer[:])
	if err != nil {
		return fmt.Errorf("read DNS query: %w", err)
	}
	reply, pass := answer(s.cfg.Names, buffer[:n], false)
	s.cfg.Queries.count(reply, pass)
	if pass {
		err := s.relay.pass(buffer[:n], client)
		if errors.Is(err, syscall.EPERM) {
			return ErrRefused
		}
		if err != nil {
			reply = serverFailure(buffer[:n])
		}
	}
	if reply != nil {
		s.send(reply, client)
	}
	return nil
}

// buffers hold packets of any size. Only who has a packet to read takes one.
var buffers = sync.Pool{New: func() any { return new([maxUDP]byte) }}

// waitReadable waits until a packet or an error can be read, which needs no buffer.
func waitReadable(conn syscall.Conn) error {
	raw, err := conn.SyscallConn()
	if err != nil {
		return err
	}
	return raw.Read(func(fd uintptr) bool {
		// Errors of poll show again when somebody reads.
		n, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, 0)
		return n != 0 || err != nil && err != unix.EINTR
	})
}

const (
	// maxClients is how many clients are served by TCP at a time. One more takes the
	// place of the one that has asked nothing for the longest time.
	maxClients = 128
	// acceptPause follows a failure to accept, as when the process has too many files.
	acceptPause = 100 * time.Millisecond
)

// serveTCP serves until nobody can connect any more, and then the last clients for some time.
func (s *Server) serveTCP() error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	clients := clients{places: make(chan struct{}, maxClients)}
	failing := false
	for {
		conn, err := s.cfg.TCP.AcceptTCP()
		switch {
		case err == nil:
			failing = false
			clients.serve(ctx, newClient(s.cfg, conn))
		case errors.Is(err, net.ErrClosed), errors.Is(err, os.ErrDeadlineExceeded):
			defer time.AfterFunc(lastAnswers, cancel).Stop()
			clients.running.Wait()
			return err
		default:
			if !failing {
				failing = true
				s.cfg.Log.WithError(err).Warn("cannot accept DNS queries by TCP; trying on")
			}
			time.Sleep(acceptPause)
		}
	}
}

// clients are those served at the moment.
type clients struct {
	running sync.WaitGroup
	places  chan struct{}

	mu   sync.Mutex
	open map[*client]context.CancelFunc
}

// serve starts to serve a client, and ends another one if there is no place.
func (s *clients) serve(ctx context.Context, c *client) {
	select {
	case s.places <- struct{}{}:
	default:
		s.endOldest()
		s.places <- struct{}{}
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
		<-s.places
	})
}

func (s *clients) endOldest() {
	s.mu.Lock()
	defer s.mu.Unlock()
	var oldest *client
	for c := range s.open {
		if oldest == nil || c.asked.Load() < oldest.asked.Load() {
			oldest = c
		}
	}
	if oldest != nil { // else one has just ended
		s.open[oldest]()
	}
}

const (
	// clientTimeout is how long a client may take for its next query, as at Docker's
	// resolver.
	clientTimeout = 8 * time.Second
	// dialTimeout is for a connection to Docker's resolver.
	dialTimeout = 2 * time.Second
	// writeTimeout is for clients that do not read.
	writeTimeout = 2 * time.Second
)

// A client asks by TCP. With its first query that is not for us it gets a
// connection to Docker's resolver for itself. Both end together.
type client struct {
	cfg  Config
	conn *net.TCPConn

	docker  net.Conn // nil: not needed yet
	answers sync.WaitGroup

	writing sync.Mutex   // keeps answers apart
	asked   atomic.Int64 // when, in ns
}

func newClient(cfg Config, conn *net.TCPConn) *client {
	c := &client{cfg: cfg, conn: conn}
	c.asked.Store(time.Now().UnixNano())
	return c
}

func (c *client) serve(ctx context.Context) {
	defer c.conn.Close()
	defer context.AfterFunc(ctx, func() { _ = c.conn.Close() })()
	for c.serveQuery(ctx) == nil {
	}
	// Some clients end their side before they have all answers.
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
	c.asked.Store(time.Now().UnixNano())
	reply, pass := answer(c.cfg.Names, message, true)
	c.cfg.Queries.count(reply, pass)
	if pass {
		if err := c.connect(ctx); err == nil {
			return writeMessage(c.docker, message)
		}
		reply = serverFailure(message)
	}
	if reply == nil {
		return errors.New("not a query")
	}
	return c.write(reply)
}

// connect connects the client to Docker's resolver, and passes its answers back.
func (c *client) connect(ctx context.Context) error {
	if c.docker != nil {
		return nil
	}
	dialing, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	docker, err := c.cfg.DialDocker(dialing)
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
			if err != nil || c.write(reply) != nil {
				return
			}
		}
	})
	return nil
}

func (c *client) write(reply []byte) error {
	c.writing.Lock()
	defer c.writing.Unlock()
	return writeMessage(c.conn, reply)
}

// readMessage reads a message that follows its length.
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
