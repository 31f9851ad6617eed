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

// Server is the owner of a Replica. It connects the replica to other servers and receives its notifications.
type Server interface {
	Dial(context.Context, cluster.HostID) (net.Conn, error)
	// Knows reports whether a server may connect even though it is not in the configuration of the local log.
	Knows(raft.ServerID) bool
	// Exchange sends a handshake to another server and returns that server's handshake.
	Exchange(context.Context, rpc.Handshake) (rpc.Handshake, error)
	// LeaderChanged is called when the leader changes.
	LeaderChanged()
	// ReadyChanged is called when this server gains or loses leadership.
	ReadyChanged()
	// Discard is called when the log must no longer be used. If why is rules.ErrLaterRelease, the log is intact but
	// this release cannot use it. Discard must not block.
	Discard(why error)
}

// Config configures a Replica.
type Config struct {
	Dir        string // directory of the log, which must exist
	Version    uint64 // highest supported log version
	Listener   net.Listener
	Server     Server
	Positions  *Positions
	Election   time.Duration // time without a leader before the server starts an election
	Interval   time.Duration // interval between position exchanges
	AddTimeout time.Duration // how long a new server waits to be added to the configuration
	Feed       *storage.Feed // updates the local copy
	Log        logrus.FieldLogger
}

// Replica is a running Raft server.
type Replica struct {
	ID     raft.ServerID
	Gen    uint64 // generation of the cluster state in the log
	Opened time.Time
	Store  *storage.LogStore
	Health Health
	// Serving is set while this server serves other hosts as their leader. It is set only after a check that no host
	// has a newer state than the log.
	Serving atomic.Bool

	cfg       Config
	fsm       *fsm
	raft      *raft.Raft
	transport transportProxy
	conns     *conns
	run       uint64
	start     rpc.Position  // end of the log when it was opened
	ready     atomic.Bool   // this server is the leader and has applied all earlier commits
	readyTerm atomic.Uint64 // term in which this server last became ready
	recheck   chan struct{} // signaled when a stalled disk recovers, so that this server may lead again
	shared    followerCache
	reloading sync.Mutex

	mu            sync.Mutex
	sentPositions map[string]rpc.Position // position of this log last sent to each server
}

// ErrRolledBack indicates that the local log was replaced by an older version of itself.
var ErrRolledBack = errors.New("the Raft log on this host was rolled back to an older disk state")

// Discard reports to the Server that the log must no longer be used.
func (r *Replica) Discard(why error) { r.cfg.Server.Discard(why) }

// State returns the cluster state that results from the applied entries.
func (r *Replica) State() *cluster.State { return r.fsm.State() }

// Overdue reports whether a new server should have been added to the configuration by now.
func (r *Replica) Overdue() bool { return time.Since(r.Opened) > r.cfg.AddTimeout }

// Ready reports whether this server is the leader and has applied all entries that were committed before its election.
func (r *Replica) Ready() bool { return r.ready.Load() }

var errStarting = errors.New("the voter is starting")

// NotReadyError returns the reason why a sole voter is not ready.
func (r *Replica) NotReadyError() error {
	if err := r.Store.Failure(); err != nil {
		return fmt.Errorf("the voter cannot write its Raft log: %w (is its disk full?)", err)
	}
	if d := r.Store.Stalled(); d > diskTimeout {
		return fmt.Errorf("the voter's disk is stalled: a write has been pending for %s", d.Round(time.Second))
	}
	return errStarting
}

// Propose commits a command and returns the result from the FSM. If it returns an error, the command may still be
// committed.
func (r *Replica) Propose(ctx context.Context, c cluster.Command) (cluster.Result, error) {
	results, err := r.ProposeAll(ctx, []cluster.Command{c})
	if err != nil {
		return cluster.Result{}, err
	}

	return results[0], nil
}

