package ledger

import (
	"context"
	"fmt"
	"hash/fnv"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"github.com/sirupsen/logrus"
	bolt "go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/ledger/replica"
	"github.com/isthmus-net/isthmus/internal/seed"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// The number of consecutive seeds with which each scenario runs, starting at ISTHMUS_SEED.
const (
	unitSeeds    = 3
	nightlySeeds = 100
)

// simulateWithStalls runs a scenario as simulate does, and then once for each seed with hosts that pause at random.
// Virtual time advances only when all goroutines are blocked, so without these pauses, no message or timer could arrive
// between two steps of a goroutine.
//
// A seed determines the pauses, but not the keys, Raft's timers or the order in which Go schedules goroutines. To
// reproduce a failure, repeat its seed:
//
//	ISTHMUS_SEED=7 go test ./internal/ledger -run 'TestLeave$/seed=7$' -count 20
func simulateWithStalls(t *testing.T, test func(*testing.T)) {
	t.Parallel()
	t.Run("steady", func(t *testing.T) { simulate(t, test) })

	first := seed.Value(t)
	for i := range seedCount() {
		t.Run(fmt.Sprintf("seed=%d", first+i), func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				stallsByTest.Store(t, newStalls(t, first+i))
				defer stallsByTest.Delete(t)

				test(t)
			})
		})
	}
}

func seedCount() uint64 {
	if os.Getenv("ISTHMUS_NIGHTLY") != "" {
		return nightlySeeds
	}

	return unitSeeds
}

// stallsByTest passes the stalls of a test to the hosts that the test creates.
var stallsByTest sync.Map

// stallsOf returns the stalls of a test, or nil if it has none.
func stallsOf(t *testing.T) *stalls {
	value, _ := stallsByTest.Load(t)
	s, _ := value.(*stalls)
	return s
}

// stallPoint is a kind of place at which a goroutine can pause.
type stallPoint struct {
	name    string
	oneIn   int // the goroutine pauses in one of this many calls, on average
	longest time.Duration
}

// longStall exceeds the election timeout of fastTiming.
const longStall = 400 * time.Millisecond

// With most seeds, the goroutines that carry heartbeats pause only briefly, so that the leader does not change.
var (
	atMembership = stallPoint{"membership", 2, longStall}
	atRaftLogger = stallPoint{"Raft logger", 4, 40 * time.Millisecond}
	atLogWrite   = stallPoint{"log write", 4, 40 * time.Millisecond}
	atRequest    = stallPoint{"request", 4, 100 * time.Millisecond}
	atRead       = stallPoint{"read", 16, 40 * time.Millisecond}
)

// forSeed returns the point as it applies to a seed. With every fourth seed, short pauses become rarer but long, so that
// voters miss heartbeats and elections interrupt the changes.
func (p stallPoint) forSeed(seed uint64) stallPoint {
	if seed%4 != 0 || p.longest == longStall {
		return p
	}

	return stallPoint{p.name, 2 * p.oneIn, longStall}
}

// stalls pauses the goroutines of one test's hosts. It also checks that no member discards its log because it believes
// that it was removed. The cluster usually repairs that loss, so a scenario would rarely notice it.
type stalls struct {
	t    *testing.T
	seed uint64

	mu       sync.Mutex
	random   map[string]*rand.Rand       // by host and point, so that the calls at one point do not affect another
	replicas map[string]*replica.Replica // the latest replica of each host, which may have stopped
}

func newStalls(t *testing.T, seed uint64) *stalls {
	return &stalls{t: t, seed: seed, random: map[string]*rand.Rand{}, replicas: map[string]*replica.Replica{}}
}

// pause may block the caller, which must not hold a contended mutex; see simulateAlone.
func (s *stalls) pause(host string, at stallPoint) { time.Sleep(s.nextPause(host, at.forSeed(s.seed))) }

