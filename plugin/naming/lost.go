package naming

import (
	"maps"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// reports returns what the engine says about the local endpoints in isthmus networks.
func (s *Service) reports() (out []container.Report) {
	isOurs := map[string]bool{}
	for _, n := range s.Driver.DockerNetworks() {
		isOurs[n.ID] = true
	}

	for _, e := range s.Mirror.Endpoints() {
		if isOurs[e.Network] {
			out = append(out, e.Report)
		}
	}

	return out
}

// lostNameProblems returns one problem for each Compose project whose containers have lost their service names. The remedy
// names the project and the services, so that it starts nothing that belongs on another host.
func lostNameProblems(reports []container.Report) (out []problem.Problem) {
	lost := map[string][]string{}

	for _, c := range reports {
		if c.HasLostServiceName() {
			project := c.Labels[cluster.ComposeProject]
			lost[project] = append(lost[project], c.Labels[container.ComposeService])
		}
	}

	for _, project := range slices.Sorted(maps.Keys(lost)) {
		slices.Sort(lost[project])
		services := slices.Compact(lost[project])

		var quoted []string
		for _, service := range services {
			quoted = append(quoted, problem.Quote(service))
		}

		out = append(out, problem.New(problem.NamesLost, problem.Facts{
			Subject: project,
			Seen:    cluster.FormatList(services),
			Words:   problem.Words{"services": problem.Shell(strings.Join(quoted, " "))},
		}))
	}

	return out
}
