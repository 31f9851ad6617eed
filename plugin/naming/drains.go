package naming

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/sandbox"
	"github.com/isthmus-net/isthmus/internal/sandbox/nsprobe"
)

const (
	longDrain       = 15 * time.Second // longer than a stop with Docker's default timeout
	maxDrainNotices = 3
	maxCheckedPorts = 8 // Each check reads the socket tables.
)

// isClosed reports whether a container listens on none of its exposed ports or, if it exposes none, on no TCP port.
func isClosed(e engine.Endpoint) bool {
	ns, err := sandbox.Open(e.Sandbox, sandbox.Dir)
	if err != nil {
		return true
	}
	defer ns.Close()

	ports := e.Ports[:min(len(e.Ports), maxCheckedPorts)]
	if len(ports) == 0 {
		ports = []container.Port{"0/tcp"}
	}

	return !slices.ContainsFunc(ports, func(p container.Port) bool {
		number, protocol := p.Split()
		listens, _ := nsprobe.Listens(ns, protocol, number)

		return listens
	})
}

// longDrains describes the local containers that have been draining for a long time. A drain is not a problem, because a slow
// stop must not fail the health checks of a deployment.
func (s *Service) longDrains() []string {
	isDraining := map[cluster.EndpointID]bool{}
	for key, r := range s.Publisher.Records() {
		isDraining[key.Endpoint] = r.Draining
	}

	var draining []container.Report
	for id, e := range s.Mirror.Endpoints() {
		if isDraining[cluster.EndpointIDOf(id)] {
			draining = append(draining, e.Report)
		}
	}

	return drainNotices(draining, time.Now())
}

func drainNotices(reports []container.Report, now time.Time) (notices []string) {
	drains := map[string]container.Drain{} // by container name, because each endpoint has a report
	for _, c := range reports {
		if drain, _ := c.DrainAt(now); !drain.Since.IsZero() && now.Sub(drain.Since) >= longDrain {
			drains[c.Name] = drain
		}
	}

	names := slices.Sorted(maps.Keys(drains))
	for i, name := range names {
		if i == maxDrainNotices {
			return append(notices, fmt.Sprintf("The same applies to %s.", cluster.FormatList(names[i:])))
		}

		end := "until it exits"
		if until := drains[name].Until; until.After(now) {
			end = "for another " + until.Sub(now).Round(time.Second).String()
		} else if !until.IsZero() {
			end = "until it listens on its ports again"
		}

		notices = append(notices, fmt.Sprintf(
			"Container %s still runs %s after its stop signal. DNS and service addresses prefer other containers %s.",
			name, now.Sub(drains[name].Since).Round(time.Second), end))
	}

	return notices
}
