package names

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/names/intercept"
	"github.com/isthmus-net/isthmus/internal/names/resolver"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

const (
	maxConcurrentOpens = 4                     // maximum number of sandboxes to enter concurrently
	debounce           = 10 * time.Millisecond // delay after a change, to batch bursts of changes
	minPollDelay       = 2 * time.Millisecond
	maxPollDelay       = time.Second
	retryDelay         = 5 * time.Second
	blockedRetryDelay  = time.Minute // delay before retrying a container whose firewall blocked the plugin
)

// Local provides information about this host's containers, and about the hosts that they can reach. It is implemented in plugin/naming.
type Local interface {
	// Endpoints returns the endpoints that the engine has reported, by ID.
	Endpoints() map[string]engine.Endpoint
	// NameFromRequest returns the name of a container that the engine has not reported yet, if Docker included the name
	// in a plugin request.
	NameFromRequest(cluster.Record) string
	// SocketMasked reports whether the user has disabled access to the engine API.
	SocketMasked() bool
	Sandboxes() []Sandbox
	// BackendNetworks returns the networks for which Service.WithBackends, Service.LookupForHost or Service.Members is called.
	BackendNetworks() []uint32
	// Updated is called whenever the sandboxes or the backends may have changed.
	Updated()
	// IsHostDown reports whether the containers of a host whose plugin does not respond are known to be unreachable.
	// isProbed is false until the first probe has ended. The channel from SubscribeHosts signals changes.
	IsHostDown(cluster.HostID) (isDown, isProbed bool)
	SubscribeHosts() <-chan struct{}
}

// Gossip publishes this host's records and provides the records of other hosts.
type Gossip interface {
	Publish([]cluster.Record)
	Streams() []cluster.Stream
	Members() []cluster.Member
	Converged() bool
	Subscribe() <-chan struct{}
}

// Sandbox is a local sandbox that is connected to at least one cluster network.
type Sandbox struct {
	Path     string
	Networks []Network // see View
	Partial  bool
}

// Config configures a Service.
type Config struct {
	Host      cluster.HostID
	Gossip    Gossip
	Publisher *Publisher
	Local     Local
	Dir       string // directory that contains Docker's network namespaces
	Log       logrus.FieldLogger
}

// Service answers DNS queries in all sandboxes of this host.
type Service struct {
	cfg        Config
	directory  Directory
	remotes    map[cluster.HostID]*remoteHost // the other hosts whose records are in the directory
	started    time.Time
	graceStart time.Time // see startGrace
	isComplete atomic.Bool
	lacksHosts atomic.Bool
	servers    map[string]*servedSandbox // by sandbox path
	running    sync.WaitGroup
	creations  creationWatcher
	slots      chan struct{}
	engine     chan struct{}      // see EngineStarted
	syncs      chan chan struct{} // see Sync

	learning *learning
	guards   *guardKeeper
	queries  resolver.Queries

	mu     sync.Mutex
	served map[string]*liveView // the sandboxes whose queries are being intercepted, by path
	failed map[string]error     // errors of the sandboxes that cannot be served, by path
}

// NewService returns a Service. Call Run to start it.
func NewService(cfg Config) *Service {
	s := &Service{
		learning:   newLearning(),
		cfg:        cfg,
		started:    time.Now(),
		graceStart: time.Now(),
		servers:    map[string]*servedSandbox{},
		served:     map[string]*liveView{},
		failed:     map[string]error{},
		slots:      make(chan struct{}, maxConcurrentOpens),
		engine:     make(chan struct{}, 1),
		syncs:      make(chan chan struct{}),
	}
	s.guards = &guardKeeper{service: s, wake: make(chan struct{}, 1), boxes: map[string]*guardedSandbox{}}

	if p := cfg.Publisher; p != nil && p.Claims != nil {
		p.Claims.directory = &s.directory
	}

	return s
}

// EngineStarted notifies the service that the engine has restarted. With live-restore, Docker's resolvers in running
// containers then listen on new ports.
func (s *Service) EngineStarted() { notify.Send(s.engine) }

