package replica

import (
	"context"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
)

// Servers is the newest configuration in the log, committed or not.
func (r *Replica) Servers() []raft.Server {
	return r.raft.GetConfiguration().Configuration().Servers
}

// CommittedServers is the newest configuration that is known to be committed. A
// leader that is ready knows it.
func (r *Replica) CommittedServers() []raft.Server { return r.fsm.committed() }

// Includes reports whether a server is in the configuration.
func (r *Replica) Includes(id raft.ServerID) bool {
	return slices.ContainsFunc(r.Servers(), func(s raft.Server) bool { return s.ID == id })
}

// IsNew reports whether no leader has sent this server anything yet.
func (r *Replica) IsNew() bool { return len(r.Servers()) == 0 }

// Voters lists the servers with a vote.
func (r *Replica) Voters() []raft.ServerID {
	var out []raft.ServerID
	for _, s := range r.Servers() {
		if s.Suffrage == raft.Voter {
			out = append(out, s.ID)
		}
	}
	return out
}

// IsSoleVoter reports whether this is the only server with a vote.
func (r *Replica) IsSoleVoter() bool {
	voters := r.Voters()
	return len(voters) == 1 && voters[0] == r.ID
}

// Leader is the host that leads, as far as this server knows.
func (r *Replica) Leader() cluster.HostID {
	_, id := r.raft.LeaderWithID()
	return storage.HostOf(id)
}

// Committed is the newest term that the server has seen, and the last index that
// it knows to be committed.
func (r *Replica) Committed() rpc.Position {
	return rpc.Position{Term: r.raft.CurrentTerm(), Index: r.raft.CommitIndex()}
}

// LastIndex is where the log ends, as the registry counts.
func (r *Replica) LastIndex() uint64 { return r.Registry().Offset + r.raft.LastIndex() }

// End is the last entry of the log, committed or not.
func (r *Replica) End() rpc.Position {
	stats := r.raft.Stats()
	number := func(key string) uint64 {
		n, _ := strconv.ParseUint(stats[key], 10, 64)
		return n
	}
	log := rpc.Position{Term: number("last_log_term"), Index: number("last_log_index")}
	if snap := (rpc.Position{Term: number("last_snapshot_term"), Index: number("last_snapshot_index")}); snap.Index > log.Index {
		return snap
	}
	return log
}

// changeTimeout bounds how long a change of the configuration waits to be begun.
const changeTimeout = 2 * time.Second

// AddNonvoter adds a server, which the leader then sends the log.
func (r *Replica) AddNonvoter(ctx context.Context, id raft.ServerID) error {
	return wait(ctx, r.raft.AddNonvoter(id, storage.RaftAddress(id), 0, changeTimeout))
}

// AddVoter gives a server a vote.
func (r *Replica) AddVoter(ctx context.Context, id raft.ServerID) error {
	return wait(ctx, r.raft.AddVoter(id, storage.RaftAddress(id), 0, changeTimeout))
}

// Remove takes a server out of the configuration.
func (r *Replica) Remove(ctx context.Context, id raft.ServerID) error {
	return wait(ctx, r.raft.RemoveServer(id, 0, changeTimeout))
}

// TransferLeadership lets another server lead.
func (r *Replica) TransferLeadership(ctx context.Context, id raft.ServerID) error {
	return wait(ctx, r.raft.LeadershipTransferToServer(id, storage.RaftAddress(id)))
}

// Health is what a leader's heartbeats tell of the other servers. A server that
// nothing is known of counts as healthy.
type Health struct {
	mu      sync.Mutex
	servers map[raft.ServerID]*serverHealth
}

type serverHealth struct {
	unreachable bool      // heartbeats fail
	answered    time.Time // when it last answered one
	behind      time.Time // since when its log lags; zero when it does not
	healthy     bool
	since       time.Time // of the last change of healthy
}

// reset forgets all: a new leader begins to count.
func (h *Health) reset() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.servers = nil
}

