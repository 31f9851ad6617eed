package intercept

import (
	"errors"
	"fmt"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// replyTimeout limits the wait for nftables.
const replyTimeout = 5 * time.Second

// fallback redirects the queries of one sandbox with nftables (rules.go), on hosts that refuse the program. The rules
// apply only while this process sends heartbeats. A heartbeat is a packet, because a transaction every second would make
// all other users of nftables in the sandbox read their tables again.
type fallback struct {
	sockets *Sockets
	stop    chan struct{}
	running sync.WaitGroup
}

// openFallback creates the table, or replaces the table of an earlier process.
func openFallback(s *Sockets) (*fallback, error) {
	f := &fallback{sockets: s, stop: make(chan struct{})}

	if err := f.writeTable(); err != nil {
		return nil, fmt.Errorf("create nftables table: %w", err)
	}

	f.heartbeat()
	f.running.Go(f.keepAlive)

	return f, nil
}

// Close deletes the table.
func (f *fallback) Close() error {
	close(f.stop)
	f.running.Wait()

	return f.enter(func(c *nftconn.Conn) error {
		c.RemoveTable(table)

		return c.Flush()
	})
}

// keepAlive sends heartbeats until the fallback is closed. It also restores the table, which a container deletes when it
// loads its own ruleset.
func (f *fallback) keepAlive() {
	verified := time.Now()

	for {
		select {
		case <-f.stop:
			return
		case <-notify.Tick(time.Second):
		}

		// The container's own rules may drop a heartbeat too, so a dropped heartbeat does not prove that the table exists.
		if dropped := f.heartbeat(); dropped && time.Since(verified) < nftconn.ResyncInterval {
			continue
		}

		if f.writeTable() == nil { // A failure is retried at the next tick.
			verified = time.Now()
			f.heartbeat()
		}
	}
}

// heartbeat sends an empty datagram, and reports whether a rule has dropped it. Docker's resolver ignores such a datagram.
func (f *fallback) heartbeat() (dropped bool) {
	_, err := f.sockets.UDP.WriteToUDPAddrPort(nil, at(dockerIP, f.sockets.Ports.UDP))

	return errors.Is(err, unix.EPERM)
}

// writeTable replaces the table unless it is intact.
func (f *fallback) writeTable() error {
	want := rules(f.sockets.Ports)

	return f.enter(func(c *nftconn.Conn) error {
		if c.Has(table, want) {
			return nil
		}

		if err := c.Replace(table, want); err != nil {
			return err
		}

		return c.Flush()
	})
}

// enter runs fn with a connection to nftables in the sandbox.
func (f *fallback) enter(fn func(*nftconn.Conn) error) error {
	return sandbox.Enter(int(f.sockets.ns.Fd()), func() error {
		c, err := nftconn.Dialer{Timeout: replyTimeout}.Dial()
		if err != nil {
			return err
		}
		defer func() { go c.Close() }() // Closing blocks, and the container may be about to send its first query.

		return fn(c)
	})
}
