package events

import (
	"context"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// A problem becomes an event within about a minute, even if a busy machine makes every check slow.
func TestSlowChecksDelayNoProblem(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const resync = 10 * time.Second // the interval of the driver's periodic reconciles
		begins := time.Now().Add(resync)

		r := &Recorder{
			Events:   Open(filepath.Join(t.TempDir(), "events"), discardLogger()),
			Known:    NewProblemTracker(nil),
			Repairs:  NewRepairQueue(),
			Snapshot: func() Snapshot { return Snapshot{} },
			Log:      discardLogger(),
		}

		r.Problems = func() []problem.Problem {
			time.Sleep(3 * time.Second)
			if time.Now().Before(begins) {
				return nil
			}

			return []problem.Problem{problem.New(problem.ForwardOff, problem.Facts{})}
		}

		ctx, stop := context.WithCancel(t.Context())
		done := make(chan error)
		go func() { done <- r.Run(ctx) }()

		for time.Since(begins) < time.Minute {
			r.Repairs.Add(nil)
			time.Sleep(resync)
		}

		stop()
		if err := <-done; err != nil {
			t.Error(err)
		}

		events := r.Events.Newest()
		if !slices.ContainsFunc(events, func(e report.Event) bool { return e.Code == problem.ForwardOff }) {
			t.Errorf("no event reports the problem: %v", events)
		}
	})
}
