package naming

import (
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/names"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// aliasesMethod is the RPC that returns the aliases of a Swarm task, if the host is a manager.
const aliasesMethod = "swarm.aliases"

// Hosts calls the other hosts.
type Hosts interface {
	Members() []cluster.Member
	Call(ctx context.Context, host cluster.HostID, method string, req, resp any) error
}

const (
	// maxManagerGuesses limits the hosts that are asked for aliases if Swarm uses other addresses than isthmus.
	maxManagerGuesses = 32
	managerTimeout    = 3 * time.Second
)

// swarmManagers gets information that only a Swarm manager has, from the local engine or from the plugin of a manager.
type swarmManagers struct {
	self   cluster.HostID
	engine *engine.Client
	hosts  Hosts
}

func (s swarmManagers) taskAliases(ctx context.Context, task string) (names.TaskAliases, error) {
	aliases, err := s.engine.TaskAliases(ctx, task)
	if err == nil {
		return aliases, nil
	}

	for _, host := range s.candidates(ctx) {
		callCtx, cancel := context.WithTimeout(ctx, managerTimeout)
		err = s.hosts.Call(callCtx, host, aliasesMethod, task, &aliases)
		cancel()

		if err == nil {
			break
		}
	}

	return aliases, err
}

// candidates returns the live hosts that have the address of a manager, or some live hosts if there are none.
func (s swarmManagers) candidates(ctx context.Context) []cluster.HostID {
	addrs, _ := s.engine.SwarmManagers(ctx)

	var managers, others []cluster.HostID
	for _, m := range s.hosts.Members() {
		switch {
		case m.ID == s.self || m.State != cluster.Alive:
		case slices.Contains(addrs, m.Address.Addr()):
			managers = append(managers, m.ID)
		default:
			others = append(others, m.ID)
		}
	}

	if len(managers) > 0 {
		return managers
	}

	rand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })

	return others[:min(len(others), maxManagerGuesses)]
}

// Serve registers the handler for the calls of Swarm workers.
func (s *Service) Serve(t *transport.Transport) {
	t.Handle(aliasesMethod, func(ctx context.Context, _ cluster.HostID, task string) (names.TaskAliases, error) {
		return s.cfg.Engine.TaskAliases(ctx, task)
	})
}
