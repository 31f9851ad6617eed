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

// signaled records a kill event. The caller must hold c.mu.
func (c *Containers) signaled(id string, e event) {
	number, err := strconv.Atoi(e.Actor.Attributes.Signal)
	if err != nil {
		return
	}

	sent := time.Unix(0, e.TimeNano)
	if !sent.After(c.signals[id][number]) { // The engine repeats its earlier events for each new stream.
		return
	}

	if c.signals[id] == nil {
		c.signals[id] = signals{}
	}

	c.signals[id][number] = sent
	c.markChanged()

	if number != int(unix.SIGKILL) {
		notify.Send(c.unsaved)
	}
}

// dropOldSignals forgets the signals of containers that no longer run. The caller must hold c.mu.
func (c *Containers) dropOldSignals() {
	maps.DeleteFunc(c.signals, func(id string, _ signals) bool { return c.running[id] == nil })
}

func (c *Containers) loadSignals() error {
	c.mu.Lock()
	defer c.mu.Unlock()

	return c.db.View(func(tx *bbolt.Tx) error {
		bucket := tx.Bucket(engineBucket)
		if bucket == nil {
			return nil
		}

		return json.Unmarshal(bucket.Get(signalsKey), &c.signals)
	})
}

// keepSignalsSaved stores the signals after each change until ctx is canceled. It has its own goroutine, so that a slow disk
// does not delay events.
func (c *Containers) keepSignalsSaved(ctx context.Context) {
	for ctx.Err() == nil || len(c.unsaved) > 0 {
		select {
		case <-ctx.Done():
		case <-c.unsaved:
			if err := c.saveSignals(); err != nil {
				c.log.WithError(err).Warn("cannot store which containers are stopping")
			}
		}
	}
}

func (c *Containers) saveSignals() error {
	c.mu.Lock()
	encoded, err := json.Marshal(c.signals)
	c.mu.Unlock()

	if err != nil {
		return err
	}

	return c.db.Update(func(tx *bbolt.Tx) error {
		bucket, err := tx.CreateBucketIfNotExists(engineBucket)
		if err != nil {
			return err
		}

		return bucket.Put(signalsKey, encoded)
	})
}