// of returns the health of a server. The caller holds h.mu.
func (h *Health) of(id raft.ServerID) *serverHealth {
	if h.servers == nil {
		h.servers = map[raft.ServerID]*serverHealth{}
	}
	if h.servers[id] == nil {
		h.servers[id] = &serverHealth{healthy: true, since: time.Now()}
	}
	return h.servers[id]
}

// observe returns a filter for raft's observations. A filter sees all of them at
// once, while an observer's channel may lose some.
func (h *Health) observe(leaderChanged func()) raft.FilterFn {
	set := func(id raft.ServerID, unreachable bool) {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.of(id).unreachable = unreachable
	}
	return func(o *raft.Observation) bool {
		switch o := o.Data.(type) {
		case raft.FailedHeartbeatObservation:
			set(o.PeerID, true)
		case raft.ResumedHeartbeatObservation:
			set(o.PeerID, false)
		case raft.LeaderObservation:
			leaderChanged()
		}
		return false
	}
}

// Update returns whether a server is healthy, and since when: heartbeats succeed,
// and its log did not lag for longer than grace.
func (h *Health) Update(id raft.ServerID, current bool, grace time.Duration) (healthy bool, since time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	now := time.Now()
	s := h.of(id)
	switch {
	case current:
		s.behind = time.Time{}
	case s.behind.IsZero():
		s.behind = now
	}
	healthy = !s.unreachable && (s.behind.IsZero() || now.Sub(s.behind) < grace)
	if healthy != s.healthy {
		s.healthy, s.since = healthy, now
	}
	return s.healthy, s.since
}

// Unreachable reports whether heartbeats to a server fail.
func (h *Health) Unreachable(id raft.ServerID) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.of(id).unreachable
}

// Healthy is what Update returned last.
func (h *Health) Healthy(id raft.ServerID) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.of(id).healthy
}

// Silent reports whether another server has not answered this leader within the last few heartbeats. It may count as healthy
// nevertheless: a heartbeat takes seconds to fail.
func (r *Replica) Silent(id raft.ServerID) bool {
	r.Health.mu.Lock()
	defer r.Health.mu.Unlock()
	return id != r.ID && time.Since(r.Health.of(id).answered) > r.cfg.Election
}

// requests stands between raft and its transport.
type requests struct {
	*raft.NetworkTransport
	passed chan raft.RPC
	health *Health
}

func (r requests) Consumer() <-chan raft.RPC { return r.passed }

// AppendEntries notes who answers. Raft tells observers only of heartbeats that fail (heartbeat in raft/replication.go).
func (r requests) AppendEntries(id raft.ServerID, at raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) error {
	if err := r.NetworkTransport.AppendEntries(id, at, req, resp); err != nil {
		return err
	}
	r.health.mu.Lock()
	defer r.health.mu.Unlock()
	r.health.of(id).answered = time.Now()
	return nil
}

// pass lets this server vote for one that it does not know to be a voter yet. When a leader
// gives a server a vote and dies before it told the others, only that server may be able to
// lead. Raft refuses it (requestVote in raft/raft.go), though such a vote is safe and must be
// given (thesis on raft, section 4.1).
func (r *Replica) pass() {
	for {
		select {
		case <-r.conns.ctx.Done():
			return
		case rpc := <-r.transport.NetworkTransport.Consumer():
			switch c := rpc.Command.(type) {
			case *raft.RequestVoteRequest:
				c.ID = r.asVoter(c.ID)
			case *raft.RequestPreVoteRequest:
				c.ID = r.asVoter(c.ID)
			}
			select {
			case <-r.conns.ctx.Done():
				return
			case r.transport.passed <- rpc:
			}
		}
	}
}

// asVoter is a name for a candidate that raft takes for that of a voter, if it is in the
// configuration at all. Raft looks at it for nothing else.
func (r *Replica) asVoter(candidate []byte) []byte {
	id, voters := raft.ServerID(candidate), r.Voters()
	if len(voters) == 0 || slices.Contains(voters, id) || !r.Includes(id) {
		return candidate
	}
	return []byte(voters[0])
}
