package bootstrap

import (
	"fmt"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// awaitOthers reports whether this host must wait before it joins cluster id, because another entry of JOIN may belong
// to a different cluster. It also returns the queries to send. The wait is bounded: a dead entry delays the join by two
// timeouts, or by one timeout while a command is waiting.
func (m *Machine) awaitOthers(id cluster.ID) (out []Effect, wait bool) {
	if id == m.promise.Cluster { // The host that bootstrapped it has just queried all entries.
		return nil, false
	}
	for i := range m.peers[:len(m.cfg.Join)] {
		p := &m.peers[i]
		switch {
		case m.awaited == id, p.self, p.answered && !p.asking:
		case p.asking && !m.wanted:
			p.tries = 2 // The query in flight may have been sent before the network was up.
		default:
			p.tries = 1
		}
		if p.tries > 0 {
			out, wait = append(out, m.ask(p)...), true
		}
	}
	m.awaited = id
	return out, wait
}

// noteConflict records the conflicting clusters between which the user must choose. Without this record, a single
// missed response would make this host join the other cluster.
func (m *Machine) noteConflict(ids []cluster.ID) {
	for i := range m.peers {
		if p := &m.peers[i]; p.answered && !p.hint && slices.Contains(ids, p.answer.Cluster) {
			p.conflict = []cluster.ID{p.answer.Cluster}
			if p.other != "" {
				p.conflict = append(p.conflict, p.other)
			}
		}
	}
}

// conflictText describes the conflict and lists the entries of JOIN that belong to each cluster.
func (m *Machine) conflictText(ids []cluster.ID) string {
	var parts []string
	for _, id := range ids {
		var entries []string
		for _, p := range m.peers {
			reportsCluster := p.answered && p.answer.Cluster == id
			if slices.Contains(p.conflict, id) || reportsCluster {
				entries = append(entries, p.name)
			}
		}
		parts = append(parts, fmt.Sprintf("cluster %s at %s", id, strings.Join(entries, ", ")))
	}
	return fmt.Sprintf("JOIN lists hosts of two clusters that both have networks (%s), so this host joins neither; set JOIN to the hosts of one cluster",
		strings.Join(parts, "; "))
}
