package client

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/identity"
	"github.com/isthmus-net/isthmus/internal/ledger/peers"
	"github.com/isthmus-net/isthmus/internal/ledger/replica"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/ledger/server"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
	"github.com/isthmus-net/isthmus/internal/notify"
)

const (
	// Timeout limits the duration of a proposal, so that a driver call that makes a proposal still responds to Docker
	// in time.
	Timeout = 5 * time.Second
	// tryTimeout limits a single attempt, so that a request whose response was lost is retried.
	tryTimeout = 1500 * time.Millisecond
	// followTime limits how long a proposal waits for the local copy to include its change.
	followTime = time.Second
)

// Config configures a Client.
type Config struct {
	Self     *peers.Self
	Cache    *storage.Cache
	Peers    *peers.Directory
	Identity *identity.Checker
	Server   *server.Server
	MaxLag   time.Duration // see Lag
	Log      logrus.FieldLogger
}

// Client maintains this host's session with the cluster and sends its commands to the leader.
type Client struct {
	Config

	// requestLock is held while a request is in flight. It guards the following fields.
	requestLock chan struct{}
	request     uint64
	prepared    uint64 // generation that this run is prepared for
	newest      uint64 // highest generation reported in a refusal
	left        bool   // this host left and must not rejoin automatically

	diverged bool // the local copy differs from the leader's state; used only by Follow

	applying atomic.Bool // Follow is processing an update
	samples  samples

	mu         sync.Mutex
	session    uint64 // 0 if there is no session
	prepareErr error  // why no Hello can be sent to a rebuilt cluster state
}

// New returns a Client that has no session yet.
func New(c Config) *Client { return &Client{Config: c, requestLock: make(chan struct{}, 1)} }

func (c *Client) lockRequests(ctx context.Context) error {
	select {
	case c.requestLock <- struct{}{}:
		return nil
	case <-ctx.Done():
		return c.Unreachable(ctx.Err())
	}
}

func (c *Client) unlockRequests() { <-c.requestLock }

// Propose submits a command to the cluster. It first waits until this host belongs to a cluster, and afterwards waits
// briefly for the local copy to include the change. A rejected command returns its *cluster.Refusal as the error.
func (c *Client) Propose(ctx context.Context, cmd cluster.Command) (cluster.Result, error) {
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	cmd.Host, cmd.Request = c.Self.Host, 1
	if why := rules.Validate(cmd); why != nil {
		return cluster.Result{}, why
	}
	id, err := c.Self.WantCluster(ctx)
	if err != nil {
		return cluster.Result{}, c.Unreachable(err)
	}
	res, err := c.propose(ctx, id, cmd)
	if err != nil {
		return cluster.Result{}, err
	}
	c.awaitCopy(ctx, res.Index)
	if res.Refused != nil {
		return res, res.Refused
	}
	return res, nil
}

// awaitCopy waits briefly for the local copy to include an index.
func (c *Client) awaitCopy(ctx context.Context, index uint64) {
	ctx, cancel := context.WithTimeout(ctx, followTime)
	defer cancel()

	_ = c.Cache.Await(ctx, index)
}

// propose sends a command in this host's session and returns its result.
func (c *Client) propose(ctx context.Context, id cluster.ID, cmd cluster.Command) (cluster.Result, error) {
	// The check precedes the lock, so that an unresponsive member does not delay other commands.
	if err := c.CheckMembers(ctx, cmd.Version); err != nil {
		return cluster.Result{}, err
	}

	if err := c.lockRequests(ctx); err != nil {
		return cluster.Result{}, err
	}
	defer c.unlockRequests()

	if cmd.Grant != nil || cmd.GrantExact != nil {
		// A block can be used only once its lease is in the local copy. If the copy is not being updated, each retry
		// would lease yet another block.
		if err := c.Self.Available.Await(ctx); err != nil {
			return cluster.Result{}, c.Unreachable(err)
		}
	}
	c.request++
	cmd.Request = c.request
	if cmd.Confirm != nil { // sent by a removed host, which cannot open a session
		if err := c.Identity.SaveRemoved(); err != nil {
			return cluster.Result{}, err
		}
		cmd.Confirm = &cluster.Confirm{Machine: c.Self.Hello.Machine}
		return c.submit(ctx, id, cmd)
	}
	for {
		if cmd.Session = c.Session(); cmd.Session == 0 {
			if why := c.Self.Refusal(); why != nil {
				return cluster.Result{}, why // Run retries the Hello periodically
			}
			if err := c.hello(ctx, id); err != nil {
				return cluster.Result{}, err
			}
			continue
		}
		res, err := c.submit(ctx, id, cmd)
		// The session has ended, so the command was not applied. Resend it as a new command in the next session.
		if err == nil && res.Refused != nil && ctx.Err() == nil &&
			(res.Refused.Code == cluster.StaleSession || res.Refused.Code == cluster.UnknownHost) {
			c.endSession(cmd.Session)
			continue
		}
		if cmd.Leave != nil && err == nil && res.Refused == nil {
			c.left = true
		}
		return res, err
	}
}

