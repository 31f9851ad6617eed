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

// Config contains the settings and dependencies of a Cluster.
type Config struct {
	ID        cluster.HostID       // hash of the public key of Identity
	Transport *transport.Transport // this package consumes its datagrams and its Gossip and Sync connections
	Ledger    Ledger
	Info      cluster.HostInfo
	Join      []string // host[:port] of members to join; may include this host
	Port      uint16   // default port for the entries of Join
	DB        *bbolt.DB
	Identity  ed25519.PrivateKey
	Log       logrus.FieldLogger

	// HasJoined, if not nil, reports whether Join has already led this host to its cluster.
	HasJoined func() bool
}

// Ledger provides access to the replicated cluster state.
type Ledger interface {
	// Cluster returns the ID of the cluster that this host belongs to. It blocks while the host has no cluster. It is
	// polled every few seconds.
	Cluster(ctx context.Context) (cluster.ID, error)
	// State returns the local copy of the cluster state. Hosts that it lists are dialed even if this host has never
	// contacted them.
	State() *cluster.State
	// Admit returns an error if a host may not participate, for example because it was removed from the cluster. It is
	// called frequently and with locks held, so it must not block or call into this package.
	Admit(cluster.HostID) error
}

// Cluster discovers the other hosts and exchanges records with them. Its methods are safe for concurrent use, and only
// Run and Leave block.
type Cluster struct {
	*state
	cfg      Config
	net      network
	dialer   *dialer
	random   *random
	throttle *logThrottle

	// These channels outlive a single membership; see enterCluster.
	packets  chan *memberlist.Packet // to memberlist
	streams  chan net.Conn           // to memberlist
	messages chan []byte             // from memberlist
	queue    memberlist.TransmitLimitedQueue
}

// Open loads the address book and starts a new epoch of this host's stream. Nothing is sent until Run is called.
func Open(cfg Config) (*Cluster, error) {
	return open(cfg, hostNetwork{cfg.Transport}, rand.Uint64())
}

func open(cfg Config, n network, seed uint64) (*Cluster, error) {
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

// Run participates in the cluster until the context is done. Unless Leave was called, the other hosts then mark this
// host as failed after a while and keep its records.
func (c *Cluster) Run(caller context.Context) error {
	g, ctx := errgroup.WithContext(caller)
	g.Go(func() error { return c.acceptPackets(ctx) })
	g.Go(func() error { return c.acceptStreams(ctx) })
	g.Go(func() error { return c.serveExchanges(ctx) })
	g.Go(func() error { return c.runAddressBook(ctx) })
	g.Go(func() error {
		for {
			id, err := c.cfg.Ledger.Cluster(ctx)
			if err != nil {
				return fmt.Errorf("get cluster ID: %w", err)
			}
			if err := c.enterCluster(id); err != nil {
				return err
			}
			if err := c.runMembership(ctx, id); err != nil {
				return err
			}
		}
	})
	err := g.Wait()
	// The transport may use the same context and stop slightly earlier, which is not an error.
	if caller.Err() != nil {
		return nil
	}
	return fmt.Errorf("run gossip: %w", err)
}

// enterCluster prepares to participate in a cluster. If this host previously belonged to a different cluster, in this
// run or an earlier one, it discards everything learned there.
func (c *Cluster) enterCluster(id cluster.ID) error {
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

// Stop notifies the other hosts that this host is about to stop and that its records remain valid. It does not wait for
// an acknowledgment. A host that misses the notification, both directly and through gossip, treats the stop as a
// failure.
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

// Leave notifies the other hosts that this host is leaving the cluster. They then drop its records and stop dialing it.
// Leave returns once one other host has received the notification. The program must restart before it can participate
// again.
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
		return nil // no host to notify
	}
	var errs []error
	for _, id := range peers {
		if ctx.Err() != nil {
			break
		}
		err := c.exchange(m.ctx, id, addrs[id])
		if err == nil {
			// That peer relays the update to the remaining hosts.
			if err := m.list.Leave(time.Second); err != nil {
				c.log.WithError(err).Debug("cannot leave memberlist")
			}
			return nil
		}
		errs = append(errs, err)
	}
	return fmt.Errorf("leave cluster: notify another host: %w", errors.Join(append(errs, ctx.Err())...))
}

// Version returns the version of the local copy of a host's records. The host may be this host. A higher number is
// newer, and 0 means that there are no records.
func (s *state) Version(host cluster.HostID) uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	if stream := s.table.streams[host]; stream != nil {
		return uint64(stream.epoch)<<40 | stream.seq // fits a million restarts, and a change every microsecond for a week
	}
	return 0
}

// random is a source of random numbers that tests can seed. It is safe for concurrent use.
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

// pick returns a random element of list, or false if the list is empty.
func pick[T any](r *random, list []T) (T, bool) {
	if len(list) == 0 {
		var none T
		return none, false
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return list[r.rand.IntN(len(list))], true
}

// jitter returns a random duration within 25% of t, so that hosts that started together do not act in lockstep.
func (r *random) jitter(t time.Duration) time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return t*3/4 + time.Duration(r.rand.Int64N(int64(t)/2))
}

const (
	logInterval = time.Minute // minimum time between two messages of the same class
	logClasses  = 256
)

// logThrottle forwards memberlist's log output to the plugin's logger. memberlist repeats its messages while a peer is
// not responding. Messages that differ only in words that contain digits, such as addresses, therefore form one class,
// and each class is logged at most once a minute.
type logThrottle struct {
	log logrus.FieldLogger

	mu   sync.Mutex
	last map[string]time.Time // when each class was last logged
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
	// memberlist encodes the log level as a prefix, and logs an unresponsive peer as an error.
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

// allow reports whether a message of the same class as text may be logged now.
func (t *logThrottle) allow(text string) bool {
	class := classOf(text)
	now := time.Now()
	t.mu.Lock()
	defer t.mu.Unlock()
	if at, ok := t.last[class]; ok && now.Sub(at) < logInterval {
		return false
	}
	if len(t.last) >= logClasses {
		clear(t.last)
	}
	t.last[class] = now
	return true
}

// classOf returns the class of a message, which consists of its words that contain no digits.
func classOf(text string) string {
	var words []string
	for w := range strings.FieldsSeq(text) {
		if !strings.ContainsAny(w, "0123456789") {
			words = append(words, w)
		}
	}
	return strings.Join(words, " ")
}
