package doctor

import (
	"cmp"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/problem"
)

// Installation is a running managed plugin, service or binary.
type Installation struct {
	Name     string // human-readable description
	Stop     string // the command that stops it
	Process  Process
	Ready    bool
	Networks int
}

// duplicate returns the problem for installations that compete for this host. Its remedy stops the installation that is
// least in use.
func duplicate(running []Installation) problem.Problem {
	var names []string
	for _, r := range running {
		names = append(names, r.Name)
	}
	use := func(r Installation) int {
		if !r.Ready {
			return -1
		}
		return r.Networks
	}
	byUse := slices.SortedStableFunc(slices.Values(running), func(a, b Installation) int { return cmp.Compare(use(a), use(b)) })
	spare, keep := byUse[0], byUse[len(byUse)-1]
	return problem.New(problem.InstalledTwice, problem.Facts{
		Subject: spare.Name, Seen: strings.Join(names, " and "), Words: problem.Words{"keep": keep.Name, "command": problem.Shell(spare.Stop)},
	})
}
