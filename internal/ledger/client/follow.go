package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/peers"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
	"github.com/isthmus-net/isthmus/internal/notify"
)

const (
	// maxFindInterval is the maximum interval between two searches for the servers' addresses. It is long because
	// usually the leader is simply down.
	maxFindInterval = 18 * time.Second
	// maxRefusedBackoff is the maximum interval between two attempts to follow a leader that rejects this host.
	maxRefusedBackoff = 10 * time.Second
)

// Follow keeps the local copy of the cluster state up to date from the current leader until ctx is done. While no
// leader is available, it calls findServers to query other hosts for the addresses of the Raft servers.
func (c *Client) Follow(ctx context.Context, findServers func(context.Context)) {
	lost := time.Now() // when a leader last served this host
	var next time.Time // when to call findServers next
	fail := func(err error) {
		if now := time.Now(); now.After(next) {
			findServers(ctx)
			next = time.Now().Add(max(3*peers.MaxPause, min(3*now.Sub(lost), maxFindInterval)))
		}
		if why := c.Server.LogError(); why != nil && !strings.Contains(err.Error(), why.Error()) {
			err = fmt.Errorf("%w; %w", why, err)
		}
		c.Self.Available.Set(err.Error())
	}
	for ctx.Err() == nil {
		if changed := c.Self.Changed(); c.servesItself() {
			notify.Wait(ctx, changed, time.Minute)
			lost = time.Now()
			continue
		}
		at, found := c.awaitLeader(ctx, fail)
		if !found {
			continue
		}
		began := time.Now()
		err := c.follow(ctx, at)
		if time.Since(began) > rpc.Timeout {
			lost, next = time.Now(), time.Now().Add(2*peers.MaxPause) // the stream was working, so there is no need to search yet
		}
		c.Peers.ForgetLeader(at)
		if err == nil || ctx.Err() != nil {
			continue // the leader or the local Raft server has changed
		}
		fail(fmt.Errorf("follow the leader at %s: %w", at, rpc.Explain(err)))
		pause := peers.Pause()
		if errors.As(err, new(*cluster.Refusal)) {
			pause = peers.Backoff(time.Since(lost), maxRefusedBackoff)
		}
		notify.Wait(ctx, c.Self.Changed(), pause)
	}
}

func (c *Client) servesItself() bool { return c.Self.IsLeader() || c.Server.IsSoleVoter() }

// awaitLeader searches until it finds the leader or this host no longer needs one. It calls fail after each failed
// attempt.
func (c *Client) awaitLeader(ctx context.Context, fail func(error)) (netip.AddrPort, bool) {
	watcher := c.Peers.WatchLeader(ctx)
	defer watcher.Close()
	for ctx.Err() == nil && !c.servesItself() {
		tried := time.Now()
		at, err := watcher.FindLeader(c.Self.Cluster())
		if err == nil || ctx.Err() != nil {
			return at, err == nil
		}
		fail(err)
		watcher.Wait(tried)
	}
	return netip.AddrPort{}, false
}

// errRestartStream cancels a healthy stream that must be reopened.
var errRestartStream = errors.New("the leader or the local Raft server changed")

// follow applies updates from the leader at the given address until the stream ends. It returns nil if a new stream can
// be opened immediately.
func (c *Client) follow(ctx context.Context, at netip.AddrPort) error {
	ctx, end := context.WithCancelCause(ctx)
	server, own := c.Server.ID(), c.Cache.State()
	var watching sync.WaitGroup
	watching.Go(func() {
		for {
			changed := c.Self.Changed()
			if c.Peers.LeaderAddress() != at || c.Server.ID() != server || c.Self.IsLeader() {
				end(errRestartStream)
			}
			if !notify.Wait(ctx, changed, time.Minute) {
				return
			}
		}
	})
	s := &stream{Client: c, at: at, base: own, feed: c.Cache.Feed(own)}
	req := rpc.FollowRequest{
		Cluster: c.Self.Cluster(), Gen: own.Gen, Index: own.Index, Server: server, Version: c.Self.Version, Pieces: true, Incremental: !c.diverged,
	}
	err := rpc.Follow.Call(ctx, c.Peers.Client, at, req, func(u rpc.Update) error { return s.handleUpdate(ctx, u) })
	end(nil)
	watching.Wait()
	if context.Cause(ctx) == errRestartStream || errors.Is(err, errDiverged) {
		return nil
	}
	return err
}

