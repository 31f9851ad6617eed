package replica

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
)

// Servers returns the latest configuration in the log, whether or not it is committed.
func (r *Replica) Servers() []raft.Server {
	return r.raft.GetConfiguration().Configuration().Servers
}

// CommittedServers returns the latest configuration that is known to be committed. It is always current on a leader
// that is ready.
func (r *Replica) CommittedServers() []raft.Server { return r.fsm.committed() }

// Membership returns the servers that must keep their logs, and a commit position at which no other server is a member.
// The position is zero if this server cannot guarantee that, because it is not the leader of the current term.
//
// Raft advances the commit index before the FSM receives a configuration, so the committed configuration can lack a
// server that was added at that index. The latest configuration can lack a server whose removal is never committed.
// The result therefore contains the servers of both.
func (r *Replica) Membership() ([]raft.Server, rpc.Position) {
	at := rpc.Position{Term: r.readyTerm.Load(), Index: r.raft.CommitIndex()} // must be read before the configurations
	latest := r.Servers()
	servers := slices.Clone(r.CommittedServers())

	for _, s := range latest {
		isListed := slices.ContainsFunc(servers, func(listed raft.Server) bool { return listed.ID == s.ID })
		if !isListed {
			servers = append(servers, s)
		}
	}

	if r.raft.CurrentTerm() != at.Term {
		return servers, rpc.Position{}
	}

	return servers, at
}

// Includes reports whether a server is in the configuration.
func (r *Replica) Includes(id raft.ServerID) bool {
	return slices.ContainsFunc(r.Servers(), func(s raft.Server) bool { return s.ID == id })
}

// IsNew reports whether this server has not yet received anything from a leader.
func (r *Replica) IsNew() bool { return len(r.Servers()) == 0 }

// Voters returns the IDs of the voters.
func (r *Replica) Voters() []raft.ServerID {
	var out []raft.ServerID
	for _, s := range r.Servers() {
		if s.Suffrage == raft.Voter {
			out = append(out, s.ID)
		}
	}
	return out
}

// IsSoleVoter reports whether this server is the only voter.
func (r *Replica) IsSoleVoter() bool {
	voters := r.Voters()
	return len(voters) == 1 && voters[0] == r.ID
}

// Leader returns the host that this server considers the leader.
func (r *Replica) Leader() cluster.HostID {
	_, id := r.raft.LeaderWithID()
	return storage.HostOf(id)
}

// Committed returns the server's current term and commit index.
func (r *Replica) Committed() rpc.Position {
	return rpc.Position{Term: r.raft.CurrentTerm(), Index: r.raft.CommitIndex()}
}

// LastIndex returns the index of the last log entry, including the offset of the cluster state.
func (r *Replica) LastIndex() uint64 { return r.State().Offset + r.raft.LastIndex() }

// End returns the position of the last log entry, whether or not it is committed.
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

// changeTimeout limits how long a configuration change waits to be started.
const changeTimeout = 2 * time.Second

// AddNonvoter adds a server as a non-voter. The leader then replicates the log to it.
func (r *Replica) AddNonvoter(ctx context.Context, id raft.ServerID) error {
	return wait(ctx, r.raft.AddNonvoter(id, storage.RaftAddress(id), 0, changeTimeout))
}

// Confirm returns an error unless a server is in the configuration and still has its log. Health and Positions cannot
// show that, because they describe the server as it was up to a few seconds ago.
func (r *Replica) Confirm(ctx context.Context, id raft.ServerID) error {
	if err := r.exchange(ctx, string(id)); err != nil {
		return fmt.Errorf("confirm the Raft log of server %s: %w", id, err)
	}

	if !r.Includes(id) {
		return fmt.Errorf("confirm the Raft log of server %s: the server was removed", id)
	}

	return nil
}

// AddVoter promotes a server to voter.
func (r *Replica) AddVoter(ctx context.Context, id raft.ServerID) error {
	return wait(ctx, r.raft.AddVoter(id, storage.RaftAddress(id), 0, changeTimeout))
}

// Remove removes a server from the configuration.
func (r *Replica) Remove(ctx context.Context, id raft.ServerID) error {
	return wait(ctx, r.raft.RemoveServer(id, 0, changeTimeout))
}

