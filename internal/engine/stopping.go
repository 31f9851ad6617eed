package engine

import (
	"context"
	"encoding/json"
	"maps"
	"strconv"
	"time"

	"go.etcd.io/bbolt"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/notify"
)

// An inspection does not show that a container is stopping, and the engine keeps only its latest 256 events (moby,
// daemon/events/events.go). The signals of running containers are therefore stored for the next process.
var (
	engineBucket = []byte("engine")
	signalsKey   = []byte("signals")
)

// signals records when a container last received each signal, by signal number.
type signals map[int]time.Time

// since returns the signals that were sent after a time.
func (s signals) since(start time.Time) signals {
	later := maps.Clone(s)
	maps.DeleteFunc(later, func(_ int, sent time.Time) bool { return !sent.After(start) })

	return later
}

// signaled records a kill event. The caller must hold m.mu.
func (m *Mirror) signaled(id string, e event) {
	number, err := strconv.Atoi(e.Actor.Attributes["signal"])
	if err != nil {
		return
	}

	sent := time.Unix(0, e.TimeNano)
	if !sent.After(m.signals[id][number]) { // The engine repeats its earlier events for each new stream.
		return
	}

	if m.signals[id] == nil {
		m.signals[id] = signals{}
	}

	m.signals[id][number] = sent
	m.markChanged()

	if number != int(unix.SIGKILL) {
		notify.Send(m.unsaved)
	}
}

// dropOldSignals forgets the signals of containers that no longer run. The caller must hold m.mu.
func (m *Mirror) dropOldSignals() {
	maps.DeleteFunc(m.signals, func(id string, _ signals) bool { return m.running[id] == nil })
}

func (m *Mirror) loadSignals() error {
	m.mu.Lock()
	defer m.mu.Unlock()

	return m.db.View(func(tx *bbolt.Tx) error {
		bucket := tx.Bucket(engineBucket)
		if bucket == nil {
			return nil
		}

		return json.Unmarshal(bucket.Get(signalsKey), &m.signals)
	})
}

// keepSignalsSaved stores the signals after each change until ctx is canceled. It has its own goroutine, so that a slow disk
// does not delay events.
func (m *Mirror) keepSignalsSaved(ctx context.Context) {
	for ctx.Err() == nil || len(m.unsaved) > 0 {
		select {
		case <-ctx.Done():
		case <-m.unsaved:
			if err := m.saveSignals(); err != nil {
				m.log.WithError(err).Warn("cannot store which containers are stopping")
			}
		}
	}
}

func (m *Mirror) saveSignals() error {
	m.mu.Lock()
	encoded, err := json.Marshal(m.signals)
	m.mu.Unlock()

	if err != nil {
		return err
	}

	return m.db.Update(func(tx *bbolt.Tx) error {
		bucket, err := tx.CreateBucketIfNotExists(engineBucket)
		if err != nil {
			return err
		}

		return bucket.Put(signalsKey, encoded)
	})
}
