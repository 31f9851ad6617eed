package server

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/autopilot"
	"github.com/isthmus-net/isthmus/internal/ledger/peers"
	"github.com/isthmus-net/isthmus/internal/ledger/replica"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// refusedPause is the delay before beginServing is retried.
const refusedPause = 2 * time.Second

// followLeader passes each change of leader that the replica observes to the peer directory.
func (s *Server) followLeader(ctx context.Context, moved <-chan struct{}) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-moved:
		}
		if at := s.otherLeader(); at.IsValid() {
			s.Peers.SetLeader(at)
		}
	}
}

// serveWhileLeader starts and stops serving other hosts as the replica gains and loses leadership, until ctx is done.
func (s *Server) serveWhileLeader(ctx context.Context, r *replica.Replica) {
	for ctx.Err() == nil {
		changed := s.Self.Changed()
		pause := time.Minute
		serving := r.Serving.Load()
		switch id := r.State().Cluster; {
		case !r.Ready() && serving:
			r.Serving.Store(false)
			s.Self.Notify()
		case r.Ready() && !serving && id == "":
			pause = peers.Pause() // the first command is still being applied
		case r.Ready() && !serving:
			if err := s.beginServing(ctx, r, id); err != nil {
				s.Self.Available.Set(err.Error())
				pause = refusedPause
			}
		}
		notify.Wait(ctx, changed, pause)
	}
}

// beginServing checks that no known copy of the state is newer than the local log, and then starts serving as the
// leader.
func (s *Server) beginServing(ctx context.Context, r *replica.Replica, id cluster.ID) error {
	if own := s.Cache.State(); rules.Newer(own, r.State()) {
		if own.Gen > r.Gen && s.otherServers() {
			err := fmt.Errorf("the Raft log on this host has generation %d and was superseded by generation %d", r.Gen, own.Gen)
			r.Discard(err)
			return err
		}
		return s.handleNewerCopy(r, own.Gen, own.Index)
	}
	if r.IsSoleVoter() {
		// A sole voter has no other log to compare with, but other hosts may have newer copies.
		if !s.Identity.AwaitSettled(ctx) {
			return ctx.Err()
		}
		seen := s.Identity.Boot().PeerReport
		if why := s.Identity.CheckSelf(ctx, r.State(), seen.Host.Address); why != nil {
			s.Self.SetRefusal(why)
			return why
		}
		switch own := r.State(); {
		case seen.Gen > own.Gen:
			// Discovery reports the servers of that generation; see HandleNewGeneration.
			return fmt.Errorf("the Raft log on this host has generation %d and was superseded by generation %d", own.Gen, seen.Gen)
		case seen.Gen == own.Gen && seen.Index > own.Index:
			return s.handleNewerCopy(r, seen.Gen, seen.Index)
		}
	}
	s.mu.Lock()
	stale := s.stale
	s.mu.Unlock()
	if stale != nil {
		return stale
	}
	// Publish the servers first, so that any host that learns the cluster ID also learns its servers.
	s.Peers.SetServers(s.servers(r))
	if err := s.Self.SetCluster(id); err != nil {
		return err
	}
	r.Serving.Store(true)
	s.Peers.SetLocalLeader()
	s.Self.Notify()
	s.Self.Available.Set("")
	return nil
}

// otherServers reports whether any other host is known to be a Raft server.
func (s *Server) otherServers() bool {
	return slices.ContainsFunc(s.Peers.Servers(), func(v rpc.Server) bool { return v.Host != s.Self.Host })
}

// leadershipChanged is called when the replica gains or loses leadership.
func (s *Server) leadershipChanged() {
	r := s.Self.Replica()
	serving := r != nil && r.Serving.Load()
	s.Self.Notify()
	switch {
	case !serving:
	case r.Ready():
		s.Self.Available.Set("")
	case r.IsSoleVoter():
		s.Self.Available.Set(rpc.Explain(r.NotReadyError()).Error())
	default:
		s.Self.Available.Set("this voter is no longer the leader; the voters are electing a new one")
	}
}

// createTimeout limits how long a host may take to create a log.
const createTimeout = 5 * time.Second

// manageVoters applies the configuration changes of package autopilot while this host is the leader. It returns when
// ctx is done.
func (s *Server) manageVoters(ctx context.Context, r *replica.Replica) {
	var history commits
	for {
		changed := s.Self.Changed()
		if !s.Self.IsLeader() {
			history = nil
			if !notify.Wait(ctx, changed, time.Minute) {
				return
			}
			continue
		}
		history.add(time.Now(), r.Committed().Index)
		state := s.autopilotState(r, history.before(time.Now().Add(-5*s.Position/2)))
		s.Peers.SetServers(s.servers(r))
		if change := autopilot.Next(state); change.Action != autopilot.None {
			log := s.Log.WithFields(map[string]any{"change": string(change.Action), "host": s.Cache.State().HostName(change.Host)})
			log.WithField("cause", change.Reason).Info("changing the voters")
			err := s.change(ctx, r, change)
			if err == nil {
				log.Debug("changed the voters") // tests pause here, while the list in the directory is outdated
				s.Peers.SetServers(s.servers(r))
				continue
			}
			if ctx.Err() == nil {
				log.WithError(err).Warn("cannot change the voters")
			}
		}
		select {
		case <-ctx.Done():
			return
		case <-notify.Tick(s.Position / 2):
		}
	}
}

