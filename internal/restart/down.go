package restart

import (
	"regexp"
	"time"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// downCheckInterval is how often the Restarter checks whether the user has started or removed a reported container.
const downCheckInterval = 10 * time.Second

// pluginUnavailable matches the engine's errors for a plugin that is disabled or unknown (moby,
// daemon/pkg/plugin/errors.go), and for an isthmus plugin that has stopped since the engine found it.
var pluginUnavailable = regexp.MustCompile(`plugin \S+ (found but disabled|not found)|dial unix \S+/isthmus\S*\.sock: [a-z: ]+`)

// downProblems returns a problem for each container that failed to start because a plugin was unavailable. The remedy
// also starts the containers that share its network namespace.
func downProblems(failed []engine.FailedContainer) (out []problem.Problem) {
	for _, c := range failed {
		cause := pluginUnavailable.FindString(c.Error)
		if cause == "" || c.NetworkContainer != "" {
			continue
		}

		names := problem.Quote(c.Name)
		for _, other := range failed {
			if usesNetworkOf(other, c) {
				names += " " + problem.Quote(other.Name)
			}
		}

		out = append(out, problem.New(problem.ContainerDown, problem.Facts{
			Container: c.Name, Seen: cause, Words: problem.Words{"names": problem.Shell(names)},
		}))
	}
	return out
}

// nextDownCheck returns a channel that fires when the reported containers are due for a check, or nil if there are none.
func (r *Restarter) nextDownCheck() <-chan time.Time {
	r.mu.Lock()
	defer r.mu.Unlock()

	if len(r.down) == 0 {
		return nil
	}
	return time.After(downCheckInterval)
}
