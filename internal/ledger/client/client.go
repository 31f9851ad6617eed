package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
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
	// Timeout bounds a proposal, so that a driver call that makes one still answers
	// Docker in time.
	Timeout = 5 * time.Second
	// tryTimeout bounds one try, so that an answer that got lost is asked for again.
	tryTimeout = 1500 * time.Millisecond
	// followTime bounds how long a proposal waits for the copy to include what was done.
	followTime = time.Second
)

// Config is what a Client is made from.
type Config struct {
	Self     *peers.Self
	Cache    *storage.Cache
	Peers    *peers.Directory
	Identity *identity.Checker
	Server   *server.Server
	MaxLag   time.Duration // see Lag
	Log      logrus.FieldLogger
}

// Client is this host in its session.
type Client struct {
	Config

	// turn is held by whoever has a request under way. Its holder alone uses the
	// fields below it.
	turn     chan struct{}
	request  uint64
	prepared uint64 // the generation that this run is prepared for
	newest   uint64 // the newest generation that a refusal named
	left     bool   // this host left, and must not come back by itself

	differs bool // the copy is not what the leader's log made; only Follow uses it

	applying atomic.Bool // Follow is processing an update
	samples  samples

	mu         sync.Mutex
	session    uint64 // 0: none
	unprepared error  // why it sends no Hello to a registry that was rebuilt
}

// New makes a Client without a session.
func New(c Config) *Client { return &Client{Config: c, turn: make(chan struct{}, 1)} }

func (c *Client) take(ctx context.Context) error {
	select {
	case c.turn <- struct{}{}:
		return nil
	case <-ctx.Done():
		return c.Unreachable(ctx.Err())
	}
}

func (c *Client) release() { <-c.turn }

// Propose asks the cluster for one change, once there is a cluster, and waits for a moment until the
// copy includes it. A refusal is an error.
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
	soon, done := context.WithTimeout(ctx, followTime)
	defer done()
	_ = c.Cache.Await(soon, res.Index)
	if res.Refused != nil {
		return res, res.Refused
	}
	return res, nil
}

// propose sends a command in the session of this host, and returns its result.
func (c *Client) propose(ctx context.Context, id cluster.ID, cmd cluster.Command) (cluster.Result, error) {
	if err := c.take(ctx); err != nil {
		return cluster.Result{}, err
	}
	defer c.release()
	if err := c.CheckMembers(ctx, cmd.Version); err != nil {
		return cluster.Result{}, err
	}
	if cmd.Grant != nil || cmd.GrantExact != nil {
		// A block is used once the copy here has its lease. While the copy stands still, each
		// try would lease another one.
		if err := c.Self.Available.Await(ctx); err != nil {
			return cluster.Result{}, c.Unreachable(err)
		}
	}
	c.request++
	cmd.Request = c.request
	if cmd.Confirm != nil { // by a host that gets no session any more
		if err := c.Identity.SaveRemoved(); err != nil {
			return cluster.Result{}, err
		}
		cmd.Confirm = &cluster.Confirm{Machine: c.Self.Hello.Machine}
		return c.submit(ctx, id, cmd)
	}
	for {
		if cmd.Session = c.Session(); cmd.Session == 0 {
			if why := c.Self.Refused(); why != nil {
				return cluster.Result{}, why // Run asks again, now and then
			}
			if err := c.hello(ctx, id); err != nil {
				return cluster.Result{}, err
			}
			continue
		}
		res, err := c.submit(ctx, id, cmd)
		// The session is over, so the command was not done in it. In the next one it is a
		// new command.
		if err == nil && res.Refused != nil && ctx.Err() == nil &&
			(res.Refused.Code == cluster.StaleSession || res.Refused.Code == cluster.UnknownHost) {
			c.endSession(cmd.Session)
			continue
		}
		c.left = c.left || cmd.Leave != nil && err == nil && res.Refused == nil
		return res, err
	}
}

// Sync waits until the copy includes everything that was committed before the call.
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

// submit sends a command until it is answered, always as the same request.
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

// retry calls try until it succeeds, is refused, or ctx ends.
func (c *Client) retry(ctx context.Context, try func() error) error {
	var last error
	for pause := 50 * time.Millisecond; ; pause = min(2*pause, 500*time.Millisecond) {
		changed := c.Self.Changed()
		err := try()
		if err == nil {
			return nil
		}
		var refusal *cluster.Refusal
		if errors.As(err, &refusal) {
			return refusal
		}
		// A try that was cut short by the end of ctx says less than the one before.
		if last == nil || ctx.Err() == nil && !cutShort(ctx, err) {
			last = err
		}
		if !notify.Wait(ctx, changed, pause) {
			return c.Unreachable(last)
		}
	}
}

// cutShort reports an error that comes of ctx's deadline, which a connection may notice
// a moment before ctx does.
func cutShort(ctx context.Context, err error) bool {
	end, ok := ctx.Deadline()
	return ok && errors.Is(err, context.DeadlineExceeded) && time.Until(end) < 100*time.Millisecond
}