// commits is a history of the commit index.
type commits []commit

type commit struct {
	at    time.Time
	index uint64
}

func (c *commits) add(at time.Time, index uint64) { *c = append(*c, commit{at, index}) }

// before returns the commit index at time t, or the oldest recorded index if the history starts later. It discards
// older samples.
func (c *commits) before(t time.Time) uint64 {
	for len(*c) > 1 && !(*c)[1].at.After(t) {
		*c = (*c)[1:]
	}
	return (*c)[0].index
}

// autopilotState collects the input of autopilot.Next. A server is caught up if it has reached committed, a recent
// commit index.
func (s *Server) autopilotState(r *replica.Replica, committed uint64) autopilot.State {
	now := time.Now()
	state := autopilot.State{Leader: string(r.ID), Stable: s.Stable, Replace: s.Replace}
	for _, h := range r.State().Hosts {
		state.Hosts = append(state.Hosts, s.followers.host(h, h.ID == s.Self.Host, now.Sub(r.Opened), s.Stable))
	}
	for _, srv := range r.CommittedServers() {
		id, host := string(srv.ID), storage.HostOf(srv.ID)
		seen, known := s.Positions.Get(id)
		current := srv.ID == r.ID || (known && seen.Now.Index >= committed)
		healthy, since := r.Health.Update(srv.ID, current, s.Stable)
		state.Servers = append(state.Servers, autopilot.Server{
			ID: id, Host: host, Voter: srv.Suffrage == raft.Voter,
			Healthy: healthy, For: now.Sub(since), Unresponsive: r.Unresponsive(srv.ID), CaughtUp: current,
			Lost: srv.ID != r.ID && r.Health.Unreachable(srv.ID) && s.followers.replaced(host, id, s.Position),
		})
	}
	return state
}

// change carries out a decision of autopilot and waits until it is committed.
func (s *Server) change(ctx context.Context, r *replica.Replica, c autopilot.Change) error {
	id := raft.ServerID(c.Server)
	switch c.Action {
	case autopilot.Add:
		server, err := s.createServer(ctx, r, c.Host)
		if err == nil {
			err = r.AddNonvoter(ctx, server)
		}
		if err != nil {
			s.followers.setServer(c.Host, "")
		}
		return err
	case autopilot.Promote:
		// A promotion takes effect before it is committed, and cannot be undone if it leaves no quorum.
		if err := r.Confirm(ctx, id); err != nil {
			return err
		}
		return r.AddVoter(ctx, id)
	case autopilot.Remove:
		return r.Remove(ctx, id)
	case autopilot.Transfer:
		return r.TransferLeadership(ctx, id)
	}
	return fmt.Errorf("unknown autopilot action %q", c.Action)
}

// createServer asks a host to create an empty log, and returns the ID of the new server.
func (s *Server) createServer(ctx context.Context, r *replica.Replica, host cluster.HostID) (raft.ServerID, error) {
	ctx, cancel := context.WithTimeout(ctx, createTimeout)
	defer cancel()
	members, committed := r.Membership()
	req := rpc.CreateServerRequest{Cluster: r.State().Cluster, Gen: r.Gen, Term: committed.Term, Servers: s.describe(r, members)}
	name := s.Cache.State().HostName(host)
	err := errors.New("its address is not known")
	for _, at := range s.Peers.AddressesOf(host) {
		var reply rpc.CreateServerReply
		if reply, err = rpc.CreateServer.Call(ctx, s.Peers.Client, at, req); err != nil {
			err = fmt.Errorf("ask host %s to create a Raft log: %w", name, rpc.Explain(err))
			continue
		}
		id := raft.ServerID(reply.Server)
		if other := storage.HostOf(id); other != host {
			err = fmt.Errorf("ask host %s to create a Raft log: host %s responds at %s instead", name, other.Short(), at)
			continue
		}
		s.followers.setServer(host, reply.Server)
		return id, nil
	}
	return "", err
}

// servers returns the current servers, with names, addresses and health as the leader sees them.
func (s *Server) servers(r *replica.Replica) []rpc.Server {
	members, _ := r.Membership()
	return s.describe(r, members)
}

// describe adds names, addresses and health to the given servers.
func (s *Server) describe(r *replica.Replica, members []raft.Server) []rpc.Server {
	state, addresses := s.Cache.State(), s.Peers.Addresses()
	leads := r.Ready()
	var out []rpc.Server
	for _, srv := range members {
		host := state.Hosts[storage.HostOf(srv.ID)]
		of := rpc.Server{
			ID: string(srv.ID), Host: storage.HostOf(srv.ID), Name: host.Name, Address: host.Address,
			Leader: leads && srv.ID == r.ID, Healthy: srv.ID == r.ID || r.Health.Healthy(srv.ID), Suffrage: rpc.Voting,
		}
		if srv.Suffrage != raft.Voter {
			of.Suffrage = rpc.Nonvoting
		}
		if at, ok := addresses[of.Host]; ok {
			of.Address = at
		}
		if of.Host == s.Self.Host {
			of.Name, of.Address = s.Self.Hello.Name, s.Self.Hello.Address
		}
		out = append(out, of)
	}
	return out
}
