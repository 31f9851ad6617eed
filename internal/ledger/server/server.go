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

// Timing is how patient the voters are.
type Timing struct {
	Election time.Duration // without a leader, before a voter stands for election; 1 s
	Position time.Duration // between two exchanges of how far the voters' logs are; 1 s
	Stable   time.Duration // a host follows the leader, before it becomes a voter; 10 s
	Replace  time.Duration // a voter is out, before another takes its place; 60 s
	MaxLag   time.Duration // a copy lacks an entry of the leader, before the host reports that; 10 s
}

// Config is what a Server is made from.
type Config struct {
	Timing
	Dir         string // of the log
	MaxRegistry int    // see the constant
	Self        *peers.Self
	Cache       *storage.Cache
	Positions   *replica.Positions
	Peers       *peers.Directory
	Identity    *identity.Checker
	Log         logrus.FieldLogger
}

// Server is this host's part in the raft group.
type Server struct {
	Config
	followers followers
	requests  requests
	orders    chan order // to Run
	// Rebuild has the only voter whose log was set back. Package recovery takes it, and rebuilds the log.
	Rebuild chan *replica.Replica

	mu     sync.Mutex
	stale  error // why this host must not serve others: they have seen more than its log
	closed error // why the log on this host cannot be used, if it cannot
}

// New makes a Server that does not run yet.
func New(c Config) *Server {
	return &Server{Config: c, orders: make(chan order), Rebuild: make(chan *replica.Replica, 1), followers: newFollowers(2 * c.Position)}
}

// ID names the server on this host, "" when it has none.
func (s *Server) ID() string {
	if r := s.Self.Replica(); r != nil {
		return string(r.ID)
	}
	return ""
}

// IsSoleVoter reports whether this host is the only voter, or may be: its log is not
// open yet.
func (s *Server) IsSoleVoter() bool {
	if r := s.Self.Replica(); r != nil {
		return r.IsSoleVoter()
	}
	return storage.LogExists(s.Dir) && (s.Closed() == nil || !s.otherServers())
}

// HasLog reports whether there is a log on this host.
func (s *Server) HasLog() bool { return storage.LogExists(s.Dir) }

// DeleteLog deletes the log after Run has ended.
func (s *Server) DeleteLog() error { return storage.DeleteLogs(s.Dir) }

// order asks Run to change the directory of the log while no replica runs.
type order struct {
	change func(dir string) error
	done   chan error
}

// ReplaceLog stops the replica, if there is one, lets change replace or delete the
// log, and starts a replica on the log that is there then, if any. It returns when
// change did. Run must be running.
func (s *Server) ReplaceLog(ctx context.Context, change func(dir string) error) error {
	o := order{change, make(chan error, 1)}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	select {
	case s.orders <- o:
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

// CreateLog makes this host the only voter of a new log that begins with first.
func (s *Server) CreateLog(ctx context.Context, first cluster.Command) error {
	gen := uint64(1)
	if first.Rebuild != nil {
		gen = first.Rebuild.Registry.Gen
	}
	return s.ReplaceLog(ctx, func(dir string) error { return storage.CreateLog(dir, s.Self.Host, gen, &first) })
}

// Serving returns the replica if this host leads the log of that cluster, and serves
// it.
func (s *Server) Serving(id cluster.ID) (*replica.Replica, error) {
	own := s.Self.Cluster()
	_, reason := s.Self.Available.Get()
	switch r := s.Self.Replica(); {
	case own != id:
		return nil, fmt.Errorf("this host belongs to cluster %q, not to %q; run `isthmus reset` on the host that should join the other cluster", own, id)
	case r == nil:
		return nil, errors.New("this host is not a voter")
	case !r.Ready() && r.IsSoleVoter():
		return nil, r.Trouble()
	case !r.Ready():
		return nil, errors.New("this voter is not the leader")
	case !r.Serves.Load():
		return nil, errors.New(reason)
	default:
		return r, nil
	}
}

// otherLeader is where the leader is, when it is not this host and the replica knows
// it.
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

// Run runs a replica while there is a log, until ctx ends. A log that must not be used
// any more is deleted. The host is a client then, until the leader adds it again.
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
		case o := <-s.orders:
			stop()
			<-ended
			o.done <- s.changeLog(o.change)
			s.Self.Notify()
			continue
		case discarded = <-ended:
			stop()
		}
		if errors.Is(discarded, rules.ErrLaterRelease) {
			s.setClosed(discarded) // the log is good once this host is upgraded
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
		select { // there is no log
		case <-ctx.Done():
			return ctx.Err()
		case o := <-s.orders:
			o.done <- o.change(s.Dir)
		}
	}
}

