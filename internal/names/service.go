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
	opening = 4                     // sandboxes that are entered at a time
	settle  = 10 * time.Millisecond // after a change, since many come at once
	retry   = 5 * time.Second
	refused = time.Minute // after which a container's own firewall may let us ask again
	// stoppedTime is how long names outlast a plugin that said that it stops. After that its machine may well be off.
	stoppedTime = 10 * time.Minute
)

// Local knows the containers of this host: forNames in plugin/names.go.
type Local interface {
	// Endpoints returns those that the engine knows, by id.
	Endpoints() map[string]engine.Endpoint
	// NameByCall returns the name of a container that the engine did not tell of yet, if it came with a call.
	NameByCall(cluster.Record) string
	Sandboxes() []Sandbox
}

// Gossip has what other hosts tell, and tells them.
type Gossip interface {
	Publish([]cluster.Record)
	Streams() []cluster.Stream
	Members() []cluster.Member
	Subscribe() <-chan struct{}
}

// Sandbox is a sandbox of this host that is on networks of the cluster.
type Sandbox struct {
	Path     string
	Networks []Network // see View
	Partial  bool
}

// Config is what a Service needs.
type Config struct {
	Host      cluster.HostID
	Gossip    Gossip
	Publisher *Publisher
	Local     Local
	Dir       string // where Docker has its sandboxes
	Log       logrus.FieldLogger
}

// Service answers the queries in all sandboxes of this host.
type Service struct {
	cfg       Config
	directory Directory
	seen      map[cluster.HostID]version // of what the directory has
	servers   map[string]*servedSandbox  // by the path of the sandbox
	running   sync.WaitGroup
	slots     chan struct{}
	engine    chan struct{} // see EngineStarted

	served  atomic.Int32 // sandboxes in which queries come to us
	queries resolver.Queries

	mu     sync.Mutex
	failed map[string]error // why sandboxes are not served, by path
}

type version struct {
	epoch uint32
	seq   uint64
	away  bool // its plugin is stopped
}

// NewService returns a service that Run starts.
func NewService(cfg Config) *Service {
	return &Service{cfg: cfg, seen: map[cluster.HostID]version{}, servers: map[string]*servedSandbox{}, failed: map[string]error{}, slots: make(chan struct{}, opening), engine: make(chan struct{}, 1)}
}

// EngineStarted says that the engine began anew. Below running containers (live-restore), its resolvers have other ports then.
func (s *Service) EngineStarted() { notify.Send(s.engine) }

// Run answers until ctx ends. From then on Docker's resolver is asked again.
func (s *Service) Run(ctx context.Context) error {
	defer s.running.Wait()
	gossip, own := s.cfg.Gossip.Subscribe(), s.cfg.Publisher.changed.Subscribe()
	for {
		var expired <-chan time.Time
		if until := s.learn(); !until.IsZero() {
			expired = time.After(time.Until(until))
		}
		s.serveSandboxes(ctx)
		select {
		case <-expired:
		case <-ctx.Done():
			return nil
		case <-gossip:
		case <-own:
		case <-s.engine:
			s.followResolvers(slices.Collect(maps.Values(s.servers)), time.Now())
		}
		notify.Wait(ctx, nil, settle)
	}
}

// Queries returns how many the plugin answered itself, and how many it passed on to Docker's resolver.
func (s *Service) Queries() (answered, passed uint64) {
	return s.queries.Answered.Load(), s.queries.Passed.Load()
}

// Err returns why a sandbox is not served; nil if all are.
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
	}
}

