package names

import (
	"cmp"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/labels"
)

// Members returns the containers of a network, sorted by address and followed by their guests. It omits copies, and the local
// containers that have no name yet. Of a failed host, it returns only the containers with a listing.
func (s *Service) Members(network uint32) []container.Member { return s.directory.members(network) }

// LocalRecord returns the record of a local container as Members has it, or the zero record.
func (s *Service) LocalRecord(key cluster.RecordKey) cluster.Record {
	s.directory.mu.RLock()
	defer s.directory.mu.RUnlock()

	return s.directory.hosts[s.cfg.Host][key]
}

func (d *Directory) members(id uint32) []container.Member {
	members := append(d.containersIn(id), d.failedIn(id)...)

	slices.SortFunc(members, func(a, b container.Member) int {
		return cmp.Or(a.IPv4.Compare(b.IPv4), a.IPv6.Compare(b.IPv6), cmp.Compare(a.Host, b.Host))
	})

	for _, owner := range members {
		for _, r := range labels.Guests(owner.Record) {
			members = append(members, container.Member{Host: owner.Host, Record: r, IsUnreachable: owner.IsUnreachable, IsFailed: owner.IsFailed})
		}
	}

	for _, group := range groupByName(members) {
		markOutranked(group)
	}

	return members
}

func (d *Directory) containersIn(id uint32) (out []container.Member) {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.index(id) // The network may be newer than the last call of SetNetworks.

	for addr, owners := range d.networks[id].byAddr {
		for _, c := range owners {
			r := d.hosts[c.host][cluster.RecordKey{Network: id, Endpoint: c.endpoint}]
			if addr == cmp.Or(c.ipv4, c.ipv6) && !d.isHiddenCopy(c, r) {
				out = append(out, container.Member{Host: c.host, Record: r, IsUnreachable: d.isUnreachable(c)})
			}
		}
	}

	return out
}

func groupByName(members []container.Member) map[string][]*container.Member {
	groups := map[string][]*container.Member{}

	for i, m := range members {
		for _, name := range container.ReplicaNames(m.Record) {
			if !m.IsFailed {
				groups[name] = append(groups[name], &members[i])
			}
		}
	}

	return groups
}

// markOutranked marks the containers of one name that have a better replacement.
//
// Unrelated Compose projects use the same service names, so only its own project replaces an unready or unreachable container.
// Any project replaces a draining container, because a deployment can start the new version under another project name.
func markOutranked(group []*container.Member) {
	if len(group) < 2 || !slices.ContainsFunc(group, func(m *container.Member) bool { return m.Readiness() != container.Ready }) {
		return // This avoids decoding the listings.
	}

	projects := make([]string, len(group))
	bestOf := map[string]container.Readiness{} // by project
	bestHealthy := container.UnreachableUnready

	for i, m := range group {
		l, _ := labels.Decode(m.Record)
		projects[i] = l.Labels[cluster.ComposeProject]

		if best, exists := bestOf[projects[i]]; !exists || m.Readiness() < best {
			bestOf[projects[i]] = m.Readiness()
		}
		if !m.Waiting {
			bestHealthy = min(bestHealthy, m.Readiness())
		}
	}

	for i, m := range group {
		hasSuccessor := m.Draining && bestHealthy < m.Readiness()
		m.IsOutranked = m.IsOutranked || hasSuccessor || bestOf[projects[i]] < m.Readiness()
	}
}
