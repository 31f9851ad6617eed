package doctor

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Compose before 2.27.1 silently ignores the driver_opts of a service, so the driver never sees its lists. Doctor
// therefore compares each container with its Compose files.

// ComposeService is a container together with what its Compose files say.
type ComposeService struct {
	engine.ComposeContainer
	Lists int   // number of lists in the files
	Err   error // why the files could not be read
}

func (h *Collector) readComposeFiles(ctx context.Context, f *Facts) {
	if f.Status == nil || f.EngineErr != nil {
		return
	}

	var ours []string
	for _, n := range f.Status.Networks {
		ours = append(ours, n.Docker...)
	}

	client := engine.New(h.EngineSocket)
	defer client.Close()

	containers, _ := client.ComposeContainers(ctx, func(id string) bool { return slices.Contains(ours, id) }) // The engine has just responded.
	for _, c := range containers {
		lists, err := countLists(c.Files, c.Service)
		f.Compose = append(f.Compose, ComposeService{c, lists, err})
	}
}

func composePolicies(f Facts) (out []Finding) {
	var unknown []string

	for _, s := range f.Compose {
		isReported := func(p problem.Problem) bool {
			return (p.Code == problem.PolicyLost || p.Code == problem.PolicyUnenforced) && p.Container == s.Name
		}

		switch {
		case slices.ContainsFunc(f.Status.Problems, isReported):
		case s.Lists > s.actualLists():
			out = append(out, failed(groupPolicy, s.missingListProblem())...)
		case s.Err != nil && dropsOptions(s.Version):
			unknown = append(unknown, s.Name)
		}
	}

	if len(unknown) > 0 {
		out = append(out, unchecked(f, groupPolicy, "whether Compose ignored a network policy of "+cluster.FormatList(unknown),
			"The Compose files are not readable here. If they contain allow_from or allow_to, use Compose 2.27.1 or later.")...)
	}

	return out
}

func (s ComposeService) missingListProblem() problem.Problem {
	step := "review the edits to the file that are not applied yet"
	if dropsOptions(s.Version) || strings.HasPrefix(s.Version, "1.") {
		step = "install Compose 2.27.1 or later"
	}

	return problem.New(problem.PolicyDropped, problem.Facts{
		Container: s.Name,
		Subject:   strings.Join(s.Files, ", "),
		Seen:      s.Version,
		Words:     problem.Words{"step": step, "service": problem.Quote(s.Service)},
	})
}

func (s ComposeService) actualLists() (n int) {
	for _, options := range s.DriverOpts {
		for _, d := range policy.Directions {
			if options[string(d)] != "" {
				n++
			}
		}
	}

	return n
}

// dropsOptions reports whether a version of Compose ignores the driver_opts of a service. Version 1 rejects them.
func dropsOptions(version string) bool {
	var minor, patch int
	if _, err := fmt.Sscanf(strings.TrimPrefix(version, "v"), "2.%d.%d", &minor, &patch); err != nil {
		return false
	}

	return minor < 27 || (minor == 27 && patch == 0)
}
