package server

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/identity"
	"github.com/isthmus-net/isthmus/internal/ledger/peers"
	"github.com/isthmus-net/isthmus/internal/ledger/replica"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// Timing holds the timeouts and intervals of the Raft servers.
type Timing struct {
	Election time.Duration // time without a leader before a voter starts an election; default 1 s
	Position time.Duration // interval between exchanges of log positions; default 1 s
	Stable   time.Duration // time a host must follow the leader before it can become a voter; default 10 s
	Replace  time.Duration // time a voter must be unhealthy before it is replaced; default 60 s
	MaxLag   time.Duration // time the local copy must lag before the host reports it; default 10 s
}

// Config configures a Server.
type Config struct {
	Timing
	Dir          string // directory of the Raft log
	MaxStateSize int    // see the constant MaxStateSize
	Self         *peers.Self
	Cache        *storage.Cache
	Positions    *replica.Positions
	Peers        *peers.Directory
	Identity     *identity.Checker
	Log          logrus.FieldLogger
}

// Server manages this host's participation in the Raft group.
type Server struct {
	Config
	followers  followers
	requests   requests
	logChanges chan logChange // received by Run
	holderLock chan struct{}  // see commitHolderRemoval
	// Rebuild delivers the replica of a sole voter whose log was rolled back. Package recovery receives it and rebuilds
	// the log.
	Rebuild chan *replica.Replica

	mu     sync.Mutex
	stale  error // set if this host must not serve, because other hosts have a newer state
	logErr error // set if the local log cannot be used
}

// New returns a Server. Run starts it.
func New(c Config) *Server {
	return &Server{
		Config:     c,
		followers:  newFollowers(2 * c.Position),
		logChanges: make(chan logChange),
		holderLock: make(chan struct{}, 1),
		Rebuild:    make(chan *replica.Replica, 1),
	}
}

// ID returns the ID of the local Raft server, or "" if there is none.
func (s *Server) ID() string {
	if r := s.Self.Replica(); r != nil {
		return string(r.ID)
	}
	return ""
}

// IsSoleVoter reports whether this host is the only voter. While the log is not open yet, it reports whether the host
// may be the only voter.
func (s *Server) IsSoleVoter() bool {
	if r := s.Self.Replica(); r != nil {
		return r.IsSoleVoter()
	}
	return storage.LogExists(s.Dir) && (s.LogError() == nil || !s.otherServers())
}

// HasLog reports whether this host has a Raft log on disk.
func (s *Server) HasLog() bool { return storage.LogExists(s.Dir) }

// DeleteLog deletes the Raft log. Run must have returned.
func (s *Server) DeleteLog() error { return storage.DeleteLogs(s.Dir) }

// logChange is a request to Run to modify the log directory while the replica is stopped.
type logChange struct {
	change func(dir string) error
	done   chan error
}

