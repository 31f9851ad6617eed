package replica

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// Server is who runs a replica: it finds the other servers, and is told what happens.
type Server interface {
	Dial(context.Context, cluster.HostID) (net.Conn, error)
	// Knows reports whether a server that is not in the configuration of this log
	// may connect all the same.
	Knows(raft.ServerID) bool
	// Exchange sends a handshake to another server, and returns its answer.
	Exchange(context.Context, rpc.Handshake) (rpc.Handshake, error)
	// LeaderChanged is called when there is another leader.
	LeaderChanged()
	// ReadyChanged is called when this server became the leader, or ceased to be.
	ReadyChanged()
	// Discard is called when the log must not be used any more, with ErrLaterRelease when
	// this host must not. It must not block.
	Discard(why error)
}

// Config is what a Replica is made from.
type Config struct {
	Dir       string // of the log, which must exist
	Version   uint64 // of the log that this host understands
	Listener  net.Listener
	Server    Server
	Positions *Positions
	Election  time.Duration // without a leader, before the server stands for election
	Interval  time.Duration // between two exchanges of positions
	Await     time.Duration // for which a new server waits to be added to the configuration
	Feed      *storage.Feed // of the copy
	Log       logrus.FieldLogger
}

// Replica is a running server.
type Replica struct {
	ID     raft.ServerID
	Gen    uint64 // generation of the registry in the log
	Opened time.Time
	Store  *storage.LogStore
	Health Health
	// Serves is set while this server serves other hosts whenever it leads: none of them knows
	// more than its log.
	Serves atomic.Bool

	cfg       Config
	fsm       *fsm
	raft      *raft.Raft
	transport requests
	conns     *conns
	run       uint64
	start     rpc.Position  // where the log ended when it was opened
	ready     atomic.Bool   // leader, and everything committed before is applied
	recheck   chan struct{} // the disk writes again: this server may lead
	shared    shared
	reloading sync.Mutex

	mu   sync.Mutex
	told map[string]rpc.Position // how far the other servers know this log to be
}

// ErrRolledBack says that a log was replaced by an older state of itself.
var ErrRolledBack = errors.New("the Raft log on this host was rolled back to an older disk state")

// Discard says that the log must not be used any more.
func (r *Replica) Discard(why error) { r.cfg.Server.Discard(why) }

// Registry is what the committed log says.
func (r *Replica) Registry() *cluster.Registry { return r.fsm.Registry() }

// Overdue reports whether a new server should be in the configuration by now.
func (r *Replica) Overdue() bool { return time.Since(r.Opened) > r.cfg.Await }

// Ready reports whether this server leads and has applied all that was committed
// before.
func (r *Replica) Ready() bool { return r.ready.Load() }

var errStarting = errors.New("the voter is starting")

// Trouble says why the only voter is not ready.
func (r *Replica) Trouble() error {
	if err := r.Store.Failure(); err != nil {
		return fmt.Errorf("the voter cannot write its Raft log: %w (is its disk full?)", err)
	}
	if d := r.Store.Stalled(); d > diskTimeout {
		return fmt.Errorf("the voter's disk is stalled: a write has been pending for %s", d.Round(time.Second))
	}
	return errStarting
}

// Propose commits a command and returns the answer of the rules. After an error
// the command may still be committed.
func (r *Replica) Propose(ctx context.Context, c cluster.Command) (cluster.Result, error) {
	if !r.ready.Load() {
		return cluster.Result{}, r.Trouble()
	}
	b, err := json.Marshal(c)
	if err != nil {
		return cluster.Result{}, fmt.Errorf("encode command: %w", err)
	}
	future := r.raft.Apply(b, time.Second)
	if err := wait(ctx, future); err != nil {
		return cluster.Result{}, fmt.Errorf("write the Raft log: %w", err)
	}
	return future.Response().(cluster.Result), nil
}

// ReadIndex waits until all that was committed before is applied, and returns the
// registry's index. The server must be ready.
func (r *Replica) ReadIndex(ctx context.Context) (uint64, error) {
	if err := wait(ctx, r.raft.Barrier(time.Second)); err != nil {
		return 0, fmt.Errorf("read the Raft log: %w", err)
	}
	return r.Registry().Index, nil
}

// Verify fails when this server leads no more.
func (r *Replica) Verify(ctx context.Context) error {
	if err := wait(ctx, r.raft.VerifyLeader()); err != nil {
		return fmt.Errorf("read the Raft log: %w", err)
	}
	return nil
}

// Snapshot writes a snapshot now.
func (r *Replica) Snapshot(ctx context.Context) error { return wait(ctx, r.raft.Snapshot()) }

