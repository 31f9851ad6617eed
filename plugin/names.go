package plugin

import (
	"context"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/names"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// nameService bundles the service discovery components, which publish the names of local containers and resolve names
// for them.
type nameService struct {
	containers *engine.Containers
	publisher  *names.Publisher
	service    *names.Service
}

// openNames opens service discovery. It must run before openDriver, because the driver publishes its records through
// the name publisher.
func (n *instance) openNames() error {
	n.names.containers = engine.NewContainers(n.engine, n.componentLog("engine"))
	aliases := names.NewAliases(swarmManagers{n.engine, n.hosts}.taskAliases, n.componentLog("names"))
	n.names.publisher = &names.Publisher{Local: namesAdapter{n}, Gossip: n.gossip, Aliases: aliases}
	n.names.service = names.NewService(names.Config{
		Host: n.id, Local: namesAdapter{n}, Gossip: n.gossip, Publisher: n.names.publisher, Dir: sandbox.Dir, Log: n.componentLog("names"),
	})
	return nil
}

// namesAdapter exposes the instance to package names.
type namesAdapter struct{ *instance }

func (n namesAdapter) Endpoints() map[string]engine.Endpoint   { return n.names.containers.Endpoints() }
func (n namesAdapter) NameFromRequest(r cluster.Record) string { return n.nameFromRequest(r) }

// containerIn returns the name of the container in a sandbox, or "" if the engine has not reported it.
func (s *nameService) containerIn(sandbox string) string {
	for _, e := range s.containers.Endpoints() {
		if e.Sandbox == sandbox {
			return e.Name
		}
	}
	return ""
}

// nameFromRequest returns the container name that came with the request for the record's address. Only engine 29 and
// later send it.
func (n *instance) nameFromRequest(r cluster.Record) string {
	for _, pool := range n.ledger.State().Networks[r.Network].Pools {
		for _, a := range []netip.Addr{r.IPv4, r.IPv6} {
			if pool.Prefix.Contains(a) {
				if name := n.ipam.NameOf(pool, a); name != "" {
					return name
				}
			}
		}
	}
	return ""
}

// Sandboxes returns the local sandboxes, combined with the engine's information about their endpoints.
func (n namesAdapter) Sandboxes() []names.Sandbox {
	joined := map[string]map[string]uint32{} // cluster network IDs, by sandbox and Docker network ID
	for _, j := range n.driver.JoinedEndpoints() {
		if joined[j.Sandbox] == nil {
			joined[j.Sandbox] = map[string]uint32{}
		}
		joined[j.Sandbox][j.Docker] = j.Network
	}
	endpoints := n.names.containers.Endpoints()
	reported := map[string][]engine.Endpoint{} // by sandbox
	docker := map[string]map[string]bool{}     // names on the sandboxes' non-isthmus networks, by Docker network ID
	for _, e := range endpoints {
		if at, ok := joined[e.Sandbox]; ok {
			reported[e.Sandbox] = append(reported[e.Sandbox], e)
			if _, ok := at[e.Network]; !ok {
				docker[e.Network] = map[string]bool{}
			}
		}
	}
	for _, e := range endpoints {
		if onNetwork := docker[e.Network]; onNetwork != nil {
			for _, name := range e.Names {
				onNetwork[strings.ToLower(name)] = true
			}
		}
	}
	networks := n.ledger.State().Networks
	subnets := func(id uint32) (out []netip.Prefix) {
		for _, pool := range networks[id].Pools {
			out = append(out, pool.Prefix)
		}
		return out
	}
	var out []names.Sandbox
	for path, at := range joined {
		s := names.Sandbox{Path: path, Partial: reported[path] == nil && !n.engine.SocketMasked()}
		slices.SortFunc(reported[path], engine.Order)
		for _, e := range reported[path] {
			s.Networks = append(s.Networks, names.Network{ID: at[e.Network], Name: e.NetworkName, Subnets: subnets(at[e.Network]), Docker: docker[e.Network], Links: e.Links})
			delete(at, e.Network)
		}
		for _, id := range slices.Sorted(maps.Values(at)) { // networks that the engine has not reported yet
			s.Networks = append(s.Networks, names.Network{ID: id, Subnets: subnets(id)})
		}
		out = append(out, s)
	}
	return out
}

// endpoints returns the endpoints in this host's networks, with the names of local containers filled in.
func (n *instance) endpoints() []driver.EndpointStatus {
	own := map[string]cluster.Record{}
	for key, r := range n.names.publisher.Records() {
		own[key.Endpoint.String()] = r
	}
	out := n.driver.Endpoints()
	for i, e := range out {
		if r, ok := own[e.ID]; ok {
			out[i].Name, out[i].Names = r.Name, r.Names
		}
	}
	return out
}

// runNames runs service discovery unless it is disabled with NAMES=off.
func (n *instance) runNames(ctx context.Context) error {
	if !n.cfg.Names {
		<-ctx.Done()
		return nil
	}
	changed := n.names.containers.Subscribe()
	group, ctx := errgroup.WithContext(ctx)
	if !n.engine.SocketMasked() {
		group.Go(func() error { return n.names.containers.Run(ctx) })
	}
	group.Go(func() error { return n.names.publisher.Run(ctx, changed) })
	group.Go(func() error { return n.names.publisher.Aliases.Run(ctx, n.names.publisher.Republish) })
	group.Go(func() error { return n.names.service.Run(ctx) })
	return group.Wait()
}

// nameTimeout is the time within which the engine is expected to report the names of a container that it has started.
const nameTimeout = 20 * time.Second

// nameProblems reports containers whose names cannot be resolved, and containers that cannot resolve names.
func (n *instance) nameProblems() []problem.Problem {
	if !n.cfg.Names {
		return nil
	}
	var out []problem.Problem
	if lost := n.names.publisher.Unnamed(nameTimeout); lost > 0 {
		out = append(out, missingNamesProblem(lost, n.engine.SocketMasked(), n.names.containers.Err()))
	}
	if name := n.names.publisher.Truncated(); name != "" {
		out = append(out, problem.New(problem.NamesCut, problem.Facts{Container: name, Words: problem.Words{"most": cluster.NamesMax >> 10, "total": cluster.HostNamesMax >> 20}}))
	}
	if err := n.names.service.Err(); err != nil {
		out = append(out, problem.New(problem.NamesUnserved, problem.Facts{Seen: err.Error()}))
	}
	return out
}

// missingNamesProblem explains why the engine has not reported the names of some containers.
func missingNamesProblem(lost int, withheld bool, err error) problem.Problem {
	if withheld {
		return problem.New(problem.NamesWithheld, problem.Facts{Words: problem.Words{"count": lost, "how": socketRemedy()}})
	}
	seen := "Docker does not list them as running"
	if err != nil {
		seen = err.Error()
	}
	return problem.New(problem.NamesUntold, problem.Facts{Seen: seen, Words: problem.Words{"count": lost}})
}

// publisher returns the destination for the driver's records: the name publisher, or gossip directly if service
// discovery is disabled.
func (n *instance) publisher() driver.Publisher {
	if !n.cfg.Names {
		return n.gossip
	}
	return n.names.publisher
}
