package resolver

import (
	"bytes"
	"encoding/binary"
	"errors"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/isthmus-net/isthmus/internal/names/localquery"
)

const (
	// dockerTimeout is how long to wait for a reply from Docker's resolver, which itself gives up after 12 s.
	dockerTimeout = 16 * time.Second
	// maxWaiting is the maximum number of outstanding forwarded queries per sandbox. Docker's resolver handles 1024
	// concurrently.
	maxWaiting = 1 << 14
	// drainTimeout is how long a server that is shutting down waits for outstanding replies.
	drainTimeout = time.Second
)

// ErrBlocked indicates that the container's firewall blocks forwarded queries. The server stops in this case, because
// clients can reach Docker's resolver only if their queries are not intercepted.
var ErrBlocked = errors.New("a firewall in the container blocks the plugin's queries to Docker's resolver, so only Docker's resolver answers")

var errBusy = errors.New("too many queries are waiting for Docker's resolver")

// CheckReachable returns ErrBlocked if the container's firewall blocks packets from the plugin to Docker's resolver.
func CheckReachable(docker *net.UDPConn) error {
	probe := [12]byte{1} // A message without a question gets no reply. The ID 0 would suspend the rules of package guard.
	if _, err := docker.Write(probe[:]); errors.Is(err, syscall.EPERM) {
		return ErrBlocked
	}
	return nil
}

// forwarder forwards UDP queries to Docker's resolver, and returns the replies to the clients. Its goroutine runs only
// while there have been recent queries.
type forwarder struct {
	docker *net.UDPConn
	answer func(reply []byte, client netip.AddrPort)

	reading sync.WaitGroup

	mu      sync.Mutex
	waiting map[uint16]question // by the ID sent to Docker's resolver; nil if the goroutine is not running
	swept   time.Time           // when expired queries were last removed
	until   time.Time           // the goroutine's read deadline
	ended   bool                // no more queries will be forwarded
}

type question struct {
	client netip.AddrPort
	query  []byte
	asked  time.Time
}

func (q question) id() uint16 { return binary.BigEndian.Uint16(q.query) }

// forward sends a query to Docker's resolver. It keeps the query's ID, so that the resolver receives exactly what the
// client sent. If another client's outstanding query has the same ID, it uses an unpredictable new one.
func (r *forwarder) forward(query []byte, client netip.AddrPort) error {
	q := question{client, bytes.Clone(query), time.Now()}
	id, err := r.expect(q)
	if err != nil {
		return err
	}
	binary.BigEndian.PutUint16(query, id)
	defer binary.BigEndian.PutUint16(query, q.id())
	if _, err = r.docker.Write(query); errors.Is(err, syscall.ECONNREFUSED) { // this error belongs to the previous query
		_, err = r.docker.Write(query)
	}
	if errors.Is(err, syscall.EPERM) { // The container may be restricted to local names.
		var local []byte
		if local, err = localquery.From(query, false); err == nil {
			_, err = r.docker.Write(local)
		}
	}
	if err != nil {
		r.mu.Lock()
		defer r.mu.Unlock()
		delete(r.waiting, id)
	}
	return err
}

// expect registers an outstanding query, and returns the ID under which to forward it.
func (r *forwarder) expect(q question) (uint16, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if q.asked.Sub(r.swept) > dockerTimeout {
		r.expire(q.asked)
	}
	if len(r.waiting) >= maxWaiting {
		return 0, errBusy
	}
	id := q.id()
	for {
		other, taken := r.waiting[id]
		isRetransmission := taken && other.client == q.client && other.id() == q.id()
		if !taken || isRetransmission { // a retransmission reuses its ID
			break
		}
		id = uint16(rand.Uint32())
	}
	if r.waiting == nil {
		r.waiting = map[uint16]question{}
		r.reading.Go(r.read)
	}
	r.waiting[id] = q
	return id, nil
}

// expire removes the queries that have timed out. r.mu must be held.
func (r *forwarder) expire(now time.Time) {
	r.swept = now
	for id, q := range r.waiting {
		if now.Sub(q.asked) > dockerTimeout {
			delete(r.waiting, id)
		}
	}
}

// read returns replies to the clients until there have been no queries for a while. Starting a goroutine for each query
// would be much slower.
func (r *forwarder) read() {
	var err error
	for r.keepReading(err) {
		err = r.receive()
	}
}

// keepReading handles the error from the previous read, and reports whether to read again.
func (r *forwarder) keepReading(err error) bool {
	now := time.Now()
	r.mu.Lock()
	defer r.mu.Unlock()
	if errors.Is(err, os.ErrDeadlineExceeded) {
		r.expire(now)
	} else if err != nil { // Docker's resolver has stopped, or the socket was closed
		for _, q := range r.waiting {
			r.answer(serverFailure(q.query), q.client)
		}
		clear(r.waiting)
	}
	if len(r.waiting) == 0 && (err != nil || r.ended) {
		r.waiting = nil
		return false
	}
	if r.until.Sub(now) < dockerTimeout/2 {
		r.until = now.Add(dockerTimeout)
		_ = r.docker.SetReadDeadline(r.until)
	}
	return true
}

func (r *forwarder) receive() error {
	if err := waitReadable(r.docker); err != nil {
		return err
	}
	buffer := buffers.Get().(*[maxUDP]byte)
	defer buffers.Put(buffer)
	n, err := r.docker.Read(buffer[:])
	if err != nil || n < 2 {
		return err
	}
	id := binary.BigEndian.Uint16(buffer[:])
	r.mu.Lock()
	q, ok := r.waiting[id]
	delete(r.waiting, id)
	r.mu.Unlock()
	if ok {
		binary.BigEndian.PutUint16(buffer[:], q.id())
		r.answer(buffer[:n], q.client)
	}
	return nil
}

// shutdown waits up to drainTimeout for outstanding replies, and then closes the socket. No queries may be forwarded
// after it is called.
func (r *forwarder) shutdown() {
	late := time.AfterFunc(drainTimeout, func() { _ = r.docker.Close() })
	defer late.Stop()
	r.mu.Lock()
	r.ended = true
	if len(r.waiting) == 0 {
		_ = r.docker.SetReadDeadline(time.Now())
	}
	r.mu.Unlock()
	r.reading.Wait()
	_ = r.docker.Close()
}