// stream applies the updates from one leader.
type stream struct {
	*Client
	at      netip.AddrPort
	base    *cluster.State // the copy reported in the request; nil once current is set
	current *cluster.State // the leader's state; nil until the leader has sent or confirmed it
	servers []rpc.Server   // the servers that this leader sent last; other sources also write the list in the directory
	feed    *storage.Feed
	pieces  rpc.Pieces
}

var errDiverged = errors.New("the local copy of the cluster state differs from the leader's")

func (s *stream) handleUpdate(ctx context.Context, u rpc.Update) error {
	s.applying.Store(true)
	defer s.applying.Store(false)

	var full *cluster.State
	if u.Piece != nil {
		text, err := s.pieces.Add(*u.Piece)
		if text == nil {
			return err
		}
		if full, err = rules.Decode(text); err != nil {
			return err
		}
	}
	if u.Servers != nil {
		s.servers = u.Servers
	}
	from := cmp.Or(full, s.current)
	if from == nil && u.Sum != nil {
		from = s.base
	}
	if from != nil {
		if err := s.advance(ctx, from, full != nil, u); err != nil {
			return err
		}
	}
	if s.current != nil {
		s.Self.Available.Set("")
	}
	return s.Server.CheckMembership(s.current, s.servers, u.Committed)
}

// advance applies the entries of an update to from, verifies the result and updates the local copy.
func (s *stream) advance(ctx context.Context, from *cluster.State, isFullCopy bool, u rpc.Update) (err error) {
	to := from
	for _, e := range u.Entries {
		if to, _, err = e.Apply(to, s.Self.Version); err != nil {
			return err
		}
	}
	if u.Sum != nil && *u.Sum != rules.Sum(to) {
		s.Log.WithField("index", to.Index).Warn("the local copy of the cluster state differs from the leader's; fetching a full copy")
		s.diverged = true
		return errDiverged
	}
	if from != s.current {
		if err := s.check(ctx, s.at, to, u); err != nil {
			return err
		}
	}
	if u.Servers != nil { // must come first, so that this host never reports a new generation with the old servers
		s.Peers.SetServers(u.Servers)
	}
	if s.base, s.current, s.diverged = nil, to, false; isFullCopy {
		s.feed.Replace(to)
	} else {
		s.feed.Advance(from, u.Entries, to)
	}
	return nil
}

// check rejects a state that requires a later release, and a state from a leader whose log was rolled back.
func (c *Client) check(ctx context.Context, at netip.AddrPort, r *cluster.State, u rpc.Update) error {
	if r.Version > c.Self.Version {
		return rules.ErrLaterRelease
	}

	own := c.Cache.State()
	isPastLogEnd := own.Gen == r.Gen && own.Index > max(u.End, r.Index)
	if own.Gen > r.Gen || isPastLogEnd {
		return fmt.Errorf("the leader's Raft log ends at index %d, but this host has already seen index %d, so the leader's disk was rolled back; restore its newer state", u.End, own.Index)
	}
	servers := u.Servers
	if servers == nil {
		servers = c.Peers.Servers()
	}
	// With several voters, the other voters would have detected a rollback of the leader. A missing lease then means
	// that this host was rolled back and claims a block that it had already released.
	why := c.missingLease(r)
	if why == "" || len(servers) != 1 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, rpc.Timeout)
	defer cancel()
	_, err := rpc.LogRolledBack.Call(ctx, c.Peers.Client, at, rpc.LogRolledBackRequest{Cluster: r.Cluster, Gen: r.Gen, Why: why})
	return errors.Join(errors.New(why), err)
}

// missingLease describes a block that this host claims but that r lacks, although r includes the index at which the
// block was granted. It returns "" if there is none. A host stops claiming a block before it releases it, so a missing
// lease shows that the leader's log was rolled back and then diverged.
func (c *Client) missingLease(r *cluster.State) string {
	if r.Hosts[c.Self.Host].Tombstone {
		return ""
	}
	for _, claim := range c.Self.Claims() {
		if lease, held := r.Leases.Held(c.Self.Host, claim.Lease); claim.Lease > r.Offset && claim.Lease <= r.Index && (!held || lease.Block != claim.Block || lease.Pool != claim.Pool) {
			return fmt.Sprintf("the leader's Raft log ends at index %d and lacks address block %s, which it granted as lease %d, so the leader's disk was rolled back", r.Index, claim.Block, claim.Lease)
		}
	}
	return ""
}
