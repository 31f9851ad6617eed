package bgp

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/osrg/gobgp/v4/api"
	"github.com/osrg/gobgp/v4/pkg/apiutil"
	"github.com/osrg/gobgp/v4/pkg/server"
	"github.com/sirupsen/logrus"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/internal/notify"
)

// InitialSyncTimeout is how long a speaker waits for all routers to send their routes before it delivers the imports
// that it has.
const InitialSyncTimeout = 30 * time.Second

const (
	interval       = 500 * time.Millisecond
	overLimitDelay = time.Minute      // delay before retrying a router that exceeded Config.ReceiveMax
	addRetry       = 2 * time.Second  // delay before retrying to discover the neighbor on an interface, or to set a password
	stuckTimeout   = 30 * time.Second // time without a session after which the library's backoff is reset and the neighbor is rediscovered
	linkInterval   = 5 * time.Second  // interval between lookups of interface addresses
	listenRetry    = 3 * time.Second  // delay before retrying to listen on BGP_LISTEN
	closeTimeout   = 5 * time.Second  // time limit for closing the sessions
)

// Speaker announces prefixes to routers. Its methods are safe for concurrent use.
type Speaker struct {
	config         Config
	log            logrus.FieldLogger
	sessions       *sessions
	overLimitDelay time.Duration
	stopped        atomic.Bool // the speaker is shutting down, so the library's log is ignored
	dirty          atomic.Bool // the set of imported routes may have changed
	wanted         chan struct{}
	changed        chan struct{} // a session went up or down

	// Only controlLoop uses these fields.
	exports      map[netip.Addr]export // next hops in the library's export policy, by router
	extended     []string              // see Config.Extended
	restartEnd   time.Time             // until when sessions signal a graceful restart
	stuckTimeout time.Duration

	mu        sync.Mutex
	announced bool // Announce has been called
	want      map[netip.Prefix]Route
	imported  []Import
	leftOut   int
	withdrawn bool
}

// New returns a Speaker for c. It returns an error if c is incomplete.
func New(c Config, log logrus.FieldLogger) (*Speaker, error) {
	if err := c.check(); err != nil {
		return nil, err
	}
	return &Speaker{
		config: c, log: log, sessions: newSessions(c, time.Now), overLimitDelay: overLimitDelay, stuckTimeout: stuckTimeout, extended: c.Extended,
		wanted: make(chan struct{}, 1), changed: make(chan struct{}, 1), want: map[netip.Prefix]Route{},
	}, nil
}

// Announce replaces the full set of prefixes that this host announces. It does not wait for routers. If any route is
// invalid, the whole set is rejected. After Withdraw, Announce has no effect.
func (s *Speaker) Announce(routes []Route) error {
	want := map[netip.Prefix]Route{}
	var errs []error
	for _, r := range routes {
		if err := r.check(); err != nil {
			errs = append(errs, err)
		} else if o, ok := want[r.Prefix]; ok && o != r {
			errs = append(errs, fmt.Errorf("announce %v: two next hops, %v and %v", r.Prefix, o.NextHop, r.NextHop))
		}
		want[r.Prefix] = r
	}
	if err := errors.Join(errs...); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.withdrawn {
		s.want, s.announced = want, true
		notify.Send(s.wanted)
	}
	return nil
}

// Withdraw permanently withdraws all announced prefixes. It also makes Run close the sessions with a NOTIFICATION
// message, so that routers do not retain any routes.
func (s *Speaker) Withdraw() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.withdrawn = true
	s.want = map[netip.Prefix]Route{}
	notify.Send(s.wanted)
}

// Run maintains the sessions until ctx is canceled. It may be called only once. While the speaker cannot listen, there
// are no sessions, and Status reports the reason.
func (s *Speaker) Run(ctx context.Context) error {
	lib := server.NewBgpServer(server.LoggerOption(slog.New(newLogBridge(s.log, &s.stopped, s.onLogLine)), &slog.LevelVar{}))
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		lib.Serve()
		return nil
	})
	g.Go(func() error {
		err := s.controlLoop(ctx, lib)
		s.mu.Lock()
		withdrawn := s.withdrawn
		s.mu.Unlock()
		s.stopped.Store(true)
		end, cancel := context.WithTimeout(context.WithoutCancel(ctx), closeTimeout)
		defer cancel()
		// StopBgp closes the BGP sessions, with or without a NOTIFICATION message. Stop is still needed to shut down
		// BFD, and finds no BGP sessions left.
		err = errors.Join(err, lib.StopBgp(end, &api.StopBgpRequest{AllowGracefulRestart: !withdrawn}))
		lib.Stop()
		return err
	})
	return g.Wait()
}