// Sync waits until the local copy includes everything that was committed before the call.
func (c *Client) Sync(ctx context.Context, id cluster.ID) error {
	var index uint64
	err := c.retry(ctx, func() error {
		return c.AtLeader(ctx, id, func(*replica.Replica) (err error) {
			index, err = c.Server.ReadIndex(ctx, id)
			return err
		}, func(ctx context.Context, at netip.AddrPort) (netip.AddrPort, error) {
			reply, err := rpc.ReadIndex.Call(ctx, c.Peers.Client, at, rpc.ReadIndexRequest{Cluster: id})
			index = reply.Index
			return netip.AddrPort{}, err
		})
	})
	if err != nil {
		return err
	}
	return c.Cache.Await(ctx, index)
}

// submit sends a command until it gets a result. All retries use the same request number.
func (c *Client) submit(ctx context.Context, id cluster.ID, cmd cluster.Command) (res cluster.Result, err error) {
	err = c.retry(ctx, func() error {
		return c.AtLeader(ctx, id, func(r *replica.Replica) (err error) {
			res, err = c.Server.Commit(ctx, r, cmd)
			return err
		}, func(ctx context.Context, at netip.AddrPort) (netip.AddrPort, error) {
			reply, err := rpc.Propose.Call(ctx, c.Peers.Client, at, rpc.ProposeRequest{Cluster: id, Command: cmd, Version: c.Self.Version})
			switch {
			case reply.Result != nil:
				res = *reply.Result
			case err == nil && !reply.Leader.IsValid():
				err = errors.New("the leader sent an empty response")
			}
			return reply.Leader, err
		})
	})
	return res, err
}

// retry calls try until it succeeds, returns a refusal, or ctx is done.
func (c *Client) retry(ctx context.Context, try func() error) error {
	var last error
	for pause := 50 * time.Millisecond; ; pause = min(2*pause, 500*time.Millisecond) {
		changed := c.Self.Changed()
		err := try()
		if err == nil {
			return nil
		}
		if refusal, ok := errors.AsType[*cluster.Refusal](err); ok {
			return refusal
		}
		// If ctx interrupted this attempt, keep the previous error, which is more informative.
		isInterrupted := ctx.Err() != nil || hitDeadline(ctx, err)
		if last == nil || !isInterrupted {
			last = err
		}
		if !notify.Wait(ctx, changed, pause) {
			return c.Unreachable(last)
		}
	}
}

// hitDeadline reports whether err was caused by the deadline of ctx. A connection can time out slightly before ctx is
// done.
func hitDeadline(ctx context.Context, err error) bool {
	end, ok := ctx.Deadline()
	return ok && errors.Is(err, context.DeadlineExceeded) && time.Until(end) < 100*time.Millisecond
}

var errLeaderMoved = errors.New("the leader is changing")

// AtLeader makes one attempt to run an operation on the leader. It calls local if this host is the leader, and
// otherwise calls remote with the leader's address. remote can return a different address to redirect the next attempt.
func (c *Client) AtLeader(ctx context.Context, id cluster.ID, local func(*replica.Replica) error, remote func(context.Context, netip.AddrPort) (netip.AddrPort, error)) error {
	r, err := c.Server.Serving(id)
	if err == nil {
		return local(r)
	}
	if r := c.Self.Replica(); r != nil && r.IsSoleVoter() {
		return err
	}
	at, err := c.Peers.FindLeader(ctx, id)
	if err != nil {
		return err
	}
	trying, cancel := context.WithTimeout(ctx, tryTimeout)
	defer cancel()
	leader, err := remote(trying, at)
	switch {
	case err != nil:
		if !errors.As(err, new(*cluster.Refusal)) {
			c.Peers.MarkLeaderStale()
		}
		return err
	case leader.IsValid():
		c.Peers.SetLeader(leader)
		return errLeaderMoved
	}
	return nil
}