func (s *stalls) nextPause(host string, at stallPoint) time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()

	key := host + " " + at.name
	if s.random[key] == nil {
		hash := fnv.New64a()
		hash.Write([]byte(key))
		s.random[key] = rand.New(rand.NewPCG(s.seed, hash.Sum64()))
	}

	random := s.random[key]
	if random.IntN(at.oneIn) != 0 {
		return 0
	}

	return time.Duration(random.Int64N(int64(at.longest)))
}

// attach adds pauses before the requests of a ledger and after the writes to its Raft logs. s may be nil.
func (s *stalls) attach(host string, l *Ledger) {
	if s == nil {
		return
	}

	path := l.peers.Client.Path
	l.peers.Client.Path = func(to netip.AddrPort) context.Context {
		s.pause(host, atRequest)
		if path == nil {
			return context.Background()
		}

		return path(to)
	}

	l.self.OnNotify(func() { s.attachReplica(host, l) })
}

// attachReplica adds pauses to the current Raft log of a ledger, unless it already has them.
func (s *stalls) attachReplica(host string, l *Ledger) {
	s.mu.Lock()
	defer s.mu.Unlock()

	r := l.self.Replica()
	if r == nil || s.replicas[host] == r {
		return
	}
	s.replicas[host] = r

	write := *r.Store.Update.Load()
	slow := func(fn func(*bolt.Tx) error) error {
		defer s.pause(host, atLogWrite)
		return write(fn)
	}
	r.Store.Update.Store(&slow)
}

// logHook returns a function that pauses at those log messages of a host that are written without a lock.
func (s *stalls) logHook(host string) func(*logrus.Entry) {
	return func(e *logrus.Entry) {
		switch {
		case e.Data["part"] != nil:
			s.pause(host, atRaftLogger)
		case e.Data["change"] != nil:
			s.pause(host, atMembership)
		case strings.Contains(e.Message, "discards its Raft log"):
			s.checkDiscard(host, fmt.Sprint(e.Data["cause"]))
			s.pause(host, atMembership)
		}
	}
}

// checkDiscard fails the test if a host discards its log as a removed server while the leader still lists that server.
func (s *stalls) checkDiscard(host, cause string) {
	if !strings.Contains(cause, "no longer a voter") {
		return
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	var term uint64
	var members []raft.Server
	for _, r := range s.replicas {
		if r.Ready() && r.Committed().Term > term {
			term, members = r.Committed().Term, r.Servers()
		}
	}

	for _, member := range members {
		if member.ID == s.replicas[host].ID {
			s.t.Errorf("%s discards its Raft log, but the leader of term %d lists it as a %v", host, term, member.Suffrage)
		}
	}
}

// addHook makes a logger call f for the messages of all levels.
func addHook(log *logrus.Logger, f func(*logrus.Entry)) {
	log.SetLevel(logrus.DebugLevel)
	log.AddHook(hookFunc(f))
}

type hookFunc func(*logrus.Entry)

func (hookFunc) Levels() []logrus.Level { return logrus.AllLevels }

func (f hookFunc) Fire(e *logrus.Entry) error {
	f(e)
	return nil
}

// network returns the underlay of a host, whose connections pause after they have received data. s may be nil.
func (s *stalls) network(host string) transport.Network {
	if s == nil {
		return &underlay
	}

	return stallingNetwork{func() { s.pause(host, atRead) }}
}

type stallingNetwork struct{ pause func() }

func (n stallingNetwork) Listen(at netip.AddrPort) (net.Listener, error) {
	l, err := underlay.Listen(at)
	if err != nil {
		return nil, err
	}

	return stallingListener{l, n.pause}, nil
}

func (n stallingNetwork) Dial(ctx context.Context, from netip.Addr, to netip.AddrPort) (net.Conn, error) {
	c, err := underlay.Dial(ctx, from, to)
	if err != nil {
		return nil, err
	}

	return &stallingConn{c, n.pause}, nil
}

type stallingListener struct {
	net.Listener
	pause func()
}

func (l stallingListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}

	return &stallingConn{c, l.pause}, nil
}

type stallingConn struct {
	net.Conn
	pause func()
}

func (c *stallingConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if err == nil {
		c.pause()
	}

	return n, err
}
