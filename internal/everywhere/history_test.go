package everywhere

import (
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestOnlyHistoriesWithoutUpdatesExpire(t *testing.T) {
	now := time.Now()
	longAgo := now.Add(-reminderTime - time.Second)

	all := map[string]History{
		"old":     {IsRemoved: true, RemovedAt: longAgo},
		"recent":  {IsRemoved: true, RemovedAt: now.Add(-reminderTime + time.Second)},
		"updated": {IsRemoved: true, RemovedAt: longAgo, Updates: map[string]string{"encrypt": "wireguard"}},
	}

	if removed := followHistory(all, &cluster.State{}, nil, now); len(removed) > 0 {
		t.Errorf("earlier removals are reported again: %v", removed)
	}
	if got, want := slices.Sorted(maps.Keys(all)), []string{"recent", "updated"}; !slices.Equal(got, want) {
		t.Errorf("the histories of %v remain, want %v", got, want)
	}
}
