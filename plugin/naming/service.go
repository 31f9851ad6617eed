// Package naming supplies service discovery, package names, with what the engine and the driver know about the local
// containers. It also connects the names to service addresses, to the readers of labels, and to the DNS listener of the host.
package naming

import (
	"cmp"
	"context"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/labels/api"
	"github.com/isthmus-net/isthmus/internal/names"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/sandbox"
	"github.com/isthmus-net/isthmus/internal/vip"
	"github.com/isthmus-net/isthmus/internal/vip/balancer"
	"github.com/isthmus-net/isthmus/plugin/environment"
)

// Driver knows the endpoints of this host, and which other hosts have failed.
type Driver interface {
	JoinedEndpoints() []driver.JoinedEndpoint
	Endpoints() []driver.EndpointStatus
	DockerNetworks() []driver.DockerNetwork
	NetworkName(network uint32) string
	IsHostDown(cluster.HostID) (isDown, isProbed bool)
	SubscribeHosts() <-chan struct{}
}

// Config holds the dependencies of a Service.
type Config struct {
	Self    cluster.HostID
	Enabled bool           // the setting NAMES
	Listen  netip.AddrPort // the setting DNS_LISTEN
	DB      *bbolt.DB
	Engine  *engine.Client
	Mirror  *engine.Mirror
	Gossip  names.Gossip
	Hosts   Hosts
	State   func() *cluster.State
	NameOf  func(cluster.PoolKey, netip.Addr) string // the name with which an address was requested
	Log     logrus.FieldLogger
}

// Service publishes the names of local containers, and resolves names for them. It implements names.Local.
type Service struct {
	Mirror    *engine.Mirror
	Publisher *names.Publisher
	Resolver  *names.Service
	Driver    Driver // must be set before Run

	cfg      Config
	changed  <-chan struct{} // subscribed before the mirror runs
	listener listener
	balancer *balancer.Balancer
	labels   *labelService
	updating sync.Mutex // prevents older backends from replacing newer backends
}

// New returns a Service.
func New(cfg Config) *Service {
	log := cfg.Log.WithField("part", "names")
	managers := swarmManagers{cfg.Self, cfg.Engine, cfg.Hosts}

	s := &Service{Mirror: cfg.Mirror, cfg: cfg, changed: cfg.Mirror.Subscribe()}
	s.listener.service = s
	s.balancer = balancer.New(sandbox.Dir, log)
	s.labels = &labelService{service: s, server: api.New(api.Config{Dir: sandbox.Dir}), changed: make(chan struct{}, 1), started: time.Now()}
	s.Publisher = &names.Publisher{Local: s, Gossip: cfg.Gossip, Aliases: names.NewAliases(managers.taskAliases, log), Readers: s.readerOptions, IsClosed: isClosed}
	s.Publisher.Claims = names.NewClaimer(cfg.Self, claimHost{s}, loadClaims(cfg.DB, log), log)
	s.Resolver = names.NewService(names.Config{
		Host:      cfg.Self,
		Local:     s,
		Gossip:    cfg.Gossip,
		Publisher: s.Publisher,
		Dir:       sandbox.Dir,
		Log:       log,
	})

	return s
}

// Endpoints returns the endpoints that the engine has reported, by ID.
func (s *Service) Endpoints() map[string]engine.Endpoint { return s.Mirror.Endpoints() }

// Publications returns a function that looks up the ports of an endpoint's container, or nil if the engine will report none.
func (s *Service) Publications() func(endpoint string) (container.Publication, bool) {
	if s.SocketMasked() {
		return nil
	}

	return func(endpoint string) (container.Publication, bool) {
		e, isKnown := s.Endpoints()[endpoint]

		return e.Publication, isKnown
	}
}

// SocketMasked reports whether the user has disabled access to the engine API.
func (s *Service) SocketMasked() bool { return s.cfg.Engine.SocketMasked() }

// IsHostDown and SubscribeHosts pass on the results of the driver's probes.
func (s *Service) IsHostDown(host cluster.HostID) (isDown, isProbed bool) {
	return s.Driver.IsHostDown(host)
}
func (s *Service) SubscribeHosts() <-chan struct{} { return s.Driver.SubscribeHosts() }

// Resolves reports whether isthmus, rather than Docker, resolves a name in a sandbox.
func (s *Service) Resolves(sandbox, name string) bool {
	return s.cfg.Enabled && s.Resolver.Resolves(sandbox, name)
}

// AwaitResolver waits until isthmus answers the DNS queries of a container that has joined a network. If the network has readers,
// it also waits until the container can connect to the port for labels.
func (s *Service) AwaitResolver(ctx context.Context, sandbox string, network uint32) {
	s.labels.update()
	_ = s.labels.server.Await(ctx, sandbox) // After a timeout, the container starts anyway.

	s.Resolver.AwaitServing(ctx, sandbox, network)
}

// ContainerIn returns the name of the container in a sandbox, or "" if the engine has not reported it.
func (s *Service) ContainerIn(sandbox string) string {
	for _, e := range s.Mirror.Endpoints() {
		if e.Sandbox == sandbox {
			return e.Name
		}
	}

	return ""
}

// NameFromRequest returns the container name that came with the request for the record's address. Only engine 29 and
// later send it.
func (s *Service) NameFromRequest(r cluster.Record) string {
	for _, pool := range s.cfg.State().Networks[r.Network].Pools {
		for _, a := range []netip.Addr{r.IPv4, r.IPv6} {
			if pool.Prefix.Contains(a) {
				if name := s.cfg.NameOf(pool, a); name != "" {
					return name
				}
			}
		}
	}

	return ""
}