// Run answers queries until ctx is canceled. After that, queries go to Docker's resolver again, unless package guard drops them.
func (s *Service) Run(ctx context.Context) error {
	defer s.running.Wait()

	// The keeper ends last, so that it gets the last state of the directory.
	keeping, stopKeeping := context.WithCancel(context.WithoutCancel(ctx))
	defer stopKeeping()

	s.running.Go(func() { s.guards.run(keeping) })
	s.running.Go(intercept.Prepare)

	if err := s.creations.start(ctx, &s.running); err != nil {
		s.cfg.Log.WithError(err).Debug("cannot use inotify; polling for new sandboxes instead")
	}

	gossip, own := s.cfg.Gossip.Subscribe(), s.cfg.Publisher.Subscribe()
	hosts := s.cfg.Local.SubscribeHosts()
	var synced chan struct{}
	for {
		isComplete := s.sourcesAreComplete() // Check first, so that the directory is at least as new.
		lacksHosts := s.sourcesLackHosts()
		sources := s.readSources()

		var expired <-chan time.Time
		if until := s.syncDirectory(); !until.IsZero() {
			expired = time.After(time.Until(until))
		}

		s.lacksHosts.Store(lacksHosts)
		s.isComplete.Store(isComplete)

		sandboxes := s.cfg.Local.Sandboxes()
		if isLearning := s.learn(sources, sandboxes); isLearning || !isComplete {
			expired = time.After(completePoll)
		}

		s.serveSandboxes(ctx, sandboxes)
		s.cfg.Local.Updated()
		notify.Send(synced)

		select {
		case synced = <-s.syncs:
		case <-expired:
		case <-ctx.Done():
			return nil
		case <-gossip:
		case <-own:
		case <-hosts:
		case <-s.engine:
			s.followResolvers(slices.Collect(maps.Values(s.servers)), time.Now())
		}
		notify.Wait(ctx, nil, debounce)
	}
}

// Sync waits until Run has read the sandboxes and their services again, and has called Local.Updated.
func (s *Service) Sync(ctx context.Context) error {
	synced := make(chan struct{}, 1)

	select {
	case s.syncs <- synced:
	case <-ctx.Done():
	}

	select {
	case <-synced:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Queries returns the number of queries that the plugin answered itself, and the number that it forwarded to Docker's
// resolver.
func (s *Service) Queries() (answered, passed uint64) {
	return s.queries.Answered.Load(), s.queries.Forwarded.Load()
}

// Err returns the error of a sandbox that cannot be served, or nil if all are served.
func (s *Service) Err() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, path := range slices.Sorted(maps.Keys(s.failed)) {
		return s.failed[path]
	}
	return nil
}

func (s *Service) setFailed(path string, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.failed[path] = err; err == nil {
		delete(s.failed, path)
	} else {
		notify.Send(s.guards.wake)
	}
}

func (s *Service) setServed(path string, view *liveView) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if view == nil {
		delete(s.served, path)
	} else {
		s.served[path] = view
	}
}

// AwaitServing waits until the service answers a sandbox's queries for a network, has failed to do so, or ctx is done. It
// does not wait for a sandbox that has no resolver yet.
func (s *Service) AwaitServing(ctx context.Context, path string, network uint32) {
	if !s.isPending(path, network) {
		return
	}
	if _, err := s.findResolver(path); err != nil {
		return
	}

	for start := time.Now(); s.isPending(path, network) && ctx.Err() == nil; {
		notify.Wait(ctx, nil, pollDelay(start))
	}
}

func (s *Service) isPending(path string, network uint32) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	live := s.served[path]
	if live == nil {
		return s.failed[path] == nil
	}

	return !slices.ContainsFunc(live.view.Load().Networks, func(n Network) bool { return n.ID == network })
}

// serveSandboxes starts a server in each current sandbox, and stops the servers of all others.
func (s *Service) serveSandboxes(ctx context.Context, sandboxes []Sandbox) {
	wanted, networks := map[string]Sandbox{}, map[uint32]bool{}
	for _, b := range sandboxes {
		wanted[b.Path] = b
		for _, n := range b.Networks {
			networks[n.ID] = true
		}
	}
	s.directory.SetNetworks(slices.AppendSeq(s.cfg.Local.BackendNetworks(), maps.Keys(networks)))
	for path, srv := range s.servers {
		if _, ok := wanted[path]; !ok {
			srv.stop()
			srv.begin() // A server that has not begun would never end.
		}
		if srv.isDone() {
			delete(s.servers, path)
		}
	}
	guarded := map[string]*View{}
	for path, b := range wanted {
		srv := s.servers[path]
		if srv == nil || srv.ctx.Err() != nil {
			srv = s.newServer(ctx, path, srv)
			s.servers[path] = srv
		}
		srv.set(View{Directory: &s.directory, Networks: b.Networks, Partial: b.Partial})
		if s.mayServe(b) {
			srv.begin()
		}
		if guarded[path] = nil; s.mayGuard(b) {
			guarded[path] = srv.view.Load()
		}
	}
	s.guards.set(guarded)
}

