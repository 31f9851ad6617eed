package names

import (
	"cmp"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/labels"
)

// Members returns the containers of a network on all hosts that have not failed, sorted by address and followed by their
// guests. It omits copies, and the local containers that have no name yet.
func (s *Service) Members(network uint32) []container.Member { return s.directory.members(network) }

// LocalRecord returns the record of a local container as Members has it, or the zero record.
func (s *Service) LocalRecord(key cluster.RecordKey) cluster.Record {
	s.directory.mu.RLock()
	defer s.directory.mu.RUnlock()

	return s.directory.hosts[s.cfg.Host][key]
}

func (d *Directory) members(id uint32) []container.Member {
	members := d.containersIn(id)

	slices.SortFunc(members, func(a, b container.Member) int {
		return cmp.Or(a.IPv4.Compare(b.IPv4), a.IPv6.Compare(b.IPv6), cmp.Compare(a.Host, b.Host))
	})

	for _, owner := range members {
		for _, r := range labels.Guests(owner.Record) {
			members = append(members, container.Member{Host: owner.Host, Record: r})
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
				out = append(out, container.Member{Host: c.host, Record: r})
			}
		}
	}

	return out
}

func groupByName(members []container.Member) map[string][]*container.Member {
	groups := map[string][]*container.Member{}

	for i, m := range members {
		for _, name := range container.ReplicaNames(m.Record) {
			groups[name] = append(groups[name], &members[i])
		}
	}

	return groups
}

// markOutranked marks the containers of one name that have a better replacement.
//
// Unrelated Compose projects use the same service names, so only its own project replaces an unready container. Any project
// replaces a draining container, because a deployment can start the new version under another project name.
func markOutranked(group []*container.Member) {
	if len(group) < 2 || !slices.ContainsFunc(group, func(m *container.Member) bool { return m.Waiting }) {
		return // This avoids decoding the listings.
	}

	hasReady := slices.ContainsFunc(group, func(m *container.Member) bool { return !m.Waiting })
	isServing := map[string]bool{}            // by project
	unready := map[*container.Member]string{} // the project of each container

	for _, m := range group {
		l, _ := labels.Decode(m.Record)
		project := l.Labels[cluster.ComposeProject]

		if container.ReadinessOf(m.Record) == container.Unready {
			unready[m] = project
		} else {
			isServing[project] = true
		}

		if m.Draining && hasReady {
			m.IsOutranked = true
		}
	}

	for m, project := range unready {
		m.IsOutranked = m.IsOutranked || isServing[project]
	}
}
