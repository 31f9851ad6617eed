package fastpath

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/ringbuf"
	"github.com/sirupsen/logrus"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/sandbox"
)

const (
	valid    = 600 * time.Millisecond // VALID of the programs
	round    = 2 * time.Second        // between two looks at the connections that are carried
	rest     = time.Minute            // and at one that was
	untended = 5 * round              // after so long without a round, the programs carry nothing
)

// tender keeps connection tracking right about what passes it by. It allows the programs each flow, and looks after connections
// of TCP until they end.
type tender struct {
	flows, eased *ebpf.Map
	tended       *ebpf.Variable
	wishes       *ringbuf.Reader
	conntrack    conntrack
	log          logrus.FieldLogger
	warned       sync.Once
	done         chan struct{}

	mu          sync.Mutex
	connections map[flowKey]connection // a direction each
}

// connection has times of the programs' clock.
type connection struct {
	due     time.Duration // of the next look
	expires time.Duration // its entry, as of the last one; 0: it was carried since
}

// now is the time of the programs.
func now() time.Duration {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &t) // which each kernel has
	return time.Duration(t.Nano())
}

// tend begins with that in the calling thread's namespace.
func tend(c *ebpf.Collection, log logrus.FieldLogger) (*tender, error) {
	ns, err := os.Open("/proc/thread-self/ns/net")
	if err != nil {
		return nil, err
	}
	wishes, err := ringbuf.NewReader(c.Maps["wishes"])
	if err != nil {
		ns.Close()
		return nil, fmt.Errorf("read what programs ask for: %w", err)
	}
	t := &tender{
		flows: c.Maps["flows"], eased: c.Maps["eased"], tended: c.Variables["tended"], wishes: wishes,
		log: log, done: make(chan struct{}), connections: map[flowKey]connection{},
	}
	go func() {
		defer close(t.done)
		defer ns.Close()
		if err := sandbox.Enter(int(ns.Fd()), t.run); err != nil {
			log.WithError(err).Warn("packets of containers take the plain path")
		}
	}()
	return t, nil
}

func (t *tender) stop() {
	t.wishes.Close()
	<-t.done
}

func (t *tender) run() error {
	socket, err := nl.Subscribe(unix.NETLINK_NETFILTER)
	if err != nil {
		return fmt.Errorf("open connection tracking: %w", err)
	}
	defer socket.Close()
	t.conntrack = conntrack{&nl.SocketHandle{Socket: socket}}
	defer t.leave()
	var wish ringbuf.Record
	for {
		if err := t.tended.Set(uint64(now() + untended)); err != nil {
			return err
		}
		t.warn(t.settleAll())
		next := time.Now().Add(round)
		for t.wishes.SetDeadline(next); time.Now().Before(next); {
			switch err := t.wishes.ReadInto(&wish); {
			case errors.Is(err, ringbuf.ErrClosed):
				return nil
			case errors.Is(err, os.ErrDeadlineExceeded):
				next = time.Time{}
			case err != nil:
				return err
			default:
				t.warn(t.allow(flowKey(wish.RawSample), binary.NativeEndian.Uint64(wish.RawSample[len(flowKey{}):])))
			}
		}
	}
}

// warn passes over connections that ended meanwhile.
func (t *tender) warn(err error) {
	if err != nil && !errors.Is(err, unix.ENOENT) {
		t.warned.Do(func() {
			t.log.WithError(err).Warn("connections take the plain path: connection tracking cannot be told of them")
		})
	}
}

// allow has the programs carry a flow that began at some time, if connection tracking can do without its packets.
func (t *tender) allow(k flowKey, since uint64) error {
	e, err := t.conntrack.get(k)
	if !e.found || e.helped {
		return err
	}
	if k.protocol() == unix.IPPROTO_TCP {
		if !e.established {
			return nil
		}
		if err := t.conntrack.ease(k, 0); err != nil {
			return err
		}
		t.mu.Lock()
		defer t.mu.Unlock()
		t.connections[k] = connection{}
	}
	return t.eased.Put(k, since)
}

// adopt looks after a flow that an earlier process allowed. It is in the map for the next one.
func (t *tender) adopt(k flowKey) {
	if k.protocol() == unix.IPPROTO_TCP && t.eased.Update(k, uint64(0), ebpf.UpdateNoExist) == nil {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.connections[k] = connection{due: now() + valid}
	}
}

// leave gives all connections back to the plain path.
func (t *tender) leave() {
	t.warn(t.tended.Set(uint64(0)))
	t.mu.Lock()
	for k := range t.connections {
		_ = t.flows.Delete(k) // or it is gone
	}
	t.mu.Unlock()
	t.warn(t.settleAll())
}

// settleAll settles those that are due, and not carried.
func (t *tender) settleAll() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.connections) == 0 {
		return nil
	}
	keep, err := t.conntrack.timeouts()
	if err != nil {
		return err
	}
	at := now()
	for k, c := range t.connections {
		if c.due <= at && !t.busy(k, at) {
			t.warn(t.settle(k, c, keep))
		}
	}
	return nil
}

// busy reports whether packets of a flow came out of the plain path so lately that others may be carried.
func (t *tender) busy(k flowKey, at time.Duration) bool {
	flow, _ := t.flows.LookupBytes(k)
	return flow != nil && at-time.Duration(binary.NativeEndian.Uint64(flow)) < 2*valid // by a coarser clock
}

// settle has a connection kept as long as one without gaps. That is done again where a later packet cut its time short: no
// request takes back a closed window, or retransmissions, that connection tracking saw last.
func (t *tender) settle(k flowKey, c connection, keep timeouts) error {
	e, err := t.conntrack.get(k)
	if err != nil {
		return err
	}
	if !e.established || !e.liberal { // it ended, or is another one
		delete(t.connections, k)
		return t.eased.Delete(k)
	}
	at := now()
	reset := e.left <= keep.reset // by an RST of which it is not sure: the state stays
	if !reset && (c.expires == 0 || at+e.left < c.expires-round) {
		if err := t.conntrack.ease(k, keep.established); err != nil {
			return err
		}
		e.left = keep.established
	}
	t.connections[k] = connection{due: at + rest, expires: at + e.left}
	return nil
}
