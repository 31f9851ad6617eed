package keys

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/disk"
)

// The pending key is the new key of a rotation that this host has stored in nextFile and does not use yet.

// pendingKeyLifetime is much longer than a rotation can take.
const pendingKeyLifetime = 5 * time.Minute

func (r *Rotator) storePendingKey(key Key) error {
	r.files.Lock()
	defer r.files.Unlock()

	return key.write(r.State, nextFile)
}

// usePendingKey makes the pending key the current one, and ends the instance so that the next one uses it. It succeeds if that
// has happened already: a host can fetch a key from a peer just before the rotation tells it to use that key.
func (r *Rotator) usePendingKey(v keyVersion) error {
	r.files.Lock()
	defer r.files.Unlock()

	if r.fileHas(rotatedFile, v) && !r.fileHas(nextFile, v) {
		return nil
	}
	if err := r.activate(v); err != nil {
		return fmt.Errorf("activate new cluster key: %w", err)
	}

	r.Stop(ErrRotated)

	return nil
}

func (r *Rotator) fileHas(name string, v keyVersion) bool {
	key, err := readKeyFile(r.State, name)
	return err == nil && key.version() == v
}

func (r *Rotator) activate(v keyVersion) error {
	pending, err := readKeyFile(r.State, nextFile)
	if err != nil {
		return err
	}
	if pending.version() != v {
		return errors.New("another key rotation is in progress")
	}

	if err := disk.WriteFile(filepath.Join(r.State, renewFile), nil); err != nil {
		return err
	}

	return os.Rename(filepath.Join(r.State, nextFile), filepath.Join(r.State, rotatedFile))
}

// dropPendingKey deletes the pending key if unused reports that no host uses it.
func (r *Rotator) dropPendingKey(unused func(pending keyVersion) bool) error {
	r.files.Lock()
	defer r.files.Unlock()

	pending, err := readKeyFile(r.State, nextFile)
	if err == nil && unused(pending.version()) {
		err = os.Remove(filepath.Join(r.State, nextFile))
	}

	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("delete the key of a failed rotation: %w", err)
	}

	return nil
}

// dropAbandonedKey deletes a pending key whose rotation ended without a message to this host, for example in a crash.
func (r *Rotator) dropAbandonedKey() error {
	return r.dropPendingKey(func(pending keyVersion) bool {
		file, err := os.Stat(filepath.Join(r.State, nextFile))
		return err == nil && r.Gossip.Converged() && isAbandoned(pending, r.Key.version(), time.Since(file.ModTime()), r.Gossip.Members())
	})
}

// isAbandoned reports whether no host can need a pending key. Gossip reports a host that uses a newer key as failed, so the key is
// kept while any member has failed.
func isAbandoned(pending, current keyVersion, age time.Duration, members []cluster.Member) bool {
	if !current.before(pending) {
		return true
	}

	failed := slices.ContainsFunc(members, func(m cluster.Member) bool { return m.State == cluster.Failed })

	return age > pendingKeyLifetime && !failed
}
