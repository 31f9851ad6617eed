package discovery

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	mathrand "math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/bootstrap"
	"github.com/isthmus-net/isthmus/internal/ledger/client"
	"github.com/isthmus-net/isthmus/internal/ledger/identity"
	"github.com/isthmus-net/isthmus/internal/ledger/peers"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/server"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// Config configures a Discovery.
type Config struct {
	Force    bool             // bootstrap a cluster even if hosts in JOIN do not respond
	Former   []netip.AddrPort // members of the cluster that this host left
	Rejoins  bool             // see bootstrap.Config
	Self     *peers.Self
	Cache    *storage.Cache
	Peers    *peers.Directory
	Identity *identity.Checker
	Server   *server.Server
	Client   *client.Client
	Log      logrus.FieldLogger

	BeforeJoin func(context.Context, []netip.AddrPort) // see ledger.Config
}

// Discovery searches for a cluster while this host has none. Afterwards, it watches for other clusters.
type Discovery struct {
	Config
	events     chan bootstrap.Event      // input of the running search
	discovered chan struct{}             // signaled when there is another cluster to compare with
	dissolved  map[cluster.ID]cluster.ID // maps this host's dissolved clusters to their successors
	rotation   rotation

	mu          sync.Mutex
	paused      int // the search is paused while this is above 0
	status      Status
	callers     callers
	others      map[cluster.ID]otherCluster
	conflict    string               // message for users about other clusters
	conflicting []ConflictingCluster // the other clusters that have networks
	stuck       string               // why this host cannot leave its dissolved cluster
	next        successor
	lost        bool // this host's cluster ended without a successor
}

// Status describes the progress of the search for a cluster.
type Status struct {
	Running       bool
	Bootstrapping cluster.ID // cluster that this host is about to bootstrap
	Promise       bootstrap.Promise
	First         cluster.HostID // host that must bootstrap the cluster, unless it is this host
	Text          string
	Stuck         bool // no progress is possible without user action
	Members       []bootstrap.Contact
}

// New loads the list of this host's dissolved clusters and returns a Discovery. Run starts the search.
func New(c Config) (*Discovery, error) {
	d := &Discovery{
		Config: c, events: make(chan bootstrap.Event), discovered: make(chan struct{}, 1),
		dissolved: map[cluster.ID]cluster.ID{}, callers: callers{}, others: map[cluster.ID]otherCluster{},
	}
	return d, c.Self.DB.Load(storage.Dissolved, &d.dissolved)
}

// Run finds a cluster for this host if it has none, and then watches for other clusters. It returns ErrDissolved when
// this host's cluster no longer exists.
func (d *Discovery) Run(ctx context.Context) (err error) {
	if d.Self.Cluster() == "" && !d.Server.HasLog() { // an existing Raft log determines the cluster
		err = d.find(ctx)
	} else {
		_, err = d.Self.AwaitCluster(ctx)
	}
	if err != nil {
		return err
	}
	var notifying sync.WaitGroup
	defer notifying.Wait()
	notifying.Go(func() { d.notifyCallers(ctx) })
	return d.watch(ctx)
}

// notifyCallers contacts the hosts that queried this host while it had no cluster. They have backed off, and a query
// from a cluster member makes them retry immediately.
func (d *Discovery) notifyCallers(ctx context.Context) {
	d.mu.Lock()
	addresses := slices.Collect(maps.Keys(d.callers))
	d.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, rpc.Timeout)
	defer cancel()
	d.Peers.Ask(ctx, addresses)
}

// Status returns the progress of the search. Status.Members includes the hosts that list this host in their JOIN
// setting.
func (d *Discovery) Status() Status {
	d.mu.Lock()
	defer d.mu.Unlock()
	s := d.status
	s.Members = d.callers.list(s.Members, time.Now())
	return s
}

// Pause suspends the search until resume is called.
func (d *Discovery) Pause() (resume func()) {
	d.pause(1)
	return func() { d.pause(-1) }
}

func (d *Discovery) pause(more int) {
	d.mu.Lock()
	d.paused += more
	d.mu.Unlock()
	d.Self.Notify()
}

// search is one search for a cluster. It performs the effects that its bootstrap.Machine returns.
type search struct {
	*Discovery
	machine *bootstrap.Machine
	tasks   errgroup.Group
	replies map[string]rpc.HostInfo // latest response of each peer
	failed  bool                    // the last promise could not be stored
}