// discard is the cause that ends a replica whose log must not be used any more.
type discard struct{ error }

// runReplica runs the log on this host, if there is one, until ctx ends. It returns
// why the log must not be used any more, or nil.
func (s *Server) runReplica(ctx context.Context) error {
	ctx, end := context.WithCancelCause(ctx)
	defer end(nil)
	moved := make(chan struct{}, 1)
	r := s.open(ctx, forReplica{s, end, moved})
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

// addTime is how long a new server waits for the leader, which first sends it all of a registry.
func addTime(r *cluster.Registry) time.Duration {
	return 30*time.Second + time.Duration(rules.Size(r)>>20)*time.Second
}

// open opens the log on this host until that succeeds; nil when there is none any more, or
// ctx ended. The log of a clone stays closed: the original would lack what it took in.
func (s *Server) open(ctx context.Context, server forReplica) *replica.Replica {
	for storage.LogExists(s.Dir) {
		err := storage.FinishLog(s.Dir)
		if err == nil {
			if why := s.Identity.CheckSelf(ctx, s.Cache.Registry()); why != nil {
				s.Self.Refuse(why)
				err = why
			}
		}
		if err == nil {
			if err = s.Closed(); !errors.Is(err, rules.ErrLaterRelease) { // only another run can change that
				var r *replica.Replica
				listener := s.Peers.Client.Transport.Listener(transport.Raft)
				r, err = replica.Open(replica.Config{
					Dir: s.Dir, Version: s.Self.Version, Listener: listener, Server: server,
					Positions: s.Positions, Election: s.Election, Interval: s.Position,
					Await: addTime(s.Cache.Registry()), Feed: s.Cache.Feed(nil), Log: s.Log,
				})
				if err == nil {
					s.setClosed(nil)
					return r
				}
				listener.Close() // Otherwise the other voters would wait for a handshake that nobody answers.
				err = fmt.Errorf("this host cannot use its Raft log: %w (if no voter can, `isthmus recover` on one host rebuilds the log from the hosts' copies of the cluster state)", err)
			}
			if s.setClosed(err); s.giveUp() {
				return nil
			}
		}
		if s.IsSoleVoter() { // else the follower says what is wrong
			s.Self.Available.Set(err.Error())
		}
		if !notify.Wait(ctx, nil, peers.Pause()) {
			return nil
		}
	}
	return nil
}

// Closed is why the log on this host cannot be used: it cannot be read, or a later release
// went on with it. The host follows other voters then, if there are any.
func (s *Server) Closed() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.closed
}

func (s *Server) setClosed(why error) {
	s.mu.Lock()
	changed := (why == nil) != (s.closed == nil)
	s.closed = why
	s.mu.Unlock()
	if changed {
		s.Self.Notify()
	}
}

// giveUp puts the log that cannot be used aside once a leader serves this host, since others
// have it then. It reports whether it did.
func (s *Server) giveUp() bool {
	if served, _ := s.Self.Available.Get(); !served {
		return false
	}
	if err := s.changeLog(func(string) error { return nil }); err != nil {
		s.Log.WithError(err).Error("cannot move the unusable Raft log aside")
		return false
	}
	return true
}

// changeLog replaces or deletes the log while no replica runs. One that cannot be used is
// kept aside: another release may read it.
func (s *Server) changeLog(change func(dir string) error) error {
	if why := s.Closed(); why != nil {
		kept, err := storage.SetLogAside(s.Dir)
		if err != nil {
			return err
		}
		s.Log.WithField("cause", why).WithField("kept", kept).Warn("this host discards its Raft log and continues as a client")
		s.setClosed(nil)
	}
	return change(s.Dir)
}

