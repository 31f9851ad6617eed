package replica

import (
	"context"
	"errors"
	"io"
	"net"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"github.com/sirupsen/logrus"
	"github.com/sirupsen/logrus/hooks/test"
	bolt "go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
)

// testNet connects the replicas of a test, except for pairs that are partitioned.
type testNet struct {
	mu    sync.Mutex
	hosts map[cluster.HostID]*pipeListener
	apart map[cluster.HostID]cluster.HostID
	open  []net.Conn

	stop    func() // cancels Run of the most recently started replica
	stopped atomic.Bool
}

func (s *testNet) dial(by, to cluster.HostID) (net.Conn, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.apart[by] == to || s.apart[to] == by || s.hosts[to] == nil {
		return nil, errors.New("out of reach")
	}
	c, err := s.hosts[to].call(by)
	if err == nil {
		s.open = append(s.open, c)
	}
	return c, err
}

// partition blocks all traffic between two hosts. It closes all connections, and the other pairs reconnect.
func (s *testNet) partition(a, b cluster.HostID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.apart[a] = b
	for _, c := range s.open {
		c.Close()
	}
}

// start starts a replica with a new log. If first is nil, the log is empty.
func (s *testNet) start(t *testing.T, host cluster.HostID, first *cluster.Command) *Replica {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "raft")
	if err := storage.CreateLog(dir, host, 1, first); err != nil {
		t.Fatal(err)
	}
	db, err := storage.OpenFile(filepath.Join(t.TempDir(), "state.db"), time.Second, nil)
	if err != nil {
		t.Fatal(err)
	}
	cache := cacheIn(t, db)
	positions, err := OpenPositions(cache)
	if err != nil {
		t.Fatal(err)
	}
	log := logrus.New()
	log.SetOutput(io.Discard)
	listener := newPipeListener()
	s.mu.Lock()
	s.hosts[host] = listener
	s.mu.Unlock()
	r, err := Open(Config{
		Dir: dir, Version: rules.Version, Listener: listener, Positions: positions, Election: 300 * time.Millisecond, Interval: time.Hour,
		Server: server{dial: func(to cluster.HostID) (net.Conn, error) { return s.dial(host, to) }}, AddTimeout: time.Minute, Feed: cache.Feed(nil),
		Log: log.WithField("host", host),
	})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	s.stop = cancel
	running.Go(func() { r.Run(ctx); s.stopped.Store(true) })
	t.Cleanup(func() {
		cancel()
		r.Close()
		running.Wait()
		db.Close()
	})
	return r
}

func await(t *testing.T, what string, done func() bool) {
	t.Helper()
	for end := time.Now().Add(20 * time.Second); !done(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatal("waited too long until ", what)
		}
	}
}

// A server can be stopped right after it became the leader, before it has applied its log.
func TestStopBeforeTheLogIsApplied(t *testing.T) {
	s := &testNet{hosts: map[cluster.HostID]*pipeListener{}}
	r := s.start(t, "a", &cluster.Command{Bootstrap: &cluster.Bootstrap{Cluster: "00000000c0ffee00"}})
	await(t, "it leads", r.Ready)
	r.fsm.mu.Lock()
	defer r.fsm.mu.Unlock()
	r.raft.Apply([]byte("{}"), 0)
	last := r.raft.LastIndex()
	r.recheck <- struct{}{}
	await(t, "it waits for the log", func() bool { return len(r.recheck) == 0 && r.raft.LastIndex() > last })
	s.stop()
	await(t, "it has stopped", s.stopped.Load)
}

// The leader dies right after it promoted a third server, and the second server has not received the promotion. Only
// the third server can win the election.
func TestVoteForNewlyPromotedServer(t *testing.T) {
	s := &testNet{hosts: map[cluster.HostID]*pipeListener{}, apart: map[cluster.HostID]cluster.HostID{}}
	first := s.start(t, "a", &cluster.Command{Bootstrap: &cluster.Bootstrap{Cluster: "00000000c0ffee00"}})
	second, third := s.start(t, "b", nil), s.start(t, "c", nil)
	await(t, "the first one leads", first.Ready)
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	must(first.AddNonvoter(t.Context(), second.ID))
	must(first.AddVoter(t.Context(), second.ID))
	must(first.AddNonvoter(t.Context(), third.ID))
	await(t, "all have the log", func() bool { return len(second.Servers()) == 3 && len(third.Servers()) == 3 })
	s.partition("a", "b")
	must(first.AddVoter(t.Context(), third.ID))
	if got := len(second.Voters()); got != 2 {
		t.Fatalf("the second one knows %d voters", got)
	}
	first.SkipTransfer()
	first.Close()
	await(t, "the third one leads", third.Ready)
	await(t, "the second one follows it", func() bool { return len(second.Voters()) == 3 })
}

