package plugin

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/docker/go-plugins-helpers/sdk"
	"github.com/sirupsen/logrus"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/diagnosis"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/environment"
	"github.com/isthmus-net/isthmus/plugin/events"
	"github.com/isthmus-net/isthmus/plugin/metrics"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

// server owns the plugin socket for the lifetime of the process, and runs one instance after another behind it.
type server struct {
	cfg              config.Config
	openKernel       func() (kernel.Kernel, error)
	engine           *engine.Client // also available while there is no instance
	gate             *gate
	opening          sync.Mutex    // held while an instance opens, or during a reset without an instance
	commandLock      chan struct{} // see exclusive
	callTimeout      time.Duration // timeout of one call from Docker
	joinTimeout      time.Duration // replaces callTimeout for the calls that create and connect an endpoint
	underlayInterval time.Duration // how often the underlay is checked for changes
	sockets          sockets       // passed to each instance
	metrics          *metrics.Plugin
	web              *web
	log              logrus.FieldLogger
	eventLog         *events.Log
	stopping         chan struct{} // closed when the server stops serving the socket

	engineStarted chan struct{} // has a buffer of one
}

func newServer(cfg config.Config, openKernel func() (kernel.Kernel, error), log logrus.FieldLogger) *server {
	s := &server{
		cfg:              cfg,
		openKernel:       openKernel,
		gate:             newGate(),
		callTimeout:      callTimeout,
		joinTimeout:      driver.JoinTimeout + time.Second,
		underlayInterval: underlay.PollInterval,
		log:              log,
		engineStarted:    make(chan struct{}, 1),
		eventLog:         events.Open(filepath.Join(cfg.State, eventsFile), log),
		stopping:         make(chan struct{}),
		commandLock:      make(chan struct{}, 1),
		engine:           engine.New(environment.EngineSocket(cfg)),
	}

	s.metrics = newMetrics(s.metricsSnapshot)
	s.web = newWeb(cfg.Metrics, cfg.Name, log)
	s.web.mux.Handle("/metrics", s.metrics.Handler())
	s.web.mux.Handle("/", s.statusPage())

	return s
}

// Run opens the socket and then runs instances until ctx is canceled. If settingsErr is not nil, it opens no instance,
// and calls fail with that error.
func (s *server) Run(ctx context.Context, settingsErr error) error {
	l, err := listen(s.cfg.Socket)
	if err != nil {
		return err
	}
	defer s.engine.Close()

	group, ctx := errgroup.WithContext(ctx)
	// The instance must outlive the socket, because calls in progress still need it.
	instances, end := context.WithCancel(context.WithoutCancel(ctx))
	group.Go(func() error {
		defer end()

		return s.Serve(ctx, l)
	})
	if l, err := listen(dhcpSocket(s.cfg)); err != nil {
		s.log.WithError(err).Warn("the IPAM driver " + dhcpDriver + " is not available")
	} else {
		group.Go(func() error { return s.serveDHCPDriver(ctx, l) })
	}
	group.Go(func() error { return s.web.Run(ctx) })
	if settingsErr != nil {
		settingsErr = diagnosis.SettingsProblem(settingsErr)
		s.log.Error(settingsErr)
		s.gate.Block(config.Invalid(settingsErr))
	}
	if err := environment.NotifySystemd(settingsErr); err != nil {
		s.log.WithError(err).Warn("cannot notify systemd that the plugin socket is ready")
	}
	if settingsErr != nil {
		return group.Wait()
	}
	s.eventLog.Add(events.StartEvent(s.cfg.Version, s.eventLog.Newest()))
	group.Go(func() error { return s.eventLog.Run(instances) })
	group.Go(func() error { return s.runInstances(instances) })
	if environment.IsManaged() {
		group.Go(func() error { return s.watchEngine(ctx) })
	}
	return group.Wait()
}