// ProposeAll is like Propose for several commands. It queues all of them in order before it waits for the first.
func (r *Replica) ProposeAll(ctx context.Context, cmds []cluster.Command) ([]cluster.Result, error) {
	if !r.ready.Load() {
		return nil, r.NotReadyError()
	}

	var futures []raft.ApplyFuture
	for _, c := range cmds {
		b, err := json.Marshal(c)
		if err != nil {
			return nil, fmt.Errorf("encode command: %w", err)
		}

		futures = append(futures, r.raft.Apply(b, time.Second))
		if ctx.Err() != nil {
			return nil, fmt.Errorf("write the Raft log: %w", ctx.Err())
		}
	}

	var results []cluster.Result
	for _, future := range futures {
		if err := wait(ctx, future); err != nil {
			return nil, fmt.Errorf("write the Raft log: %w", err)
		}

		results = append(results, future.Response().(cluster.Result))
	}

	return results, nil
}

// ReadIndex waits until all previously committed entries are applied, and returns the index of the state. The server
// must be ready.
func (r *Replica) ReadIndex(ctx context.Context) (uint64, error) {
	if err := wait(ctx, r.raft.Barrier(time.Second)); err != nil {
		return 0, fmt.Errorf("read the Raft log: %w", err)
	}
	return r.State().Index, nil
}

// Verify returns an error if this server is no longer the leader.
func (r *Replica) Verify(ctx context.Context) error {
	if err := wait(ctx, r.raft.VerifyLeader()); err != nil {
		return fmt.Errorf("read the Raft log: %w", err)
	}
	return nil
}

// Snapshot takes a Raft snapshot immediately.
func (r *Replica) Snapshot(ctx context.Context) error { return wait(ctx, r.raft.Snapshot()) }

// wait waits until future completes or ctx is done. A future can block forever if the disk hangs, or if Raft shuts down
// after an entry was committed but before it was applied (raft/fsm.go).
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

// Open starts a Raft server on an existing log.
func Open(c Config) (*Replica, error) {
	store, err := storage.OpenLog(filepath.Join(c.Dir, storage.LogFile))
	if err != nil {
		return nil, err
	}
	r := &Replica{
		Opened: time.Now(), Store: store,
		cfg: c, fsm: newFSM(c.Version, c.Feed, c.Server.Discard), run: rand.Uint64(), recheck: make(chan struct{}, 1), sentPositions: map[string]rpc.Position{},
	}
	if err := r.open(); err != nil {
		r.Close()
		return nil, fmt.Errorf("open the Raft log in %s: %w", c.Dir, err)
	}
	return r, nil
}

