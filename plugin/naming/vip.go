package naming

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/names"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// BackendNetworks returns the networks that have service addresses or readers, or that the listener serves.
func (s *Service) BackendNetworks() (out []uint32) {
	for _, n := range s.Driver.DockerNetworks() {
		if n.Services != "" || n.Readers != "" || s.cfg.Listen.IsValid() {
			out = append(out, n.Cluster)
		}
	}

	return out
}

// services returns the services with their current backends, by Docker network ID.
func (s *Service) services() map[string][]vip.Service {
	out := map[string][]vip.Service{}

	for _, n := range s.Driver.DockerNetworks() {
		usable, _ := s.Resolver.Unoccupied(n.Cluster, n.Services.Services())
		for _, service := range usable {
			out[n.ID] = append(out[n.ID], s.Resolver.WithBackends(n.Cluster, service))
		}
	}

	return out
}

// Updated passes the current clients and backends to the balancer, and requests an update of the readers' views.
func (s *Service) Updated() {
	notify.Send(s.labels.changed)

	s.updating.Lock()
	defer s.updating.Unlock()

	isComplete := s.Resolver.IsComplete()
	services := s.services()

	s.balancer.Apply(s.bySandbox(services, vip.TableOf), s.bySandbox(services, vip.RetainedOf), isComplete)
}

// bySandbox merges the tables of each client's networks.
func (s *Service) bySandbox(services map[string][]vip.Service, tableOf func([]vip.Service) vip.Table) map[string]vip.Table {
	out := map[string]vip.Table{}

	for network, list := range services {
		table := tableOf(list)

		for _, e := range s.Driver.JoinedEndpoints() {
			if e.Docker == network {
				merged := maps.Clone(table)
				maps.Copy(merged, out[e.Sandbox])
				out[e.Sandbox] = merged
			}
		}
	}

	return out
}

// PrepareClient writes the table of a container that is joining a network.
func (s *Service) PrepareClient(ctx context.Context, sandbox string) {
	s.Updated()
	_ = s.balancer.Sync(ctx, sandbox) // The balancer retries a failed write, and reports the error.
}

// SyncServices waits until DNS and the tables of all local clients have the current service addresses of a network, and until
// the current readers have their access.
func (s *Service) SyncServices(ctx context.Context, network uint32) error {
	if !s.cfg.Enabled {
		return nil
	}
	if err := s.Resolver.Sync(ctx); err != nil {
		return fmt.Errorf("update service discovery: %w", err)
	}

	for _, n := range s.Driver.DockerNetworks() {
		if _, occupants := s.Resolver.Unoccupied(n.Cluster, n.Services.Services()); n.Cluster == network && len(occupants) > 0 {
			return fmt.Errorf("service address %s is in use by %s; see `isthmus status` there", occupants[0].Addr, s.occupantText(occupants[0]))
		}
	}

	for _, e := range s.Driver.JoinedEndpoints() {
		if e.Network != network {
			continue
		}
		if err := s.balancer.Sync(ctx, e.Sandbox); err != nil {
			return fmt.Errorf("update the service addresses of container %s: %w", cmp.Or(s.ContainerIn(e.Sandbox), e.Addr.String()), err)
		}
	}

	return s.syncLabels(ctx, network)
}

// AddServices adds the services and the readers of labels to a report.
func (s *Service) AddServices(networks []driver.NetworkStatus) []driver.NetworkStatus {
	services := s.services()
	readers := s.readerNetworks()

	for i, n := range networks {
		for _, id := range n.Docker {
			for _, service := range services[id] {
				s.nameHosts(service.Backends)
				s.nameHosts(service.Omitted)
			}

			networks[i].Services = append(networks[i].Services, services[id]...)
			networks[i].Readers = append(networks[i].Readers, s.readerStatuses(readers[id])...)
		}
	}

	return networks
}

// nameHosts lets users distinguish the replicas of a Compose service, which have the same name on all hosts.
func (s *Service) nameHosts(backends []vip.Backend) {
	for i, b := range backends {
		backends[i].Host = s.cfg.State().HostName(cluster.HostID(b.HostID))
	}
}

// ServiceAt returns the service that an address stands for in a sandbox, or nil. The error is the reason why the
// sandbox may have other backends.
func (s *Service) ServiceAt(sandbox string, addr netip.Addr) (*vip.Service, error) {
	services := s.services()

	for _, e := range s.Driver.JoinedEndpoints() {
		for _, service := range services[e.Docker] {
			if e.Sandbox == sandbox && slices.Contains(service.Addrs, addr) {
				return &service, s.balancer.Errors()[sandbox]
			}
		}
	}

	return nil, nil
}

// serviceProblems reports the containers whose service addresses are not updated.
func (s *Service) serviceProblems() []problem.Problem {
	if !s.cfg.Enabled && len(s.services()) > 0 {
		return []problem.Problem{problem.New(problem.ServiceNamesOff, problem.Facts{})}
	}

	containers, err := s.failedContainers(s.balancer.Errors())
	if err == nil {
		return nil
	}

	return []problem.Problem{problem.New(problem.ServiceStale, problem.Facts{Seen: err.Error(), Words: problem.Words{"containers": containers}})}
}

// failedContainers takes errors by sandbox, and returns the names of the containers and the first error, if any.
func (s *Service) failedContainers(errs map[string]error) (string, error) {
	sandboxes := slices.Sorted(maps.Keys(errs))
	if len(sandboxes) == 0 {
		return "", nil
	}

	var containers []string
	for _, path := range sandboxes {
		containers = append(containers, cmp.Or(s.ContainerIn(path), "sandbox "+filepath.Base(path)))
	}

	return cluster.FormatList(containers), errs[sandboxes[0]]
}

// poolsText returns the subnets of a cluster network, as problems show them.
func (s *Service) poolsText(network uint32) string {
	var pools []string
	for _, pool := range s.cfg.State().Networks[network].Pools {
		pools = append(pools, pool.String())
	}

	return strings.Join(pools, " + ")
}

// occupiedProblems reports the service addresses that a container or a host has.
func (s *Service) occupiedProblems() (out []problem.Problem) {
	for _, n := range s.Driver.DockerNetworks() {
		usable, occupants := s.Resolver.Unoccupied(n.Cluster, n.Services.Services())

		for _, o := range occupants {
			var remaining string // the address in the other family
			if i := slices.IndexFunc(usable, func(u vip.Service) bool { return u.Name == o.Service.Name }); i >= 0 {
				remaining = usable[i].Addrs[0].String()
			}

			out = append(out, problem.New(problem.ServiceOccupied, problem.Facts{
				Network:  s.poolsText(n.Cluster),
				Address:  o.Addr.String(),
				Subject:  o.Service.Name,
				Seen:     s.occupantText(o),
				Settings: problem.Setting(vip.KeyPrefix+o.Service.Name, remaining),
			}))
		}
	}

	return out
}

func (s *Service) occupantText(o names.Occupant) string {
	host := s.cfg.State().HostName(o.Host)

	switch {
	case o.IsHost:
		return "host " + host
	case o.Container == "":
		return "a container on " + host
	}

	return "container " + o.Container + " on " + host
}