// find searches until this host belongs to a cluster.
func (d *Discovery) find(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	config := bootstrap.Config{Host: d.Self.Host, Join: d.Peers.Join, Force: d.Force, Former: d.Former, Rejoins: d.Rejoins}
	if err := errors.Join(d.Self.DB.Load(storage.Promise, &config.Promise), d.Self.DB.Load(storage.Known, &config.Known)); err != nil {
		cancel()
		return err
	}
	s := &search{Discovery: d, machine: bootstrap.New(config), replies: map[string]rpc.HostInfo{}}
	defer func() {
		cancel()
		s.tasks.Wait()
	}()
	tick := time.NewTimer(0)
	defer tick.Stop()
	s.publish()
	for ctx.Err() == nil {
		changed := d.Self.Changed()
		d.mu.Lock()
		wanted, paused := d.Self.Wanted(), d.paused > 0
		d.mu.Unlock()
		var e bootstrap.Event
		switch {
		case d.Self.Cluster() != "":
			return nil
		case paused:
			notify.Wait(ctx, changed, time.Minute)
			continue
		case wanted && !s.machine.Wanted():
			e = bootstrap.Wanted{}
		case !wanted && s.machine.Wanted():
			e = bootstrap.NotWanted{}
		default:
			select {
			case <-ctx.Done():
				return ctx.Err()
			case <-changed:
				continue
			case e = <-d.events:
			case <-tick.C:
				tick.Reset(peers.Pause())
				e = bootstrap.Tick{NextID: newID(), Jitter: mathrand.Float64()}
			}
		}
		if r, ok := e.(replyEvent); ok {
			s.replies[r.peer], e = r.info, r.Event
		}
		for _, effect := range s.machine.Step(e) {
			s.do(ctx, effect)
		}
		s.publish()
	}
	return ctx.Err()
}

// post sends an event to the search. It returns false if the search has ended.
func (d *Discovery) post(ctx context.Context, e bootstrap.Event) bool {
	for {
		changed := d.Self.Changed()
		if d.Self.Cluster() != "" {
			return false
		}
		select {
		case d.events <- e:
			return true
		case <-changed:
		case <-ctx.Done():
			return false
		}
	}
}

func newID() cluster.ID {
	b := make([]byte, 8)
	rand.Read(b)
	return cluster.ID(hex.EncodeToString(b))
}

// publish makes the progress of the search visible to other hosts and to users.
func (s *search) publish() {
	now := Status{Running: true, Bootstrapping: s.machine.Bootstrapping(), Promise: s.machine.Promise(), First: s.machine.First(), Members: s.machine.Members()}
	now.Text, now.Stuck = s.machine.Text()
	s.mu.Lock()
	was := s.status
	s.status = now
	s.mu.Unlock()
	if s.Self.Cluster() == "" {
		s.Self.Available.SetReason(now.Text)
	}
	if was.Text != now.Text || was.Bootstrapping != now.Bootstrapping || !slices.Equal(was.Members, now.Members) {
		if was.Text != now.Text && now.Stuck {
			s.Log.WithField("cause", now.Text).Warn("this host has not joined a cluster yet")
		}
		s.Self.Notify()
	}
}

const (
	// bootstrapTimeout limits a request to another host to bootstrap a cluster. It is shorter than the timeout of a
	// proposal.
	bootstrapTimeout = 4500 * time.Millisecond
	// refusedPause is the delay before a retry after a cluster has rejected this host.
	refusedPause = 2 * time.Second
)

// replyEvent is an event together with the peer's full response.
type replyEvent struct {
	bootstrap.Event
	peer string
	info rpc.HostInfo
}