// servedSandbox is the resolver of one sandbox.
type servedSandbox struct {
	path  string
	ctx   context.Context
	stop  context.CancelFunc
	begin func()        // starts the server; called once the view is set
	ended chan struct{} // closed when the server has released everything in the sandbox
	*liveView
	interception atomic.Pointer[interception]

	finder *intercept.Finder // set while waiting for Docker's resolver to appear
}

// interception records the ports of the Docker resolver whose queries a server intercepts, and how to stop intercepting
// them.
type interception struct {
	docker intercept.Ports
	cancel func()
}

// newServer returns a server for a sandbox. It starts only after the previous server, if any, has stopped.
func (s *Service) newServer(ctx context.Context, path string, before *servedSandbox) *servedSandbox {
	srv := &servedSandbox{path: path, ended: make(chan struct{}), liveView: newLiveView()}
	srv.ctx, srv.stop = context.WithCancel(ctx)
	srv.begin = sync.OnceFunc(func() {
		s.running.Add(1)
		s.await(srv, before, time.Now())
	})
	return srv
}

func (s *servedSandbox) isDone() bool {
	select {
	case <-s.ended:
		return true
	default:
		return false
	}
}

// await starts serving a sandbox as soon as Docker's resolver is listening and the previous server has stopped. The
// container, which may send a query immediately, starts about 10 ms or more after that. await uses callbacks,
// because a waiting goroutine would take 8 kB.
func (s *Service) await(srv, before *servedSandbox, start time.Time) {
	if srv.ctx.Err() == nil {
		isPreviousRunning := before != nil && !before.isDone()
		if isPreviousRunning || !s.canServe(srv) {
			s.awaitAgain(srv, before, start)
			return
		}
	}

	if srv.finder != nil {
		_ = srv.finder.Close()
	}
	go func() {
		defer s.running.Done()
		defer close(srv.ended)
		s.keepServing(srv.ctx, srv)
	}()
}

// awaitAgain schedules the next check. The kernel announces the file of a sandbox, but not the sockets in it, so polling
// begins when the file exists.
func (s *Service) awaitAgain(srv, before *servedSandbox, start time.Time) {
	beginPolling := func() { s.await(srv, before, time.Now()) }
	if srv.finder == nil && s.creations.afterCreation(srv.ctx, srv.path, maxPollDelay, beginPolling) {
		return
	}

	time.AfterFunc(pollDelay(start), func() { s.await(srv, before, start) })
}

// pollDelay returns the delay before checking again for Docker's resolver. It grows with the time since begun.
func pollDelay(start time.Time) time.Duration {
	return min(max(minPollDelay, time.Since(start)/50), maxPollDelay)
}

// canServe reports whether to stop waiting, because Docker's resolver is listening or there is an error to report.
func (s *Service) canServe(srv *servedSandbox) bool {
	if srv.finder == nil {
		ns, err := sandbox.Open(srv.path, s.cfg.Dir)
		if errors.Is(err, sandbox.ErrNone) {
			return false
		} else if err != nil {
			return true
		}
		defer ns.Close()
		if srv.finder, err = intercept.NewFinder(ns); err != nil {
			return true
		}
	}
	_, err := srv.finder.Find()
	return !errors.Is(err, intercept.ErrNoResolver)
}

