package linux

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/sirupsen/logrus"
)

// slowLog counts log lines, and takes three seconds for each.
type slowLog struct{ lines atomic.Int32 }

func (l *slowLog) Write(line []byte) (int, error) {
	l.lines.Add(1)
	time.Sleep(3 * time.Second)

	return len(line), nil
}

// One slow update of a container's rules must not delay the next update for long.
func TestRulePauseIsLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var output slowLog
		log := logrus.New()
		log.SetOutput(&output)

		changed := make(chan struct{}, 1)
		changed <- struct{}{}

		ctx, cancel := context.WithTimeout(t.Context(), 15*time.Second)
		defer cancel()

		// The path is invalid, so each update logs one warning, which makes the update slow.
		sandboxes{access: &access{log: log}}.maintainRules(ctx, "/invalid\x00", changed)

		if updates := output.lines.Load(); updates != 2 {
			t.Errorf("got %d updates in 15 s, want 2", updates)
		}
	})
}