// Sandboxes returns the local sandboxes, combined with the engine's information about their endpoints.
func (s *Service) Sandboxes() []names.Sandbox {
	joined := map[string]map[string]uint32{} // cluster network IDs, by sandbox and Docker network ID
	for _, j := range s.Driver.JoinedEndpoints() {
		if joined[j.Sandbox] == nil {
			joined[j.Sandbox] = map[string]uint32{}
		}
		joined[j.Sandbox][j.Docker] = j.Network
	}

	endpoints := s.Mirror.Endpoints()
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

	networks := s.cfg.State().Networks
	subnets := func(id uint32) (out []netip.Prefix) {
		for _, pool := range networks[id].Pools {
			out = append(out, pool.Prefix)
		}
		return out
	}

	services := map[string][]vip.Service{}
	storedNames := map[string]string{}
	for _, n := range s.Driver.DockerNetworks() {
		services[n.ID], _ = s.Resolver.Unoccupied(n.Cluster, n.Services.Services())
		storedNames[n.ID] = n.Name
	}

	var out []names.Sandbox
	for path, at := range joined {
		box := names.Sandbox{Path: path, Partial: reported[path] == nil && !s.cfg.Engine.SocketMasked()}
		slices.SortFunc(reported[path], engine.Order)

		for _, e := range reported[path] {
			box.Networks = append(box.Networks, names.Network{
				ID:       at[e.Network],
				Name:     e.NetworkName,
				Subnets:  subnets(at[e.Network]),
				Docker:   docker[e.Network],
				Links:    e.Links,
				Services: services[e.Network],
			})

			delete(at, e.Network)
		}

		unreported := slices.SortedFunc(maps.Keys(at), func(a, b string) int {
			return cmp.Or(cmp.Compare(storedNames[a], storedNames[b]), cmp.Compare(at[a], at[b]))
		})
		for _, id := range unreported {
			box.Networks = append(box.Networks, names.Network{ID: at[id], Name: storedNames[id], Subnets: subnets(at[id]), Services: services[id]})
		}

		out = append(out, box)
	}

	return out
}

// NamedEndpoints returns the endpoints in this host's networks, with the names of local containers filled in.
func (s *Service) NamedEndpoints() []driver.EndpointStatus {
	own := map[string]cluster.Record{}
	for key, r := range s.Publisher.Records() {
		own[key.Endpoint.String()] = r
	}

	out := s.Driver.Endpoints()
	for i, e := range out {
		if r, ok := own[e.ID]; ok {
			out[i].Name = r.Name
			out[i].Names = r.Names
		}
	}

	return out
}

// Run runs service discovery unless it is disabled with NAMES=off.
func (s *Service) Run(ctx context.Context) error {
	defer s.balancer.Close()

	if !s.cfg.Enabled {
		<-ctx.Done()
		return nil
	}

	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return s.Publisher.Run(ctx, s.changed) })
	group.Go(func() error { return s.Publisher.Aliases.Run(ctx, s.Publisher.Republish) })
	group.Go(func() error { return s.Publisher.Claims.Run(ctx) })
	group.Go(func() error { return s.Resolver.Run(ctx) })
	group.Go(func() error { return s.labels.run(ctx) })

	if s.cfg.Listen.IsValid() {
		group.Go(func() error { return s.listener.run(ctx) })
	}

	return group.Wait()
}

// nameTimeout is the time within which the engine is expected to report the names of a container that it has started.
const nameTimeout = 20 * time.Second

// Problems reports containers whose names cannot be resolved, and containers that cannot resolve names.
func (s *Service) Problems() []problem.Problem {
	out := slices.Concat(s.serviceProblems(), s.labelProblems(), s.listener.problems())
	if !s.cfg.Enabled {
		return out
	}

	out = append(out, s.occupiedProblems()...)
	out = append(out, s.copyProblems()...)
	out = append(out, lostNameProblems(s.reports())...)

	if lost := s.Publisher.Unnamed(nameTimeout); lost > 0 {
		out = append(out, missingNamesProblem(lost, s.cfg.Engine.SocketMasked(), s.Mirror.Err()))
	}
	if name := s.Publisher.Truncated(); name != "" {
		out = append(out, problem.New(problem.NamesCut, problem.Facts{Container: name, Words: problem.Words{"most": cluster.NamesMax >> 10, "total": cluster.HostNamesMax >> 20}}))
	}
	if err := s.Resolver.Err(); err != nil {
		out = append(out, problem.New(problem.NamesUnserved, problem.Facts{Seen: err.Error()}))
	}

	return out
}

// Notices describes possible mistakes that do not affect the exit status.
func (s *Service) Notices() []string {
	return slices.Concat(s.longDrains(), s.labels.proxyNotices(), s.guardNotices())
}

func (s *Service) guardNotices() []string {
	if err := s.Resolver.GuardErr(); err != nil {
		return []string{"While the plugin is stopped, the name of a container on another host can resolve to a wrong address: " + err.Error() + "."}
	}

	return nil
}

// missingNamesProblem explains why the engine has not reported the names of some containers.
func missingNamesProblem(lost int, withheld bool, err error) problem.Problem {
	if withheld {
		return problem.New(problem.NamesWithheld, problem.Facts{Words: problem.Words{"count": lost, "how": environment.SocketRemedy()}})
	}

	seen := "Docker does not list them as running"
	if err != nil {
		seen = err.Error()
	}

	return problem.New(problem.NamesUntold, problem.Facts{Seen: seen, Words: problem.Words{"count": lost}})
}