// keepServing serves a sandbox until ctx is canceled, retrying after errors.
func (s *Service) keepServing(ctx context.Context, srv *servedSandbox) {
	defer s.setFailed(srv.path, nil)
	for start := time.Now(); ctx.Err() == nil; {
		err := s.serve(ctx, srv)
		wait := retryDelay
		switch {
		case ctx.Err() != nil:
			return
		case err == nil: // Docker's resolver moved to other ports
			start = time.Now()
			continue
		case errors.Is(err, intercept.ErrNoResolver):
			wait = pollDelay(start)
		case errors.Is(err, sandbox.ErrNone):
			// The container has exited, and Docker will notify the driver.
		case errors.Is(err, resolver.ErrBlocked):
			wait = blockedRetryDelay
			fallthrough
		default:
			s.setFailed(srv.path, err)
			s.cfg.Log.WithError(err).WithField("sandbox", srv.path).Warn("cannot serve DNS in a container; it cannot resolve containers on other hosts")
		}
		notify.Wait(ctx, nil, wait)
	}
}

// serve answers queries in a sandbox until ctx is canceled or Docker's resolver moves to other ports.
func (s *Service) serve(ctx context.Context, srv *servedSandbox) error {
	sockets, err := s.open(srv.path)
	if err != nil {
		return err
	}
	s.setFailed(srv.path, nil)
	s.setServed(srv.path, srv.liveView)
	defer s.setServed(srv.path, nil)
	ctx, leave := context.WithCancel(ctx)
	defer leave()
	srv.interception.Store(&interception{sockets.Ports, leave})
	defer srv.interception.Store(nil)
	// Stop intercepting before stopping the server, so that no query is lost.
	serving, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	defer context.AfterFunc(ctx, func() {
		if err := sockets.Release(); err != nil {
			s.cfg.Log.WithError(err).WithField("sandbox", srv.path).Warn("cannot remove the DNS interception from a container; it is removed when the plugin exits")
		}
		stop()
	})()
	err = resolver.New(resolver.Config{
		UDP: sockets.UDP, TCP: sockets.TCP, Source: intercept.Source, Docker: sockets.Docker, DialDocker: sockets.DialDocker, Names: s.learningView(srv), Queries: &s.queries, Log: s.cfg.Log,
	}).Run(serving)
	return errors.Join(err, sockets.Close())
}

// open opens the sockets in a sandbox, and verifies that they can reach Docker's resolver.
func (s *Service) open(path string) (*intercept.Sockets, error) {
	s.slots <- struct{}{}
	defer func() { <-s.slots }()
	ns, err := sandbox.Open(path, s.cfg.Dir)
	if err != nil {
		return nil, err
	}
	defer ns.Close()
	docker, err := intercept.Find(ns)
	if err != nil {
		return nil, err
	}
	sockets, err := intercept.Open(ns, docker)
	if err != nil {
		return nil, err
	}
	if err := resolver.CheckReachable(sockets.Docker); err != nil {
		return nil, errors.Join(err, sockets.Close())
	}
	return sockets, nil
}

// followResolvers restarts the servers whose Docker resolver has moved to other ports. If the new resolver is not
// listening yet, the server keeps running and is checked again later. After any other error, the server restarts too,
// so that keepServing reports the error and retries.
func (s *Service) followResolvers(servers []*servedSandbox, start time.Time) {
	var left []*servedSandbox
	for _, srv := range servers {
		f := srv.interception.Load()
		if f == nil || srv.ctx.Err() != nil {
			continue
		}
		now, err := s.findResolver(srv.path)
		switch {
		case errors.Is(err, intercept.ErrNoResolver):
			left = append(left, srv)
		case err != nil, now != f.docker:
			f.cancel()
		}
	}
	if len(left) > 0 {
		time.AfterFunc(pollDelay(start), func() { s.followResolvers(left, start) })
	}
}

// findResolver returns the ports on which Docker's resolver listens in a sandbox.
func (s *Service) findResolver(path string) (intercept.Ports, error) {
	ns, err := sandbox.Open(path, s.cfg.Dir)
	if err != nil {
		return intercept.Ports{}, err
	}
	defer ns.Close()
	return intercept.Find(ns)
}

// Resolves reports whether this service answers queries for name in the given sandbox. If it does not, Docker's
// resolver answers them.
func (s *Service) Resolves(path, name string) bool {
	for _, b := range s.cfg.Local.Sandboxes() {
		if b.Path == path {
			_, known := View{Directory: &s.directory, Networks: b.Networks}.Lookup(name, false)
			return known
		}
	}
	return false
}
