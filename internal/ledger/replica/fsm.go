package replica

import (
	"encoding/json"
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// fsm is the Raft state machine. It applies committed commands with package rules.
type fsm struct {
	version uint64        // highest supported log version
	feed    *storage.Feed // receives each new state
	stopped func(error)   // called once if the log requires a later release
	changes notify.Broadcast

	mu      sync.Mutex
	stop    error // why the FSM has stopped applying entries
	state   *cluster.State
	servers []raft.Server // latest configuration known to be committed
	recent  rules.Recent
}

var _ raft.ConfigurationStore = (*fsm)(nil)

func newFSM(version uint64, feed *storage.Feed, stopped func(error)) *fsm {
	return &fsm{version: version, feed: feed, stopped: stopped, state: rules.New()}
}

func (f *fsm) State() *cluster.State {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.state
}

// Apply implements raft.FSM. It returns a cluster.Result.
func (f *fsm) Apply(log *raft.Log) any {
	e := rules.Entry{Index: log.Index, Command: log.Data}
	f.mu.Lock()
	defer f.mu.Unlock()
	next, res, err := e.Apply(f.state, f.version)
	if f.halt(err) {
		return cluster.Result{Refused: cluster.Refuse(cluster.Invalid, "%v", f.stop)}
	}
	f.recent.Add(e, f.state, next)
	f.feed.Advance(f.state, []rules.Entry{e}, next)
	f.state = next
	f.changes.Notify()
	return res
}

// halt stops the FSM if err is not nil, and reports whether the FSM is stopped. The caller must hold f.mu.
func (f *fsm) halt(err error) bool {
	if f.stop == nil && err != nil {
		f.stop = err
		f.stopped(err)
	}
	return f.stop != nil
}

// StoreConfiguration implements raft.ConfigurationStore. Raft calls it for each committed configuration.
func (f *fsm) StoreConfiguration(_ uint64, c raft.Configuration) { f.setCommitted(c.Servers) }

func (f *fsm) setCommitted(servers []raft.Server) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.servers = servers
}

func (f *fsm) committed() []raft.Server {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.servers
}

// Snapshot implements raft.FSM. It fails once the FSM has stopped, because Raft would otherwise delete entries that
// were never applied.
func (f *fsm) Snapshot() (raft.FSMSnapshot, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return snapshot{f.state}, f.stop
}

// Restore implements raft.FSM. It accepts a snapshot of a later release without applying it. If it returned an error,
// Raft would fall back to an older snapshot and then panic, because the entries after that snapshot are gone.
func (f *fsm) Restore(from io.ReadCloser) error {
	defer from.Close()
	b, err := io.ReadAll(from)
	if err != nil {
		return fmt.Errorf("read snapshot: %w", err)
	}
	r, err := rules.Decode(b)
	if err != nil {
		return err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if r.Version > f.version && f.halt(rules.ErrLaterRelease) {
		return nil
	}
	f.state, f.recent = r, rules.RecentAfter(r)
	f.feed.Replace(r)
	f.changes.Notify()
	return nil
}

// snapshotEvery returns the number of entries between snapshots. The number grows with the state, so that the snapshot
// cost per entry stays constant.
func snapshotEvery(r *cluster.State) uint64 { return 1024 * uint64(1+r.Leases.Len()>>16) }

// snapshot implements raft.FSMSnapshot. States are immutable, so it needs no copy.
type snapshot struct{ *cluster.State }

func (s snapshot) Persist(sink raft.SnapshotSink) error {
	if err := json.NewEncoder(sink).Encode(s.State); err != nil {
		sink.Cancel()
		return fmt.Errorf("write snapshot: %w", err)
	}
	return sink.Close()
}

func (s snapshot) Release() {}

// The rest of this file provides the data that a leader sends to followers: either the entries that their copies lack,
// or a full copy of the state.

// Applied returns a channel that is closed at the next change of the state.
func (r *Replica) Applied() <-chan struct{} { return r.fsm.changes.Changed() }

// EntriesSince returns the current state and the entries that lead to it from (gen, index). It returns false if those
// entries are not retained.
func (r *Replica) EntriesSince(gen, index uint64) (*cluster.State, []rules.Entry, bool) {
	return r.fsm.entriesSince(gen, index)
}

func (f *fsm) entriesSince(gen, index uint64) (*cluster.State, []rules.Entry, bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	entries, ok := f.recent.Since(f.state, gen, index)
	return f.state, entries, ok
}

// Packed is a full copy of the state, compressed and split into pieces.
type Packed struct {
	Gen, Index uint64
	Pieces     []rpc.Piece
}

// packedTime is how long a Packed is cached for other followers.
const packedTime = time.Minute

// followerCache holds results that are computed once and shared by followers that connect at about the same time.
type followerCache struct {
	packing sync.Mutex
	packed  *Packed

	summing sync.Mutex
	sum     uint64
	summed  uint64 // index of the state that sum belongs to
}

// Packed returns a full copy of the state that is recent enough for all subsequent entries to be retained.
func (r *Replica) Packed() (*Packed, error) {
	s := &r.shared
	s.packing.Lock()
	defer s.packing.Unlock()
	if p := s.packed; p != nil {
		if now, entries, ok := r.EntriesSince(p.Gen, p.Index); ok && len(entries) < rules.RetainedEntries(now)/4 {
			return p, nil
		}
	}
	now := r.State()
	pieces, err := rpc.Pack(now)
	if err != nil {
		return nil, err
	}
	s.packed = &Packed{now.Gen, now.Index, pieces}
	time.AfterFunc(packedTime, func() {
		s.packing.Lock()
		defer s.packing.Unlock()
		if s.packed != nil && s.packed.Index == now.Index {
			s.packed = nil
		}
	})
	return s.packed, nil
}

// Sum returns rules.Sum for a state of this log, and caches the result.
func (r *Replica) Sum(of *cluster.State) uint64 {
	s := &r.shared
	s.summing.Lock()
	defer s.summing.Unlock()
	if s.summed != of.Index {
		s.sum, s.summed = rules.Sum(of), of.Index
	}
	return s.sum
}