// wait waits for raft, but no longer than ctx: a disk may hang, and a raft that is shut down never answers for what was
// committed and not yet applied (raft/fsm.go).
func wait(ctx context.Context, future raft.Future) error {
	done := make(chan error, 1)
	go func() { done <- future.Error() }()
	select {
	case <-ctx.Done():
		return ctx.Err()
	case err := <-done:
		return err
	}
}

// Open starts raft on a log.
func Open(c Config) (*Replica, error) {
	store, err := storage.OpenLog(filepath.Join(c.Dir, storage.LogFile))
	if err != nil {
		return nil, err
	}
	r := &Replica{
		Opened: time.Now(), Store: store,
		cfg: c, fsm: newFSM(c.Version, c.Feed, c.Server.Discard), run: rand.Uint64(), recheck: make(chan struct{}, 1), told: map[string]rpc.Position{},
	}
	if err := r.open(); err != nil {
		r.Close()
		return nil, fmt.Errorf("open the Raft log in %s: %w", c.Dir, err)
	}
	return r, nil
}

func (r *Replica) open() (err error) {
	// Raft panics where entries are missing after the snapshot that it can read.
	defer func() {
		if damage := recover(); damage != nil {
			err = fmt.Errorf("%v", damage)
		}
	}()
	if r.ID, r.Gen, r.start.Term, err = r.Store.Identity(); err != nil {
		return err
	}
	logger := newLogger(r.cfg.Log)
	snapshots, err := raft.NewFileSnapshotStoreWithLogger(r.cfg.Dir, 2, logger)
	if err != nil {
		return err
	}
	r.conns = newConns(connConfig{
		server: r.ID, listener: r.cfg.Listener, dial: r.cfg.Server.Dial,
		handshake: r.handshake, sent: r.sent, check: r.check,
		admit: func(id raft.ServerID) bool { return r.Includes(id) || r.cfg.Server.Knows(id) },
	})
	r.transport = requests{raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		ServerAddressProvider:   addressProvider{},
		Stream:                  r.conns,
		MaxPool:                 2,
		Timeout:                 2 * r.cfg.Election,
		Logger:                  logger,
		MsgpackUseNewTimeFormat: true,
	}), make(chan raft.RPC), &r.Health}
	config := raft.DefaultConfig()
	config.LocalID = r.ID
	config.Logger = logger
	config.NoLegacyTelemetry = true
	config.ShutdownOnRemove = false
	config.SnapshotThreshold = snapshotEvery(r.Registry())
	config.TrailingLogs = 256
	// Each message to another voter says how far the log is committed. This is how long raft waits before it sends one for that
	// alone, again and again while there is nothing new (raft/replication.go). Hosts need not wait for it: the leader streams
	// them what was committed at once.
	config.CommitTimeout = r.cfg.Election
	config.HeartbeatTimeout, config.ElectionTimeout, config.LeaderLeaseTimeout = r.cfg.Election, r.cfg.Election, r.cfg.Election*49/50
	if r.raft, err = raft.NewRaft(config, r.fsm, r.Store, r.Store, snapshots, r.transport); err != nil {
		return err
	}
	r.start.Index = r.raft.LastIndex()
	r.raft.RegisterObserver(raft.NewObserver(nil, false, r.Health.observe(r.cfg.Server.LeaderChanged)))
	r.conns.tasks.Go(r.pass)
	r.conns.open()
	if !r.IsSoleVoter() {
		return nil
	}
	// A sole voter need not wait for others. A shorter timeout makes it stand for
	// election at once.
	hurry := r.raft.ReloadableConfig()
	hurry.HeartbeatTimeout, hurry.ElectionTimeout = config.LeaderLeaseTimeout, config.LeaderLeaseTimeout
	return r.raft.ReloadConfig(hurry)
}

// SkipTransfer makes Close end without handing over, as a crash does. It is for
// tests.
func (r *Replica) SkipTransfer() { r.ready.Store(false) }

// Close ends the server. A leader first hands over to another voter.
func (r *Replica) Close() error {
	if r.ready.Load() && !r.IsSoleVoter() {
		ctx, cancel := context.WithTimeout(context.Background(), r.cfg.Election)
		if err := wait(ctx, r.raft.LeadershipTransfer()); err == nil {
			r.ready.Store(false)
		}
		cancel()
	}
	var errs []error
	r.Store.Stop()
	if r.conns != nil {
		errs = append(errs, r.conns.Close()) // raft may be waiting for one
	}
	if r.raft != nil {
		errs = append(errs, r.raft.Shutdown().Error())
	}
	if r.transport.NetworkTransport != nil {
		r.transport.CloseStreams()
		errs = append(errs, r.transport.Close())
	}
	return errors.Join(append(errs, r.Store.Close())...)
}

// diskTimeout is how long a leader may take to write before the others choose another one.
const diskTimeout = 5 * time.Second

