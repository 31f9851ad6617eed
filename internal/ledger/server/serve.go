package server

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/replica"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// Handle answers what other hosts ask a server.
func (s *Server) Handle(t *transport.Transport) {
	rpc.Propose.Handle(t, s.servePropose)
	rpc.Follow.Handle(t, s.serveFollow)
	rpc.ReadIndex.Handle(t, s.serveReadIndex)
	rpc.Leaving.Handle(t, s.serveLeaving)
	rpc.LogRolledBack.Handle(t, s.serveRolledBack)
	rpc.CreateServer.Handle(t, s.serveCreate)
	rpc.ExchangePosition.Handle(t, s.serveExchange)
}

func (s *Server) servePropose(ctx context.Context, from cluster.HostID, req rpc.ProposeRequest) (rpc.ProposeReply, error) {
	r, err := s.Serving(req.Cluster)
	if err != nil {
		if at := s.otherLeader(); at.IsValid() {
			return rpc.ProposeReply{Leader: at}, nil
		}
		return rpc.ProposeReply{}, err
	}
	if req.Command.Host != from || req.Command.Found != nil || req.Command.Rebuild != nil {
		return rpc.ProposeReply{}, cluster.Refuse(cluster.Invalid, "host %s may not send commands on behalf of host %s, or bootstrap or rebuild a cluster remotely", from.Short(), req.Command.Host.Short())
	}
	if c := req.Command; (c.Grant != nil || c.GrantExact != nil) && r.Registry().Version > max(1, req.Version) {
		return rpc.ProposeReply{}, laterRelease // its copy does not get the lease
	}
	res, err := s.Commit(ctx, r, req.Command)
	if err != nil {
		return rpc.ProposeReply{}, err
	}
	return rpc.ProposeReply{Result: &res}, nil
}

// laterRelease tells a host that it is too old.
var laterRelease = cluster.Refuse(cluster.Invalid, "%v", rules.ErrLaterRelease)

// Commit commits a command to the replica of this host, which leads. A leader that is
// to be removed hands over first: nobody would be left to take its server out.
func (s *Server) Commit(ctx context.Context, r *replica.Replica, c cluster.Command) (cluster.Result, error) {
	if c.Forget != nil && c.Forget.Host == s.Self.Host {
		s.SetLeaving(s.Self.Host)
		s.Self.Notify()
		return cluster.Result{}, fmt.Errorf("host %s is the leader and is transferring leadership; try again in a few seconds (if no other host is up, run `isthmus recover` on a host that will remain)", s.Cache.Registry().HostName(s.Self.Host))
	}
	if c.Version > s.Self.Version {
		return cluster.Result{Refused: cluster.Refuse(cluster.Invalid, rules.EarlierRelease, s.Self.Hello.Name)}, nil
	}
	if why := s.Identity.CheckHello(ctx, c); why != nil {
		return cluster.Result{Refused: why}, nil
	}
	if res, err := s.refuse(ctx, r, c); res != nil {
		return *res, err
	}
	return r.Propose(ctx, c)
}

// SetLeaving has this host, which leads, take the server of another out.
func (s *Server) SetLeaving(host cluster.HostID) { s.followers.setLeaving(host) }

func (s *Server) serveLeaving(_ context.Context, from cluster.HostID, req rpc.LeavingRequest) (rpc.LeavingReply, error) {
	if _, err := s.Serving(req.Cluster); err != nil {
		if at := s.otherLeader(); at.IsValid() {
			return rpc.LeavingReply{Leader: at}, nil
		}
		return rpc.LeavingReply{}, err
	}
	s.SetLeaving(from)
	return rpc.LeavingReply{}, nil
}

// ReadIndex returns the index of the newest registry, once it is in the copy here.
func (s *Server) ReadIndex(ctx context.Context, id cluster.ID) (uint64, error) {
	r, err := s.Serving(id)
	if err != nil {
		return 0, err
	}
	return r.ReadIndex(ctx)
}

