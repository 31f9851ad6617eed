package gossip

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/netip"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// Config is what a Cluster needs.
type Config struct {
	ID        cluster.HostID       // the hash of Identity
	Transport *transport.Transport // its Gossip and Sync streams and its packets belong to this package
	Ledger    Ledger
	Info      cluster.HostInfo
	Join      []string // host[:port] of members; may name this host as well
	Port      uint16   // for entries of Join without one
	DB        *bbolt.DB
	Identity  ed25519.PrivateKey
	Log       logrus.FieldLogger
}

// Ledger is what the hosts agreed about.
type Ledger interface {
	// Cluster returns the cluster that this host belongs to, and blocks while there is none. It is called again every few
	// seconds.
	Cluster(ctx context.Context) (cluster.ID, error)
	// Registry lists the hosts. This one dials those that it never met.
	Registry() *cluster.Registry
	// Admit says why a host may not take part, such as that the cluster forgot it. It is called often, with locks held: it must
	// not block, nor call this package.
	Admit(cluster.HostID) error
}

// Cluster finds the other hosts, and exchanges records with them. Its methods
// are safe for concurrent use, and only Run and Leave block.
type Cluster struct {
	*state
	cfg      Config
	net      carrier
	dialer   *dialer
	random   *random
	throttle *logThrottle

	// Packets and streams outlive one membership, see enter.
	packets  chan *memberlist.Packet // to memberlist
	streams  chan net.Conn           // to memberlist
	messages chan []byte             // from memberlist
	queue    memberlist.TransmitLimitedQueue
}

// Open reads the address book and begins a new epoch of this host's stream.
// Nothing is sent before Run.
func Open(cfg Config) (*Cluster, error) {
	return open(cfg, hostNetwork{cfg.Transport}, rand.Uint64())
}

func open(cfg Config, n carrier, seed uint64) (*Cluster, error) {
	if id := cluster.HostIDOf(cfg.Identity.Public().(ed25519.PublicKey)); id != cfg.ID {
		return nil, fmt.Errorf("open gossip: identity key belongs to host %s, not %s", id.Short(), cfg.ID.Short())
	}
	book, epoch, err := loadAddressBook(cfg.DB)
	if err != nil {
		return nil, fmt.Errorf("open gossip: %w", err)
	}
	s := newState(cfg, n.Addr(), newTable(cfg.Identity, epoch), book)
	c := &Cluster{
		state: s, cfg: cfg, net: n,
		dialer:   newDialer(cfg.ID, n, s.checkAdmission),
		random:   newRandom(seed),
		throttle: newLogThrottle(cfg.Log),
		packets:  make(chan *memberlist.Packet),
		streams:  make(chan net.Conn),
		messages: make(chan []byte, 1024),
	}
	c.queue.RetransmitMult = memberlist.DefaultLANConfig().RetransmitMult
	c.queue.NumNodes = func() int { return int(s.alive.Load()) }
	return c, nil
}

// Run takes part in the cluster until ctx ends. The others then take this host
// for failed after a while and keep its records, unless it called Leave.
func (c *Cluster) Run(caller context.Context) error {
	g, ctx := errgroup.WithContext(caller)
	g.Go(func() error { return c.acceptPackets(ctx) })
	g.Go(func() error { return c.acceptStreams(ctx) })
	g.Go(func() error { return c.answerExchanges(ctx) })
	g.Go(func() error { return c.runAddressBook(ctx) })
	g.Go(func() error {
		for {
			id, err := c.cfg.Ledger.Cluster(ctx)
			if err != nil {
				return fmt.Errorf("get cluster ID: %w", err)
			}
			if err := c.enter(id); err != nil {
				return err
			}
			if err := c.runMembership(ctx, id); err != nil {
				return err
			}
		}
	})
	err := g.Wait()
	// The transport may end with the same context, and a moment earlier.
	if caller.Err() != nil {
		return nil
	}
	return fmt.Errorf("run gossip: %w", err)
}

