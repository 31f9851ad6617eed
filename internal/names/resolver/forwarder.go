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
)

const (
	// dockerTimeout is how long an answer of Docker's resolver may take. That tries for 12 s.
	dockerTimeout = 16 * time.Second
	// maxWaiting is how many questions may wait in a sandbox. Docker's resolver takes 1024 at a time.
	maxWaiting = 1 << 14
	// lastAnswers is how long clients have to wait for theirs when the server ends.
	lastAnswers = time.Second
)

// ErrRefused ends a server: who asks gets an answer from Docker's resolver only without it.
var ErrRefused = errors.New("a firewall in the container blocks the plugin's queries to Docker's resolver, so only Docker's resolver answers")

var errBusy = errors.New("too many queries are waiting for Docker's resolver")

// Reach returns an ErrRefused if the container lets nothing pass to Docker's resolver.
func Reach(docker *net.UDPConn) error {
	const header = 12 // of a message without a question, which nobody answers
	if _, err := docker.Write(make([]byte, header)); errors.Is(err, syscall.EPERM) {
		return ErrRefused
	}
	return nil
}

// forwarder passes queries by UDP on to Docker's resolver, and its answers back to who asked. It has a goroutine only if somebody
// asked of late.
type forwarder struct {
	docker *net.UDPConn
	answer func(reply []byte, client netip.AddrPort)

	reading sync.WaitGroup

	mu      sync.Mutex
	waiting map[uint16]question // by the id that Docker's resolver got; nil without the goroutine
	swept   time.Time           // when late ones were forgotten
	until   time.Time           // how long the goroutine waits for an answer
	ended   bool                // nothing is passed on any more
}

type question struct {
	client netip.AddrPort
	query  []byte
	asked  time.Time
}

func (q question) id() uint16 { return binary.BigEndian.Uint16(q.query) }

// pass passes a query on. It keeps the id if no other client waits with that, so that Docker's resolver gets what it would
// have got without us; otherwise nobody can guess the new one.
func (r *forwarder) pass(query []byte, client netip.AddrPort) error {
	q := question{client, bytes.Clone(query), time.Now()}
	id, err := r.expect(q)
	if err != nil {
		return err
	}
	binary.BigEndian.PutUint16(query, id)
	defer binary.BigEndian.PutUint16(query, q.id())
	if _, err = r.docker.Write(query); errors.Is(err, syscall.ECONNREFUSED) { // so was the query before
		_, err = r.docker.Write(query)
	}
	if err != nil {
		r.mu.Lock()
		defer r.mu.Unlock()
		delete(r.waiting, id)
	}
	return err
}

// expect has the answer to a question awaited, and returns its id.
func (r *forwarder) expect(q question) (uint16, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if q.asked.Sub(r.swept) > dockerTimeout {
		r.forget(q.asked)
	}
	if len(r.waiting) >= maxWaiting {
		return 0, errBusy
	}
	id := q.id()
	for {
		other, taken := r.waiting[id]
		if !taken || other.client == q.client && other.id() == q.id() { // it asks again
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

// forget gives up, under the lock, what waited too long.
func (r *forwarder) forget(now time.Time) {
	r.swept = now
	for id, q := range r.waiting {
		if now.Sub(q.asked) > dockerTimeout {
			delete(r.waiting, id)
		}
	}
}

// read passes answers back until nobody has asked for some time: a goroutine for each query would take much longer.
func (r *forwarder) read() {
	var err error
	for r.more(err) {
		err = r.receive()
	}
}

// more reports whether to read on, after the error of the last time.
func (r *forwarder) more(err error) bool {
	now := time.Now()
	r.mu.Lock()
	defer r.mu.Unlock()
	if errors.Is(err, os.ErrDeadlineExceeded) {
		r.forget(now)
	} else if err != nil { // Docker's resolver is gone, or we are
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

// end waits for the last answers, for some time, when nothing is passed on any more.
func (r *forwarder) end() {
	late := time.AfterFunc(lastAnswers, func() { _ = r.docker.Close() })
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
