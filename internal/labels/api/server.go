package api

import (
	"cmp"
	"context"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

const (
	// A shutdown waits until a sandbox has received nothing for quietTime, but at most for shutdownTimeout. Traefik inspects
	// the containers one after another, and Caddy lists them 100 ms after an event.
	quietTime       = 500 * time.Millisecond
	shutdownTimeout = 3 * time.Second

	// longestRetry exceeds the time after which Traefik repeats a failed request.
	longestRetry = 2 * time.Minute
)

// Config configures a Server. Only tests set the unexported fields.
type Config struct {
	Dir string // directory that contains Docker's network namespaces

	refusalTime   time.Duration // how long a container that is not a reader gets an explanation, before its port closes
	probeInterval time.Duration
	probeTimeout  time.Duration
}

// Server runs a listener in each sandbox. Its methods are safe for concurrent use.
type Server struct {
	cfg     Config
	running sync.WaitGroup

	mu        sync.Mutex
	listeners map[string]*listener // by sandbox path
	isClosed  bool
}

// New returns a Server without listeners.
func New(cfg Config) *Server {
	cfg.refusalTime = cmp.Or(cfg.refusalTime, time.Minute)
	cfg.probeInterval = cmp.Or(cfg.probeInterval, 10*time.Second)
	cfg.probeTimeout = cmp.Or(cfg.probeTimeout, 5*time.Second)

	return &Server{cfg: cfg, listeners: map[string]*listener{}}
}

// Apply sets the access of each sandbox, and closes the listeners in all other sandboxes. It does not block.
func (s *Server) Apply(wanted map[string]Access) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.isClosed {
		return
	}

	for path, l := range s.listeners {
		if _, isWanted := wanted[path]; !isWanted {
			l.set(Access{IsDenied: true})
			l.stop()
			delete(s.listeners, path)
		}
	}

	for path, access := range wanted {
		s.apply(path, access)
	}
}

// apply sets the access of one sandbox. The caller must hold s.mu.
func (s *Server) apply(path string, access Access) {
	l := s.listeners[path]

	if wasDenied := l != nil && l.closing != nil; wasDenied && !access.IsDenied {
		if !l.closing.Stop() {
			l = nil // The listener has stopped, or is about to.
		} else {
			l.closing = nil
		}
	}

	if l == nil {
		l = &listener{handler: newHandler(), path: path, cfg: &s.cfg, tried: make(chan struct{})}
		l.ctx, l.stop = context.WithCancel(context.Background())

		s.listeners[path] = l
		s.running.Go(l.run)
	}

	if access.IsDenied && l.closing == nil {
		l.closing = time.AfterFunc(s.cfg.refusalTime, l.stop)
	}

	l.set(access)
}

// Await waits until the port of a sandbox is open, or has failed to open. It does not wait for a sandbox that does not exist yet.
func (s *Server) Await(ctx context.Context, path string) error {
	s.mu.Lock()
	l := s.listeners[path]
	s.mu.Unlock()

	if l == nil {
		return nil
	}

	ns, err := sandbox.Open(path, s.cfg.Dir)
	if err != nil {
		return nil // Errors reports any cause other than a missing sandbox.
	}
	ns.Close()

	select {
	case <-l.tried:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Errors returns the reasons why readers cannot use their ports, by sandbox.
func (s *Server) Errors() map[string]error {
	s.mu.Lock()
	defer s.mu.Unlock()

	out := map[string]error{}
	for path, l := range s.listeners {
		access, _ := l.current()
		if err := l.lastErr(); err != nil && access.View != nil {
			out[path] = err
		}
	}

	return out
}

// HasRefused reports whether a client in a sandbox has recently received an Access.Refusal.
func (s *Server) HasRefused(path string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	l := s.listeners[path]

	return l != nil && time.Since(time.Unix(l.lastRefusal.Load(), 0)) < longestRetry
}

// Close lets the readers finish their current requests, and closes all ports.
func (s *Server) Close() {
	s.mu.Lock()
	s.isClosed = true
	listeners := s.listeners
	s.mu.Unlock()

	ctx, cancel := context.WithTimeout(context.Background(), shutdownTimeout)
	defer cancel()

	for _, l := range listeners {
		s.running.Go(func() {
			for !l.isIdleFor(quietTime) && ctx.Err() == nil {
				notify.Wait(ctx, nil, quietTime/10)
			}

			l.stop()
		})
	}

	s.running.Wait()
}
