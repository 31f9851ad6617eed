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
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/isthmus-net/isthmus/internal/notify"
)

// ErrStopped is why an engine is not asked.
var ErrStopped = errors.New("dockerd is stopped, and isthmus never starts it")

const (
	// listeners has the sockets of this machine's network namespace, which is that of the engine.
	listeners = "/proc/net/unix"
	// listening marks those that take connections (__SO_ACCEPTCON in the kernel).
	listening = "00010000"
	// lookAgain is how often to see whether an engine has come.
	lookAgain = 500 * time.Millisecond
	// stopTime is within which systemd has an engine stopped that it shall stop (DefaultTimeoutStopSec).
	stopTime = 100 * time.Second
)

// presence tells whether an engine runs, without a connection to its socket. Where systemd holds that (docker.socket), a
// connection starts the engine again: also one that came while it stopped, since systemd finds it in the queue then
// (systemd, src/core/socket.c, socket_enter_listening).
//
// A running engine listens on another socket, too, which dies with it. One that stops is known by the connections that it
// closes: engines from 24 on close those that are idle, and then end their containers. Earlier ones go on answering on
// those that they have, so connections are kept for the next call.
type presence struct {
	find func() (string, error) // see findEngine

	mu       sync.Mutex
	stopping string    // the engine that closed a connection
	since    time.Time // when it did
	goes     string    // one that went on after that: something in between closes connections
}

// check returns the engine that may be asked, or ErrStopped.
func (p *presence) check() (string, error) {
	id, err := p.find()
	if err != nil {
		return "", fmt.Errorf("check whether dockerd is running: %w", err)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if id == "" || id == p.stopping && time.Since(p.since) < stopTime {
		return "", ErrStopped
	}
	if id == p.stopping {
		p.goes, p.stopping = id, ""
	}
	return id, nil
}

// closes notes that an engine closed a connection.
func (p *presence) closes(id string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if id != p.goes && id != p.stopping {
		p.stopping, p.since = id, time.Now()
	}
}

// await returns when an engine runs; false when ctx ended.
func (p *presence) await(ctx context.Context) bool {
	for ctx.Err() == nil {
		if _, err := p.check(); !errors.Is(err, ErrStopped) {
			return true
		}
		notify.Wait(ctx, nil, lookAgain)
	}
	return false
}

// watched wraps a connection to detect when a stopping engine closes it.
type watched struct {
	net.Conn
	closed func()
	active time.Time // of the dial, or of the last data from the engine; only the transport's single reader uses it
}

func (w *watched) Read(b []byte) (int, error) {
	n, err := w.Conn.Read(b)
	if n > 0 {
		w.active = time.Now()
	}
	if (err == io.EOF || errors.Is(err, syscall.ECONNRESET)) && !timedOut(time.Since(w.active)) { // else this end closed it
		w.closed()
	}
	return n, err
}

// timedOut reports whether a running engine closes a connection that has been idle for this long. An engine waits five minutes
// for a request (moby, daemon/command/daemon.go, ReadHeaderTimeout). The HTTP transport keeps connections that it dialled and did
// not need, and engines that were built with old Go releases apply the timeout to used connections too.
func timedOut(idle time.Duration) bool {
	const timeout, tolerance = 5 * time.Minute, 30 * time.Second
	return (idle - timeout).Abs() < tolerance
}

// findEngine returns what tells the engine that runs from one before and after it, "" if there is none.
func findEngine() (string, error) {
	f, err := os.Open(listeners)
	if err != nil {
		return "", err
	}
	defer f.Close()
	return engineIn(f)
}

// engineIn finds the socket on which all engines listen, DIR/libnetwork/ID.sock, where DIR is their --exec-root (moby,
// libnetwork/sandbox_externalkey_unix.go). An engine has it from before its containers start until they have ended.
func engineIn(list io.Reader) (string, error) {
	id := ""
	lines := bufio.NewScanner(list)
	for lines.Scan() {
		f := strings.Fields(lines.Text()) // Num RefCount Protocol Flags Type St Inode Path
		if len(f) > 7 && f[3] == listening && path.Base(path.Dir(f[7])) == "libnetwork" && path.Ext(f[7]) == ".sock" {
			id += f[6] + " "
		}
	}
	return id, lines.Err()
}
