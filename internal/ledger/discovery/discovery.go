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

// Config is what a Discovery is made from.
type Config struct {
	Force    bool             // found a cluster although members of JOIN do not answer
	Former   []netip.AddrPort // members of the cluster that this host left
	Self     *peers.Self
	Cache    *storage.Cache
	Peers    *peers.Directory
	Identity *identity.Checker
	Server   *server.Server
	Client   *client.Client
	Log      logrus.FieldLogger
}

// Discovery looks for a cluster while this host has none, and for others while it has one.
type Discovery struct {
	Config
	events    chan bootstrap.Event      // to the search
	met       chan struct{}             // signalled when there is another cluster to compare with
	dissolved map[cluster.ID]cluster.ID // earlier clusters of this host, and which took their place
	rotation  rotation

	mu       sync.Mutex
	paused   int // above 0: no cluster is searched for
	status   Status
	callers  callers
	others   map[cluster.ID]other
	conflict string  // what users should know of other clusters
	rivals   []Rival // those among them that have networks
	stuck    string  // why this host does not leave a cluster that is no more
	next     successor
	lost     bool // the cluster of this host ended without a successor
}

// Status is how the search stands.
type Status struct {
	Running bool
	Founds  cluster.ID // that this host is about to found
	Promise bootstrap.Promise
	First   cluster.HostID // who is to found, when it is not this host
	Text    string
	Stuck   bool // nothing happens unless a user acts
	Members []bootstrap.Contact
}

// New reads which clusters this host was in. It does not search yet.
func New(c Config) (*Discovery, error) {
	d := &Discovery{
		Config: c, events: make(chan bootstrap.Event), met: make(chan struct{}, 1),
		dissolved: map[cluster.ID]cluster.ID{}, callers: callers{}, others: map[cluster.ID]other{},
	}
	return d, c.Self.DB.Load(storage.Dissolved, &d.dissolved)
}

// Run finds a cluster for this host, if it has none, and looks for others from then on. It
// returns ErrDissolved when that of this host is no more.
func (d *Discovery) Run(ctx context.Context) (err error) {
	if d.Self.Cluster() == "" && !d.Server.HasLog() { // a log tells of its own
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

// notifyCallers informs the hosts that asked this host while it had no cluster. They have backed off, and a question from a member
// of a cluster makes them ask again at once.
func (d *Discovery) notifyCallers(ctx context.Context) {
	d.mu.Lock()
	addresses := slices.Collect(maps.Keys(d.callers))
	d.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, rpc.Timeout)
	defer cancel()
	d.Peers.Ask(ctx, addresses)
}

// Status is how the search stands. Its members include hosts that named this one in
// their JOIN.
func (d *Discovery) Status() Status {
	d.mu.Lock()
	defer d.mu.Unlock()
	s := d.status
	s.Members = d.callers.list(s.Members, time.Now())
	return s
}

// Pause ends the search until the function that it returns is called.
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

// search is one search for a cluster. The seeker of package bootstrap decides what it does.
type search struct {
	*Discovery
	seeker  *bootstrap.Seeker
	tasks   errgroup.Group
	replies map[string]rpc.HostInfo // the newest of each peer
	failed  bool                    // the last promise could not be written
}

// find searches until this host belongs to a cluster.
func (d *Discovery) find(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	config := bootstrap.Config{Host: d.Self.Host, Join: d.Peers.Join, Force: d.Force, Former: d.Former}
	if err := errors.Join(d.Self.DB.Load(storage.Promise, &config.Promise), d.Self.DB.Load(storage.Known, &config.Known)); err != nil {
		cancel()
		return err
	}
	s := &search{Discovery: d, seeker: bootstrap.New(config), replies: map[string]rpc.HostInfo{}}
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
		case wanted && !s.seeker.Wanted():
			e = bootstrap.Wanted{}
		case !wanted && s.seeker.Wanted():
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
				e = bootstrap.Tick{Fresh: newID(), Jitter: mathrand.Float64()}
			}
		}
		if r, ok := e.(replied); ok {
			s.replies[r.peer], e = r.info, r.Event
		}
		for _, effect := range s.seeker.Step(e) {
			s.do(ctx, effect)
		}
		s.publish()
	}
	return ctx.Err()
}

// post gives an event to the search; false when it is over.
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

