package storage

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/sirupsen/logrus"
	bolt "go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// Cache holds the local copy of the cluster state. The copy is only ever replaced by a newer state.
type Cache struct {
	journal *journal
	dirty   chan struct{}

	notify.List // notified when the state changes, and by other callers of Notify

	mu       sync.Mutex
	state    *cluster.State
	unsaved  []rules.Entry // entries that lead from the copy on disk to the current state
	replaced bool          // no such entries exist, so the full state must be written
	lineage  uint64        // increases each time the state is replaced in that way
	failure  error         // error of the last write

	removedBy map[string]cluster.HostID // by Shared.ID
}

// saveEvery is the minimum interval between writes of the local copy. After a crash, the leader resends any changes
// that were not saved.
const saveEvery = 250 * time.Millisecond

// OpenCache loads the local copy and its journal from disk. If there is no copy, it starts with an empty state.
func OpenCache(db DB, journal string) (*Cache, error) {
	j, r, err := openJournal(db, journal)
	if err != nil {
		return nil, err
	}
	return &Cache{journal: j, dirty: make(chan struct{}, 1), state: r, lineage: 1}, nil
}

// Save is like DB.Save, but for values that change often. It writes to the journal, so that its cost does not depend on
// the size of the cluster state in the same database.
func (c *Cache) Save(key string, val any) error {
	defer notify.Send(c.dirty) // the journal may need compaction
	return c.journal.save(key, val)
}

// Load reads a value that Save wrote.
func (c *Cache) Load(key string, into any) error { return c.journal.load(key, into) }

// State returns the local copy, which is never nil and is immutable.
func (c *Cache) State() *cluster.State {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.state
}

// Feed is a source of updates for a Cache. A voter has two feeds, its own log and the leader's stream, and the first to
// deliver a state wins.
type Feed struct {
	c       *Cache
	lineage uint64 // equals Cache.lineage if this feed is known to agree with the cache
}

// Feed returns a new feed that starts at the given state, which may be nil.
func (c *Cache) Feed(at *cluster.State) *Feed {
	c.mu.Lock()
	defer c.mu.Unlock()
	if at == c.state {
		return &Feed{c, c.lineage}
	}
	return &Feed{c: c}
}

// Replace installs a full state if it is newer than the local copy.
func (f *Feed) Replace(r *cluster.State) { f.Advance(nil, nil, r) }

// Advance installs the state to, which results from applying entries to from, if it is newer than the local copy.
func (f *Feed) Advance(from *cluster.State, entries []rules.Entry, to *cluster.State) {
	c := f.c
	c.mu.Lock()
	defer c.mu.Unlock()
	c.noteRemovals(entries)
	own := c.state
	if from == nil || from.Gen != to.Gen {
		f.lineage, from = 0, nil
	}
	if !rules.Newer(to, own) {
		return
	}
	if !f.continuesLocalCopy(from) {
		c.replaced, c.unsaved = true, nil
		c.lineage++
	}
	for _, e := range entries {
		if !c.replaced && e.Index+to.Offset > own.Index {
			c.unsaved = append(c.unsaved, e)
		}
	}
	c.state, f.lineage = to, c.lineage
	notify.Send(c.dirty)
	c.Notify()
}

// continuesLocalCopy reports whether the entries after the state from, which may be nil, can be appended to the local
// copy. The caller must hold f.c.mu.
func (f *Feed) continuesLocalCopy(from *cluster.State) bool {
	own := f.c.state
	if from == nil || from.Gen != own.Gen {
		return false
	}
	if from.Index <= own.Index && f.lineage == f.c.lineage {
		return true
	}

	return from.Index == own.Index && rules.Sum(from) == rules.Sum(own)
}

// Run writes changes of the local copy to disk until ctx is done. It then compacts the journal into the database,
// so that the next start has nothing to replay.
func (c *Cache) Run(ctx context.Context, log logrus.FieldLogger) {
	for {
		select {
		case <-ctx.Done():
			c.setFailure(c.save(true), log)
			return
		case <-c.dirty:
		}
		c.setFailure(c.save(false), log)
		notify.Wait(ctx, nil, saveEvery)
	}
}

func (c *Cache) save(last bool) (err error) {
	if last {
		c.journal.close()
	}
	c.mu.Lock()
	r, entries, replaced := c.state, c.unsaved, c.replaced
	c.unsaved, c.replaced = nil, false
	c.mu.Unlock()
	switch {
	case !replaced && len(entries) == 0 && c.journal.empty():
	case replaced || last || !c.journal.fits(len(entries)):
		err = c.journal.compact(r)
	case len(entries) > 0:
		err = c.journal.add(entries)
	}
	if err != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.unsaved, c.replaced = nil, true
		notify.Send(c.dirty)
	}
	return err
}

// Failure returns the error that prevents the local copy from being written, or nil.
func (c *Cache) Failure() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.failure
}

func (c *Cache) setFailure(err error, log logrus.FieldLogger) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if (err == nil) == (c.failure == nil) {
		return
	}
	if err != nil {
		log.WithError(err).Error("cannot write the local copy of the cluster state")
	}
	c.failure = err
	c.Notify()
}

// Await blocks until the local copy includes the given index or ctx is done.
func (c *Cache) Await(ctx context.Context, index uint64) error {
	changed := c.Subscribe()
	defer c.Unsubscribe(changed)
	for c.State().Index < index {
		select {
		case <-ctx.Done():
			return fmt.Errorf("wait for index %d of the cluster state (the local copy is at %d): %w", index, c.State().Index, ctx.Err())
		case <-changed:
		}
	}
	return nil
}

// JournalFile is the file name of the journal, which is stored next to the Raft log directory.
const JournalFile = "registry.journal"