func (s *Server) serveReadIndex(ctx context.Context, _ cluster.HostID, req rpc.ReadIndexRequest) (rpc.ReadIndexReply, error) {
	index, err := s.ReadIndex(ctx, req.Cluster)
	return rpc.ReadIndexReply{Index: index}, err
}

func (s *Server) serveRolledBack(_ context.Context, from cluster.HostID, req rpc.LogRolledBackRequest) (struct{}, error) {
	r, err := s.Serving(req.Cluster)
	if err != nil || !r.IsSoleVoter() || r.Gen != req.Gen {
		return struct{}{}, err
	}
	s.rolledBack(r, fmt.Sprintf("host %s reports: %s", s.Cache.Registry().HostName(from), req.Why))
	return struct{}{}, nil
}

// serveCreate makes an empty log on this host, and answers with its ID. A log that is
// here already stays when it is in the configuration, or still empty. It is replaced
// when the leader is newer than all that it knows.
func (s *Server) serveCreate(ctx context.Context, from cluster.HostID, req rpc.CreateServerRequest) (rpc.CreateServerReply, error) {
	if own := s.Self.Cluster(); own != req.Cluster {
		return rpc.CreateServerReply{}, fmt.Errorf("this host belongs to cluster %q, not to %q", own, req.Cluster)
	}
	named := slices.ContainsFunc(req.Servers, func(v rpc.Server) bool { return v.Host == from && v.Leader })
	if h := s.Cache.Registry().Hosts[from]; !named || h.ID == "" || h.Tombstone {
		return rpc.CreateServerReply{}, fmt.Errorf("host %s is not the leader", from.Short())
	}
	s.Peers.SetServers(req.Servers)
	before := s.Self.Replica()
	if r := before; r != nil {
		id := string(r.ID)
		if r.IsNew() && r.Gen == req.Gen || slices.ContainsFunc(req.Servers, func(v rpc.Server) bool { return v.ID == id }) {
			return rpc.CreateServerReply{Server: id}, nil
		}
		if term := r.Committed().Term; req.Gen < r.Gen || req.Gen == r.Gen && req.Term < term {
			return rpc.CreateServerReply{}, fmt.Errorf("the Raft log on this host has seen term %d of generation %d, but host %s leads in term %d of generation %d", term, r.Gen, from.Short(), req.Term, req.Gen)
		}
	}
	if err := s.ReplaceLog(ctx, func(dir string) error { return storage.CreateLog(dir, s.Self.Host, req.Gen, nil) }); err != nil {
		return rpc.CreateServerReply{}, err
	}
	for {
		changed := s.Self.Changed()
		if r := s.Self.Replica(); r != nil && r != before {
			return rpc.CreateServerReply{Server: string(r.ID)}, nil
		}
		if !notify.Wait(ctx, changed, time.Second) {
			return rpc.CreateServerReply{}, ctx.Err()
		}
	}
}

// forReplica is the server as one replica sees it.
type forReplica struct {
	*Server
	end   context.CancelCauseFunc
	moved chan struct{} // there is another leader
}

func (s forReplica) LeaderChanged()    { notify.Send(s.moved) }
func (s forReplica) ReadyChanged()     { s.leadershipChanged() }
func (s forReplica) Discard(why error) { s.end(discard{why}) }

func (s forReplica) Dial(ctx context.Context, host cluster.HostID) (net.Conn, error) {
	return s.Peers.DialRaft(ctx, host)
}

// Knows reports whether the leader named a server.
func (s forReplica) Knows(id raft.ServerID) bool {
	return slices.ContainsFunc(s.Peers.Servers(), func(v rpc.Server) bool { return v.ID == string(id) })
}

// Exchange sends a handshake to another server, wherever its host is now.
func (s forReplica) Exchange(ctx context.Context, h rpc.Handshake) (rpc.Handshake, error) {
	ctx, cancel := context.WithTimeout(ctx, rpc.Timeout)
	defer cancel()
	for _, at := range s.Peers.AddressesOf(storage.HostOf(raft.ServerID(h.To))) {
		reply, err := rpc.ExchangePosition.Call(ctx, s.Peers.Client, at, h)
		if err == nil && reply.Own.Server == h.To {
			return reply, nil
		}
	}
	return rpc.Handshake{}, errors.New("the server does not respond")
}

