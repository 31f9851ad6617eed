package storage

import (
	"bytes"
	"encoding/json"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
)

// maxRemovals limits the memory of a host whose removals nobody reads.
const maxRemovals = 4096

// noteRemovals remembers which hosts have removed shared networks. The cluster state cannot, because a new field would change
// its checksum. The caller must hold c.mu.
func (c *Cache) noteRemovals(entries []rules.Entry) {
	for _, e := range entries {
		if !bytes.Contains(e.Command, []byte(`"unshare"`)) {
			continue
		}

		var command cluster.Command
		if json.Unmarshal(e.Command, &command) != nil || command.Unshare == nil {
			continue
		}

		if c.removedBy == nil || len(c.removedBy) >= maxRemovals {
			c.removedBy = map[string]cluster.HostID{}
		}

		if id := command.Unshare.ID; c.removedBy[id] == "" { // Later commands have no effect.
			c.removedBy[id] = command.Host
		}
	}
}

// RemovedBy returns the host that has removed the network with a Shared.ID, or "" if this run has not seen that command.
func (c *Cache) RemovedBy(shared string) cluster.HostID {
	c.mu.Lock()
	defer c.mu.Unlock()

	return c.removedBy[shared]
}
