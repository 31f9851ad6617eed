package peers

import (
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Among the addresses of one entry, a cluster with networks takes precedence, and a second such cluster is reported.
func TestSummarize(t *testing.T) {
	in := func(id cluster.ID, empty bool) (a Answer) {
		a.Info.Cluster, a.Info.Empty = id, empty
		return a
	}
	for _, tt := range []struct {
		all         []Answer
		want, other cluster.ID
	}{
		{[]Answer{in("", false)}, "", ""},
		{[]Answer{in("", false), in("c1", true), in("c2", false), in("c2", false)}, "c2", ""},
		{[]Answer{in("c1", false), in("c2", false)}, "c1", "c2"},
	} {
		if got := summarize(tt.all); got.Info.Cluster != tt.want || got.Other != tt.other {
			t.Errorf("got clusters %q and %q, want %q and %q", got.Info.Cluster, got.Other, tt.want, tt.other)
		}
	}
}
