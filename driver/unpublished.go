package driver

import (
	"cmp"
	"slices"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// unpublishedGrace is the time for which a container may lack its ports while it stops or changes its gateway.
const unpublishedGrace = 5 * time.Second

// unpublishedPorts finds the containers whose ports nothing publishes. Docker Engine 29 keeps the endpoints of a remote driver
// only in memory, so after a live-restore it cannot make one of them the gateway (moby, daemon/libnetwork/drivers/remote).
type unpublishedPorts struct {
	mu    sync.Mutex
	since map[string]time.Time // by sandbox
}

func (u *unpublishedPorts) problems(in *intent.Intent, cfg *Config, now time.Time) (problems []problem.Problem) {
	u.mu.Lock()
	defer u.mu.Unlock()

	since := map[string]time.Time{}

	for sandbox, e := range findUnpublished(in, cfg.Publication) {
		since[sandbox] = cmp.Or(u.since[sandbox], now)

		if now.Sub(since[sandbox]) >= unpublishedGrace {
			name := plan.Input{LookupName: cfg.ContainerName}.ContainerName(e)
			problems = append(problems, problem.New(problem.PortUnpublished, problem.Facts{Container: name}))
		}
	}

	u.since = since
	slices.SortFunc(problems, func(a, b problem.Problem) int { return cmp.Compare(a.Container, b.Container) })

	return problems
}

// findUnpublished returns an endpoint of each container that lacks its ports, by sandbox.
func findUnpublished(in *intent.Intent, publication func(string) (container.Publication, bool)) map[string]intent.Endpoint {
	if publication == nil {
		return nil
	}

	found := map[string]intent.Endpoint{}

	for _, e := range in.Endpoints {
		if p, _ := publication(e.ID); e.Joined() && p.IsRequested && expectsPorts(in, in.Networks[e.Network], p) {
			found[e.Sandbox] = e
		}
	}

	for id := range in.Ports {
		delete(found, in.Endpoints[id].Sandbox)
	}

	return found
}

// expectsPorts reports whether a container in a network lacks its ports unless isthmus publishes them.
func expectsPorts(in *intent.Intent, n intent.Network, p container.Publication) bool {
	for id := range p.Gateways {
		if !in.Networks[id].PublishesPorts() {
			return false
		}
	}

	if len(p.Gateways) == 0 {
		return n.UsesDockerGateway() && !p.IsBound
	}

	return true
}
