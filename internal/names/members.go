package names

import (
	"cmp"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
)

// Members returns the containers of a network on all hosts that have not failed, sorted by address. It omits the local
// containers that have no name yet.
func (s *Service) Members(network uint32) []container.Member { return s.directory.members(network) }

// LocalRecord returns the record of a local container as Members has it, or the zero record.
func (s *Service) LocalRecord(key cluster.RecordKey) cluster.Record {
	s.directory.mu.RLock()
	defer s.directory.mu.RUnlock()

	return s.directory.hosts[s.cfg.Host][key]
}

func (d *Directory) members(id uint32) (out []container.Member) {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.index(id) // The network may be newer than the last call of SetNetworks.
	n := d.networks[id]

	isOutranked := map[cluster.EndpointID]bool{}
	for name := range n.byName {
		d.markOutranked(n, name, isOutranked)
	}
	for name := range n.tasks {
		d.markOutranked(n, name, isOutranked)
	}

	for addr, owners := range n.byAddr {
		for _, c := range owners {
			if addr == cmp.Or(c.ipv4, c.ipv6) {
				r := d.hosts[c.host][cluster.RecordKey{Network: id, Endpoint: c.endpoint}]
				out = append(out, container.Member{Host: c.host, Record: r, IsOutranked: isOutranked[c.endpoint]})
			}
		}
	}

	slices.SortFunc(out, func(a, b container.Member) int {
		return cmp.Or(a.IPv4.Compare(b.IPv4), a.IPv6.Compare(b.IPv6), cmp.Compare(a.Host, b.Host))
	})

	return out
}

// markOutranked marks the containers that DNS omits for a name, except those that only lack their plugin. The caller must hold
// d.mu.
func (d *Directory) markOutranked(n *network, name string, marks map[cluster.EndpointID]bool) {
	if len(n.byName[name])+len(n.tasks[name]) < 2 {
		return
	}

	_, omitted := d.rank(slices.Concat(n.byName[name], n.tasks[name]))
	for _, c := range omitted {
		if c.readiness != container.Unmonitored {
			marks[c.endpoint] = true
		}
	}
}
