package api

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"sync"
	"syscall"
	"time"

	"golang.org/x/net/netutil"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/labels"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// Address is where readers connect. The IP address is that of the resolver in package intercept. The port is not Docker's 2375,
// because Docker in Docker binds that port on all addresses.
const Address = "127.0.0.12:" + labels.Port

const (
	maxConnections = 32 // per sandbox; further connections wait
	maxHeaderBytes = 8 << 10
	readTimeout    = 10 * time.Second
	idleTimeout    = 30 * time.Second

	minPollDelay = 2 * time.Millisecond
	maxPollDelay = time.Second
)

// listener keeps the port open in one sandbox.
type listener struct {
	*handler
	path  string
	cfg   *Config
	ctx   context.Context
	stop  context.CancelFunc
	tried chan struct{} // closed after the first attempt in an existing sandbox, or when the listener has stopped

	closing *time.Timer // stops the listener of a container that is not a reader; owned by the Server

	errMu sync.Mutex
	err   error
}

// run serves the sandbox until the listener is stopped. Engines before 28 create the sandbox after Join.
func (l *listener) run() {
	markTried := sync.OnceFunc(func() { close(l.tried) })
	defer markTried()

	for start := time.Now(); l.ctx.Err() == nil; {
		port, err := l.listen()
		if errors.Is(err, sandbox.ErrNone) {
			notify.Wait(l.ctx, nil, min(max(minPollDelay, time.Since(start)/50), maxPollDelay))
			continue
		}

		l.setErr(err)
		markTried()

		if err == nil {
			l.setErr(l.serve(port))
		}

		notify.Wait(l.ctx, nil, maxPollDelay)
	}
}

func (l *listener) listen() (port net.Listener, err error) {
	config := net.ListenConfig{Control: allowMissingAddress}
	config.SetMultipathTCP(false)

	err = l.enter(func() (err error) {
		port, err = config.Listen(l.ctx, "tcp4", Address)
		return err
	})

	return port, err
}

// allowMissingAddress lets a socket bind before the loopback interface is up.
func allowMissingAddress(_, _ string, socket syscall.RawConn) (failed error) {
	err := socket.Control(func(fd uintptr) { failed = unix.SetsockoptInt(int(fd), unix.SOL_IP, unix.IP_FREEBIND, 1) })

	return errors.Join(err, failed)
}

func (l *listener) enter(fn func() error) error {
	ns, err := sandbox.Open(l.path, l.cfg.Dir)
	if err != nil {
		return err
	}
	defer ns.Close()

	return sandbox.Enter(int(ns.Fd()), fn)
}

// serve answers requests, and tests regularly whether a reader can connect.
func (l *listener) serve(port net.Listener) error {
	server := newHTTPServer(l.handler)

	failed := make(chan error, 1)
	go func() { failed <- server.Serve(netutil.LimitListener(port, maxConnections)) }()

	for {
		select {
		case <-l.ctx.Done():
			_ = server.Close()
			<-failed

			return nil
		case err := <-failed:
			return errors.Join(err, server.Close())
		case <-notify.Tick(l.cfg.probeInterval):
		}

		if access, _ := l.current(); access.View != nil {
			l.setErr(l.probe())
		}
	}
}

func newHTTPServer(h *handler) *http.Server {
	return &http.Server{
		Handler:        h,
		MaxHeaderBytes: maxHeaderBytes,
		ReadTimeout:    readTimeout,
		IdleTimeout:    idleTimeout,
		ErrorLog:       log.New(io.Discard, "", 0), // A container must not be able to fill the log.

		DisableGeneralOptionsHandler: true,
	}
}

// probe detects a firewall that the container has set up.
func (l *listener) probe() error {
	err := l.enter(func() error {
		conn, err := (&net.Dialer{Timeout: l.cfg.probeTimeout}).DialContext(l.ctx, "tcp4", Address)
		if err != nil {
			return fmt.Errorf("a test connection has failed: %w", err)
		}

		return conn.Close()
	})
	if errors.Is(err, sandbox.ErrNone) { // The container has exited.
		return nil
	}

	return err
}

func (l *listener) setErr(err error) {
	l.errMu.Lock()
	defer l.errMu.Unlock()

	l.err = err
}

func (l *listener) lastErr() error {
	l.errMu.Lock()
	defer l.errMu.Unlock()

	return l.err
}