// TransferLeadership transfers leadership to the given server.
func (r *Replica) TransferLeadership(ctx context.Context, id raft.ServerID) error {
	return wait(ctx, r.raft.LeadershipTransferToServer(id, storage.RaftAddress(id)))
}

// Health tracks the health of the other servers, based on the leader's heartbeats. A server without any observations is
// considered healthy.
type Health struct {
	mu      sync.Mutex
	servers map[raft.ServerID]*serverHealth
}

type serverHealth struct {
	unreachable bool      // heartbeats are failing
	answered    time.Time // time of its last response
	behind      time.Time // when its log started to lag; zero if it does not lag
	healthy     bool
	since       time.Time // when healthy last changed
}

// reset clears all observations when this server becomes the leader.
func (h *Health) reset() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.servers = nil
}

// of returns the health record of a server. The caller must hold h.mu.
func (h *Health) of(id raft.ServerID) *serverHealth {
	if h.servers == nil {
		h.servers = map[raft.ServerID]*serverHealth{}
	}
	if h.servers[id] == nil {
		h.servers[id] = &serverHealth{healthy: true, since: time.Now()}
	}
	return h.servers[id]
}

// observe returns a filter function that records Raft's observations. A filter is called synchronously for every
// observation, whereas an observer's channel can drop some.
func (h *Health) observe(leaderChanged func()) raft.FilterFn {
	return func(o *raft.Observation) bool {
		switch o := o.Data.(type) {
		case raft.FailedHeartbeatObservation:
			h.mu.Lock()
			defer h.mu.Unlock()
			h.of(o.PeerID).unreachable = true // until the next response; see transportProxy.AppendEntries
		case raft.LeaderObservation:
			leaderChanged()
		}
		return false
	}
}

// Update returns whether a server is healthy, and when that last changed. A server is healthy if its heartbeats succeed
// and its log has not lagged for longer than grace.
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

// Unreachable reports whether heartbeats to a server are failing.
func (h *Health) Unreachable(id raft.ServerID) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.of(id).unreachable
}

// Healthy returns the last result of Update.
func (h *Health) Healthy(id raft.ServerID) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.of(id).healthy
}

// Unresponsive reports whether another server has not responded to this leader's last few heartbeats. Such a server may
// still be considered healthy, because a heartbeat takes seconds to fail.
func (r *Replica) Unresponsive(id raft.ServerID) bool {
	r.Health.mu.Lock()
	defer r.Health.mu.Unlock()
	return id != r.ID && time.Since(r.Health.of(id).answered) > r.cfg.Election
}

// transportProxy wraps Raft's transport to intercept requests in both directions.
type transportProxy struct {
	*raft.NetworkTransport
	rpcs   chan raft.RPC
	health *Health
}

func (r transportProxy) Consumer() <-chan raft.RPC { return r.rpcs }

// AppendEntries records each response. Raft's observations are not sufficient: Raft reports a successful heartbeat only
// after a failure in the same term, but a heartbeat of an earlier term can fail after this server was elected again
// (heartbeat in raft/replication.go).
func (r transportProxy) AppendEntries(id raft.ServerID, at raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) error {
	if err := r.NetworkTransport.AppendEntries(id, at, req, resp); err != nil {
		return err
	}
	r.health.mu.Lock()
	defer r.health.mu.Unlock()
	s := r.health.of(id)
	s.answered, s.unreachable = time.Now(), false
	return nil
}

// forwardRPCs passes incoming requests to Raft, and lets this server vote for a candidate that it still considers a
// non-voter.
//
// If a leader promotes a server and dies before the other servers learn of it, the promoted server may be the only one
// that can win an election. hashicorp/raft denies it the vote (requestVote in raft/raft.go), although the vote is safe
// and must be granted (Raft dissertation, section 4.1).
func (r *Replica) forwardRPCs() {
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
			case r.transport.rpcs <- rpc:
			}
		}
	}
}

// asVoter returns the ID of an existing voter if the candidate is a non-voter in the configuration, and otherwise
// returns candidate unchanged. Raft uses this ID only to check the candidate's suffrage.
func (r *Replica) asVoter(candidate []byte) []byte {
	id, voters := raft.ServerID(candidate), r.Voters()
	if len(voters) == 0 || slices.Contains(voters, id) || !r.Includes(id) {
		return candidate
	}
	return []byte(voters[0])
}
