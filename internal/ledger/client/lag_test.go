package client

import (
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TestLag simulates a leader that commits one entry per second, for ten times as long as the sample history covers.
func TestLag(t *testing.T) {
	const interval, limit, end = 30, 10, 10 * maxSamples * 30
	at := func(second int) time.Time { return time.Unix(int64(second), 0) }
	for _, tt := range []struct {
		name   string
		index  func(second int) int // index of the local copy
		behind bool
	}{
		{"current", func(s int) int { return s }, false},
		{"always a moment behind", func(s int) int { return s - limit + 1 }, false},
		{"advancing, but minutes behind", func(s int) int { return s - 300 }, true},
		{"stalled", func(int) int { return 1 }, true},
	} {
		var s samples
		for now := interval; now < end; now++ {
			own := &cluster.State{Gen: 1, Index: uint64(max(1, tt.index(now)))}
			if now%interval == 0 {
				s.add(sample{at(now), 1, uint64(now)}, own)
			}
			lag := s.lag(own, at(now-limit))
			if want := tt.behind && now >= interval+limit; lag.Since.IsZero() == want {
				t.Fatalf("%s: after %d s, the lag is %+v", tt.name, now, lag)
			}
			hasWrongStart := tt.name == "stalled" && now >= interval+limit && !lag.Since.Equal(at(interval))
			if hasWrongStart || len(s.pending) > maxSamples {
				t.Fatalf("%s: after %d s, the lag is %+v, with %d samples", tt.name, now, lag, len(s.pending))
			}
		}
		for _, own := range []*cluster.State{{Gen: 1, Index: end}, {Gen: 2, Index: 1}} {
			if lag := s.lag(own, at(end)); lag != (Lag{}) {
				t.Errorf("%s: a copy at generation %d, index %d has the lag %+v", tt.name, own.Gen, own.Index, lag)
			}
		}
	}
}