// Run watches the leadership, the disk and the other servers. It returns some time
// after ctx ended, and only once the server is closed.
func (r *Replica) Run(ctx context.Context) {
	var tasks sync.WaitGroup
	tasks.Go(func() { r.watchLeadership(ctx) })
	tasks.Go(func() { r.watchDisk(ctx) })
	tasks.Go(func() { r.exchangePositions(ctx) })
	tasks.Wait()
}

func (r *Replica) watchLeadership(ctx context.Context) {
	for {
		var leader bool
		select {
		case <-ctx.Done():
			return
		case leader = <-r.raft.LeaderCh():
		case <-r.recheck:
			leader = r.raft.State() == raft.Leader
		}
		r.pace(leader)
		ready := leader && wait(ctx, r.raft.Barrier(0)) == nil
		if ready {
			r.Health.reset()
			r.fsm.setCommitted(r.Servers())
		}
		r.ready.Store(ready)
		r.cfg.Server.ReadyChanged()
	}
}

// pace sets how often a leader sends heartbeats: raft does it five to ten times within the timeout. Two to four are enough,
// and bear half a second in which a busy machine does nothing. Who follows waits no longer than before.
func (r *Replica) pace(leader bool) {
	r.reload(func(c *raft.ReloadableConfig) {
		c.HeartbeatTimeout = r.cfg.Election
		if leader {
			c.HeartbeatTimeout = r.cfg.Election * 12 / 5
		}
		c.ElectionTimeout = c.HeartbeatTimeout // may not be less
	})
}

// reload changes settings of raft.
func (r *Replica) reload(change func(*raft.ReloadableConfig)) {
	r.reloading.Lock()
	defer r.reloading.Unlock()
	c := r.raft.ReloadableConfig()
	if change(&c); c == r.raft.ReloadableConfig() {
		return
	}
	if err := r.raft.ReloadConfig(c); err != nil {
		r.cfg.Log.WithError(err).Warn("cannot reload the Raft settings")
	}
}

// watchDisk cuts a leader whose disk hangs off from the others until it writes
// again. Raft goes on with its heartbeats meanwhile, so nobody else would lead.
func (r *Replica) watchDisk(ctx context.Context) {
	for paused := false; ; {
		select {
		case <-ctx.Done():
			return
		case <-notify.Tick(diskTimeout / 5):
		}
		hangs := r.Store.Stalled() > diskTimeout && (paused || r.raft.State() == raft.Leader && !r.IsSoleVoter())
		if hangs == paused {
			continue
		}
		paused = hangs
		r.conns.pause(paused)
		if paused {
			r.ready.Store(false)
			r.cfg.Server.ReadyChanged()
		} else {
			notify.Send(r.recheck)
		}
	}
}

// exchangePositions tells the other servers how far this log is, whenever that
// changed, and learns the same of theirs.
func (r *Replica) exchangePositions(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-notify.Tick(r.cfg.Interval):
		}
		var servers []string
		var asking sync.WaitGroup
		now := r.state().Now
		for _, s := range r.Servers() {
			id := string(s.ID)
			servers = append(servers, id)
			if s.ID != r.ID && !r.knows(id, now) {
				asking.Go(func() { r.exchange(ctx, id) })
			}
		}
		asking.Wait()
		r.reload(func(c *raft.ReloadableConfig) { c.SnapshotThreshold = snapshotEvery(r.Registry()) })
		if !r.Includes(r.ID) && r.Overdue() {
			r.cfg.Server.Discard(errors.New("no leader added this server to the Raft configuration in time"))
		}
		if err := r.cfg.Positions.Save(servers); err != nil {
			r.cfg.Log.WithError(err).Warn("cannot store the log positions of the other voters")
		}
	}
}

// exchange exchanges positions with one server.
func (r *Replica) exchange(ctx context.Context, server string) {
	own := r.handshake(server)
	if reply, err := r.cfg.Server.Exchange(ctx, own); err == nil {
		r.sent(own)
		_ = r.check(reply) // the connections of raft act on what it says
	}
}

// ServeExchange answers the Exchange of another server.
func (r *Replica) ServeExchange(from cluster.HostID, h rpc.Handshake) (rpc.Handshake, error) {
	if h.To != string(r.ID) {
		return rpc.Handshake{}, fmt.Errorf("the Raft log of server %s no longer exists on this host", h.To)
	}
	if storage.HostOf(raft.ServerID(h.Own.Server)) != from {
		return rpc.Handshake{}, fmt.Errorf("server %s runs on another host", h.Own.Server)
	}
	own := r.handshake(h.Own.Server)
	r.sent(own) // else this server asks in turn
	_ = r.check(h)
	return own, nil
}
