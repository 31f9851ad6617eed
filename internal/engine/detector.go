package engine

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/isthmus-net/isthmus/internal/notify"
)

// ErrStopped is returned instead of sending a request when the engine is not running.
var ErrStopped = errors.New("dockerd is stopped, and isthmus never starts it")

const (
	// unixSocketTable lists the Unix sockets in the host's network namespace, in which the engine also runs.
	unixSocketTable = "/proc/net/unix"
	// flagListening marks listening sockets in that table (__SO_ACCEPTCON in the kernel).
	flagListening = "00010000"
	// pollInterval is how often to check whether the engine has started.
	pollInterval = 500 * time.Millisecond
	// stopTimeout is the time within which systemd finishes stopping the engine (DefaultTimeoutStopSec).
	stopTimeout = 100 * time.Second
)

// detector determines whether the engine is running without connecting to its API socket. If systemd owns that socket
// (docker.socket), any connection starts the engine again. This includes a connection made while the engine is shutting
// down, because systemd finds it in the accept queue afterwards (systemd, src/core/socket.c, socket_enter_listening).
//
// A running engine also listens on a second socket that disappears when it exits. A shutdown in progress is detected
// from closed connections: Docker Engine 24 and later close idle connections before they stop their containers. Earlier
// versions keep answering on existing connections, so the client keeps its connections open between calls.
type detector struct {
	find func() (string, error) // see findEngine

	mu       sync.Mutex
	stopping string    // ID of the engine that closed a connection
	since    time.Time // when it closed the connection
	survivor string    // ID of an engine that kept running afterwards, so an intermediary closed the connection
}

// check returns the ID of the running engine, or ErrStopped if the engine is stopped or stopping.
func (p *detector) check() (string, error) {
	id, err := p.find()
	if err != nil {
		return "", fmt.Errorf("check whether dockerd is running: %w", err)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	isStopping := id == p.stopping && time.Since(p.since) < stopTimeout
	if id == "" || isStopping {
		return "", ErrStopped
	}
	if id == p.stopping {
		p.survivor, p.stopping = id, ""
	}
	return id, nil
}

// noteClosed records that the engine with the given ID closed a connection.
func (p *detector) noteClosed(id string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if id != p.survivor && id != p.stopping {
		p.stopping, p.since = id, time.Now()
	}
}

// await blocks until the engine is running. It returns false if ctx is canceled first.
func (p *detector) await(ctx context.Context) bool {
	for ctx.Err() == nil {
		if _, err := p.check(); !errors.Is(err, ErrStopped) {
			return true
		}
		notify.Wait(ctx, nil, pollInterval)
	}
	return false
}

// watchedConn wraps a connection to detect when a stopping engine closes it.
type watchedConn struct {
	net.Conn
	closed func()
	active time.Time // time of the dial or the last read; used only by the transport's single reader
}

func (w *watchedConn) Read(b []byte) (int, error) {
	n, err := w.Conn.Read(b)
	if n > 0 {
		w.active = time.Now()
	}
	if (err == io.EOF || errors.Is(err, syscall.ECONNRESET)) && !timedOut(time.Since(w.active)) { // other errors mean that this side closed it
		w.closed()
	}
	return n, err
}

// timedOut reports whether a connection that was idle for this long was probably closed by the engine's timeout rather
// than by a shutdown. The engine waits five minutes for a request (moby, daemon/command/daemon.go, ReadHeaderTimeout).
// The HTTP transport keeps connections that it dialed but never used, and engines built with old Go releases also apply
// the timeout to connections that were used.
func timedOut(idle time.Duration) bool {
	const timeout, tolerance = 5 * time.Minute, 30 * time.Second
	return (idle - timeout).Abs() < tolerance
}

// findEngine returns an ID that distinguishes the running engine process from earlier and later ones, or "" if no
// engine is running.
func findEngine() (string, error) {
	f, err := os.Open(unixSocketTable)
	if err != nil {
		return "", err
	}
	defer f.Close()
	return parseEngineID(f)
}

// parseEngineID searches a Unix socket table for DIR/libnetwork/ID.sock, where DIR is the engine's --exec-root, and
// returns the inodes of the matches. Every engine version listens on this socket (moby,
// libnetwork/sandbox_externalkey_unix.go) from before its containers start until after they have stopped.
func parseEngineID(list io.Reader) (string, error) {
	var inodes []string
	lines := bufio.NewScanner(list)
	for lines.Scan() {
		f := strings.Fields(lines.Text()) // Num RefCount Protocol Flags Type St Inode Path
		if len(f) > 7 && f[3] == flagListening && path.Base(path.Dir(f[7])) == "libnetwork" && path.Ext(f[7]) == ".sock" {
			inodes = append(inodes, f[6])
		}
	}
	inodes = slices.Compact(inodes) // The kernel can repeat a row while other sockets are opened.
	return strings.Join(inodes, " "), lines.Err()
}