// Membership lists a server from the commit of its addition until the commit of its removal.
func TestMembership(t *testing.T) {
	s := &testNet{hosts: map[cluster.HostID]*pipeListener{}, apart: map[cluster.HostID]cluster.HostID{}}
	first := s.start(t, "a", &cluster.Command{Bootstrap: &cluster.Bootstrap{Cluster: "00000000c0ffee00"}})
	second := s.start(t, "b", nil)
	await(t, "the first one leads", first.Ready)

	before := first.CommittedServers()
	if err := first.AddNonvoter(t.Context(), second.ID); err != nil {
		t.Fatal(err)
	}
	await(t, "the second one has the log", func() bool { return second.Includes(second.ID) })

	first.fsm.setCommitted(before) // as if the FSM had not received the committed configuration yet
	if servers, at := first.Membership(); len(servers) != 2 || at != first.Committed() {
		t.Errorf("while the FSM lags, the leader lists %v at %+v", servers, at)
	}

	if _, at := second.Membership(); at != (rpc.Position{}) {
		t.Errorf("a follower reports the position %+v", at)
	}

	before = first.Servers()
	if err := first.Remove(t.Context(), second.ID); err != nil {
		t.Fatal(err)
	}
	if servers, _ := first.Membership(); len(servers) != 1 {
		t.Errorf("after the removal, the leader lists %v", servers)
	}

	first.fsm.setCommitted(before) // as if the removal were not committed yet
	if servers, _ := first.Membership(); len(servers) != 2 {
		t.Errorf("during the removal, the leader lists %v", servers)
	}
}

func cacheIn(t *testing.T, db *bolt.DB) *storage.Cache {
	t.Helper()
	c, err := storage.OpenCache(storage.DB{DB: db}, db.Path()+".journal")
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func TestPositions(t *testing.T) {
	path := filepath.Join(t.TempDir(), "state.db")
	open := func() (*Positions, func()) {
		t.Helper()
		db, err := bolt.Open(path, 0o600, nil)
		if err != nil {
			t.Fatal(err)
		}
		w, err := OpenPositions(cacheIn(t, db))
		if err != nil {
			t.Fatal(err)
		}
		return w, func() { db.Close() }
	}
	w, end := open()
	for _, test := range []struct {
		what string
		p    rpc.LogState
		ok   bool
	}{
		{"a server that is new", rpc.LogState{Server: "a", Run: 1, Now: rpc.Position{Term: 3, Index: 10}}, true},
		{"it goes on", rpc.LogState{Server: "a", Run: 1, Now: rpc.Position{Term: 4, Index: 12}}, true},
		{"what came late", rpc.LogState{Server: "a", Run: 1, Now: rpc.Position{Term: 3, Index: 11}}, true},
		{"a start from where it was", rpc.LogState{Server: "a", Run: 2, Start: rpc.Position{Term: 4, Index: 12}, Now: rpc.Position{Term: 4, Index: 0}}, true},
		{"a start with entries that were not committed", rpc.LogState{Server: "a", Run: 3, Start: rpc.Position{Term: 5, Index: 14}, Now: rpc.Position{Term: 5, Index: 13}}, true},
		{"entries that were not committed are overwritten", rpc.LogState{Server: "a", Run: 4, Start: rpc.Position{Term: 6, Index: 13}, Now: rpc.Position{Term: 6, Index: 13}}, true},
		{"an older log", rpc.LogState{Server: "a", Run: 5, Start: rpc.Position{Term: 6, Index: 12}, Now: rpc.Position{Term: 6, Index: 12}}, false},
		{"an older vote", rpc.LogState{Server: "a", Run: 5, Start: rpc.Position{Term: 5, Index: 20}, Now: rpc.Position{Term: 7, Index: 20}}, false},
		{"it grew, and is still another log", rpc.LogState{Server: "a", Run: 5, Start: rpc.Position{Term: 6, Index: 12}, Now: rpc.Position{Term: 9, Index: 90}}, false},
		{"another server", rpc.LogState{Server: "b", Run: 5, Start: rpc.Position{Term: 1, Index: 1}, Now: rpc.Position{Term: 1, Index: 1}}, true},
	} {
		if got := w.Record(test.p); got != test.ok {
			t.Errorf("%s: %v", test.what, got)
		}
	}
	if p, ok := w.Get("a"); !ok || p.Run != 4 || p.Now != (rpc.Position{Term: 6, Index: 13}) {
		t.Errorf("a is remembered at %+v", p)
	}
	if err := w.Save([]string{"a"}); err != nil {
		t.Fatal(err)
	}
	end()
	w, end = open()
	defer end()
	if w.Record(rpc.LogState{Server: "a", Run: 6, Start: rpc.Position{Term: 6, Index: 1}}) {
		t.Error("forgotten over a restart")
	}
	if _, ok := w.Get("b"); ok {
		t.Error("a server that is in no configuration is remembered")
	}
}

// A partitioned voter starts one election after another, but each message is logged only once.
func TestLoggerSuppressesRepeats(t *testing.T) {
	log, hook := test.NewNullLogger()
	l := newLogger(log)
	for term := range 100 {
		l.Warn("Election timeout reached, restarting election")
		l.Named("net").Error("failed to make requestVote RPC", "term", term)
		l.With("term", term).Info("entering candidate state")
	}
	var got []logrus.Level
	for _, e := range hook.AllEntries() {
		got = append(got, e.Level)
	}
	if len(got) != 2 || got[0] != logrus.InfoLevel || got[1] != logrus.WarnLevel {
		t.Errorf("levels %v", got)
	}
}

// server is a Server that admits every peer and ignores all notifications.
type server struct {
	dial func(cluster.HostID) (net.Conn, error)
}

func (s server) Dial(_ context.Context, to cluster.HostID) (net.Conn, error) { return s.dial(to) }
func (server) Knows(raft.ServerID) bool                                      { return true }
func (server) LeaderChanged()                                                {}
func (server) ReadyChanged()                                                 {}
func (server) Discard(error)                                                 {}

func (server) Exchange(context.Context, rpc.Handshake) (rpc.Handshake, error) {
	return rpc.Handshake{}, nil
}
