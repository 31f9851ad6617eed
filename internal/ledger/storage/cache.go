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

// Cache is the newest copy of the registry that this host knows. It only moves
// forward.
type Cache struct {
	journal *journal
	dirty   chan struct{}

	notify.List // of changes of the registry, and what else Notify is called for

	mu       sync.Mutex
	registry *cluster.Registry
	unsaved  []rules.Entry // by which the copy on disk comes to it
	replaced bool          // no entries do: all is to be written
	lineage  uint64        // rises when that happens
	failure  error         // of the last write
}

// saveEvery bounds how often the copy is written: after a crash the host is sent again what was not saved.
const saveEvery = 250 * time.Millisecond

// OpenCache reads the copy on disk and its journal; without one it begins with an empty registry.
func OpenCache(db DB, journal string) (*Cache, error) {
	j, r, err := openJournal(db, journal)
	if err != nil {
		return nil, err
	}
	return &Cache{journal: j, dirty: make(chan struct{}, 1), registry: r, lineage: 1}, nil
}

// Save is that of the DB for values that change often, which must not cost as much as the copy beside them.
func (c *Cache) Save(key string, val any) error {
	defer notify.Send(c.dirty) // the journal may be full
	return c.journal.save(key, val)
}

// Load reads what Save wrote.
func (c *Cache) Load(key string, into any) error { return c.journal.load(key, into) }

// Registry is never nil, and never changed.
func (c *Cache) Registry() *cluster.Registry {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.registry
}

// Feed brings a copy up to date. A voter has two: its own log, and the leader. Whichever is first counts.
type Feed struct {
	c       *Cache
	lineage uint64 // of the copy, if this feed is known to agree with that
}

// Feed begins one at a registry, which may be nil.
func (c *Cache) Feed(at *cluster.Registry) *Feed {
	c.mu.Lock()
	defer c.mu.Unlock()
	if at == c.registry {
		return &Feed{c, c.lineage}
	}
	return &Feed{c: c}
}

// Replace takes a whole registry, if it is newer than the copy.
func (f *Feed) Replace(r *cluster.Registry) { f.Advance(nil, nil, r) }

// Advance takes a registry that entries made of an earlier one, if it is newer than the copy.
func (f *Feed) Advance(from *cluster.Registry, entries []rules.Entry, to *cluster.Registry) {
	c := f.c
	c.mu.Lock()
	defer c.mu.Unlock()
	own := c.registry
	if from == nil || from.Gen != to.Gen {
		f.lineage, from = 0, nil
	}
	if !rules.Newer(to, own) {
		return
	}
	follows := from != nil && from.Gen == own.Gen &&
		(from.Index <= own.Index && f.lineage == c.lineage || from.Index == own.Index && rules.Sum(from) == rules.Sum(own))
	if !follows {
		c.replaced, c.unsaved = true, nil
		c.lineage++
	}
	for _, e := range entries {
		if !c.replaced && e.Index+to.Offset > own.Index {
			c.unsaved = append(c.unsaved, e)
		}
	}
	c.registry, f.lineage = to, c.lineage
	notify.Send(c.dirty)
	c.Notify()
}

// Run writes the copy to disk as it changes. When ctx ends it leaves no journal, which earlier releases do not read.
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
	r, entries, replaced := c.registry, c.unsaved, c.replaced
	c.unsaved, c.replaced = nil, false
	c.mu.Unlock()
	switch {
	case !replaced && len(entries) == 0 && c.journal.empty():
	case replaced || last || !c.journal.fits(len(entries)):
		err = c.journal.fold(r)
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

// Failure is why the copy cannot be written; nil when it can.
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

// Await blocks until the copy includes an index of the log, or ctx ends.
func (c *Cache) Await(ctx context.Context, index uint64) error {
	changed := c.Subscribe()
	defer c.Unsubscribe(changed)
	for c.Registry().Index < index {
		select {
		case <-ctx.Done():
			return fmt.Errorf("wait for index %d of the cluster state (the local copy is at %d): %w", index, c.Registry().Index, ctx.Err())
		case <-changed:
		}
	}
	return nil
}

// JournalFile is the name of the journal, beside the directory of the log.
const JournalFile = "registry.journal"

// lineCost is how many bytes of a whole copy a line of the journal is worth. With as many lines as make up for it, the copy is
// written again: so a change costs as much in a registry of any size, and a small one has no journal.
const lineCost = 16 << 10

// journal has what came after the whole copy in the database, as lines of JSON.
//
// It is no bucket there, and has the values that change often, too: bbolt writes a value again whenever another one on its page
// changes (node.spill), and with each transaction a list of all free pages, of which a large copy leaves many.
type journal struct {
	db   DB
	path string

	mu     sync.Mutex
	sum    uint64 // of the whole copy
	size   int    // its bytes
	lines  int
	end    int64                      // of the last line that is complete
	values map[string]json.RawMessage // newer than those of the database
	closed bool                       // values go into the database again
}

// Line is one of the journal. The first one says which copy it follows: a release without a journal may have written another.
type Line struct {
	Follows uint64          `json:"follows,omitempty"`
	Entry   *rules.Entry    `json:"entry,omitempty"`
	Key     string          `json:"key,omitempty"`
	Value   json.RawMessage `json:"value,omitempty"`
}

// openJournal returns the copy with what came after it. Where a line cannot be used, the journal ends: the leader sends the rest.
func openJournal(db DB, path string) (*journal, *cluster.Registry, error) {
	j := &journal{db: db, path: path, values: map[string]json.RawMessage{}}
	whole, err := db.Get(Registry)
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
		if !bytes.HasSuffix(raw, []byte("\n")) || json.Unmarshal(raw, &l) != nil || j.lines == 0 && l.Follows != j.sum {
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

// fits reports whether more lines are cheaper than a whole copy.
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

// close is for a host that stops. A leader still hands over then, and notes who leads.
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

// write returns once the lines are on disk. The lock is held.
func (j *journal) write(lines ...Line) error {
	first := j.lines == 0
	if first {
		lines = append([]Line{{Follows: j.sum}}, lines...)
	}
	var text bytes.Buffer
	for _, l := range lines {
		if err := json.NewEncoder(&text).Encode(l); err != nil {
			return fmt.Errorf("write the cluster state journal: %w", err)
		}
	}
	f, err := os.OpenFile(j.path, os.O_WRONLY|os.O_CREATE, 0o600)
	if err == nil {
		if err = f.Truncate(j.end); err == nil { // what a crash or a full disk left of a line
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

// fold writes a whole copy and the values into the database, where all releases look for them, and ends the journal.
func (j *journal) fold(r *cluster.Registry) error {
	whole, err := json.Marshal(r)
	if err != nil {
		return fmt.Errorf("save %s: %w", Registry, err)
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
		return errors.Join(err, b.Put([]byte(Registry), whole))
	}); err != nil {
		return fmt.Errorf("save %s: %w", Registry, err)
	}
	j.sum, j.size, j.lines, j.end = xxhash.Sum64(whole), len(whole), 0, 0
	clear(j.values)
	_ = os.Remove(j.path) // if it stays, it follows another copy, or has nothing new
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
