package plugin

import (
	"encoding/json"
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

func (n *instance) storePendingKey(key clusterKey) error {
	n.keyFiles.Lock()
	defer n.keyFiles.Unlock()
	return key.write(n.cfg.State, nextFile)
}

func (n *instance) readKeyFile(name string) (key clusterKey, err error) {
	b, err := os.ReadFile(filepath.Join(n.cfg.State, name))
	if err == nil {
		err = json.Unmarshal(b, &key)
	}
	return key, err
}

// usePendingKey makes the pending key the current one, and ends the instance so that the next one uses it. It succeeds if that
// has happened already: a host can fetch a key from a peer just before the rotation tells it to use that key.
func (n *instance) usePendingKey(v keyVersion) error {
	n.keyFiles.Lock()
	defer n.keyFiles.Unlock()
	pending, err := n.readKeyFile(nextFile)
	if err != nil || pending.version() != v {
		if current, failed := n.readKeyFile(rotatedFile); failed == nil && current.version() == v {
			return nil
		}
		if err == nil {
			err = errors.New("another key rotation is in progress")
		}
	}
	if err == nil {
		err = disk.WriteFile(filepath.Join(n.cfg.State, renewFile), nil)
	}
	if err == nil {
		err = os.Rename(filepath.Join(n.cfg.State, nextFile), filepath.Join(n.cfg.State, rotatedFile))
	}
	if err != nil {
		return fmt.Errorf("activate new cluster key: %w", err)
	}
	n.stop(errRotated)
	return nil
}

// dropPendingKey deletes the pending key if unused reports that no host uses it.
func (n *instance) dropPendingKey(unused func(pending keyVersion) bool) error {
	n.keyFiles.Lock()
	defer n.keyFiles.Unlock()
	pending, err := n.readKeyFile(nextFile)
	if err == nil && unused(pending.version()) {
		err = os.Remove(filepath.Join(n.cfg.State, nextFile))
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("delete the key of a failed rotation: %w", err)
	}
	return nil
}

// dropAbandonedKey deletes a pending key whose rotation ended without a message to this host, for example in a crash.
func (n *instance) dropAbandonedKey() error {
	return n.dropPendingKey(func(pending keyVersion) bool {
		file, err := os.Stat(filepath.Join(n.cfg.State, nextFile))
		return err == nil && n.gossip.Converged() && isAbandoned(pending, n.key.version(), time.Since(file.ModTime()), n.gossip.Members())
	})
}

// isAbandoned reports whether no host can need a pending key. Gossip reports a host that uses a newer key as failed, so the key is
// kept while any member has failed.
func isAbandoned(pending, current keyVersion, age time.Duration, members []cluster.Member) bool {
	failed := slices.ContainsFunc(members, func(m cluster.Member) bool { return m.State == cluster.Failed })
	return !current.before(pending) || age > pendingKeyLifetime && !failed
}