// lineCost is the assumed cost of one journal line, in bytes of a full copy. The journal is compacted once its lines
// have cost as much as writing the full copy. The amortized cost of a change is therefore independent of the size of
// the state, and a small state uses no journal.
const lineCost = 16 << 10

// journal stores, as JSON lines, the changes since the full copy in the database was written.
//
// It is a separate file rather than a bucket, and also holds frequently changed values, because bbolt writes are
// expensive next to a large value. bbolt rewrites a value whenever another value on its page changes (node.spill). Each
// transaction also writes the list of free pages, which is long after a large copy has been replaced.
type journal struct {
	db   DB
	path string

	mu     sync.Mutex
	sum    uint64 // checksum of the full copy
	size   int    // size of the full copy in bytes
	lines  int
	end    int64                      // file offset after the last complete line
	values map[string]json.RawMessage // values that are newer than those in the database
	closed bool                       // values are written directly to the database
}

// Line is one line of the journal. The first line holds the checksum of the full copy that the journal extends, because
// a release without a journal may have replaced that copy.
type Line struct {
	BaseSum uint64          `json:"follows,omitempty"`
	Entry   *rules.Entry    `json:"entry,omitempty"`
	Key     string          `json:"key,omitempty"`
	Value   json.RawMessage `json:"value,omitempty"`
}

// openJournal loads the full copy and replays the journal on top of it. Replay stops at the first unusable line, and
// the leader later sends the remaining entries.
func openJournal(db DB, path string) (*journal, *cluster.State, error) {
	j := &journal{db: db, path: path, values: map[string]json.RawMessage{}}
	whole, err := db.Get(State)
	if err != nil || whole == nil {
		return j, rules.New(), err
	}
	r, err := rules.Decode(whole)
	if err != nil {
		return nil, nil, err
	}
	j.sum, j.size = xxhash.Sum64(whole), len(whole)
	text, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, nil, fmt.Errorf("read the cluster state journal: %w", err)
	}
	for raw := range bytes.Lines(text) {
		var l Line
		if !bytes.HasSuffix(raw, []byte("\n")) || json.Unmarshal(raw, &l) != nil {
			break
		}
		if j.lines == 0 && l.BaseSum != j.sum { // The journal belongs to a different full copy.
			break
		}
		if l.Entry != nil {
			if r, _, err = l.Entry.Apply(r, rules.Version); err != nil {
				break
			}
		}
		if l.Key != "" {
			j.values[l.Key] = l.Value
		}
		j.lines, j.end = j.lines+1, j.end+int64(len(raw))
	}
	return j, r, nil
}

// fits reports whether appending more lines is still cheaper than writing a full copy.
func (j *journal) fits(more int) bool {
	j.mu.Lock()
	defer j.mu.Unlock()
	return (j.lines+more)*lineCost < j.size
}

func (j *journal) empty() bool {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.lines == 0
}

// close makes later calls of save write directly to the database. It is called at shutdown, when a leader still
// transfers leadership and then stores the new list of servers.
func (j *journal) close() {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.closed = true
}

func (j *journal) add(entries []rules.Entry) error {
	lines := make([]Line, len(entries))
	for i := range entries {
		lines[i].Entry = &entries[i]
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.write(lines...)
}

// write appends lines to the journal and syncs them to disk. The caller must hold j.mu.
func (j *journal) write(lines ...Line) error {
	first := j.lines == 0
	if first {
		lines = append([]Line{{BaseSum: j.sum}}, lines...)
	}
	var text bytes.Buffer
	for _, l := range lines {
		if err := json.NewEncoder(&text).Encode(l); err != nil {
			return fmt.Errorf("write the cluster state journal: %w", err)
		}
	}
	f, err := os.OpenFile(j.path, os.O_WRONLY|os.O_CREATE, 0o600)
	if err == nil {
		if err = f.Truncate(j.end); err == nil { // drop a partial line left by a crash or a full disk
			_, err = f.WriteAt(text.Bytes(), j.end)
		}
		err = errors.Join(err, f.Sync(), f.Close())
	}
	if err == nil && first {
		err = syncDir(filepath.Dir(j.path))
	}
	if err != nil {
		return fmt.Errorf("write the cluster state journal: %w", err)
	}
	j.lines, j.end = j.lines+len(lines), j.end+int64(text.Len())
	return nil
}

// compact writes the full state and the journaled values to the database, where all releases can read them, and deletes
// the journal.
func (j *journal) compact(r *cluster.State) error {
	whole, err := json.Marshal(r)
	if err != nil {
		return fmt.Errorf("save %s: %w", State, err)
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	if err := j.db.Update(func(tx *bolt.Tx) error {
		b, err := tx.CreateBucketIfNotExists(bucket)
		if err != nil {
			return err
		}
		for key, val := range j.values {
			err = errors.Join(err, b.Put([]byte(key), val))
		}
		return errors.Join(err, b.Put([]byte(State), whole))
	}); err != nil {
		return fmt.Errorf("save %s: %w", State, err)
	}
	j.sum, j.size, j.lines, j.end = xxhash.Sum64(whole), len(whole), 0, 0
	clear(j.values)
	_ = os.Remove(j.path) // a leftover journal either extends a different copy or contains nothing new
	return nil
}

func (j *journal) save(key string, val any) error {
	b, err := json.Marshal(val)
	if err != nil {
		return fmt.Errorf("save %s: %w", key, err)
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.size <= lineCost || j.closed {
		delete(j.values, key)
		return j.db.Put(key, b)
	}
	if err = j.write(Line{Key: key, Value: b}); err == nil {
		j.values[key] = b
	}
	return err
}

func (j *journal) load(key string, into any) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	if b, ok := j.values[key]; ok {
		return json.Unmarshal(b, into)
	}
	return j.db.Load(key, into)
}
