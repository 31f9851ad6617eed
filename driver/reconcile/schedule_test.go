package reconcile

import (
	"math/rand/v2"
	"testing"
	"time"
)

var (
	testIntervals = Intervals{Resync: 10 * time.Second, Batch: 500 * time.Millisecond, InterfacePoll: 200 * time.Millisecond}
	epoch         = time.Unix(1e9, 0)
)

// TestIdleSchedule checks that the size of the plan delays only full resyncs. Periodic reconciles restore the objects whose
// deletion causes no notification.
func TestIdleSchedule(t *testing.T) {
	for _, tt := range []struct {
		name    string
		took    time.Duration
		objects int
		full    int
	}{
		{"small host", 5 * time.Millisecond, 100, 60},
		{"small host on a busy machine", 2 * time.Second, 100, 60},
		{"5,000 remote endpoints", 140 * time.Millisecond, 10_000, 20},
		{"150,000 remote endpoints", 2 * time.Second, 300_000, 2},
	} {
		s := schedule{Intervals: testIntervals, due: epoch}

		var all, full int
		for s.due.Before(epoch.Add(10 * time.Minute)) {
			_, isFull := s.begin(s.due)
			s.finish(s.due.Add(tt.took), result{full: isFull, objects: tt.objects}, 0, false)

			all++
			if isFull {
				full++
			}
		}

		if all != 60 || full != tt.full {
			t.Errorf("%s: %d reconciles and %d full resyncs in ten minutes, want 60 and %d", tt.name, all, full, tt.full)
		}
	}
}

// TestBusySchedule checks that no sequence of changes postpones the reaction to a notification or a periodic reconcile.
func TestBusySchedule(t *testing.T) {
	const step = 10 * time.Millisecond

	for seed := range uint64(50) {
		random := rand.New(rand.NewPCG(seed, 0))
		s := schedule{Intervals: testIntervals}

		var notified time.Time
		periodic := epoch

		for now := epoch; now.Before(epoch.Add(time.Minute)); now = now.Add(step) {
			if random.IntN(200) == 0 {
				s.noteChange()
			}
			if random.Uint64N(seed+1) == 0 {
				s.noteNotification(now, false)
				if notified.IsZero() {
					notified = now
				}
			}

			if !notified.IsZero() && now.Sub(notified) > s.Batch {
				t.Fatalf("seed %d: a notification has waited for %v", seed, now.Sub(notified))
			}
			if now.Sub(periodic) > s.Resync+2*step {
				t.Fatalf("seed %d: no periodic reconcile for %v", seed, now.Sub(periodic))
			}
			if now.Before(s.due) {
				continue
			}

			if isPeriodic, _ := s.begin(now); isPeriodic {
				periodic = now
			}

			s.finish(now.Add(step), result{full: true, objects: 10_000}, 0, false)
			notified = time.Time{}
		}
	}
}

func TestNotificationDelay(t *testing.T) {
	const ms = time.Millisecond

	for _, tt := range []struct {
		name     string
		at, want time.Duration // since the start of the last reconcile
		isUrgent bool
	}{
		{"after a reconcile", 20 * ms, 500 * ms, false},
		{"on a quiet host", 3000 * ms, 3050 * ms, false},
		{"while a container awaits its routes", 20 * ms, 20 * ms, true},
	} {
		s := schedule{Intervals: testIntervals}
		s.begin(epoch)
		s.finish(epoch.Add(10*ms), result{}, 0, false)

		s.noteNotification(epoch.Add(tt.at), tt.isUrgent)

		if got := s.due.Sub(epoch); got != tt.want {
			t.Errorf("%s: next reconcile after %v, want %v", tt.name, got, tt.want)
		}
	}
}