// controlLoop keeps the library in sync with the desired routes and sessions until ctx is canceled.
func (s *Speaker) controlLoop(ctx context.Context, lib *server.BgpServer) error {
	if !s.open(ctx, lib) {
		return nil
	}
	if err := setPolicies(ctx, lib, s.config); err != nil {
		return err
	}
	if s.config.Restarting && s.config.Restart > 0 {
		s.restartEnd = time.Now().Add(s.config.Restart)
		if err := lib.AddPeer(ctx, &api.AddPeerRequest{Peer: s.config.restartAnchor()}); err != nil {
			return fmt.Errorf("start BGP graceful restart: %w", err)
		}
	}
	if err := lib.WatchEvent(ctx, server.WatchEventMessageCallbacks{
		OnPeerUpdate: s.onPeerState,
		OnPathUpdate: func([]*apiutil.Path, time.Time) { s.dirty.Store(true) },
		OnBestPath:   func([]*apiutil.Path, time.Time) { s.dirty.Store(true) },
		OnPathEor:    s.onEndOfRIB,
	}, server.WatchPeer(), server.WatchUpdate(false, "", ""), server.WatchBestPath(false), server.WatchEor(false)); err != nil {
		return fmt.Errorf("watch BGP events: %w", err)
	}

	held := map[netip.Prefix]Route{}
	ticker := time.NewTicker(interval)
	defer ticker.Stop()
	started := time.Now()
	var linksDue time.Time
	settled, behind := false, false
	s.dirty.Store(true) // the first set is delivered even if it is empty
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-s.wanted:
			behind, linksDue = true, time.Time{}
		case <-s.changed:
			linksDue = time.Time{}
		case <-ticker.C:
		}
		s.mu.Lock()
		want, announced := s.want, s.announced
		s.mu.Unlock()
		if behind {
			err := s.announce(lib, held, want)
			if behind = err != nil; behind {
				s.log.WithError(err).Error("announcing to routers failed")
			}
		}
		if announced {
			if s.updateSessions(ctx, lib) || time.Now().After(linksDue) {
				s.updateLinks(ctx)
				linksDue = time.Now().Add(linkInterval)
			}
		}
		s.reportExtended()
		err := s.updateExports(ctx, lib)
		if err == nil {
			err = s.enableSessions(ctx, lib)
		}
		err = errors.Join(err, s.readSessions(ctx, lib))
		s.advertise()
		if !settled {
			// A router that does not respond within the hold time is considered down, and must not delay the routes
			// from other routers.
			some, all := s.sessions.synced()
			waited := time.Since(started)
			areOthersDown := some && waited > s.config.Hold+connectRetry*time.Second
			settled = all || areOthersDown || waited > InitialSyncTimeout
		}
		if settled && s.dirty.Swap(false) {
			err = errors.Join(err, s.importAll(lib))
		}
		if err != nil && ctx.Err() == nil {
			s.dirty.Store(true)
			s.log.WithError(err).Error("exchanging routes with routers failed")
		}
	}
}

// open starts the library, retrying until the listen port is free and the listen address exists on this host. It
// returns false if ctx is canceled first.
func (s *Speaker) open(ctx context.Context, lib *server.BgpServer) bool {
	settleBy, said := time.Now().Add(InitialSyncTimeout), ""
	for {
		err := listen(ctx, lib, s.config)
		if err == nil {
			s.sessions.setError("")
			return true
		}
		if said != err.Error() {
			said = err.Error()
			s.sessions.setError(said)
			s.log.WithError(err).Error("BGP is down until it can listen")
		}
		if time.Now().After(settleBy) {
			s.deliver([]Import{}, 0) // the routes that a previous process imported are now out of date
		}
		if !notify.Wait(ctx, nil, listenRetry) {
			return false
		}
	}
}

// announce adds and withdraws routes in the library so that held matches want. Failures are retried at the next tick.
func (s *Speaker) announce(lib *server.BgpServer, held, want map[netip.Prefix]Route) error {
	var errs []error
	for _, prefix := range slices.SortedFunc(maps.Keys(want), netip.Prefix.Compare) {
		route := want[prefix]
		if held[prefix] == route {
			continue
		}
		path, err := s.config.path(route)
		if err == nil {
			_, err = lib.AddPath(apiutil.AddPathRequest{Paths: []*apiutil.Path{path}})
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("announce %v: %w", prefix, err))
			continue
		}
		held[prefix] = route
	}
	for prefix, route := range held {
		if _, ok := want[prefix]; ok {
			continue
		}
		path, err := s.config.path(route)
		if err == nil {
			path.Withdrawal = true
			err = lib.DeletePath(apiutil.DeletePathRequest{Paths: []*apiutil.Path{path}})
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("withdraw %v: %w", prefix, err))
			continue
		}
		delete(held, prefix)
	}
	return errors.Join(errs...)
}

// reportExtended calls Config.OnExtended if the capabilities of the routers have changed.
func (s *Speaker) reportExtended() {
	var names []string
	s.sessions.each(func(x *session) {
		if x.extended {
			names = append(names, x.peer.Name())
		}
	})

	if s.config.OnExtended != nil && !slices.Equal(names, s.extended) {
		s.extended = names
		s.config.OnExtended(names)
	}
}

// updateExports adapts the export policy to the sessions, and resends routes to the routers that need them.
func (s *Speaker) updateExports(ctx context.Context, lib *server.BgpServer) error {
	exports := map[netip.Addr]export{}
	s.sessions.each(func(x *session) {
		if x.added {
			exports[x.addr] = s.config.exportTo(x)
		}
	})
	if !maps.Equal(exports, s.exports) {
		if err := lib.SetPolicies(ctx, s.config.policies(exports)); err != nil {
			return fmt.Errorf("set BGP policies: %w", err)
		}
		s.exports = exports
	}
	var resend []netip.Addr
	s.sessions.each(func(x *session) {
		e := exports[x.addr]
		x.export, x.resend = e, x.enabled && (x.resend || e != x.export)
		if x.resend && x.state == Established {
			x.resend, resend = false, append(resend, x.addr)
		}
	})
	var errs []error
	for _, router := range resend {
		if err := lib.ResetPeer(ctx, &api.ResetPeerRequest{Address: router.String(), Soft: true, Direction: api.ResetPeerRequest_DIRECTION_OUT}); err != nil {
			s.sessions.update(router, func(x *session) { x.resend = true })
			errs = append(errs, fmt.Errorf("send routes to %s: %w", router, err))
		}
	}
	return errors.Join(errs...)
}
