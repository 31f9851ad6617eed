package restart

import (
	"cmp"
	"regexp"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
)

var (
	// pluginUnavailable matches the engine's errors for a plugin that is disabled or unknown (moby,
	// daemon/pkg/plugin/errors.go), and for an isthmus plugin that has stopped since the engine found it.
	pluginUnavailable = regexp.MustCompile(`plugin \S+ (found but disabled|not found)|dial unix \S+/isthmus\S*\.sock: [a-z: ]+`)
	// callPrefix matches what the engine puts before the error of a call to a plugin.
	callPrefix = regexp.MustCompile(`^.*?(Ipam|Network)Driver\.\w+"?: `)
)

// Problems returns a problem for each container that is waiting for a retry, or that the user has to start.
func (r *Restarter) Problems() (out []problem.Problem) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for _, c := range r.failed {
		_, wasRetried := r.retries[c.ID]

		switch {
		case r.waitsForOwner(c):
		case r.retries.allows(c):
			out = append(out, problem.New(problem.ContainerWaiting, problem.Facts{Container: c.Name, Seen: causeOf(c)}))
		case !wasRetried && !needsAttention(c):
		case c.Disconnected:
			out = append(out, problem.New(problem.ContainerDisconnected, problem.Facts{Container: c.Name, Seen: causeOf(c)}))
		default:
			out = append(out, downProblem(c, sidecarsOf(c, r.failed)))
		}
	}

	return out
}

// needsAttention reports whether a container may be down because of isthmus, and against the user's intention. A command
// that isthmus rejected for a lasting reason does not count: the user saw the error, which Docker stores indefinitely.
func needsAttention(c engine.FailedContainer) bool {
	return isTemporary(c.Error) || wasAutomatic(c) || slices.Contains(listedIn(c), unknownContainers)
}

// waitsForOwner reports whether c shares the network namespace of another failed container.
func (r *Restarter) waitsForOwner(c engine.FailedContainer) bool {
	return slices.ContainsFunc(r.failed, func(owner engine.FailedContainer) bool { return isSidecarOf(c, owner) })
}

func downProblem(c engine.FailedContainer, sidecars []engine.FailedContainer) problem.Problem {
	names := problem.Quote(c.Name)
	for _, other := range sidecars {
		names += " " + problem.Quote(other.Name)
	}

	return problem.New(problem.ContainerDown, problem.Facts{Container: c.Name, Seen: causeOf(c), Words: problem.Words{"names": problem.Shell(names)}})
}

// causeOf returns the part of a container's error that describes the cause.
func causeOf(c engine.FailedContainer) string {
	text := callPrefix.ReplaceAllString(c.Error, "")
	text = restartingList.Split(text, 2)[0]
	text, _, _ = strings.Cut(text, Marker)

	return cmp.Or(pluginUnavailable.FindString(c.Error), text)
}