// publish shows the other hosts, and users, how the search stands.
func (s *search) publish() {
	now := Status{Running: true, Founds: s.seeker.Founds(), Promise: s.seeker.Promise(), First: s.seeker.First(), Members: s.seeker.Members()}
	now.Text, now.Stuck = s.seeker.Text()
	s.mu.Lock()
	was := s.status
	s.status = now
	s.mu.Unlock()
	if s.Self.Cluster() == "" {
		s.Self.Available.Explain(now.Text)
	}
	if was.Text != now.Text || was.Founds != now.Founds || !slices.Equal(was.Members, now.Members) {
		if was.Text != now.Text && now.Stuck {
			s.Log.WithField("cause", now.Text).Warn("this host has not joined a cluster yet")
		}
		s.Self.Notify()
	}
}

const (
	// foundTimeout bounds how long another host is asked to found a cluster. It is
	// shorter than a proposal may take.
	foundTimeout = 4500 * time.Millisecond
	// refusedPause is kept after a cluster refused this host.
	refusedPause = 2 * time.Second
)

// replied is an event with all that the peer said.
type replied struct {
	bootstrap.Event
	peer string
	info rpc.HostInfo
}

// do does what the seeker decided.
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
			answered := bootstrap.Answered{Peer: e.Peer, At: a.Address, Self: a.Self, Answer: a.Info.Answer, Other: a.Other, Err: text(a.Err), Down: a.Down()}
			return replied{answered, e.Peer, a.Info}
		})
	case bootstrap.AskToFound:
		to := s.addressOf(e.Peer)
		task(foundTimeout, func(ctx context.Context) bootstrap.Event {
			info, err := rpc.Bootstrap.Call(transport.Anonymous(ctx), s.Peers.Client, to, rpc.BootstrapRequest{})
			return replied{bootstrap.FoundAnswered{Peer: e.Peer, Answer: info.Answer, Err: text(err)}, e.Peer, info}
		})
	case bootstrap.AskPromise:
		to := s.addressOf(e.Peer)
		promise := bootstrap.Promise{Cluster: e.Cluster, Founder: s.Self.Host, Name: s.Self.Hello.Name, At: s.Self.Hello.Address}
		task(rpc.Timeout, func(ctx context.Context) bootstrap.Event {
			reply, err := rpc.RecordPromise.Call(transport.Anonymous(ctx), s.Peers.Client, to, rpc.RecordPromiseRequest{Promise: promise, Force: e.Force})
			return replied{bootstrap.PromiseAnswered{Peer: e.Peer, Cluster: e.Cluster, OK: reply.OK, Answer: reply.Host.Answer, Err: text(err)}, e.Peer, reply.Host}
		})
	case bootstrap.SavePromise:
		err := s.Self.DB.Save(storage.Promise, e.Promise)
		if s.failed = err != nil; s.failed {
			s.Log.WithError(err).Error("cannot store the promise to the host that bootstraps the cluster")
		}
	case bootstrap.AnswerPromise:
		e.Token.(chan bool) <- e.OK && !s.failed
	case bootstrap.Found:
		s.tasks.Go(func() error {
			if err := s.Server.CreateLog(ctx, cluster.Command{Host: s.Self.Host, Found: &cluster.Found{Cluster: e.Cluster}}); err != nil {
				s.post(ctx, bootstrap.Founded{Err: text(err)})
			}
			return nil // the log itself tells of its cluster
		})
	case bootstrap.JoinCluster:
		servers := s.serversOf(e.Peers)
		s.tasks.Go(func() error {
			err := s.Join(ctx, e.Cluster, servers)
			if err == nil {
				return nil
			}
			if errors.As(err, new(*cluster.Refusal)) {
				notify.Wait(ctx, nil, refusedPause)
			}
			s.post(ctx, bootstrap.Joined{Err: text(err)})
			return nil
		})
	}
}

// addressOf is where a peer was reached.
func (s *search) addressOf(peer string) netip.AddrPort {
	for _, m := range s.seeker.Members() {
		if m.Entry == peer {
			return m.Address
		}
	}
	return netip.AddrPort{}
}

func text(err error) string {
	if err == nil {
		return ""
	}
	return rpc.Explain(err).Error()
}

// Join says Hello to a cluster with these servers, and enters it.
func (d *Discovery) Join(ctx context.Context, id cluster.ID, servers []rpc.Server) error {
	var hints []netip.AddrPort
	for _, s := range servers {
		hints = append(hints, s.Address)
	}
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

// serversOf lists the servers of a cluster, as some of its members named them.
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