func (s *Server) serveExchange(_ context.Context, from cluster.HostID, h rpc.Handshake) (rpc.Handshake, error) {
	r := s.Self.Replica()
	if r == nil {
		return rpc.Handshake{}, errors.New("the Raft log of server " + h.To + " no longer exists on this host")
	}
	return r.ServeExchange(from, h)
}

// refuse answers a command that the rules refuse as things are, and returns nil for all
// others. It writes nothing: who repeats what is refused would fill the log, and wake all
// hosts each time.
func (s *Server) refuse(ctx context.Context, r *replica.Replica, c cluster.Command) (*cluster.Result, error) {
	term, own := r.Committed().Term, r.Registry()
	next, res := rules.Apply(own, c, own.Index-own.Offset+1)
	if res.Refused == nil && c.AttachPool != nil {
		res.Refused = s.tooLarge(own, next)
	}
	if c.Session != 0 && c.Session == own.Hosts[c.Host].Session {
		res.Refused = s.requests.note(c, term, own.Answered(c.Host).Request, res.Refused)
	}
	if res.Refused == nil {
		return nil, nil
	}
	return &cluster.Result{Index: own.Index, Refused: res.Refused}, r.Verify(ctx) // another leader may know better
}

// What a registry may grow to by new networks, in bytes by rules.Size. The second holds beside hosts of releases that take a whole
// copy in one message. Both leave room for the leases of the networks that are there.
const (
	MaxRegistry  = 256 << 20
	maxInMessage = transport.MaxMessage * 3 / 4
)

// tooLarge refuses a subnet by which the registry would outgrow its limit.
func (s *Server) tooLarge(before, after *cluster.Registry) *cluster.Refusal {
	size := rules.Size(after)
	if size <= rules.Size(before) {
		return nil
	}
	if size > s.MaxRegistry {
		return cluster.Refuse(cluster.Invalid, "the cluster state has reached its size limit of %d MiB; remove networks from hosts that do not need them", s.MaxRegistry>>20)
	}
	if host := s.followers.ofEarlierRelease(); host != "" && size > maxInMessage {
		return cluster.Refuse(cluster.Invalid, "the cluster state has reached the size limit of %d MiB that applies while %s runs an earlier release; upgrade that host", maxInMessage>>20, after.HostName(host))
	}
	return nil
}

// requests is what this leader knows of the newest request of each host. The log keeps the
// requests of a session in order, and the answer to the last. For those that are refused
// without the log, the leader does.
type requests struct {
	mu     sync.Mutex
	newest map[cluster.HostID]request
}

type request struct {
	term, session, number uint64
	written               uint64           // the last one that went into the log
	refused               *cluster.Refusal // the answer, where that did not
}

// note takes in a request, and what the rules say of it now. It returns why the request is
// refused; nil if the log must decide. That is so while an earlier one may still be applied.
func (q *requests) note(c cluster.Command, term, applied uint64, why *cluster.Refusal) *cluster.Refusal {
	q.mu.Lock()
	defer q.mu.Unlock()
	last := q.newest[c.Host]
	switch {
	case last.term != term || last.session != c.Session:
		last = request{term: term, session: c.Session}
	case last.refused != nil && c.Request == last.number:
		return last.refused
	case last.refused != nil && c.Request < last.number:
		return cluster.Refuse(cluster.StaleSession, "request %d arrived after request %d of the same host", c.Request, last.number)
	}
	if last.written > applied {
		why = nil
	}
	last.number, last.refused = c.Request, why
	if why == nil {
		last.written = c.Request
	}
	if q.newest == nil {
		q.newest = map[cluster.HostID]request{}
	}
	q.newest[c.Host] = last
	return why
}