func (r *Replica) open() (err error) {
	// Raft panics if entries are missing after the newest readable snapshot.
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
	r.transport = transportProxy{raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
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
	config.SnapshotThreshold = snapshotEvery(r.State())
	config.TrailingLogs = 256
	config.BatchApplyCh = true // Without a queue, the entries of ProposeAll would not share an fsync.
	// Every message to another voter carries the commit index. CommitTimeout is the interval at which Raft sends a
	// message only for that purpose, even when the cluster is idle (raft/replication.go). A long interval does not
	// delay the hosts, because the leader streams committed entries to them immediately.
	config.CommitTimeout = r.cfg.Election
	config.HeartbeatTimeout, config.ElectionTimeout, config.LeaderLeaseTimeout = r.cfg.Election, r.cfg.Election, r.cfg.Election*49/50
	if r.raft, err = raft.NewRaft(config, r.fsm, r.Store, r.Store, snapshots, r.transport); err != nil {
		return err
	}
	r.start.Index = r.raft.LastIndex()
	r.raft.RegisterObserver(raft.NewObserver(nil, false, r.Health.observe(r.cfg.Server.LeaderChanged)))
	r.conns.tasks.Go(r.forwardRPCs)
	r.conns.open()
	if !r.IsSoleVoter() {
		return nil
	}
	// A sole voter does not need to wait for other voters. Shortening the timeout makes Raft start an election
	// immediately.
	fast := r.raft.ReloadableConfig()
	fast.HeartbeatTimeout, fast.ElectionTimeout = config.LeaderLeaseTimeout, config.LeaderLeaseTimeout
	return r.raft.ReloadConfig(fast)
}

// SkipTransfer makes Close skip the leadership transfer, to simulate a crash in tests.
func (r *Replica) SkipTransfer() { r.ready.Store(false) }

// Close stops the server. A leader first transfers leadership to another voter.
func (r *Replica) Close() error {
	if r.ready.Load() && !r.IsSoleVoter() {
		ctx, cancel := context.WithTimeout(context.Background(), r.cfg.Election)
		if err := wait(ctx, r.raft.LeadershipTransfer()); err == nil {
			r.ready.Store(false)
		}
		cancel()
	}
	r.ready.Store(false) // Raft would queue further proposals and never answer them.

	var errs []error
	r.Store.Stop()
	if r.conns != nil {
		errs = append(errs, r.conns.Close()) // Raft may be blocked on a connection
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

// diskTimeout is how long a leader's write may stall before the leader lets the other voters elect a new one.
const diskTimeout = 5 * time.Second

// Run monitors leadership, the disk and the other servers. It returns after ctx is done and the server has been closed.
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
		r.setHeartbeatRate(leader)
		term := r.raft.CurrentTerm()
		ready := leader && wait(ctx, r.raft.Barrier(0)) == nil
		if ready {
			r.Health.reset()
			r.fsm.setCommitted(r.Servers())
			r.readyTerm.Store(term)
		}
		r.ready.Store(ready)
		r.cfg.Server.ReadyChanged()
	}
}

// setHeartbeatRate lowers the heartbeat rate while this server is the leader. By default, Raft sends five to ten
// heartbeats per timeout. Two to four are enough, and still tolerate a pause of half a second on a busy machine.
// Followers keep the normal timeout.
func (r *Replica) setHeartbeatRate(leader bool) {
	r.reload(func(c *raft.ReloadableConfig) {
		c.HeartbeatTimeout = r.cfg.Election
		if leader {
			c.HeartbeatTimeout = r.cfg.Election * 12 / 5
		}
		c.ElectionTimeout = c.HeartbeatTimeout // Raft requires at least HeartbeatTimeout
	})
}

// reload applies change to Raft's reloadable settings.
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

// watchDisk disconnects a leader from the other servers while its disk is stalled. Otherwise Raft would keep sending
// heartbeats, and no other voter would take over.
func (r *Replica) watchDisk(ctx context.Context) {
	for paused := false; ; {
		select {
		case <-ctx.Done():
			return
		case <-notify.Tick(diskTimeout / 5):
		}

		hangs := r.Store.Stalled() > diskTimeout
		if hangs && !paused { // A pause starts only on a leader that is not the sole voter.
			hangs = r.raft.State() == raft.Leader && !r.IsSoleVoter()
		}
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

// exchangePositions sends the position of the local log to the other servers whenever it has changed, and records their
// positions.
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
			if s.ID != r.ID && !r.hasSent(id, now) {
				asking.Go(func() { _ = r.exchange(ctx, id) }) // the handshake of the Raft connections enforces the result
			}
		}
		asking.Wait()
		r.reload(func(c *raft.ReloadableConfig) { c.SnapshotThreshold = snapshotEvery(r.State()) })
		if !r.Includes(r.ID) && r.Overdue() {
			r.cfg.Server.Discard(errors.New("no leader added this server to the Raft configuration in time"))
		}
		if err := r.cfg.Positions.Save(servers); err != nil {
			r.cfg.Log.WithError(err).Warn("cannot store the log positions of the other voters")
		}
	}
}

// exchange exchanges positions with one server.
func (r *Replica) exchange(ctx context.Context, server string) error {
	own := r.handshake(server)
	reply, err := r.cfg.Server.Exchange(ctx, own)
	if err != nil {
		return err
	}

	r.sent(own)
	return r.check(reply)
}

// ServeExchange responds to a position exchange from another server.
func (r *Replica) ServeExchange(from cluster.HostID, h rpc.Handshake) (rpc.Handshake, error) {
	if h.To != string(r.ID) {
		return rpc.Handshake{}, fmt.Errorf("the Raft log of server %s no longer exists on this host", h.To)
	}
	if storage.HostOf(raft.ServerID(h.Own.Server)) != from {
		return rpc.Handshake{}, fmt.Errorf("server %s runs on another host", h.Own.Server)
	}
	own := r.handshake(h.Own.Server)
	r.sent(own) // avoids a redundant exchange in the other direction
	_ = r.check(h)
	return own, nil
}
