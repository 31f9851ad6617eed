package ledger

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/sirupsen/logrus"
	bolt "go.etcd.io/bbolt"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/client"
	"github.com/isthmus-net/isthmus/internal/ledger/discovery"
	"github.com/isthmus-net/isthmus/internal/ledger/identity"
	"github.com/isthmus-net/isthmus/internal/ledger/peers"
	"github.com/isthmus-net/isthmus/internal/ledger/recovery"
	"github.com/isthmus-net/isthmus/internal/ledger/replica"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/ledger/server"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// Ledger is one host's part of the replicated log. All methods may be called
// at the same time, and before Run.
type Ledger struct {
	cfg       Config
	cache     *storage.Cache
	self      *peers.Self
	peers     *peers.Directory
	identity  *identity.Checker
	server    *server.Server
	client    *client.Client
	recovery  *recovery.Recovery
	discovery *discovery.Discovery
}

// ErrDissolved is what Run returns after the cluster of this host, which had no
// pools, dissolved into another: this host has forgotten its cluster, and a new
// Ledger over the same state joins the other one.
var ErrDissolved = discovery.ErrDissolved

// Open reads what is on disk and registers the ledger's RPC methods with the
// transport. It starts nothing.
func Open(cfg Config) (*Ledger, error) {
	l := &Ledger{cfg: cfg.withDefaults()}
	if err := l.open(); err != nil {
		return nil, fmt.Errorf("open the cluster state: %w", err)
	}
	l.identity.Handle(cfg.Transport)
	l.server.Handle(cfg.Transport)
	l.discovery.Handle(cfg.Transport)
	l.recovery.Handle(cfg.Transport)
	return l, nil
}

// open makes the parts, each from those above it.
func (l *Ledger) open() (err error) {
	cfg, log := l.cfg, l.cfg.Log
	db := storage.DB{DB: cfg.DB}
	if l.cache, err = storage.OpenCache(db, filepath.Join(filepath.Dir(cfg.Dir), storage.JournalFile)); err != nil {
		return err
	}
	l.self = &peers.Self{Host: cfg.Host, Hello: cfg.Self, Version: cfg.Version, Local: cfg.Local, DB: db, Log: log}
	l.self.Also(l.cache.Notify)
	if err := l.self.Open(); err != nil {
		return err
	}
	if l.peers, err = peers.Open(peers.Config{
		Join: cfg.Join, Port: cfg.Port, Client: &rpc.Client{Transport: cfg.Transport},
		Self: l.self, Cache: l.cache, Log: log,
	}); err != nil {
		return err
	}
	if l.identity, err = identity.New(identity.Config{
		Strict: cfg.Strict,
		Self:   l.self, Cache: l.cache, Peers: l.peers, Log: log,
	}); err != nil {
		return err
	}
	positions, err := replica.OpenPositions(l.cache)
	if err != nil {
		return err
	}
	l.server = server.New(server.Config{
		Timing: cfg.Timing, Dir: cfg.Dir, MaxRegistry: cfg.MaxRegistry,
		Self: l.self, Cache: l.cache, Positions: positions, Peers: l.peers, Identity: l.identity, Log: log,
	})
	l.client = client.New(client.Config{
		Self: l.self, Cache: l.cache, Peers: l.peers, Identity: l.identity, Server: l.server, MaxLag: cfg.Timing.MaxLag, Log: log,
	})
	l.recovery = recovery.New(recovery.Config{
		Problem: func() string { return l.Status().Error },
		Self:    l.self, Cache: l.cache, Peers: l.peers, Identity: l.identity, Server: l.server, Log: log,
	})
	l.discovery, err = discovery.New(discovery.Config{
		Force: cfg.Force, Former: cfg.FormerMembers,
		Self: l.self, Cache: l.cache, Peers: l.peers, Identity: l.identity, Server: l.server, Client: l.client, Log: log,
	})
	return err
}