var errElsewhere = errors.New("the leader is changing")

// AtLeader does something once: by local when this host leads, else by remote at the
// leader. remote may return where the leader is instead.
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
			c.Peers.DoubtLeader()
		}
		return err
	case leader.IsValid():
		c.Peers.SetLeader(leader)
		return errElsewhere
	}
	return nil
}

// Unreachable is the error of a proposal that no leader answered.
type Unreachable struct {
	Voters  []rpc.Server // none while the host belongs to no cluster
	Missing []rpc.Server // those that did not answer this host
	Cause   error
	remedy  string
	last    error // of the last try; Cause may tell what else is waited for
}

// Unreachable names the voters that gave no answer.
func (c *Client) Unreachable(cause error) error {
	u := &Unreachable{Cause: rpc.Explain(cause), last: rpc.Explain(cause)}
	if c.Self.Cluster() != "" {
		answered := c.Peers.Answered()
		for _, s := range c.Peers.Servers() {
			if s.Suffrage == rpc.Nonvoting {
				continue
			}
			u.Voters = append(u.Voters, s)
			if answered != nil && !answered[s.Host] {
				u.Missing = append(u.Missing, s)
			}
		}
	}
	u.remedy = c.LostRemedy(u.Missing)
	if _, reason := c.Self.Available.Get(); reason != "" && (len(u.Voters) == 0 || errors.Is(cause, context.DeadlineExceeded)) {
		u.Cause = errors.New(reason)
	}
	return u
}

// LastTry returns the error as it is for an attempt to join by these servers: what this
// host waits for is that very attempt.
func (u *Unreachable) LastTry(servers []rpc.Server) error {
	return &Unreachable{Voters: servers, Cause: u.last}
}

// LostRemedy is what helps when too few voters are left. It is empty while a host answers that turns this one away, and while
// this one is cut off: that has another remedy, and a new log would be a second one.
func (c *Client) LostRemedy(missing []rpc.Server) string {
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
	there := len(u.Voters) - len(u.Missing)
	switch {
	case len(u.Voters) == 0:
		return fmt.Sprintf("join a cluster: %v; networks and address blocks must wait until this host has joined", u.Cause)
	case len(u.Voters) == 1 && len(missing) == 1:
		return fmt.Sprintf("reach the voter %s: %v; new networks and address blocks must wait until it returns%s", u.Voters[0], u.Cause, u.remedy)
	case len(u.Voters) == 1:
		return fmt.Sprintf("reach the voter %s: %v; new networks and address blocks must wait until it returns", u.Voters[0], u.Cause)
	case there < needed:
		back := "one of them returns"
		if n := needed - there; n > 1 {
			back = fmt.Sprintf("%d of them return", n)
		}
		return fmt.Sprintf("control quorum unavailable: %d/%d voters reachable (%s missing); new networks and address blocks must wait until %s%s",
			there, len(u.Voters), strings.Join(missing, ", "), back, u.remedy)
	case len(missing) > 0:
		return fmt.Sprintf("control quorum unavailable: %d/%d voters reachable (%s missing), but %v; new networks and address blocks must wait", there, len(u.Voters), strings.Join(missing, ", "), u.Cause)
	default:
		return fmt.Sprintf("control quorum unavailable: %d/%d voters reachable, but %v; new networks and address blocks must wait", there, len(u.Voters), u.Cause)
	}
}

func (u *Unreachable) Unwrap() error { return u.Cause }

// CheckMembers refuses a command that a member does not understand. Only the first command of
// a version needs to ask: after it, no leader serves a host of an earlier one. The proposer
// asks, and not the leader, which may be of an earlier release itself.
func (c *Client) CheckMembers(ctx context.Context, version uint64) error {
	registry := c.Cache.Registry()
	if version <= max(1, registry.Version) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, rpc.Timeout)
	defer cancel()
	members := c.Peers.Members(registry)
	names := slices.SortedFunc(maps.Keys(members), func(a, b cluster.HostID) int {
		return cmp.Compare(registry.HostName(a), registry.HostName(b))
	})
	why := make([]*cluster.Refusal, len(names))
	var asking sync.WaitGroup
	for i, host := range names {
		asking.Go(func() {
			name := registry.HostName(host)
			why[i] = cluster.Refuse(cluster.Invalid, "%s does not respond and may run an earlier release; start it, or remove it with `isthmus node rm %s`", name, name)
			for _, at := range members[host] {
				switch info, err := rpc.Info.Call(ctx, c.Peers.Client, at, rpc.InfoRequest{}); {
				case err != nil || info.Host != host:
				case max(1, info.Version) < version:
					why[i] = cluster.Refuse(cluster.Invalid, rules.EarlierRelease, name)
					return
				default:
					why[i] = nil
					return
				}
			}
		})
	}
	asking.Wait()
	for _, refusal := range why {
		if refusal != nil {
			return refusal
		}
	}
	return nil
}
