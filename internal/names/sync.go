package names

import (
	"maps"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

const (
	// stoppedGrace is how long a host's names stay resolvable after its plugin has announced that it is stopping. After
	// that, the machine has probably been shut down.
	stoppedGrace = 10 * time.Minute

	// startGrace is how long a plugin that has started may take to learn the names of the containers. Earlier knowledge
	// is used until then.
	startGrace   = 30 * time.Second
	completePoll = 200 * time.Millisecond
)

// IsComplete reports whether a name that is missing from the directory can be assumed not to exist.
func (s *Service) IsComplete() bool { return s.isComplete.Load() }

func (s *Service) sourcesAreComplete() bool {
	if s.IsComplete() || time.Since(s.started) >= startGrace {
		return true
	}

	return s.cfg.Gossip.Converged() && s.cfg.Publisher.hasAllNames()
}

// syncDirectory updates the directory. It returns the time at which it must be called again, or zero if there is no
// such deadline.
//
// The containers of a failed host do not resolve until the host returns. If only the host's plugin was stopped, its
// containers still resolve for stoppedGrace, but only where no other container has the same name. They are still
// running, but their host does not know about containers that started after the plugin stopped.
func (s *Service) syncDirectory() (until time.Time) {
	callAgainAt := func(t time.Time) {
		if until.IsZero() || t.Before(until) {
			until = t
		}
	}

	failed := map[cluster.HostID]time.Time{}
	for _, m := range s.cfg.Gossip.Members() {
		if m.State == cluster.Failed {
			failed[m.ID] = m.Since
		}
	}

	remotes := map[cluster.HostID]*remoteHost{}
	for _, stream := range s.cfg.Gossip.Streams() {
		since, hasFailed := failed[stream.Owner]
		if hasFailed {
			end := since.Add(stoppedGrace)
			if !stream.Info.Stopped || !time.Now().Before(end) {
				continue
			}

			callAgainAt(end)
		}

		h := s.remotes[stream.Owner]
		if h == nil {
			h = &remoteHost{}
		}
		remotes[stream.Owner] = h

		if h.update(stream, hasFailed) {
			s.directory.Set(stream.Owner, h.resolvable())
		}
		if len(h.inherited) > 0 {
			callAgainAt(h.inheritUntil)
		}
	}

	for host := range s.remotes {
		if remotes[host] == nil {
			s.directory.Set(host, nil)
		}
	}
	s.remotes = remotes

	// Docker's resolver knows the names of local containers before the engine reports them.
	local := maps.Clone(s.cfg.Publisher.Records())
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
	epoch   uint32
	seq     uint64
	stopped bool // the host's plugin is stopped
}

// update applies the latest stream, and reports whether anything has changed.
func (h *remoteHost) update(stream cluster.Stream, isStopped bool) bool {
	next := version{stream.Epoch, stream.Seq, isStopped}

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

// resolvable returns the records for the directory. The containers of a stopped plugin count as unhealthy.
func (h *remoteHost) resolvable() records {
	if !h.version.stopped {
		return h.records
	}

	out := make(records, len(h.records))
	for key, r := range h.records {
		r.Waiting = true
		out[key] = r
	}

	return out
}