// behind has the log rebuilt, since a copy is newer, if no other voter can fill it again.
func (s *Server) behind(r *replica.Replica, gen, index uint64) error {
	why := rolledBackText(r.Registry(), gen, index)
	if !r.IsSoleVoter() {
		return errors.New(why + "; the disks of other voters were also rolled back, so run `isthmus recover` on one host")
	}
	why += rebuilding
	s.rolledBack(r, why)
	return errors.New(why)
}

const rebuilding = "; rebuilding the log from the cluster state and address blocks of all reachable hosts"

// rolledBackText says that a copy is newer than the log.
func rolledBackText(own *cluster.Registry, gen, index uint64) string {
	return fmt.Sprintf("the Raft log on this host ends at index %d (generation %d), but a copy of the cluster state is at index %d (generation %d), so this host's disk was rolled back", own.Index, own.Gen, index, gen)
}

// rolledBack is called when there is a newer copy than the log of the only voter: its
// disk was rolled back. The log is rebuilt.
func (s *Server) rolledBack(r *replica.Replica, why string) {
	s.Distrust(errors.New(why))
	s.Self.Available.Set(why)
	select {
	case s.Rebuild <- r:
	default: // it waits for that already
	}
}

// Distrust ends the service of this host: others have seen more than its log has. Only
// another log changes that.
func (s *Server) Distrust(why error) {
	s.mu.Lock()
	first := s.stale == nil
	if first {
		s.stale = why
	}
	s.mu.Unlock()
	if first {
		if r := s.Self.Replica(); r != nil {
			r.Serves.Store(false)
		}
		s.Log.WithField("cause", why).Error("the Raft log on this host was rolled back")
		s.Self.Notify()
	}
}

// Review discards the log of this host when the leader's configuration is newer than
// all that this log knows, and does not include it.
func (s *Server) Review(registry *cluster.Registry, u rpc.Update) error {
	r := s.Self.Replica()
	if r == nil || registry == nil || slices.ContainsFunc(s.Peers.Servers(), func(v rpc.Server) bool { return v.ID == string(r.ID) }) {
		return nil
	}
	end := r.End()
	switch {
	case registry.Gen > r.Gen:
		r.Discard(fmt.Errorf("the Raft log was superseded: the cluster state now has generation %d", registry.Gen))
	case !r.Includes(r.ID): // it is being added, or never was
		if r.Overdue() {
			r.Discard(errors.New("the leader did not finish adding this server"))
		}
	case end.Term < u.Committed.Term || end.Term == u.Committed.Term && end.Index <= u.Committed.Index:
		r.Discard(errors.New("this host is no longer a voter"))
	default:
		return errors.New("this host may no longer be a voter; querying the leader again")
	}
	return nil
}

// Outdated takes in that the log goes on in a later generation, with these servers. The
// log of an earlier one is deleted, since it may have entries that were never committed.
// When this host is the only server of the later one, its own disk was rolled back.
func (s *Server) Outdated(ctx context.Context, gen uint64, servers []rpc.Server) {
	if len(servers) == 0 {
		return
	}
	if own := s.Self.Replica(); own != nil {
		switch {
		case own.Gen >= gen:
			return
		case len(servers) == 1 && servers[0].Host == s.Self.Host:
			s.rolledBack(own, rolledBackText(own.Registry(), gen, 0)+rebuilding)
			return
		}
		s.Log.WithField("generation", gen).Warn("the cluster state was rebuilt on another host; deleting the local Raft log")
		if err := s.ReplaceLog(ctx, storage.DeleteLog); err != nil {
			s.Log.WithError(err).Error("cannot delete the Raft log on this host")
			return
		}
	}
	if s.Cache.Registry().Gen < gen {
		s.Peers.SetServers(servers)
		s.Peers.DoubtLeader()
	}
}