// Run takes part in the cluster until ctx ends. A log or a disk that cannot be
// used does not end it: the copy serves on, and Status says what is wrong.
func (l *Ledger) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { l.cache.Run(ctx, l.cfg.Log); return nil })
	g.Go(func() error { l.identity.Run(ctx); return nil })
	g.Go(func() error { l.recovery.Run(ctx); return nil })
	g.Go(func() error { return l.server.Run(ctx) })
	g.Go(func() error { return l.discovery.Run(ctx) })
	g.Go(func() error {
		if _, err := l.self.AwaitCluster(ctx); err != nil {
			return err
		}
		g.Go(func() error { l.client.Run(ctx); return nil })
		g.Go(func() error { l.client.MonitorLag(ctx); return nil })
		l.client.Follow(ctx, l.discovery.FindServers)
		return nil
	})
	err := g.Wait()
	switch {
	case errors.Is(err, ErrDissolved):
		if failed := l.discovery.Forget(); failed != nil { // the next run tries again
			err = failed
		}
	case errors.Is(err, context.Canceled):
		return nil
	}
	if err != nil {
		return fmt.Errorf("replicate the cluster state: %w", err)
	}
	return nil
}

// ID is the cluster of this host, "" while it has none.
func (l *Ledger) ID() cluster.ID { return l.self.Cluster() }

// Cluster waits until this host belongs to a cluster. One that has the state of another machine never does: others would
// take it for that host, if that is off.
func (l *Ledger) Cluster(ctx context.Context) (cluster.ID, error) {
	id, err := l.self.AwaitCluster(ctx)
	if err != nil {
		return "", fmt.Errorf("join a cluster: %w (%s)", err, l.Status().Error)
	}
	if rules.OtherMachine(l.Registry().Hosts[l.cfg.Host], l.cfg.Self.Machine) != "" {
		<-ctx.Done()
		return "", ctx.Err()
	}
	return id, nil
}

// Adopt returns the machine that the cluster knows as this host, for another one that goes on as that. Two cannot: it refuses
// while the other one answers.
func (l *Ledger) Adopt(ctx context.Context) (cluster.Machine, error) {
	h := l.Registry().Hosts[l.cfg.Host]
	if rules.OtherMachine(h, l.cfg.Self.Machine) == "" {
		return cluster.Machine{}, errors.New("the cluster does not consider this host a clone on another machine, so there is nothing to adopt")
	}
	for range 5 { // a busy one may miss a question
		if why := l.identity.Elsewhere(ctx, h, l.peers.Addresses()[l.cfg.Host]); why != nil {
			return cluster.Machine{}, why
		}
	}
	return h.Machine, nil
}

// Registry is the newest copy on this host: never nil, never changed, and what
// was known last when no voter is in reach.
func (l *Ledger) Registry() *cluster.Registry { return l.cache.Registry() }

// Fresh reports whether the copy includes the Hello of this run: it is then
// newer than everything that an earlier run was told.
func (l *Ledger) Fresh() bool { return l.identity.Confirmed() }

// Boot says what this host may believe of its own disk in this run. It changes
// with time, which Subscribe tells. A start is Settled within 1.2 s after Run
// began; at once when nothing is stored, or there is nobody to ask (JOIN is empty,
// and neither the registry nor UpdateAddresses knows another host). A Suspect may
// come later, and ends when the cluster has confirmed the run ([Ledger.Fresh]).
func (l *Ledger) Boot() cluster.Boot { return l.identity.Boot() }

// Subscribe returns a one-slot channel that is signalled on any change of
// Registry, Fresh or Status. It lives as long as the Ledger.
func (l *Ledger) Subscribe() <-chan struct{} { return l.cache.Subscribe() }

// UpdateAddresses says where hosts are heard of now; a server that moved is
// found there.
func (l *Ledger) UpdateAddresses(addresses map[cluster.HostID]netip.AddrPort) {
	l.peers.SetAddresses(addresses)
}

// Members is where the other hosts of the cluster may be.
func (l *Ledger) Members() []netip.AddrPort {
	return slices.Concat(slices.Collect(maps.Values(l.peers.Members(l.Registry())))...)
}

