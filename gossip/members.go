package gossip

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/hashicorp/memberlist"
	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// state returns the member state that is reported to other packages. A host has failed if it does not respond to
// memberlist and has not left the cluster.
func (h *contact) state() cluster.MemberState {
	switch {
	case h.alive:
		return cluster.Alive
	case h.Left:
		return cluster.Left
	default:
		return cluster.Failed
	}
}

// expected reports whether the host should be online, meaning that it is admitted and has not left.
func (h *contact) expected() bool { return !h.Left && h.refused == nil }

// active reports whether the host is alive and admitted.
func (h *contact) active() bool { return h.alive && h.refused == nil }

// Members returns all known hosts, including this host, sorted by name and then by ID.
func (s *state) Members() []cluster.Member {
	registered := s.ledger.State().Hosts
	_, hasJoined := registered[s.self]

	s.mu.Lock()
	defer s.mu.Unlock()
	out := []cluster.Member{{ID: s.self, Address: s.addr, State: cluster.Alive, Since: s.started, Info: s.info}}
	for id, h := range s.book.hosts {
		if s.updateAdmission(id) != nil {
			continue
		}
		m := cluster.Member{ID: id, State: h.state(), Since: h.since, Info: cluster.HostInfo{Name: h.Name, MTU: h.MTU}}
		if _, isMember := registered[id]; hasJoined && !isMember && !h.alive {
			m.State = cluster.Left // The host stopped before its announcement arrived.
		}
		if len(h.Addresses) > 0 {
			m.Address = h.Addresses[0]
		}
		if stream := s.table.streams[id]; stream != nil {
			m.Info = stream.view.Info
			m.HasRebooted = h.alive && h.boot != 0 && m.Info.Boot != 0 && h.boot != m.Info.Boot
		}
		if former := registered[id]; former.Replaced != "" {
			m.Info.Name = former.Name // The name that the host has published now belongs to its successor.
		}
		out = append(out, m)
	}
	slices.SortFunc(out, func(a, b cluster.Member) int {
		return cmp.Or(cmp.Compare(a.Info.Name, b.Info.Name), cmp.Compare(a.ID, b.ID))
	})
	return out
}

// NotifyJoin, NotifyUpdate and NotifyLeave receive the results of memberlist's failure detection. NotifyLeave is also
// called for a host that stops responding. memberlist uses its LAN defaults: it probes one host per second, and a host
// that misses a probe has 4 s (longer in a large cluster) to refute the suspicion.
func (d *delegate) NotifyJoin(n *memberlist.Node)   { d.updateMember(n, true) }
func (d *delegate) NotifyUpdate(n *memberlist.Node) { d.updateMember(n, true) }
func (d *delegate) NotifyLeave(n *memberlist.Node)  { d.updateMember(n, false) }

func (d *delegate) updateMember(n *memberlist.Node, alive bool) {
	if n.Name == string(d.self) || d.ctx.Err() != nil {
		return // memberlist's timers can fire after the membership has ended
	}
	d.setAlive(cluster.HostID(n.Name), nodeAddress(n), infoFromMeta(n.Meta), alive)
}

// setAlive records whether memberlist considers a host alive.
func (s *state) setAlive(id cluster.HostID, addr netip.AddrPort, meta cluster.HostInfo, alive bool) {
	now := time.Now()
	s.mu.Lock()
	defer s.mu.Unlock()
	h := s.book.edit(id)
	h.Seen, h.Ongoing = now, alive
	if alive {
		h.setAddress(addr)
		h.Left = h.Left && h.alive // A host that comes back online has rejoined.
		h.Name = cmp.Or(meta.Name, h.Name)
		h.boot = meta.Boot
	}
	if h.alive != alive {
		h.alive, h.since = alive, now
		s.log.WithFields(logrus.Fields{
			"host": id.Short(), "name": h.Name, "address": addr, "state": h.state(),
		}).Info("member state changed")
	}
	if s.updateAdmission(id) == nil && alive {
		s.joinError = nil
		if !s.converged {
			s.requestSync(id)
		}
	}
	s.countAlive()
	notify.Send(s.saveBook)
	s.changed.Notify()
}

// alivePeers returns the other hosts that are alive. The caller must hold s.mu.
func (s *state) alivePeers() []cluster.HostID { return s.book.list((*contact).active) }

// countAlive updates the number of live hosts, from which memberlist derives how often to retransmit a broadcast. The
// caller must hold s.mu.
func (s *state) countAlive() { s.alive.Store(int32(1 + len(s.alivePeers()))) }

// rejectionAge is how long Diagnostics reports an excluded host after its last connection attempt.
const rejectionAge = time.Minute

// RecheckAdmission calls Ledger.Admit for all hosts and drops the streams of the hosts that are no longer admitted. It
// runs every second; call it directly to apply a change immediately.
func (s *state) RecheckAdmission() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for id := range s.book.hosts {
		_ = s.updateAdmission(id)
	}
	for id := range s.table.streams {
		_ = s.updateAdmission(id)
	}
}

// checkAdmission is like updateAdmission, but acquires s.mu itself.
func (s *state) checkAdmission(id cluster.HostID) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.updateAdmission(id)
}

// updateAdmission returns the reason why a host is not admitted, or nil, and drops the stream of such a host.
// memberlist still treats the host as a member, so the host is available immediately if it is admitted again. The
// caller must hold s.mu.
func (s *state) updateAdmission(id cluster.HostID) error {
	var reason error
	if id != s.self {
		reason = s.ledger.Admit(id)
	}
	changed := false
	if h := s.book.hosts[id]; h != nil {
		changed = (h.refused == nil) != (reason == nil)
		h.refused = reason
	}
	if reason == nil {
		delete(s.rejected, id)
	} else if s.table.drop(id) {
		changed = true
	}
	if !changed {
		return reason
	}
	delete(s.outdated, id)
	delete(s.syncWith, id)
	s.countAlive()
	s.changed.Notify()
	if reason != nil {
		s.log.WithError(reason).WithField("host", s.nameOf(id)).Warn("host is excluded from gossip")
	} else {
		s.log.WithField("host", s.nameOf(id)).Info("host is admitted to gossip again")
	}
	return reason
}

// reject reports whether a connection from a host must be rejected, and records the attempt if so.
func (s *state) reject(id cluster.HostID) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	reason := s.updateAdmission(id)
	if reason != nil {
		s.rejected[id] = time.Now()
	}
	return reason != nil
}

// rejections returns the excluded hosts that recently opened a connection. The caller must hold s.mu.
func (s *state) rejections() []cluster.HostID {
	maps.DeleteFunc(s.rejected, func(id cluster.HostID, at time.Time) bool { return time.Since(at) > rejectionAge || s.replaced(id) })
	return slices.Sorted(maps.Keys(s.rejected))
}

// replaced reports whether a different host is alive at the address of the given host, as is the case after a reset.
// The caller must hold s.mu.
func (s *state) replaced(id cluster.HostID) bool {
	h := s.book.hosts[id]
	return h != nil && len(h.Addresses) > 0 &&
		len(s.book.list(func(other *contact) bool { return other != h && other.active() && other.isAt(h.Addresses[0]) })) > 0
}

// nameOf returns the display name of a host. The caller must hold s.mu.
func (s *state) nameOf(id cluster.HostID) string {
	if h := s.book.hosts[id]; h != nil && h.Name != "" {
		return h.Name + " (" + id.Short() + ")"
	}
	return id.Short()
}
