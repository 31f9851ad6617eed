package storage

import (
	"crypto/rand"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	bolt "go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
)

// LogStore stores the Raft log and Raft's stable values in one bbolt file. Every write is synced before it returns, as
// Raft requires.
//
// Raft panics if it cannot save its term. A full disk must not crash the plugin, so a write of the term is retried
// until it succeeds or the store is stopped. After any other failed write, Raft steps down and recovers by itself.
type LogStore struct {
	db *bolt.DB
	// Update is db.Update. Tests replace it to simulate a full or slow disk.
	Update atomic.Pointer[func(func(*bolt.Tx) error) error]
	failed atomic.Pointer[error] // error of the last write
	writes writeTimer
	done   chan struct{}
	once   sync.Once
}

const (
	termKey    = "CurrentTerm" // key under which Raft stores its term
	retryEvery = 250 * time.Millisecond
)

var (
	logBucket    = []byte("log")
	stableBucket = []byte("stable")
	serverKey    = []byte("server") // added by isthmus: raft.ServerID of this log
	genKey       = []byte("gen")    // added by isthmus: generation of the cluster state
)

// OpenLog opens the log file at path, and creates it if necessary. It validates all entries, because Raft panics on an
// entry that it cannot read.
func OpenLog(path string) (*LogStore, error) {
	db, err := OpenFile(path, 2*time.Second, func(tx *bolt.Tx) error {
		log, e1 := tx.CreateBucketIfNotExists(logBucket)
		_, e2 := tx.CreateBucketIfNotExists(stableBucket)
		if err := errors.Join(e1, e2); err != nil {
			return err
		}
		return log.ForEach(func(k, v []byte) error { return decodeLog(binary.BigEndian.Uint64(k), v, &raft.Log{}) })
	})
	if err != nil {
		return nil, fmt.Errorf("open Raft log %s: %w", path, err)
	}
	s := &LogStore{db: db, done: make(chan struct{})}
	update := db.Update
	s.Update.Store(&update)
	return s, nil
}

// Stop aborts the retries of failed writes.
func (s *LogStore) Stop() { s.once.Do(func() { close(s.done) }) }

func (s *LogStore) Close() error {
	s.Stop()
	return s.db.Close()
}

// Identity returns the ID of the server that owns the log, the generation of its cluster state, and the current Raft
// term.
func (s *LogStore) Identity() (id raft.ServerID, gen, term uint64, err error) {
	b, err := s.Get(serverKey)
	if err != nil {
		return "", 0, 0, err
	}
	if len(b) == 0 {
		return "", 0, 0, errors.New("the Raft log has no server ID, so isthmus did not create its file")
	}
	gen, e1 := s.GetUint64(genKey)
	term, e2 := s.GetUint64([]byte(termKey))
	return raft.ServerID(b), max(gen, 1), term, errors.Join(e1, e2) // older logs do not store generation 1
}

func (s *LogStore) write(fn func(*bolt.Tx) error) error {
	s.writes.begin()
	defer s.writes.end()
	err := (*s.Update.Load())(fn)
	if err == nil {
		s.failed.Store(nil)
	} else {
		s.failed.Store(&err)
	}
	return err
}

// Failure returns the error of the last write, or nil if it succeeded.
func (s *LogStore) Failure() error {
	if err := s.failed.Load(); err != nil {
		return *err
	}
	return nil
}

// Stalled returns how long writes have been pending without any of them completing.
func (s *LogStore) Stalled() time.Duration { return s.writes.stalled() }

type writeTimer struct {
	mu      sync.Mutex
	pending int
	since   time.Time // when the first pending write started or the last write completed
}

func (w *writeTimer) begin() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.pending++; w.pending == 1 {
		w.since = time.Now()
	}
}

func (w *writeTimer) end() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.pending, w.since = w.pending-1, time.Now()
}

func (w *writeTimer) stalled() time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.pending == 0 {
		return 0
	}
	return time.Since(w.since)
}

func (s *LogStore) FirstIndex() (uint64, error) { return s.edge((*bolt.Cursor).First) }
func (s *LogStore) LastIndex() (uint64, error)  { return s.edge((*bolt.Cursor).Last) }

func (s *LogStore) edge(end func(*bolt.Cursor) ([]byte, []byte)) (index uint64, err error) {
	err = s.db.View(func(tx *bolt.Tx) error {
		if k, _ := end(tx.Bucket(logBucket).Cursor()); k != nil {
			index = binary.BigEndian.Uint64(k)
		}
		return nil
	})
	return index, err
}

func (s *LogStore) GetLog(index uint64, log *raft.Log) error {
	return s.db.View(func(tx *bolt.Tx) error {
		b := tx.Bucket(logBucket).Get(number(index))
		if b == nil {
			return raft.ErrLogNotFound
		}
		return decodeLog(index, b, log)
	})
}

func (s *LogStore) StoreLog(log *raft.Log) error { return s.StoreLogs([]*raft.Log{log}) }

func (s *LogStore) StoreLogs(logs []*raft.Log) error {
	return s.write(func(tx *bolt.Tx) error {
		bucket := tx.Bucket(logBucket)
		for _, log := range logs {
			if err := bucket.Put(number(log.Index), encodeLog(log)); err != nil {
				return err
			}
		}
		return nil
	})
}

