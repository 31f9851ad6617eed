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

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/events"
	"github.com/isthmus-net/isthmus/plugin/metrics"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

// server has the plugin's socket, from start to end, and opens one instance after the other below it.
type server struct {
	cfg        config.Config
	openKernel func() (kernel.Kernel, error)
	gate       *gate
	opening    sync.Mutex    // while an instance opens, or the host is reset without one
	bound      time.Duration // of one call of Docker
	look       time.Duration // how often the underlay is looked at
	sockets    sockets       // of instances
	metrics    *metrics.Plugin
	web        *web
	log        logrus.FieldLogger
	history    *events.Log
	stopping   chan struct{} // closed when the socket stops

	engineStarted chan struct{} // has room for one
}

func newServer(cfg config.Config, openKernel func() (kernel.Kernel, error), log logrus.FieldLogger) *server {
	s := &server{
		cfg: cfg, openKernel: openKernel, gate: newGate(), bound: callBound, look: underlay.Every, log: log, engineStarted: make(chan struct{}, 1),
		history: events.Open(filepath.Join(cfg.State, eventsFile), log), stopping: make(chan struct{}),
	}
	s.metrics, s.web = newMetrics(s.pulse), newWeb(cfg.Metrics, cfg.Name, log)
	s.web.mux.Handle("/metrics", s.metrics.Handler())
	s.web.mux.Handle("/", s.statusPage())
	return s
}

// Run opens the socket, and then one instance after the other, until ctx ends. If refused is not nil, calls only get this
// error.
func (s *server) Run(ctx context.Context, refused error) error {
	l, err := listen(s.cfg.Socket)
	if err != nil {
		return err
	}
	group, ctx := errgroup.WithContext(ctx)
	// The instance outlives the socket: calls that have begun still need it.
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
	if refused != nil {
		refused = settingsRefused(refused)
		s.log.Error(refused)
		s.gate.Shut(&refusedSettings{refused})
	}
	if err := tellService(refused); err != nil {
		s.log.WithError(err).Warn("cannot notify systemd that the plugin socket is ready")
	}
	if refused != nil {
		return group.Wait()
	}
	s.history.Add(began(s.cfg.Version, s.history.Newest()))
	group.Go(func() error { return s.history.Run(instances) })
	group.Go(func() error { return s.runInstances(instances) })
	if managed() {
		group.Go(func() error { return s.watchEngine(ctx) })
	}
	return group.Wait()
}

// watchEngine ends a managed plugin that outlived its engine (live-restore), if that made its socket anew: the mount still
// has the old one. The next engine starts the plugin again at once, with the new one. A socket that nobody served since the
// plugin started is no reason: it would be the same one then. A mount of its directory always has the new one.
func (s *server) watchEngine(ctx context.Context) error {
	client, served := engine.New(engineSocket(s.cfg)), false
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-s.engineStarted:
		}
		left := client.Left(ctx)
		if left && served {
			return errors.New("Docker restarted and recreated its socket; exiting so that Docker restarts the plugin with the new socket")
		}
		served = served || !left
	}
}

// refusedSettings is the only reason for which calls do not wait: a person has to mend settings, or the files that they name.
type refusedSettings struct{ error }

func (r *refusedSettings) Unwrap() error { return r.error }

// manifest answers Docker's first call to a plain install. A managed plugin has config.json for that.
const manifest = `{"Implements": ["NetworkDriver", "IpamDriver"]}`

// handler serves Docker's calls and the plugin's own API.
func (s *server) handler(routes []route) http.Handler {
	mux := s.protocol(manifest, routes)
	s.addAPI(mux)
	mux.Handle("GET /metrics", s.metrics.Handler())
	return mux
}

// protocol serves Docker's calls.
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

// Serve answers on l until ctx ends.
func (s *server) Serve(ctx context.Context, l net.Listener) error {
	defer context.AfterFunc(ctx, s.endEvents)()
	if err := serveUntil(ctx, &http.Server{Handler: s.handler(routes), ReadHeaderTimeout: 5 * time.Second}, l); err != nil {
		return fmt.Errorf("serve plugin socket: %w", err)
	}
	return nil
}

// serveUntil serves until ctx ends. Calls that have begun get two seconds more.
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

// listen opens the plugin's socket. It replaces the socket file of a
// process that was killed, but not one that another process listens on.
func listen(path string) (net.Listener, error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return nil, fmt.Errorf("open plugin socket: %w", err)
	}
	if c, err := net.DialTimeout("unix", path, time.Second); err == nil {
		c.Close()
		return nil, fmt.Errorf("open plugin socket %s: another isthmus process is listening on it; stop that process first, or choose another --socket", path)
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("open plugin socket: %w", err)
	}
	l, err := net.Listen("unix", path)
	if err != nil {
		return nil, fmt.Errorf("open plugin socket: %w", err)
	}
	// The API below the socket can reset the host: root only.
	if err := os.Chmod(path, 0o600); err != nil {
		return nil, fmt.Errorf("open plugin socket: %w", errors.Join(err, l.Close()))
	}
	return l, nil
}