// watchEngine makes a managed plugin exit if it has outlived its engine (live-restore) and the new engine has recreated
// the Docker socket, because the plugin's mount still refers to the old socket. The new engine immediately restarts the
// plugin with the new socket.
//
// The plugin does not exit if the socket has been dead since the plugin started, because a restart would mount the same
// socket again. If the socket's directory is mounted, the plugin always sees the new socket.
func (s *server) watchEngine(ctx context.Context) error {
	served := false
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-s.engineStarted:
		}

		left := s.engine.SocketStale(ctx)
		if left && served {
			return errors.New("dockerd restarted and recreated its socket; exiting so that Docker restarts the plugin with the new socket")
		}

		served = served || !left
	}
}

// manifest is the response to Plugin.Activate, Docker's first call to a standalone installation. For a managed plugin,
// config.json provides this information.
const manifest = `{"Implements": ["NetworkDriver", "IpamDriver"]}`

// handler returns the handler for Docker's calls and for the plugin's own API.
func (s *server) handler(routes []route) http.Handler {
	mux := s.protocol(manifest, routes)
	s.addAPI(mux)
	mux.Handle("GET /metrics", s.metrics.Handler())
	return mux
}

// protocol returns a mux that serves the Docker plugin protocol with the given manifest and routes.
func (s *server) protocol(manifest string, routes []route) *http.ServeMux {
	mux := http.NewServeMux()
	mux.HandleFunc("/Plugin.Activate", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", sdk.DefaultContentTypeV1_1)
		fmt.Fprintln(w, manifest)
	})

	for _, rt := range routes {
		mux.HandleFunc("/"+rt.method, func(w http.ResponseWriter, r *http.Request) { s.serveCall(w, r, rt) })
	}

	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		encodeStatus(w, http.StatusNotFound, "call "+r.URL.Path+": not implemented by isthmus")
	})

	return mux
}

// Serve serves requests on l until ctx is canceled.
//
// Reading a request has no timeout, because it would fail the calls that arrive just before the process stalls.
func (s *server) Serve(ctx context.Context, l net.Listener) error {
	defer context.AfterFunc(ctx, s.closeEventStreams)()

	if err := serveUntil(ctx, &http.Server{Handler: s.handler(routes)}, l); err != nil {
		return fmt.Errorf("serve plugin socket: %w", err)
	}

	return nil
}

// serveUntil runs srv until ctx is canceled, and then gives requests in progress two seconds to finish.
func serveUntil(ctx context.Context, srv *http.Server, l net.Listener) error {
	stopped := make(chan error, 1)
	stop := context.AfterFunc(ctx, func() {
		grace, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		defer cancel()

		stopped <- srv.Shutdown(grace)
	})

	err := srv.Serve(l)
	if stop() {
		return err
	}
	if err := <-stopped; err != nil {
		return fmt.Errorf("shut down: %w", errors.Join(err, srv.Close()))
	}

	return nil
}

// listen opens the plugin socket. It replaces the socket of a killed process, but no other file.
func listen(path string) (net.Listener, error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return nil, fmt.Errorf("open plugin socket: %w", err)
	}
	if err := removeStaleSocket(path); err != nil {
		return nil, fmt.Errorf("open plugin socket %s: %w", path, err)
	}

	l, err := net.Listen("unix", path)
	if err != nil {
		return nil, fmt.Errorf("open plugin socket: %w", err)
	}

	// Restrict the socket to root, because its API can reset the host.
	if err := os.Chmod(path, 0o600); err != nil {
		return nil, fmt.Errorf("open plugin socket: %w", errors.Join(err, l.Close()))
	}

	return l, nil
}

func removeStaleSocket(path string) error {
	info, err := os.Lstat(path)

	switch {
	case errors.Is(err, os.ErrNotExist):
		return nil
	case err != nil:
		return err
	case disk.IsStaleSocket(path):
		return os.Remove(path)
	case info.Mode().Type() == os.ModeSocket:
		return errors.New("another process is listening on it; stop that process if it is isthmus, or choose another --socket")
	}

	return errors.New("the file exists and is not a socket; choose another --socket")
}