// DeleteRange deletes the entries from min to max, inclusive.
func (s *LogStore) DeleteRange(min, max uint64) error {
	return s.write(func(tx *bolt.Tx) error {
		c := tx.Bucket(logBucket).Cursor()
		// Calling Next after Delete may skip an entry, so seek again each time.
		for k, _ := c.Seek(number(min)); k != nil && binary.BigEndian.Uint64(k) <= max; k, _ = c.Seek(number(min)) {
			if err := c.Delete(); err != nil {
				return err
			}
		}
		return nil
	})
}

// Set implements raft.StableStore. It retries a failed write of the term, because Raft would panic on the error. Once
// the store is stopped, it reports success for the term without writing it. This is safe because Raft is shutting down,
// and its next write of a vote or an entry fails.
func (s *LogStore) Set(key, val []byte) error {
	for {
		err := s.write(func(tx *bolt.Tx) error { return tx.Bucket(stableBucket).Put(key, val) })
		if err == nil || string(key) != termKey {
			return err
		}
		select {
		case <-s.done:
			return nil
		case <-time.After(retryEvery):
		}
	}
}

// Get returns an empty value for an unknown key.
func (s *LogStore) Get(key []byte) (val []byte, err error) {
	err = s.db.View(func(tx *bolt.Tx) error {
		val = append(val, tx.Bucket(stableBucket).Get(key)...)
		return nil
	})
	return val, err
}

func (s *LogStore) SetUint64(key []byte, val uint64) error { return s.Set(key, number(val)) }

func (s *LogStore) GetUint64(key []byte) (uint64, error) {
	b, err := s.Get(key)
	if err != nil || len(b) == 0 {
		return 0, err
	}
	if len(b) != 8 {
		return 0, fmt.Errorf("read %s from the Raft log file: %d bytes instead of 8", key, len(b))
	}
	return binary.BigEndian.Uint64(b), nil
}

// Tail returns the commands in the log that r does not include yet, and the term of the last log entry.
func (s *LogStore) Tail(r *cluster.State) ([]rules.Entry, uint64, error) {
	last, err := s.LastIndex()
	if err != nil || last == 0 {
		return nil, 0, err
	}
	first, err := s.FirstIndex()
	if err != nil {
		return nil, 0, err
	}
	var out []rules.Entry
	var log raft.Log
	for i := max(first, r.Index-r.Offset+1); i <= last; i++ {
		if err := s.GetLog(i, &log); err != nil {
			return nil, 0, err
		}
		if log.Type == raft.LogCommand {
			out = append(out, rules.Entry{Index: i, Command: log.Data})
		}
	}
	if err := s.GetLog(last, &log); err != nil {
		return nil, 0, err
	}
	return out, log.Term, nil
}

func number(n uint64) []byte { return binary.BigEndian.AppendUint64(nil, n) }

// An encoded entry consists of the format, type, term, time, data length, data and extensions, in that order.
const (
	entryFormat = 1
	entryHead   = 1 + 1 + 8 + 8 + 4
)

func encodeLog(log *raft.Log) []byte {
	b := make([]byte, 0, entryHead+len(log.Data)+len(log.Extensions))
	b = append(b, entryFormat, byte(log.Type))
	b = binary.BigEndian.AppendUint64(b, log.Term)
	b = binary.BigEndian.AppendUint64(b, uint64(log.AppendedAt.UnixNano()))
	b = binary.BigEndian.AppendUint32(b, uint32(len(log.Data)))
	b = append(b, log.Data...)
	return append(b, log.Extensions...)
}

func decodeLog(index uint64, b []byte, log *raft.Log) error {
	if len(b) < entryHead || b[0] != entryFormat || raft.LogType(b[1]) > raft.LogConfiguration {
		return fmt.Errorf("read log entry %d: unknown format", index)
	}
	size := binary.BigEndian.Uint32(b[entryHead-4:])
	if uint64(len(b)-entryHead) < uint64(size) {
		return fmt.Errorf("read log entry %d: truncated", index)
	}
	*log = raft.Log{
		Index: index,
		Type:  raft.LogType(b[1]),
		Term:  binary.BigEndian.Uint64(b[2:]),
	}
	if at := int64(binary.BigEndian.Uint64(b[10:])); at != (time.Time{}).UnixNano() {
		log.AppendedAt = time.Unix(0, at)
	}
	body := append([]byte(nil), b[entryHead:]...) // copy, because b is valid only during the transaction
	if size > 0 {
		log.Data = body[:size:size]
	}
	if len(body) > int(size) {
		log.Extensions = body[size:]
	}
	return nil
}

// newID generates a server ID. Each log gets a new ID, so that a host that lost its log cannot vote under its previous
// ID.
func newID(host cluster.HostID) raft.ServerID {
	b := make([]byte, 8)
	rand.Read(b)
	return raft.ServerID(string(host) + "." + hex.EncodeToString(b))
}

// HostOf returns the host on which a server runs.
func HostOf(id raft.ServerID) cluster.HostID {
	host, _, _ := strings.Cut(string(id), ".")
	return cluster.HostID(host)
}

// RaftAddress returns the address that Raft uses for a server, which is the server's ID. The host's network address can
// change, so it is looked up on each dial.
func RaftAddress(id raft.ServerID) raft.ServerAddress { return raft.ServerAddress(id) }
