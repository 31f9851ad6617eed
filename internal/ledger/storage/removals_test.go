package storage

import (
	"encoding/json"
	"strconv"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
)

func TestRemovalsAreLimited(t *testing.T) {
	var c Cache

	remove := func(id string, host cluster.HostID) {
		command, err := json.Marshal(cluster.Command{Host: host, Unshare: &cluster.Unshare{ID: id}})
		if err != nil {
			t.Fatal(err)
		}

		c.noteRemovals([]rules.Entry{{Command: command}})
	}

	for i := range maxRemovals + 1 {
		remove(strconv.Itoa(i), "other")
	}

	remove("app", "first")
	remove("app", "second")

	if got := c.RemovedBy("app"); got != "first" {
		t.Errorf("the network was removed by %q, want first", got)
	}
	if len(c.removedBy) > maxRemovals {
		t.Errorf("the cache has %d removals, want at most %d", len(c.removedBy), maxRemovals)
	}
}
