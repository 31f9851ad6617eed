package client

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// In a large cluster the leader sends its entries to some hosts, the parents, which pass them on to all others. That only saves
// it work: a host whose parent fails in any way follows the leader itself.
const (
	// parentTime is how long a host that waits for an entry leaves it to its parent.
	parentTime = followTime / 4
	// directFor is how long a host takes no parent at least, after one failed: a firewall may stand between them.
	directFor = 10 * time.Minute
)

var errParent = errors.New("the host that passes the log on to this one failed")

// Parent is where this host gets the log from, unless that is the leader; failed says that it takes none for now.
func (c *Client) Parent() (at netip.AddrPort, failed bool) {
	s := c.stream.Load()
	if s != nil && s.parent.Load() != nil {
		at = *s.parent.Load()
	}
	return at, s != nil && !s.tree
}

// Await blocks until the copy includes an index that is committed, or ctx ends.
func (c *Client) Await(ctx context.Context, index uint64) error {
	if s := c.stream.Load(); s != nil && s.parent.Load() != nil {
		late := time.AfterFunc(parentTime, func() { s.end(fmt.Errorf("%w: entry %d does not come", errParent, index)) })
		defer late.Stop()
	}
	return c.Cache.Await(ctx, index)
}

// followParent takes the entries after a copy from a parent, and returns why that ended.
func (s *stream) followParent(ctx context.Context, at netip.AddrPort, after *cluster.Registry) error {
	req := rpc.FollowRequest{Cluster: s.Self.Cluster(), Gen: after.Gen, Index: after.Index}
	if err := rpc.FollowParent.Call(ctx, s.Peers.Client, at, req, func(entries []rules.Entry) error {
		s.taking.Lock()
		defer s.taking.Unlock()
		return s.advance(ctx, s.now, rpc.Update{Entries: entries})
	}); err != nil {
		return fmt.Errorf("%w: %w", errParent, err)
	}
	return errAnew
}

// Handle answers the children of this host.
func (c *Client) Handle(t *transport.Transport) { rpc.FollowParent.Handle(t, c.serveChild) }

// serveChild passes on what one stream of the leader brings. It ends with that, so that no child waits at a host that hears nothing.
func (c *Client) serveChild(ctx context.Context, _ cluster.HostID, req rpc.FollowRequest, send func(any) error) error {
	s := c.stream.Load()
	if s == nil || req.Cluster != c.Self.Cluster() {
		return errors.New("this host follows no leader of that cluster")
	}
	for index := req.Index; ; {
		taken := s.taken.Changed()
		entries, end, err := s.behind(req.Gen, index)
		if err == nil && len(entries) > 0 {
			index, err = end, send(entries)
		}
		if err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-s.ended:
			return nil
		case <-taken:
		}
	}
}

// behind returns the entries that the copy of a child lacks, and the index to which they bring it. The child may be ahead.
func (s *stream) behind(gen, index uint64) ([]rules.Entry, uint64, error) {
	s.taking.Lock()
	defer s.taking.Unlock()
	if s.parent.Load() != nil { // two might wait for each other
		return nil, 0, errors.New("this host has a parent itself")
	}
	if s.now == nil || s.now.Gen == gen && s.now.Index <= index {
		return nil, index, nil
	}
	entries, ok := s.recent.Behind(s.now, gen, index)
	if !ok {
		return nil, 0, fmt.Errorf("this host does not have the entries after %d", index)
	}
	return entries, s.now.Index, nil
}
