package driver

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/returnpath"
)

// ReturnPaths routes the replies of published ports through this host. See returnpath.Keeper for its methods.
type ReturnPaths interface {
	Keep(map[string][]returnpath.Path) map[string]error
	Expire()
	Release(sandbox string)
	Run(context.Context) error
}

// keepReturnPaths updates the sandboxes. It runs before the plan publishes the ports.
func (d *Driver) keepReturnPaths(input plan.Input, p plan.Plan) (problems []problem.Problem) {
	errs := d.cfg.ReturnPaths.Keep(p.ReturnPaths(d.store.Intent()))

	for _, sandbox := range slices.Sorted(maps.Keys(errs)) {
		name := input.ContainerName(intent.Endpoint{Sandbox: sandbox, Discovered: true})
		seen := fmt.Sprintf("route the replies of the published ports of container %s: %v", name, errs[sandbox])

		problems = append(problems, problem.New(problem.KernelRefuses, problem.Facts{Seen: seen}))
	}

	return problems
}
