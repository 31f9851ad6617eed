package names

import (
	"maps"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

const (
	// A plugin that has started may take publishGrace to publish its endpoints, and then startGrace to learn their names.
	// Earlier knowledge is used until then.
	publishGrace = 5 * time.Minute
	startGrace   = 30 * time.Second
	completePoll = 200 * time.Millisecond
)

// IsComplete reports whether a name that is missing from the directory can be assumed not to exist.
func (s *Service) IsComplete() bool { return s.isComplete.Load() }

func (s *Service) sourcesAreComplete() bool {
	if s.IsComplete() {
		return true
	}

	if time.Since(s.started) < publishGrace && s.awaitsEndpoints() {
		s.graceStart = time.Now()
		return false
	}
	if time.Since(s.graceStart) >= startGrace {
		return true
	}

	return s.cfg.Gossip.Converged() && s.cfg.Publisher.hasAllNames() && !s.awaitsRemoteHosts()
}

// LacksHosts reports whether the directory lacks some host entirely, because gossip has not converged and has not stored the
// records of that host. Unlike IsComplete, it has no time limit.
func (s *Service) LacksHosts() bool { return s.lacksHosts.Load() }

func (s *Service) sourcesLackHosts() bool {
	if s.cfg.Gossip.Converged() {
		return false
	}

	isKnown := map[cluster.HostID]bool{s.cfg.Host: true}
	for _, stream := range s.cfg.Gossip.Streams() {
		isKnown[stream.Owner] = true
	}

	return slices.ContainsFunc(s.cfg.Gossip.Members(), func(m cluster.Member) bool { return m.State != cluster.Left && !isKnown[m.ID] })
}

// awaitsEndpoints reports whether a running plugin has not finished its first reconcile, which is slow on an overloaded host.
func (s *Service) awaitsEndpoints() bool {
	hasPublished := map[cluster.HostID]bool{s.cfg.Host: s.cfg.Publisher.hasEndpoints()}
	for _, stream := range s.cfg.Gossip.Streams() {
		hasPublished[stream.Owner] = true
	}

	return slices.ContainsFunc(s.cfg.Gossip.Members(), func(m cluster.Member) bool { return m.State == cluster.Alive && !hasPublished[m.ID] })
}

// awaitsRemoteHosts reports whether it is still unknown if the containers of another host are running, or if that host is still
// learning the names of possible backends. In a key rotation, all plugins restart at once, so that none has earlier records to inherit.
func (s *Service) awaitsRemoteHosts() bool {
	networks := s.cfg.Local.BackendNetworks()
	own := s.cfg.Publisher.Records()
	members := s.membersByID()

	for _, stream := range s.cfg.Gossip.Streams() {
		state := s.livenessOf(members[stream.Owner])

		for _, r := range stream.Records {
			_, isShared := own[cluster.RecordKey{Network: r.Network}]
			isShared = isShared && r.Endpoint != cluster.EndpointID{}

			awaitsProbe := state == unprobed && isShared
			awaitsNames := state == running && lacksNames(r) && slices.Contains(networks, r.Network)
			if awaitsProbe || awaitsNames {
				return true
			}
		}
	}

	return false
}

func (s *Service) membersByID() map[cluster.HostID]cluster.Member {
	members := map[cluster.HostID]cluster.Member{}
	for _, m := range s.cfg.Gossip.Members() {
		members[m.ID] = m
	}

	return members
}

// liveness says whether the containers in the stream of a host are running.
type liveness int

const (
	running liveness = iota
	unprobed
	dead
)

func (s *Service) livenessOf(m cluster.Member) liveness {
	if m.HasRebooted {
		return dead
	}
	if m.State != cluster.Failed {
		return running
	}

	switch isDown, isProbed := s.cfg.Local.IsHostDown(m.ID); {
	case isDown:
		return dead
	case !isProbed:
		return unprobed
	}

	return running
}

// syncDirectory updates the directory. It returns the time at which it must be called again, or zero if there is no
// such deadline.
//
// The containers of a failed host do not resolve until the host returns. If only the host's plugin is stopped, its
// containers still resolve; see container.Readiness. Until a probe has distinguished the two, the host is neither added nor removed.
func (s *Service) syncDirectory() (until time.Time) {
	callAgainAt := func(t time.Time) {
		if until.IsZero() || t.Before(until) {
			until = t
		}
	}

	members := s.membersByID()

	unresponsive := map[cluster.HostID]bool{}
	for _, m := range members {
		if m.State == cluster.Failed {
			unresponsive[m.ID] = true
		}
	}

	streams := s.cfg.Gossip.Streams()
	s.syncClaims(streams)

	remotes := map[cluster.HostID]*remoteHost{}
	failed := map[cluster.HostID]failedHost{}

	for _, stream := range streams {
		h := s.remotes[stream.Owner]

		state := s.livenessOf(members[stream.Owner])
		isDown := state == dead || (state == unprobed && h == nil)

		if f := s.directory.failed[stream.Owner].next(stream, isDown); len(f.streams) > 0 {
			failed[stream.Owner] = f
		}
		if isDown {
			continue
		}
		if f, remains := failed[stream.Owner]; remains {
			callAgainAt(f.until)
		}

		if h == nil {
			h = &remoteHost{}
		}
		remotes[stream.Owner] = h

		if h.update(stream) {
			s.directory.Set(stream.Owner, h.records)
		}
		if len(h.inherited) > 0 {
			callAgainAt(h.inheritUntil)
		}
	}

	s.directory.setFailed(failed)

	for host := range s.remotes {
		if remotes[host] == nil {
			s.directory.Set(host, nil)
		}
	}
	s.remotes = remotes
	s.directory.SetStopped(unresponsive)

	// Docker's resolver knows the names of local containers before the engine reports them.
	local := maps.Clone(s.cfg.Publisher.Records())
	s.syncOwnClaims(local)
	maps.DeleteFunc(local, func(_ cluster.RecordKey, r cluster.Record) bool { return r.Names == "" })
	s.directory.Set(s.cfg.Host, local)

	return until
}

// remoteHost holds the records of another host.
//
// A plugin that restarts publishes its endpoints before it knows their names. These endpoints inherit their records from
// the previous run, because their services would otherwise have no backends for a moment.
type remoteHost struct {
	version version
	records records // including the inherited records

	inherited    records
	inheritUntil time.Time
}

type version struct {
	epoch uint32
	seq   uint64
}

// update applies the latest stream, and reports whether anything has changed.
func (h *remoteHost) update(stream cluster.Stream) bool {
	next := version{stream.Epoch, stream.Seq}

	switch {
	case next.epoch != h.version.epoch:
		h.inherited = maps.Clone(h.records)
		h.inheritUntil = time.Now().Add(startGrace)
	case len(h.inherited) > 0 && !time.Now().Before(h.inheritUntil):
		h.inherited = nil
	case next == h.version:
		return false
	}

	h.version = next
	h.records = stream.Records

	if len(h.inherited) > 0 {
		h.records = maps.Clone(stream.Records)
		for key, r := range h.records {
			if before := h.inherited[key]; before.HasAllNames() && !r.HasAllNames() {
				h.records[key] = before
			} else if r.HasAllNames() {
				h.inherited[key] = r // A container that drains must not return to its earlier state when it exits.
			}
		}
	}

	return true
}