// learn brings the directory up to date, until a time if that is not zero. The containers of a failed host are not to be found
// until it returns. Those of a host whose plugin is stopped are, for a while, where no others have their names: they run, but
// know nothing of containers that started since.
func (s *Service) learn() (until time.Time) {
	failed := map[cluster.HostID]time.Time{}
	for _, m := range s.cfg.Gossip.Members() {
		if m.State == cluster.Failed {
			failed[m.ID] = m.Since
		}
	}
	now := map[cluster.HostID]version{}
	for _, stream := range s.cfg.Gossip.Streams() {
		since, away := failed[stream.Owner]
		if end := since.Add(stoppedTime); away && (!stream.Info.Stopped || !time.Now().Before(end)) {
			continue
		} else if away && (until.IsZero() || end.Before(until)) {
			until = end
		}
		v := version{stream.Epoch, stream.Seq, away}
		if now[stream.Owner] = v; s.seen[stream.Owner] == v {
			continue
		}
		told := stream.Records
		if away {
			told = lastChoice(told)
		}
		s.directory.Set(stream.Owner, told)
	}
	for host := range s.seen {
		if _, there := now[host]; !there {
			s.directory.Set(host, nil)
		}
	}
	s.seen = now
	// Docker's resolver knows the names of local containers before the engine reports them.
	local := maps.Clone(s.cfg.Publisher.Records())
	maps.DeleteFunc(local, func(_ cluster.RecordKey, r cluster.Record) bool { return r.Names == "" })
	s.directory.Set(s.cfg.Host, local)
	return until
}

// lastChoice has containers count like those whose health check has not passed.
func lastChoice(told records) records {
	out := make(records, len(told))
	for key, r := range told {
		r.Waiting = true
		out[key] = r
	}
	return out
}

// serveSandboxes has a server in each sandbox, and in no others.
func (s *Service) serveSandboxes(ctx context.Context) {
	wanted, networks := map[string]Sandbox{}, map[uint32]bool{}
	for _, b := range s.cfg.Local.Sandboxes() {
		wanted[b.Path] = b
		for _, n := range b.Networks {
			networks[n.ID] = true
		}
	}
	s.directory.SetNetworks(slices.Collect(maps.Keys(networks)))
	for path, srv := range s.servers {
		if _, ok := wanted[path]; !ok {
			srv.stop()
		}
		if srv.over() {
			delete(s.servers, path)
		}
	}
	for path, b := range wanted {
		srv := s.servers[path]
		if srv == nil || srv.ctx.Err() != nil {
			srv = s.newServer(ctx, path, srv)
			s.servers[path] = srv
		}
		srv.set(View{Directory: &s.directory, Networks: b.Networks, Partial: b.Partial})
		srv.begin()
	}
}

// servedSandbox is the resolver of one sandbox.
type servedSandbox struct {
	path  string
	ctx   context.Context
	stop  context.CancelFunc
	begin func()        // once it has a view
	ended chan struct{} // closed when nothing of it is left in the sandbox
	*liveView
	front atomic.Pointer[front]

	finder *intercept.Finder // while the sandbox is awaited
}

// front says in front of which resolver of Docker's a server is.
type front struct {
	docker intercept.Ports
	leave  func()
}

// newServer returns the server of a sandbox, which follows on the one before.
func (s *Service) newServer(ctx context.Context, path string, before *servedSandbox) *servedSandbox {
	srv := &servedSandbox{path: path, ended: make(chan struct{}), liveView: newLiveView()}
	srv.ctx, srv.stop = context.WithCancel(ctx)
	srv.begin = sync.OnceFunc(func() {
		s.running.Add(1)
		s.await(srv, before, time.Now())
	})
	return srv
}

func (s *servedSandbox) over() bool {
	select {
	case <-s.ended:
		return true
	default:
		return false
	}
}

