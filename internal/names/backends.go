package names

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// WithBackends returns a service with its current containers.
func (s *Service) WithBackends(network uint32, service vip.Service) vip.Service {
	preferred, omitted := s.directory.preferReady(s.directory.backends(network, service.Name))
	service.Backends = toBackends(preferred)
	service.Omitted = toBackends(omitted)

	for _, b := range toBackends(s.directory.copiesOf(network, service.Name)) {
		b.State = "copy"
		service.Omitted = append(service.Omitted, b)
	}

	losesFlows := func(c entry) bool { return c.readiness != container.Unmonitored }
	service.Retained = toBackends(slices.DeleteFunc(omitted, losesFlows))

	return service
}

// LookupForHost resolves a lowercase name for programs outside containers, which cannot use service addresses. A name also
// exists if only names below it have addresses (RFC 8020).
func (s *Service) LookupForHost(network uint32, name string) (addrs []netip.Addr, exists bool) {
	found := s.directory.backends(network, name)
	if len(found) == 0 {
		found = s.directory.backends(network, strings.TrimPrefix(name, vip.TasksPrefix))
	}

	preferred, _ := s.directory.preferReady(found)
	for _, b := range toBackends(preferred) {
		addrs = append(addrs, b.IPv4, b.IPv6)
	}
	addrs = slices.DeleteFunc(addrs, func(a netip.Addr) bool { return !a.IsValid() })

	return addrs, len(found) > 0 || s.directory.hasNamesBelow(network, name)
}

func toBackends(found []entry) []vip.Backend {
	out := []vip.Backend{}
	for _, c := range found[:min(len(found), vip.MaxBackends)] {
		out = append(out, vip.Backend{Name: c.name, IPv4: c.ipv4, IPv6: c.ipv6, State: c.readiness.String(), HostID: string(c.host)})
	}

	return out
}

// backends returns the containers and Swarm tasks with a name, without copies and sorted by address.
func (d *Directory) backends(id uint32, name string) []entry {
	d.mu.Lock()
	d.index(id) // The network may be newer than the last call of SetNetworks.
	found, _ := d.splitCopies(id, name, d.networks[id].byName[name])
	found = append(found, d.networks[id].tasks[name]...)
	d.mu.Unlock()

	slices.SortFunc(found, func(a, b entry) int { return cmp.Or(a.ipv4.Compare(b.ipv4), a.ipv6.Compare(b.ipv6)) })

	return slices.Compact(found)
}

// findIn resolves a lowercase name in one network. A service counts as one container that has the service addresses.
func (v View) findIn(n Network, name string) []entry {
	service, wantsBackends := strings.CutPrefix(name, vip.TasksPrefix)

	i := slices.IndexFunc(n.Services, func(s vip.Service) bool { return s.Name == service })
	if i < 0 {
		return v.Directory.find(n.ID, name)
	}
	if wantsBackends {
		if found := v.Directory.backends(n.ID, service); len(found) > 0 {
			return found
		}

		return v.Directory.find(n.ID, service) // The service may have only copies.
	}

	c := entry{name: service}
	for _, a := range n.Services[i].Addrs {
		if a.Is4() {
			c.ipv4 = a
		} else {
			c.ipv6 = a
		}
	}

	return []entry{c}
}
