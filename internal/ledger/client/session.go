package client

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/peers"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// The minimum and maximum pause between two Hellos. Each Hello is a log entry, so the pause prevents two clones of a
// host from filling the log by alternately opening sessions. The pause doubles while Hellos are rejected, which usually
// continues until a user intervenes.
const (
	helloPause    = time.Second
	maxHelloPause = 16 * time.Second
)

// Session returns the session number of this run, or 0 if there is no session.
func (c *Client) Session() uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.session
}

func (c *Client) endSession(session uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.session == session {
		c.session = 0
		c.Self.Notify()
	}
}

// PrepareError returns the error that prevents this host from preparing for a rebuilt cluster state, or nil. The host
// requests no session while it is set.
func (c *Client) PrepareError() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.prepareErr
}

func (c *Client) setPrepareError(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if err == c.prepareErr {
		return
	}
	if err != nil && c.prepareErr != nil && err.Error() == c.prepareErr.Error() {
		return
	}

	if c.prepareErr = err; err != nil {
		c.Log.WithError(err).Error("this host cannot rejoin the cluster after the cluster state was rebuilt")
	}
	c.Self.Notify()
}

// Run keeps a session open until ctx is done. It opens a new session if there is none, or if the local copy shows that
// another run of this host took over or that the state was rebuilt.
func (c *Client) Run(ctx context.Context) {
	changed := c.Cache.Subscribe()
	defer c.Cache.Unsubscribe(changed)
	pause := helloPause
	for ctx.Err() == nil {
		state, session := c.Cache.State(), c.Session()
		if session != 0 && state.Hosts[c.Self.Host].Session != session && state.Index >= session {
			c.endSession(session)
			session = 0
		}
		if session != 0 {
			if !notify.Wait(ctx, changed, time.Minute) {
				return
			}
			continue
		}
		err := c.OpenSession(ctx, c.Self.Cluster())
		if errors.As(err, new(*cluster.Refusal)) {
			pause = min(2*pause, maxHelloPause)
		} else {
			pause = helloPause
		}
		if errors.As(err, new(*Unreachable)) && c.awaitAvailable(ctx) {
			continue
		}
		notify.Wait(ctx, nil, pause)
	}
}

// awaitAvailable waits a limited time for Follow to find a leader, which is cheaper than a Hello that searches for one.
// It reports whether a leader became available, and returns false immediately if one already is.
func (c *Client) awaitAvailable(ctx context.Context) bool {
	since := c.Self.Available.UnavailableSince()
	if since.IsZero() {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, peers.Backoff(time.Since(since), time.Minute))
	defer cancel()
	return c.Self.Available.Await(ctx) == nil
}

// OpenSession opens a session with cluster id, unless this host already has a session.
func (c *Client) OpenSession(ctx context.Context, id cluster.ID) error {
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	if err := c.lockRequests(ctx); err != nil {
		return err
	}
	defer c.unlockRequests()
	if c.Session() != 0 {
		return nil
	}
	return c.hello(ctx, id)
}

// PreventJoin keeps a host without a cluster from joining one in this run. It reports false if a cluster has just
// admitted the host.
func (c *Client) PreventJoin(ctx context.Context) (prevented bool, err error) {
	if err := c.lockRequests(ctx); err != nil {
		return false, err
	}
	defer c.unlockRequests()

	c.left = c.Session() == 0

	return c.left, nil
}

// hello opens a session. All Hellos of a run use the same nonce, so retrying after a lost response does not open a
// second session. The caller must hold requestLock.
func (c *Client) hello(ctx context.Context, id cluster.ID) error {
	if c.left {
		return errors.New("this host left the cluster; it joins again when isthmus is restarted")
	}
	for {
		if err := c.prepare(ctx); err != nil {
			return err
		}
		hello := c.Identity.Hello()
		hello.Gen, hello.Claims = c.prepared, c.Self.Claims()
		c.Identity.BeforeHello()
		res, err := c.submit(ctx, id, cluster.Command{Host: c.Self.Host, Hello: &hello})
		if err != nil {
			return err
		}
		why := res.Refused
		if why == nil {
			c.Identity.AfterHello(res.Index)
		} else if why.Code == cluster.OtherGen && why.Gen > c.prepared {
			c.newest = max(c.newest, why.Gen)
			continue
		}
		c.Self.SetRefusal(why)
		if why == nil {
			c.mu.Lock()
			c.session = res.Index
			c.mu.Unlock()
			c.Self.Notify()
			return nil
		}
		if why.Code == cluster.Forgotten {
			if err := c.Identity.SaveRemoved(); err != nil {
				c.Log.WithError(err).Error("cannot record that this host was removed; the next start will query the cluster again")
			}
		}
		return why
	}
}

// prepare prepares this host for the newest known generation if the cluster state was rebuilt. The caller must hold
// requestLock.
func (c *Client) prepare(ctx context.Context) error {
	gen := max(1, c.prepared, c.newest, c.Cache.State().Gen)
	if gen == max(1, c.prepared) {
		c.prepared = gen
		return nil
	}
	err := c.Self.Prepare(ctx, gen)
	if err != nil {
		err = fmt.Errorf("prepare for the rebuilt cluster state (generation %d): %w", gen, err)
	} else {
		c.prepared = gen
	}
	c.setPrepareError(err)
	return err
}