// enter prepares for a cluster. It drops what this host heard in another one,
// in this run or an earlier one.
func (c *Cluster) enter(id cluster.ID) error {
	previous, err := swapCluster(c.cfg.DB, id)
	if err != nil || previous == id || previous == "" {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.queue.Reset()
	for len(c.messages) > 0 {
		<-c.messages
	}
	c.forgetOthers()
	return nil
}

// Stop tells the others that this host is about to end Run, and that its records stay true. It waits for no answer: a host
// that does not hear of it, directly or from another one, takes the end for a failure.
func (c *Cluster) Stop() {
	c.mu.Lock()
	m := c.member
	if c.stopping = c.hasPublished; c.stopping {
		c.updateOwnStream()
	}
	c.mu.Unlock()
	if m != nil {
		c.sendUpdate(m, false)
	}
}

// Leave tells the others that this host leaves: they drop its records and do
// not dial it any more. It returns when one of them knows. To take part again,
// the program must start anew.
func (c *Cluster) Leave(ctx context.Context) error {
	c.mu.Lock()
	c.leaving = true
	c.updateOwnStream()
	m := c.member
	var peers []cluster.HostID
	addrs := map[cluster.HostID]netip.AddrPort{}
	for _, id := range c.alivePeers() {
		peers = append(peers, id)
		addrs[id] = c.book.hosts[id].Addresses[0]
	}
	c.mu.Unlock()
	if m == nil || len(peers) == 0 {
		return nil // nobody to tell
	}
	var errs []error
	for _, id := range peers {
		if ctx.Err() != nil {
			break
		}
		err := c.exchange(m.ctx, id, addrs[id])
		if err == nil {
			// The other hosts learn it from that one.
			if err := m.list.Leave(time.Second); err != nil {
				c.log.WithError(err).Debug("cannot leave memberlist")
			}
			return nil
		}
		errs = append(errs, err)
	}
	return fmt.Errorf("leave cluster: notify another host: %w", errors.Join(append(errs, ctx.Err())...))
}

// Version says how new the records of a host are here, this one included: a higher
// number is newer, and 0 means none.
func (s *state) Version(host cluster.HostID) uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	if stream := s.table.streams[host]; stream != nil {
		return uint64(stream.epoch)<<40 | stream.seq // neither a million restarts nor a change each microsecond for a week
	}
	return 0
}

// random is a source of random numbers that tests can seed, safe for concurrent
// use.
type random struct {
	mu   sync.Mutex
	rand *rand.Rand
}

func newRandom(seed uint64) *random { return &random{rand: rand.New(rand.NewPCG(seed, seed))} }

func (r *random) shuffle(n int, swap func(i, j int)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.rand.Shuffle(n, swap)
}

// pick returns one element of a list; false when it is empty.
func pick[T any](r *random, list []T) (T, bool) {
	if len(list) == 0 {
		var none T
		return none, false
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return list[r.rand.IntN(len(list))], true
}

// jitter returns a duration within a quarter of t, so that hosts that started
// together do not act together.
func (r *random) jitter(t time.Duration) time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return t*3/4 + time.Duration(r.rand.Int64N(int64(t)/2))
}

// sleep waits; false when ctx ended first.
func sleep(ctx context.Context, t time.Duration) bool {
	timer := time.NewTimer(t)
	defer timer.Stop()
	select {
	case <-timer.C:
		return true
	case <-ctx.Done():
		return false
	}
}

const (
	logEvery   = time.Minute // between two messages of a class
	logClasses = 256
)

// logThrottle writes memberlist's log to ours. memberlist repeats itself while a
// peer does not answer. So messages that differ only in words with digits, such
// as addresses, count as one class and are logged once a minute.
type logThrottle struct {
	log logrus.FieldLogger

	mu   sync.Mutex
	last map[string]time.Time // by class
}

var _ io.Writer = (*logThrottle)(nil)

func newLogThrottle(log logrus.FieldLogger) *logThrottle {
	return &logThrottle{log: log, last: map[string]time.Time{}}
}

func (t *logThrottle) Write(p []byte) (int, error) {
	text := strings.TrimSpace(string(p))
	level := ""
	if rest, ok := strings.CutPrefix(text, "["); ok {
		level, text, _ = strings.Cut(rest, "]")
	}
	text = strings.TrimPrefix(strings.TrimSpace(text), "memberlist: ")
	// memberlist has prefixes instead of levels, and calls a peer that does not
	// answer an error.
	switch level {
	case "WARN", "ERR", "ERROR":
		if t.allow(text) {
			t.log.Warn("memberlist: " + text)
		}
	default:
		t.log.Debug("memberlist: " + text)
	}
	return len(p), nil
}

// allow reports whether a message of this class may be logged now.
func (t *logThrottle) allow(text string) bool {
	class := classOf(text)
	now := time.Now()
	t.mu.Lock()
	defer t.mu.Unlock()
	if at, ok := t.last[class]; ok && now.Sub(at) < logEvery {
		return false
	}
	if len(t.last) >= logClasses {
		clear(t.last)
	}
	t.last[class] = now
	return true
}

// classOf keeps the words of a message that have no digit in them.
func classOf(text string) string {
	var words []string
	for w := range strings.FieldsSeq(text) {
		if !strings.ContainsAny(w, "0123456789") {
			words = append(words, w)
		}
	}
	return strings.Join(words, " ")
}