// Propose asks the cluster for one change and returns its result. It stamps
// the command with host, session and request, and takes at most five seconds.
// A refusal is returned as a *cluster.Refusal. An *Unreachable says that no
// leader answered, through one change of leader at least. The command may be
// applied later all the same, but never after a later one of this host.
//
// Normally the copy includes the change when Propose returns.
func (l *Ledger) Propose(ctx context.Context, c cluster.Command) (cluster.Result, error) {
	return l.client.Propose(ctx, c)
}

// Understood refuses, as Propose does, what only hosts of a later release know, while
// there are others in the cluster.
func (l *Ledger) Understood(ctx context.Context, version uint64) error {
	return l.client.CheckMembers(ctx, version)
}

// Sync waits until the copy includes everything that the cluster agreed before
// the call: Registry is then as new as if it had been read from the leader. It
// takes at most five seconds, and returns an *Unreachable when no leader
// answers.
func (l *Ledger) Sync(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, client.Timeout)
	defer cancel()
	id, err := l.Cluster(ctx)
	if err != nil {
		return l.client.Unreachable(err)
	}
	return l.client.Sync(ctx, id)
}

// Await blocks until the copy includes an index of the log, as Result.Index and
// Lease.ID give it, or ctx ends. A copy of a registry that was rebuilt since
// counts: its index is higher, and it says what became of what was there.
func (l *Ledger) Await(ctx context.Context, index uint64) error { return l.cache.Await(ctx, index) }

// Backup writes this host's copy of the registry as JSON: hosts, pools,
// networks and leases, with their public keys and addresses, but no secret. A
// host without a cluster has none.
func (l *Ledger) Backup(_ context.Context, to io.Writer) error {
	return recovery.WriteBackup(to, *l.Registry())
}

// Recover rebuilds the log with this host as its only voter, from what all
// hosts in reach know, when the majority of the voters is lost for good. It
// refuses while a leader is in reach. Of two groups of hosts that cannot reach
// each other it must be said in one alone: when they meet, the voters of the
// lower generation drop their log.
//
// Run must be running. guard may be nil.
func (l *Ledger) Recover(ctx context.Context, guard Guard) (Report, error) {
	if l.ID() == "" {
		return Report{}, errors.New("recover the cluster state: this host does not belong to a cluster; use `isthmus restore` to restore a backup on it")
	}
	return l.recovery.Recover(ctx, guard)
}

// Restore rebuilds the log with this host as its only voter, from a Backup and
// what all hosts in reach know. It refuses where that would take something
// back: while a leader is in reach, whose registry is newer than any backup,
// and while any host in reach has a newer copy, from which Recover goes on.
// This host may belong to no cluster yet.
func (l *Ledger) Restore(ctx context.Context, from io.Reader, guard Guard) (Report, error) {
	defer l.discovery.Pause()()
	return l.recovery.Restore(ctx, from, guard)
}

// Config is what a Ledger is made from.
type Config struct {
	// Transport must be run by the caller. The ID of its Cluster should be the
	// Ledger's.
	Transport     *transport.Transport
	DB            *bolt.DB         // holds the copy, the cluster and the last known servers
	Dir           string           // holds a server's log; made when needed
	Host          cluster.HostID   // this host
	Self          cluster.Hello    // what it says of itself; the nonce is set here
	Join          []string         // host[:port] entries, resolved anew at each try
	Port          uint16           // of entries of Join that have none
	Force         bool             // found a cluster although members of Join do not answer
	FormerMembers []netip.AddrPort // members of the cluster that this host left; asked before it founds one
	// Strict makes Boot suspect until the cluster has confirmed this run.
	Strict      bool
	Local       Local  // nil: this host has nothing but a ledger
	Timing      Timing // zero fields have their defaults
	Version     uint64 // of the log that this host understands, for tests; 0: rules.Version
	MaxRegistry int    // in bytes, for tests; 0: server.MaxRegistry
	Log         logrus.FieldLogger
}

// Local is the rest of this host.
type Local = peers.Local

// ledgerOnly is a host that uses no blocks.
type ledgerOnly struct{}

