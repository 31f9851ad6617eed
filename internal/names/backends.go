package names

import (
	"cmp"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// Backends returns the containers that should receive new connections for a lowercase name, and the other containers that
// should keep their flows. Both lists are sorted by address.
func (s *Service) Backends(network uint32, name string) (preferred, retained []vip.Backend) {
	best, others := s.directory.preferReady(s.directory.backends(network, name))

	return toBackends(best), toBackends(others)
}

func toBackends(found []container) []vip.Backend {
	out := []vip.Backend{}
	for _, c := range found[:min(len(found), vip.MaxBackends)] {
		out = append(out, vip.Backend{Name: c.name, IPv4: c.ipv4, IPv6: c.ipv6})
	}

	return out
}

// backends returns the containers and Swarm tasks with a name, sorted by address.
func (d *Directory) backends(id uint32, name string) []container {
	d.mu.Lock()
	d.index(id) // The network may be newer than the last call of SetNetworks.
	found := slices.Concat(d.networks[id].byName[name], d.networks[id].tasks[name])
	d.mu.Unlock()

	slices.SortFunc(found, func(a, b container) int { return cmp.Or(a.ipv4.Compare(b.ipv4), a.ipv6.Compare(b.ipv6)) })

	return slices.Compact(found)
}

// taskNames returns the lowercase service names of a Swarm task, whose container is named SERVICE.SLOT.ID. A container of
// docker compose run also has a service name, but must not receive the connections of that service.
func taskNames(r cluster.Record) []string {
	services := r.Services.List()
	if len(services) == 0 || !strings.HasPrefix(r.Name, services[0]+".") {
		return nil
	}

	for i, name := range services {
		services[i] = strings.ToLower(name)
	}

	return services
}

// findIn resolves a lowercase name in one network. A service counts as one container that has the service addresses.
func (v View) findIn(n Network, name string) []container {
	service, wantsBackends := strings.CutPrefix(name, vip.TasksPrefix)

	i := slices.IndexFunc(n.Services, func(s vip.Service) bool { return s.Name == service })
	if i < 0 {
		return v.Directory.find(n.ID, name)
	}
	if wantsBackends {
		return v.Directory.backends(n.ID, service)
	}

	var c container
	for _, a := range n.Services[i].Addrs {
		if a.Is4() {
			c.ipv4 = a
		} else {
			c.ipv6 = a
		}
	}

	return []container{c}
}