// await has a sandbox served from the moment on in which Docker's resolver is there, and the server before is gone. The
// container, which may ask for a name at once, starts some 10 ms later or more. A timer waits, since a goroutine would take
// 8 kB.
func (s *Service) await(srv, before *servedSandbox, begun time.Time) {
	if srv.ctx.Err() == nil && (before != nil && !before.over() || !s.canServe(srv)) {
		time.AfterFunc(pause(begun), func() { s.await(srv, before, begun) })
		return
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

// pause is how long to wait before Docker's resolver is looked for again.
func pause(begun time.Time) time.Duration {
	const first, last = 2 * time.Millisecond, time.Second
	return min(max(first, time.Since(begun)/50), last)
}

// canServe reports whether a sandbox can be served, or why not can be told.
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
	return !errors.Is(err, intercept.ErrNone)
}

// keepServing serves a sandbox until ctx ends.
func (s *Service) keepServing(ctx context.Context, srv *servedSandbox) {
	defer s.setFailed(srv.path, nil)
	for ctx.Err() == nil {
		err := s.serve(ctx, srv)
		wait := retry
		switch {
		case ctx.Err() != nil:
			return
		case err == nil: // Docker's resolver is at other ports
			continue
		case errors.Is(err, sandbox.ErrNone), errors.Is(err, intercept.ErrNone):
			// The container ended, and the driver will hear of it.
		case errors.Is(err, resolver.ErrRefused):
			wait = refused
			fallthrough
		default:
			s.setFailed(srv.path, err)
			s.cfg.Log.WithError(err).WithField("sandbox", srv.path).Warn("cannot serve DNS in a container; it cannot resolve containers on other hosts")
		}
		notify.Wait(ctx, nil, wait)
	}
}

// serve answers in a sandbox until ctx ends, or Docker's resolver is elsewhere.
func (s *Service) serve(ctx context.Context, srv *servedSandbox) error {
	sockets, err := s.open(srv.path)
	if err != nil {
		return err
	}
	s.setFailed(srv.path, nil)
	s.served.Add(1)
	defer s.served.Add(-1)
	ctx, leave := context.WithCancel(ctx)
	defer leave()
	srv.front.Store(&front{sockets.Ports, leave})
	defer srv.front.Store(nil)
	// Docker's resolver is asked again before ours ends.
	serving, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	defer context.AfterFunc(ctx, func() {
		if err := sockets.Release(); err != nil {
			s.cfg.Log.WithError(err).WithField("sandbox", srv.path).Warn("cannot remove the DNS interception from a container; it is removed when the plugin exits")
		}
		stop()
	})()
	err = resolver.New(resolver.Config{
		UDP: sockets.UDP, TCP: sockets.TCP, Source: intercept.Source, Docker: sockets.Docker, DialDocker: sockets.DialDocker, Names: srv.liveView, Queries: &s.queries, Log: s.cfg.Log,
	}).Run(serving)
	return errors.Join(err, sockets.Close())
}

// open opens the sockets in a sandbox, if Docker's resolver can be asked from there.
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
	if err := resolver.Reach(sockets.Docker); err != nil {
		return nil, errors.Join(err, sockets.Close())
	}
	return sockets, nil
}

// followResolvers has servers go where Docker's resolver is now. One that is nowhere yet goes on answering until there is another.
func (s *Service) followResolvers(servers []*servedSandbox, begun time.Time) {
	var left []*servedSandbox
	for _, srv := range servers {
		f := srv.front.Load()
		if f == nil || srv.ctx.Err() != nil {
			continue
		}
		now, err := s.findResolver(srv.path)
		switch {
		case errors.Is(err, intercept.ErrNone):
			left = append(left, srv)
		case err == nil && now != f.docker:
			f.leave()
		}
	}
	if len(left) > 0 {
		time.AfterFunc(pause(begun), func() { s.followResolvers(left, begun) })
	}
}

// findResolver tells where Docker's resolver listens in a sandbox.
func (s *Service) findResolver(path string) (intercept.Ports, error) {
	ns, err := sandbox.Open(path, s.cfg.Dir)
	if err != nil {
		return intercept.Ports{}, err
	}
	defer ns.Close()
	return intercept.Find(ns)
}

// Knows reports whether the containers in a sandbox get the answer to a name from here. If not, Docker's resolver answers them.
func (s *Service) Knows(path, name string) bool {
	for _, b := range s.cfg.Local.Sandboxes() {
		if b.Path == path {
			_, known := View{Directory: &s.directory, Networks: b.Networks}.Lookup(name, false)
			return known
		}
	}
	return false
}