func (ledgerOnly) Claims() []cluster.Claim               { return nil }
func (ledgerOnly) Prepare(context.Context, uint64) error { return nil }
func (ledgerOnly) MayBeLost([]cluster.HostID) bool       { return true }

// Timing is how patient the voters are.
type Timing = server.Timing

func (c Config) withDefaults() Config {
	c.Join = slices.DeleteFunc(slices.Clone(c.Join), func(s string) bool { return strings.TrimSpace(s) == "" })
	if c.Local == nil {
		c.Local = ledgerOnly{}
	}
	c.Version, c.MaxRegistry = cmp.Or(c.Version, rules.Version), cmp.Or(c.MaxRegistry, server.MaxRegistry)
	c.Self.Nonce = rand.Uint64() | 1
	c.Timing = Timing{
		Election: cmp.Or(c.Timing.Election, time.Second),
		Position: cmp.Or(c.Timing.Position, time.Second),
		Stable:   cmp.Or(c.Timing.Stable, 10*time.Second),
		Replace:  cmp.Or(c.Timing.Replace, time.Minute),
		MaxLag:   cmp.Or(c.Timing.MaxLag, 10*time.Second),
	}
	return c
}

// Leave takes this host out of the cluster: first its server, if it has one,
// then the host. The caller has given all networks back, and deletes the state
// afterwards; until then this host does not come back by itself. It takes until
// another host has the log in its place, or ctx ends. A host that belongs to
// no cluster has nothing to leave.
func (l *Ledger) Leave(ctx context.Context) error {
	id := l.ID()
	if id == "" {
		return nil
	}
	for _, n := range l.Registry().Networks {
		if slices.Contains(n.Holders, l.cfg.Host) {
			return fmt.Errorf("leave the cluster: %w", cluster.Refuse(cluster.InUse, "this host still has the network on %v; remove the network from this host first", n.Pools))
		}
	}
	err := l.handOver(ctx, id)
	if err == nil {
		err = l.client.OpenSession(ctx, id) // to leave needs one, and there will be no other
	}
	if err != nil {
		return fmt.Errorf("leave the cluster: %w", err)
	}
	if _, err := l.Propose(ctx, cluster.Command{Leave: &cluster.Leave{}}); err != nil {
		return fmt.Errorf("leave the cluster: %w", err)
	}
	return nil
}

// Resign returns when other hosts keep the log without this one, which stays a member. The leader lets one voter go at a
// time, and none without which the rest would be no majority. Unless the host leaves, it may get a vote again later.
func (l *Ledger) Resign(ctx context.Context) error {
	id := l.ID()
	if id == "" {
		return nil
	}
	return l.handOver(ctx, id)
}

// handOver returns when this host has no log any more. The last host of a cluster
// takes the log with it.
func (l *Ledger) handOver(ctx context.Context, id cluster.ID) error {
	for {
		changed := l.self.Changed()
		available, _ := l.self.Available.Get()
		needed := !available || slices.ContainsFunc(l.peers.Servers(), func(s Server) bool { return s.Host == l.cfg.Host })
		last := true
		for _, h := range l.Registry().Hosts {
			last = last && (h.ID == l.cfg.Host || h.Tombstone || !h.Address.IsValid())
		}
		if last || !needed && l.self.Replica() == nil {
			return nil
		}
		if !needed { // the leader has taken this server out
			if err := l.server.ReplaceLog(ctx, storage.DeleteLog); err != nil {
				return err
			}
			continue
		}
		err := l.client.AtLeader(ctx, id, func(*replica.Replica) error {
			l.server.SetLeaving(l.cfg.Host)
			return nil
		}, func(ctx context.Context, at netip.AddrPort) (netip.AddrPort, error) {
			reply, err := rpc.Leaving.Call(ctx, l.peers.Client, at, rpc.LeavingRequest{Cluster: id})
			return reply.Leader, err
		})
		if !notify.Wait(ctx, changed, time.Second) {
			if err != nil {
				return l.client.Unreachable(err)
			}
			return errors.New("this host stores the Raft log, and no other host that could take over is reachable; start another host and wait until it has connected")
		}
	}
}