// do performs one effect of the state machine.
func (s *search) do(ctx context.Context, e bootstrap.Effect) {
	task := func(timeout time.Duration, do func(context.Context) bootstrap.Event) {
		s.tasks.Go(func() error {
			bounded, cancel := context.WithTimeout(ctx, timeout)
			defer cancel()
			s.post(ctx, do(bounded))
			return nil
		})
	}
	switch e := e.(type) {
	case bootstrap.Ask:
		task(rpc.Timeout, func(ctx context.Context) bootstrap.Event {
			a := s.Peers.AskEntry(ctx, e.Peer)
			answered := bootstrap.Answered{Peer: e.Peer, At: a.Address, Self: a.Self, Answer: a.Info.Answer, Other: a.Other, Err: errorText(a.Err), Down: a.Down()}
			return replyEvent{answered, e.Peer, a.Info}
		})
	case bootstrap.AskToBootstrap:
		to := s.addressOf(e.Peer)
		task(bootstrapTimeout, func(ctx context.Context) bootstrap.Event {
			info, err := rpc.Bootstrap.Call(transport.Anonymous(ctx), s.Peers.Client, to, rpc.BootstrapRequest{})
			return replyEvent{bootstrap.BootstrapAnswered{Peer: e.Peer, Answer: info.Answer, Err: errorText(err)}, e.Peer, info}
		})
	case bootstrap.AskPromise:
		to := s.addressOf(e.Peer)
		promise := bootstrap.Promise{Cluster: e.Cluster, Bootstrapper: s.Self.Host, Name: s.Self.Hello.Name, At: s.Self.Hello.Address}
		task(rpc.Timeout, func(ctx context.Context) bootstrap.Event {
			reply, err := rpc.RecordPromise.Call(transport.Anonymous(ctx), s.Peers.Client, to, rpc.RecordPromiseRequest{Promise: promise, Force: e.Force})
			return replyEvent{bootstrap.PromiseAnswered{Peer: e.Peer, Cluster: e.Cluster, OK: reply.OK, Answer: reply.Host.Answer, Err: errorText(err)}, e.Peer, reply.Host}
		})
	case bootstrap.SavePromise:
		err := s.Self.DB.Save(storage.Promise, e.Promise)
		if s.failed = err != nil; s.failed {
			s.Log.WithError(err).Error("cannot store the promise to the host that bootstraps the cluster")
		}
	case bootstrap.AnswerPromise:
		e.Token.(chan bool) <- e.OK && !s.failed
	case bootstrap.CreateCluster:
		s.tasks.Go(func() error {
			if err := s.Server.CreateLog(ctx, cluster.Command{Host: s.Self.Host, Bootstrap: &cluster.Bootstrap{Cluster: e.Cluster}}); err != nil {
				s.post(ctx, bootstrap.ClusterCreated{Err: errorText(err)})
			}
			return nil // on success, the Raft server sets the cluster ID
		})
	case bootstrap.JoinCluster:
		servers := s.serversOf(e.Peers)
		s.tasks.Go(func() error {
			if s.BeforeJoin != nil {
				s.BeforeJoin(ctx, addressesOf(servers))
			}
			if ctx.Err() != nil {
				return nil
			}

			err := s.Join(ctx, e.Cluster, servers)
			if err == nil {
				return nil
			}
			if errors.As(err, new(*cluster.Refusal)) {
				notify.Wait(ctx, nil, refusedPause)
			}
			s.post(ctx, bootstrap.Joined{Err: errorText(err)})
			return nil
		})
	}
}

// addressOf returns the address at which a peer was reached.
func (s *search) addressOf(peer string) netip.AddrPort {
	for _, m := range s.machine.Members() {
		if m.Entry == peer {
			return m.Address
		}
	}
	return netip.AddrPort{}
}

func errorText(err error) string {
	if err == nil {
		return ""
	}
	return rpc.Explain(err).Error()
}

// Join opens a session with cluster id through the given servers, and records this host's membership.
func (d *Discovery) Join(ctx context.Context, id cluster.ID, servers []rpc.Server) error {
	hints := addressesOf(servers)
	if len(hints) > 0 && !slices.ContainsFunc(hints, func(a netip.AddrPort) bool { return a != d.Self.Hello.Address }) {
		return fmt.Errorf("the Raft log of cluster %s was stored on this host and is lost; restore this host's state, or run `isthmus recover` on another member to rebuild the cluster from that member's copy", id)
	}
	d.Peers.SetHints(hints)
	if err := d.Client.OpenSession(ctx, id); err != nil {
		if u := (*client.Unreachable)(nil); errors.As(err, &u) {
			err = u.LastTry(servers)
		}
		return fmt.Errorf("join cluster %s: %w", id, err)
	}
	d.Peers.SetServers(servers)
	return d.Self.SetCluster(id)
}

func addressesOf(servers []rpc.Server) (out []netip.AddrPort) {
	for _, s := range servers {
		out = append(out, s.Address)
	}

	return out
}

// serversOf returns the Raft servers that the given members reported for their cluster.
func (s *search) serversOf(members []string) []rpc.Server {
	var servers []rpc.Server
	for _, p := range members {
		for _, v := range s.replies[p].Servers {
			if !slices.Contains(servers, v) {
				servers = append(servers, v)
			}
		}
	}
	return servers
}
