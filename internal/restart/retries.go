package restart

import (
	"encoding/json"
	"fmt"
	"strings"

	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/engine"
)

// A retry records that Docker wanted a container to run. It ends when the container has run again.
type retry struct {
	Started   int64 `json:"started"`             // start of the container's last run, in Unix nanoseconds
	Networks  int   `json:"networks"`            // number of the container's networks
	Abandoned bool  `json:"abandoned,omitempty"` // the container is only reported
}

// retries is keyed by container ID.
type retries map[string]retry

func newRetry(c engine.FailedContainer) retry {
	return retry{Started: c.Started.UnixNano(), Networks: len(c.Networks)}
}

// allows reports whether a container may be started. It must still have all of its networks, because engine 29
// disconnects a container from a network if Join fails (moby, daemon/container_operations.go).
func (r retries) allows(c engine.FailedContainer) bool {
	return !c.Disconnected && r[c.ID] == newRetry(c)
}

// update returns the retries for the containers that have currently failed.
func (r retries) update(failed []engine.FailedContainer) retries {
	next := retries{}
	for _, c := range failed {
		if r[c.ID].Started == c.Started.UnixNano() {
			next[c.ID] = r[c.ID]
		}
	}

	for _, c := range failed {
		if !wasAutomatic(c) || !strings.Contains(c.Error, Marker) || r.allows(c) {
			continue
		}

		next[c.ID] = newRetry(c)
		for _, other := range sidecarsOf(c, failed) {
			if other.Finished.After(c.Started) { // Otherwise, it was already stopped during the last run of c.
				next[other.ID] = newRetry(other)
			}
		}
	}

	return next
}

// sidecarsOf returns the containers with --network container:OWNER, which cannot start before their owner.
func sidecarsOf(owner engine.FailedContainer, all []engine.FailedContainer) (out []engine.FailedContainer) {
	for _, c := range all {
		if isSidecarOf(c, owner) {
			out = append(out, c)
		}
	}

	return out
}

func isSidecarOf(c, owner engine.FailedContainer) bool {
	return c.NetworkContainer != "" && (c.NetworkContainer == owner.Name || strings.HasPrefix(owner.ID, c.NetworkContainer))
}

var bucket, key = []byte("restart"), []byte("retries")

func load(db *bbolt.DB) (r retries, err error) {
	err = db.View(func(tx *bbolt.Tx) error {
		if b := tx.Bucket(bucket); b != nil {
			return json.Unmarshal(b.Get(key), &r)
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("read bucket %s: %w", bucket, err)
	}

	return r, nil
}

func (r retries) save(db *bbolt.DB) error {
	text, err := json.Marshal(r)
	if err != nil {
		return err
	}

	return db.Update(func(tx *bbolt.Tx) error {
		b, err := tx.CreateBucketIfNotExists(bucket)
		if err != nil {
			return err
		}

		return b.Put(key, text)
	})
}
