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

// fsm is raft's state machine: the rules, run on what was committed.
type fsm struct {
	version uint64        // of the log that this host understands
	feed    *storage.Feed // gets each new registry
	stopped func(error)   // called once the log goes on with what this host does not understand
	changes notify.Broadcast

	mu       sync.Mutex
	stop     error // why nothing is applied any more
	registry *cluster.Registry
	servers  []raft.Server // the newest configuration that is known to be committed
	recent   rules.Recent
}

var _ raft.ConfigurationStore = (*fsm)(nil)

func newFSM(version uint64, feed *storage.Feed, stopped func(error)) *fsm {
	return &fsm{version: version, feed: feed, stopped: stopped, registry: rules.New()}
}

func (f *fsm) Registry() *cluster.Registry {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.registry
}

// Apply returns a cluster.Result.
func (f *fsm) Apply(log *raft.Log) any {
	e := rules.Entry{Index: log.Index, Command: log.Data}
	f.mu.Lock()
	defer f.mu.Unlock()
	next, res, err := e.Apply(f.registry, f.version)
	if f.halt(err) {
		return cluster.Result{Refused: cluster.Refuse(cluster.Invalid, "%v", f.stop)}
	}
	f.recent.Add(e, f.registry, next)
	f.feed.Advance(f.registry, []rules.Entry{e}, next)
	f.registry = next
	f.changes.Notify()
	return res
}

// halt reports whether nothing is applied any more. The lock is held.
func (f *fsm) halt(err error) bool {
	if f.stop == nil && err != nil {
		f.stop = err
		f.stopped(err)
	}
	return f.stop != nil
}

// StoreConfiguration is called for each configuration that is committed.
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

// Snapshot fails after a stop: raft would delete the entries that were not applied.
func (f *fsm) Snapshot() (raft.FSMSnapshot, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return snapshot{f.registry}, f.stop
}

// Restore takes a snapshot of a later release without applying it. If it failed, raft would
// go on from an older one, and panic since the entries after that are gone.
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
	f.registry, f.recent = r, rules.RecentAfter(r)
	f.feed.Replace(r)
	f.changes.Notify()
	return nil
}

// snapshotEvery is after how many entries a snapshot is written: so that each pays as much for it in a registry of any size.
func snapshotEvery(r *cluster.Registry) uint64 { return 1024 * uint64(1+r.Leases.Len()>>16) }

// snapshot needs no copy, since registries are never changed.
type snapshot struct{ *cluster.Registry }

func (s snapshot) Persist(sink raft.SnapshotSink) error {
	if err := json.NewEncoder(sink).Encode(s.Registry); err != nil {
		sink.Cancel()
		return fmt.Errorf("write snapshot: %w", err)
	}
	return sink.Close()
}

func (s snapshot) Release() {}

// What follows is what a leader has for hosts that follow it: the entries that their copies lack, or a whole copy.

// Applied returns a channel that is closed when the registry changes next.
func (r *Replica) Applied() <-chan struct{} { return r.fsm.changes.Changed() }

// Behind returns the registry, and the entries by which a copy comes to it; false if they are not here.
func (r *Replica) Behind(gen, index uint64) (*cluster.Registry, []rules.Entry, bool) {
	return r.fsm.behind(gen, index)
}

func (f *fsm) behind(gen, index uint64) (*cluster.Registry, []rules.Entry, bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	entries, ok := f.recent.Behind(f.registry, gen, index)
	return f.registry, entries, ok
}

// Packed is a whole copy in pieces.
type Packed struct {
	Gen, Index uint64
	Pieces     []rpc.Piece
}

// packedTime is how long a whole copy is kept for the next host.
const packedTime = time.Minute

// shared is what is computed once for all hosts that come at a time.
type shared struct {
	packing sync.Mutex
	packed  *Packed

	summing sync.Mutex
	sum     uint64
	summed  uint64 // the index of that registry
}

// Packed returns a whole copy behind which the entries are still here.
func (r *Replica) Packed() (*Packed, error) {
	s := &r.shared
	s.packing.Lock()
	defer s.packing.Unlock()
	if p := s.packed; p != nil {
		if now, entries, ok := r.Behind(p.Gen, p.Index); ok && len(entries) < rules.Kept(now)/4 {
			return p, nil
		}
	}
	now := r.Registry()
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

// Sum is rules.Sum of a registry of this log.
func (r *Replica) Sum(of *cluster.Registry) uint64 {
	s := &r.shared
	s.summing.Lock()
	defer s.summing.Unlock()
	if s.summed != of.Index {
		s.sum, s.summed = rules.Sum(of), of.Index
	}
	return s.sum
}