// Unreachable is the error for a proposal to which no leader responded.
type Unreachable struct {
	Voters  []rpc.Server // empty while this host has no cluster
	Missing []rpc.Server // voters that did not respond to this host
	Cause   error
	remedy  string
	last    error // error of the last attempt; Cause may instead describe what the host is waiting for
}

// Unreachable returns an *Unreachable error that lists the voters that did not respond.
func (c *Client) Unreachable(cause error) error {
	u := &Unreachable{Cause: rpc.Explain(cause), last: rpc.Explain(cause)}
	if c.Self.Cluster() != "" {
		answered := c.Peers.LastResponders()
		for _, s := range c.Peers.QuorumServers() {
			if s.Suffrage == rpc.Nonvoting {
				continue
			}
			u.Voters = append(u.Voters, s)
			if answered != nil && !answered[s.Host] {
				u.Missing = append(u.Missing, s)
			}
		}
	}
	u.remedy = c.RecoveryAdvice(u.Missing)
	if _, reason := c.Self.Available.Get(); reason != "" && (len(u.Voters) == 0 || errors.Is(cause, context.DeadlineExceeded)) {
		u.Cause = errors.New(reason)
	}
	return u
}

// LastTry returns the error to report for a failed attempt to join through the given servers. It uses the error of the
// last attempt, because Cause would only say that the host is waiting for this join.
func (u *Unreachable) LastTry(servers []rpc.Server) error {
	return &Unreachable{Voters: servers, Cause: u.last}
}

// RecoveryAdvice returns the remedy to append to an error when quorum is lost. It returns "" if a host responded but
// rejected this host, or if this host is itself partitioned. Those cases need a different remedy, and recovering would
// create a second Raft log.
func (c *Client) RecoveryAdvice(missing []rpc.Server) string {
	var hosts []cluster.HostID
	for _, v := range missing {
		if v.Host != c.Self.Host {
			hosts = append(hosts, v.Host)
		}
	}
	if len(missing) == 0 || c.Peers.Refused() || !c.Self.MayBeLost(hosts) {
		return ""
	}
	return "; only if the loss is permanent, run `isthmus recover` on one remaining host"
}

func (u *Unreachable) Error() string {
	var missing []string
	for _, v := range u.Missing {
		missing = append(missing, fmt.Sprintf("%s %s", v.Name, v.Address))
	}
	needed := len(u.Voters)/2 + 1
	reachable := len(u.Voters) - len(u.Missing)
	switch {
	case len(u.Voters) == 0:
		return fmt.Sprintf("join a cluster: %v; networks and address blocks must wait until this host has joined", u.Cause)
	case len(u.Voters) == 1 && len(missing) == 1:
		return fmt.Sprintf("reach the voter %s: %v; new networks and address blocks must wait until it returns%s", u.Voters[0], u.Cause, u.remedy)
	case len(u.Voters) == 1:
		return fmt.Sprintf("reach the voter %s: %v; new networks and address blocks must wait until it returns", u.Voters[0], u.Cause)
	case reachable < needed:
		back := "one of them returns"
		if n := needed - reachable; n > 1 {
			back = fmt.Sprintf("%d of them return", n)
		}
		return fmt.Sprintf("control quorum unavailable: %d/%d voters reachable (%s missing); new networks and address blocks must wait until %s%s",
			reachable, len(u.Voters), strings.Join(missing, ", "), back, u.remedy)
	case len(missing) > 0:
		return fmt.Sprintf("control quorum unavailable: %d/%d voters reachable (%s missing), but %v; new networks and address blocks must wait", reachable, len(u.Voters), strings.Join(missing, ", "), u.Cause)
	default:
		return fmt.Sprintf("control quorum unavailable: %d/%d voters reachable, but %v; new networks and address blocks must wait", reachable, len(u.Voters), u.Cause)
	}
}

func (u *Unreachable) Unwrap() error { return u.Cause }
