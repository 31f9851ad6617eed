package naming

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
)

const (
	longDrain       = 15 * time.Second // longer than a stop with Docker's default timeout
	maxDrainNotices = 3
)

// longDrains describes the local containers that have been draining for a long time. A drain is not a problem, because a slow
// stop must not fail the health checks of a deployment.
func (s *Service) longDrains() []string {
	isDraining := map[cluster.EndpointID]bool{}
	for key, r := range s.Publisher.Records() {
		isDraining[key.Endpoint] = r.Draining
	}

	var draining []container.Report
	for id, e := range s.Containers.Endpoints() {
		if isDraining[cluster.EndpointIDOf(id)] {
			draining = append(draining, e.Report)
		}
	}

	return drainNotices(draining, time.Now())
}

func drainNotices(reports []container.Report, now time.Time) (notices []string) {
	drains := map[string]container.Drain{} // by container name, because each endpoint has a report
	for _, c := range reports {
		if drain, isDraining := c.DrainAt(now); isDraining && now.Sub(drain.Since) >= longDrain {
			drains[c.Name] = drain
		}
	}

	names := slices.Sorted(maps.Keys(drains))
	for i, name := range names {
		if i == maxDrainNotices {
			return append(notices, fmt.Sprintf("The same applies to %s.", cluster.FormatList(names[i:])))
		}

		end := "until it exits"
		if until := drains[name].Until; !until.IsZero() {
			end = "for another " + until.Sub(now).Round(time.Second).String()
		}

		notices = append(notices, fmt.Sprintf(
			"Container %s still runs %s after its stop signal. DNS and service addresses prefer other containers %s.",
			name, now.Sub(drains[name].Since).Round(time.Second), end))
	}

	return notices
}
