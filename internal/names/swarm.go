package names

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/notify"
)

// The pause between attempts to fetch aliases doubles from firstAliasPause to longestAliasPause.
const (
	firstAliasPause   = time.Second
	longestAliasPause = time.Minute
)

// TaskAliases are the aliases of a Swarm task, by Docker network ID.
type TaskAliases = map[string][]string

// Aliases fetches the aliases of local Swarm tasks in the background, because only a manager knows them. The aliases of a
// task never change.
type Aliases struct {
	fetch func(ctx context.Context, task string) (TaskAliases, error)
	log   logrus.FieldLogger
	wake  chan struct{}

	mu    sync.Mutex
	tasks map[string]TaskAliases // nil values have yet to be fetched
}

// NewAliases returns Aliases that call fetch, whose result must not be nil unless it fails.
func NewAliases(fetch func(ctx context.Context, task string) (TaskAliases, error), log logrus.FieldLogger) *Aliases {
	return &Aliases{fetch: fetch, log: log, wake: make(chan struct{}, 1)}
}

// of returns what is known about the given tasks, and forgets all other tasks.
func (a *Aliases) of(tasks []string) map[string]TaskAliases {
	a.mu.Lock()
	defer a.mu.Unlock()

	next := map[string]TaskAliases{}
	for _, task := range tasks {
		aliases, wanted := a.tasks[task]
		if !wanted {
			notify.Send(a.wake)
		}

		next[task] = aliases
	}
	a.tasks = next

	return maps.Clone(next)
}

// Run fetches the missing aliases until ctx is canceled, and calls fetched after each task.
func (a *Aliases) Run(ctx context.Context, fetched func()) error {
	for pause := firstAliasPause; ctx.Err() == nil; {
		err := a.fetchMissing(ctx, fetched)
		if err == nil {
			pause = firstAliasPause
			notify.Wait(ctx, a.wake, time.Hour)
			continue
		}

		if pause == firstAliasPause {
			a.log.WithError(err).Warn("cannot get the aliases of a Swarm task from a manager, so network policies do not match them; retrying")
		}

		notify.Wait(ctx, a.wake, pause)
		pause = min(2*pause, longestAliasPause)
	}

	return nil
}

// fetchMissing stops at the first error. The order of the tasks is random, so one task cannot block the others.
func (a *Aliases) fetchMissing(ctx context.Context, fetched func()) error {
	a.mu.Lock()
	tasks := maps.Clone(a.tasks)
	a.mu.Unlock()

	for task, known := range tasks {
		if known != nil {
			continue
		}

		aliases, err := a.fetch(ctx, task)
		if err != nil {
			return err
		}

		a.mu.Lock()
		a.tasks[task] = aliases
		a.mu.Unlock()

		fetched()
	}

	return nil
}
