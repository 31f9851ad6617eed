package engine

import (
	"context"
	"encoding/json"
	"maps"
	"strconv"
	"strings"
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

// stops reports whether one of the signals is meant to end the current run of a container. Other signals, such as a request
// to reload, cause the same event.
func (s signals) stops(e Endpoint) bool {
	return s[int(unix.SIGKILL)].After(e.started) || s[signalNumber(e.stopSignal)].After(e.started)
}

// signalNumber parses the forms that Docker accepts for a stop signal, such as 3, quit and SIGRTMIN+3.
func signalNumber(name string) int {
	if name == "" {
		return int(unix.SIGTERM)
	}
	if number, err := strconv.Atoi(name); err == nil {
		return number
	}

	name = strings.TrimPrefix(strings.ToUpper(name), "SIG")
	for prefix, base := range map[string]int{"RTMIN": 34, "RTMAX": 64} {
		if rest, ok := strings.CutPrefix(name, prefix); ok {
			offset, _ := strconv.Atoi(rest)
			return base + offset
		}
	}

	return int(unix.SignalNum("SIG" + name))
}

// signaled records a kill event. The caller must hold c.mu.
func (c *Containers) signaled(id string, e event) {
	number, err := strconv.Atoi(e.Actor.Attributes.Signal)
	if err != nil {
		return
	}

	if c.signals[id] == nil {
		c.signals[id] = signals{}
	}

	c.signals[id][number] = time.Unix(0, e.TimeNano)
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