// ReplaceLog stops the replica, if any, and calls change to replace or delete the log. If a log exists afterwards, a
// new replica is started on it. ReplaceLog returns as soon as change has returned. Run must be running.
func (s *Server) ReplaceLog(ctx context.Context, change func(dir string) error) error {
	o := logChange{change, make(chan error, 1)}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	select {
	case s.logChanges <- o:
	case <-ctx.Done():
		return ctx.Err()
	}
	select {
	case err := <-o.done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// CreateLog creates a new log that starts with the command first and has this host as its only voter.
func (s *Server) CreateLog(ctx context.Context, first cluster.Command) error {
	gen := uint64(1)
	if first.Rebuild != nil {
		gen = first.Rebuild.State.Gen
	}
	return s.ReplaceLog(ctx, func(dir string) error { return storage.CreateLog(dir, s.Self.Host, gen, &first) })
}

// Serving returns the replica if this host is the serving leader of cluster id, and an error otherwise.
func (s *Server) Serving(id cluster.ID) (*replica.Replica, error) {
	own := s.Self.Cluster()
	_, reason := s.Self.Available.Get()
	switch r := s.Self.Replica(); {
	case own != id:
		return nil, fmt.Errorf("this host belongs to cluster %q, not to %q; run `isthmus reset` on the host that should join the other cluster", own, id)
	case r == nil:
		return nil, errors.New("this host is not a voter")
	case !r.Ready() && r.IsSoleVoter():
		return nil, r.NotReadyError()
	case !r.Ready():
		return nil, errors.New("this voter is not the leader")
	case !r.Serving.Load():
		return nil, errors.New(reason)
	default:
		return r, nil
	}
}

// otherLeader returns the address of the leader if the replica knows that another host is the leader, and zero
// otherwise.
func (s *Server) otherLeader() netip.AddrPort {
	if r := s.Self.Replica(); r != nil {
		if host := r.Leader(); host != "" && host != s.Self.Host {
			if at := s.Peers.AddressesOf(host); len(at) > 0 {
				return at[0]
			}
		}
	}
	return netip.AddrPort{}
}

// Run runs a replica whenever this host has a log, until ctx is done. It deletes a log that must no longer be used. The
// host then continues as a client until the leader adds it again.
func (s *Server) Run(ctx context.Context) error {
	for {
		running, stop := context.WithCancel(ctx)
		ended := make(chan error, 1)
		go func() { ended <- s.runReplica(running) }()
		var discarded error
		select {
		case <-ctx.Done():
			stop()
			<-ended
			return ctx.Err()
		case o := <-s.logChanges:
			stop()
			<-ended
			o.done <- s.changeLog(o.change)
			s.Self.Notify()
			continue
		case discarded = <-ended:
			stop()
		}
		if errors.Is(discarded, rules.ErrLaterRelease) {
			s.setLogError(discarded) // keep the log, which is usable after an upgrade
			continue
		}
		if discarded != nil {
			s.Log.WithField("cause", discarded).Warn("this host discards its Raft log and continues as a client")
			if err := storage.DeleteLog(s.Dir); err != nil {
				s.Log.WithError(err).Error("cannot delete the Raft log")
				if !notify.Wait(ctx, nil, peers.Pause()) {
					return ctx.Err()
				}
			}
			s.Self.Notify()
			continue
		}
		select { // there is no log; wait for one
		case <-ctx.Done():
			return ctx.Err()
		case o := <-s.logChanges:
			o.done <- o.change(s.Dir)
		}
	}
}

// discard is the cancellation cause of a replica whose log must no longer be used.
type discard struct{ error }

// runReplica runs a replica on the local log, if there is one, until ctx is done. If the log must no longer be used, it
// returns the reason.
func (s *Server) runReplica(ctx context.Context) error {
	ctx, end := context.WithCancelCause(ctx)
	defer end(nil)
	moved := make(chan struct{}, 1)
	r := s.open(ctx, replicaHooks{s, end, moved})
	if r == nil {
		return nil
	}
	s.mu.Lock()
	s.stale = nil
	s.mu.Unlock()
	s.Self.SetReplica(r, "the Raft server on this host is starting")
	var tasks sync.WaitGroup
	tasks.Go(func() { r.Run(ctx) })
	tasks.Go(func() { s.manageVoters(ctx, r) })
	tasks.Go(func() { s.followLeader(ctx, moved) })
	s.serveWhileLeader(ctx, r)
	if err := r.Close(); err != nil && !errors.Is(err, os.ErrClosed) {
		s.Log.WithError(err).Warn("cannot close the Raft log")
	}
	tasks.Wait()
	s.Self.SetReplica(nil, "")
	if why := (discard{}); errors.As(context.Cause(ctx), &why) {
		return why.error
	}
	return nil
}

// addTimeout returns how long a new server waits to be added. It grows with the state, which the leader must transfer
// first.
func addTimeout(r *cluster.State) time.Duration {
	return 30*time.Second + time.Duration(rules.Size(r)>>20)*time.Second
}

// open opens the local log, and retries until it succeeds. It returns nil if there is no log or ctx is done. A clone
// never opens its log, because the original would lack the entries that the clone acknowledged.
func (s *Server) open(ctx context.Context, server replicaHooks) *replica.Replica {
	for storage.LogExists(s.Dir) {
		err := storage.FinishLog(s.Dir)
		if err == nil {
			if why := s.Identity.CheckSelf(ctx, s.Cache.State()); why != nil {
				s.Self.SetRefusal(why)
				err = why
			}
		}
		if err == nil {
			if err = s.LogError(); !errors.Is(err, rules.ErrLaterRelease) { // only a restart with a newer release clears this error
				var r *replica.Replica
				listener := s.Peers.Client.Transport.Listener(transport.Raft)
				r, err = replica.Open(replica.Config{
					Dir: s.Dir, Version: s.Self.Version, Listener: listener, Server: server,
					Positions: s.Positions, Election: s.Election, Interval: s.Position,
					AddTimeout: addTimeout(s.Cache.State()), Feed: s.Cache.Feed(nil), Log: s.Log,
				})
				if err == nil {
					s.setLogError(nil)
					return r
				}
				listener.Close() // Otherwise the other voters would wait for a handshake response that never comes.
				err = fmt.Errorf("this host cannot use its Raft log: %w (if no voter can, `isthmus recover` on one host rebuilds the log from the hosts' copies of the cluster state)", err)
			}
			if s.setLogError(err); s.discardUnusableLog() {
				return nil
			}
		}
		if s.IsSoleVoter() { // otherwise Client.Follow reports the problem
			s.Self.Available.Set(err.Error())
		}
		if !notify.Wait(ctx, nil, peers.Pause()) {
			return nil
		}
	}
	return nil
}

// LogError returns the reason why the local log cannot be used, or nil. The log is either unreadable or contains
// entries of a later release. In the meantime, the host follows the other voters, if there are any.
func (s *Server) LogError() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.logErr
}

func (s *Server) setLogError(why error) {
	s.mu.Lock()
	changed := (why == nil) != (s.logErr == nil)
	s.logErr = why
	s.mu.Unlock()
	if changed {
		s.Self.Notify()
	}
}

// discardUnusableLog moves an unusable log aside once a leader serves this host, which proves that other voters have
// the log. It reports whether it moved the log.
func (s *Server) discardUnusableLog() bool {
	if served, _ := s.Self.Available.Get(); !served {
		return false
	}
	if err := s.changeLog(func(string) error { return nil }); err != nil {
		s.Log.WithError(err).Error("cannot move the unusable Raft log aside")
		return false
	}
	return true
}

// changeLog replaces or deletes the log while the replica is stopped. An unusable log is first moved aside, because
// another release may be able to read it.
func (s *Server) changeLog(change func(dir string) error) error {
	if why := s.LogError(); why != nil {
		kept, err := storage.SetLogAside(s.Dir)
		if err != nil {
			return err
		}
		s.Log.WithField("cause", why).WithField("kept", kept).Warn("this host discards its Raft log and continues as a client")
		s.setLogError(nil)
	}
	return change(s.Dir)
}

// handleNewerCopy handles a copy of the state that is newer than the leader's log, and returns the error to report. A
// sole voter also requests a rebuild, because no other voter can restore its log.
func (s *Server) handleNewerCopy(r *replica.Replica, gen, index uint64) error {
	why := rolledBackText(r.State(), gen, index)
	if !r.IsSoleVoter() {
		return errors.New(why + "; the disks of other voters were also rolled back, so run `isthmus recover` on one host")
	}
	why += rebuilding
	s.requestRebuild(r, why)
	return errors.New(why)
}

const rebuilding = "; rebuilding the log from the cluster state and address blocks of all reachable hosts"

// rolledBackText returns the message for a log that is older than a copy of the state.
func rolledBackText(own *cluster.State, gen, index uint64) string {
	return fmt.Sprintf("the Raft log on this host ends at index %d (generation %d), but a copy of the cluster state is at index %d (generation %d), so this host's disk was rolled back", own.Index, own.Gen, index, gen)
}

// requestRebuild stops serving and requests a rebuild of the log. It is called when a newer copy shows that the disk of
// a sole voter was rolled back.
func (s *Server) requestRebuild(r *replica.Replica, why string) {
	s.StopServing(errors.New(why))
	s.Self.Available.Set(why)
	select {
	case s.Rebuild <- r:
	default: // a request is already pending
	}
}

// StopServing stops this host from serving as the leader, because other hosts have a newer state than its log. It stays
// in effect until the log is replaced.
func (s *Server) StopServing(why error) {
	s.mu.Lock()
	first := s.stale == nil
	if first {
		s.stale = why
	}
	s.mu.Unlock()
	if first {
		if r := s.Self.Replica(); r != nil {
			r.Serving.Store(false)
		}
		s.Log.WithField("cause", why).Error("the Raft log on this host was rolled back")
		s.Self.Notify()
	}
}

// CheckMembership discards the local log if the leader's servers do not include this server and are newer than every
// entry of the log. The state, the servers and their commit position must come from the same stream.
func (s *Server) CheckMembership(state *cluster.State, servers []rpc.Server, committed rpc.Position) error {
	r := s.Self.Replica()
	if r == nil || state == nil || slices.ContainsFunc(servers, func(v rpc.Server) bool { return v.ID == string(r.ID) }) {
		return nil
	}

	switch {
	case state.Gen > r.Gen:
		r.Discard(fmt.Errorf("the Raft log was superseded: the cluster state now has generation %d", state.Gen))
	case state.Gen < r.Gen: // positions of different generations are not comparable
	case !r.Includes(r.ID): // the server is being added, or was never added
		if r.Overdue() {
			r.Discard(errors.New("the leader did not finish adding this server"))
		}
	case wasRemoved(r, committed):
		r.Discard(errors.New("this host is no longer a voter"))
	default:
		return errors.New("this host may no longer be a voter; querying the leader again")
	}
	return nil
}

// wasRemoved reports whether a server was removed, given that its own log includes it and that the leader's servers at
// the position committed do not.
//
// A removed server deletes its log, which cannot be undone, so Raft must agree with the list: the log must lack
// a committed entry, which can be the removal, and no leader may still send heartbeats to the server.
func wasRemoved(r *replica.Replica, committed rpc.Position) bool {
	end := r.End()
	lacksEntry := end.Term < committed.Term || (end.Term == committed.Term && end.Index < committed.Index)

	return lacksEntry && r.Leader() == ""
}

// HandleNewGeneration handles the report that the cluster continues in generation gen with the given servers. A local
// log of an earlier generation is deleted, because it may contain entries that were never committed. If this host is
// the only server of the newer generation, its own disk was rolled back, and the log is rebuilt.
func (s *Server) HandleNewGeneration(ctx context.Context, gen uint64, servers []rpc.Server) {
	if len(servers) == 0 {
		return
	}
	if own := s.Self.Replica(); own != nil {
		switch {
		case own.Gen >= gen:
			return
		case len(servers) == 1 && servers[0].Host == s.Self.Host:
			s.requestRebuild(own, rolledBackText(own.State(), gen, 0)+rebuilding)
			return
		}
		s.Log.WithField("generation", gen).Warn("the cluster state was rebuilt on another host; deleting the local Raft log")
		if err := s.ReplaceLog(ctx, storage.DeleteLog); err != nil {
			s.Log.WithError(err).Error("cannot delete the Raft log on this host")
			return
		}
	}
	if s.Cache.State().Gen < gen {
		s.Peers.SetServers(servers)
		s.Peers.MarkLeaderStale()
	}
}
