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

// state is what others are told of a member. It has failed if memberlist gets no answer, and it did not leave the cluster.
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

// expected reports whether the host should be there.
func (h *contact) expected() bool { return !h.Left && h.refused == nil }

// active reports whether the host is alive and may take part.
func (h *contact) active() bool { return h.alive && h.refused == nil }

// Members returns all known hosts, this one included, by name and id.
func (s *state) Members() []cluster.Member {
	s.mu.Lock()
	defer s.mu.Unlock()
	out := []cluster.Member{{ID: s.self, Address: s.addr, State: cluster.Alive, Since: s.started, Info: s.info}}
	for id, h := range s.book.hosts {
		if s.updateAdmission(id) != nil {
			continue
		}
		m := cluster.Member{ID: id, State: h.state(), Since: h.since, Info: cluster.HostInfo{Name: h.Name, MTU: h.MTU}}
		if len(h.Addresses) > 0 {
			m.Address = h.Addresses[0]
		}
		if stream := s.table.streams[id]; stream != nil {
			m.Info = stream.view.Info
		}
		out = append(out, m)
	}
	slices.SortFunc(out, func(a, b cluster.Member) int {
		return cmp.Or(cmp.Compare(a.Info.Name, b.Info.Name), cmp.Compare(a.ID, b.ID))
	})
	return out
}

// NotifyJoin, NotifyUpdate and NotifyLeave are memberlist's verdicts. It says "leave" also of a host that does not answer.
// It probes with the defaults for a LAN: one host a second, and who misses a probe has 4 s to object, more in a large cluster.
func (d *delegate) NotifyJoin(n *memberlist.Node)   { d.updateMember(n, true) }
func (d *delegate) NotifyUpdate(n *memberlist.Node) { d.updateMember(n, true) }
func (d *delegate) NotifyLeave(n *memberlist.Node)  { d.updateMember(n, false) }

func (d *delegate) updateMember(n *memberlist.Node, alive bool) {
	if n.Name == string(d.self) || d.ctx.Err() != nil {
		return // memberlist's timers outlive the membership
	}
	d.setAlive(cluster.HostID(n.Name), nodeAddress(n), nameIn(n.Meta), alive)
}

// setAlive stores whether memberlist believes a host to be alive.
func (s *state) setAlive(id cluster.HostID, addr netip.AddrPort, name string, alive bool) {
	now := time.Now()
	s.mu.Lock()
	defer s.mu.Unlock()
	h := s.book.edit(id)
	h.Seen, h.Ongoing = now, alive
	if alive {
		h.setAddress(addr)
		h.Left = h.Left && h.alive // a host that comes back has not left
		if name != "" {
			h.Name = name
		}
	}
	if h.alive != alive {
		h.alive, h.since = alive, now
		s.log.WithFields(logrus.Fields{
			"host": id.Short(), "name": h.Name, "address": addr, "state": h.state(),
		}).Info("member state changed")
	}
	if s.updateAdmission(id) == nil && alive {
		s.joinError = nil
		if !s.settled {
			s.requestSync(id)
		}
	}
	s.countAlive()
	notify.Send(s.saveBook)
	s.changed.Notify()
}

// alivePeers are the other hosts that are alive; call with mu held.
func (s *state) alivePeers() []cluster.HostID { return s.book.list((*contact).active) }

// countAlive updates the number of hosts, by which memberlist decides how often
// it repeats a broadcast; call with mu held.
func (s *state) countAlive() { s.alive.Store(int32(1 + len(s.alivePeers()))) }

// rejectionAge is how long Trouble tells of a refused host's last attempt.
const rejectionAge = time.Minute

// Review asks Ledger.Admit about all hosts again, and drops the streams of those
// that it refuses now. It runs every second; call it to have that at once.
func (s *state) Review() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for id := range s.book.hosts {
		_ = s.updateAdmission(id)
	}
	for id := range s.table.streams {
		_ = s.updateAdmission(id)
	}
}

// checkAdmission is updateAdmission for callers that do not hold mu.
func (s *state) checkAdmission(id cluster.HostID) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.updateAdmission(id)
}

// updateAdmission says why a host may not take part; call with mu held. It drops
// the stream of a refused host. memberlist still counts it as a member, so that a
// host that is admitted again is there at once.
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

// reject reports whether a host that opened a stream is refused.
func (s *state) reject(id cluster.HostID) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	reason := s.updateAdmission(id)
	if reason != nil {
		s.rejected[id] = time.Now()
	}
	return reason != nil
}

// rejections lists the refused hosts that lately opened a stream; call with mu held.
func (s *state) rejections() []cluster.HostID {
	maps.DeleteFunc(s.rejected, func(id cluster.HostID, at time.Time) bool { return time.Since(at) > rejectionAge || s.replaced(id) })
	return slices.Sorted(maps.Keys(s.rejected))
}

// replaced reports whether another host is alive at the address of this one, as
// after a reset; call with mu held.
func (s *state) replaced(id cluster.HostID) bool {
	h := s.book.hosts[id]
	return h != nil && len(h.Addresses) > 0 &&
		len(s.book.list(func(other *contact) bool { return other != h && other.active() && other.isAt(h.Addresses[0]) })) > 0
}

// nameOf names a host for people; call with mu held.
func (s *state) nameOf(id cluster.HostID) string {
	if h := s.book.hosts[id]; h != nil && h.Name != "" {
		return h.Name + " (" + id.Short() + ")"
	}
	return id.Short()
}
