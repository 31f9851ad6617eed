package client

import (
	"context"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// Lag describes a copy of the cluster state that has been behind the leader's for longer than Config.MaxLag. The zero value means
// that the copy is not known to be behind.
type Lag struct {
	Since time.Time // when the leader was first seen with an entry that the copy still lacks
	Index uint64    // the newest index that was seen at the leader
}

// sample is the position that the cluster state had reached at a time.
type sample struct {
	at         time.Time
	gen, index uint64
}

func (s sample) reachedBy(r *cluster.Registry) bool {
	return !rules.Newer(&cluster.Registry{Gen: s.gen, Index: s.index}, r)
}

// maxSamples limits the memory of a host that stays behind.
const maxSamples = 64

// samples holds the positions that the local copy has not reached yet, oldest first. Keeping several distinguishes a copy that is
// always a moment behind a busy leader from one that advances but stays minutes behind.
type samples struct {
	mu      sync.Mutex
	pending []sample
}

func (s *samples) add(next sample, own *cluster.Registry) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pending = append(s.pending[:min(len(s.pending), maxSamples-1)], next)
	s.pending = slices.DeleteFunc(s.pending, func(p sample) bool { return p.reachedBy(own) })
}

// lag considers only samples that were taken before the deadline.
func (s *samples) lag(own *cluster.Registry, deadline time.Time) Lag {
	s.mu.Lock()
	defer s.mu.Unlock()
	i := slices.IndexFunc(s.pending, func(p sample) bool { return !p.reachedBy(own) })
	if i < 0 || s.pending[i].at.After(deadline) {
		return Lag{}
	}
	return Lag{Since: s.pending[i].at, Index: s.pending[len(s.pending)-1].index}
}

// Lag reports whether a copy of this host is behind the leader's.
func (c *Client) Lag(own *cluster.Registry) Lag {
	return c.samples.lag(own, time.Now().Add(-c.MaxLag))
}

// hostsPerInterval is the number of hosts that lengthen the interval between two samples by its base value. This limits the
// handshakes on the leader to 17 per second.
const hostsPerInterval = 500

// MonitorLag samples the leader's position until ctx ends. It uses its own connections and never touches the disk, so it continues
// whatever blocks Follow.
func (c *Client) MonitorLag(ctx context.Context) {
	for {
		interval := 3 * c.MaxLag * time.Duration(1+len(c.Cache.Registry().Hosts)/hostsPerInterval)
		if !notify.Wait(ctx, nil, interval*3/4+rand.N(interval/2)) {
			return
		}
		// A host without a leader reports that already. An update that blocks may be the first one of a stream.
		if available, _ := c.Self.Available.Get(); c.Self.Leads() || !available && !c.applying.Load() {
			continue
		}
		newest := c.sampleLeader(ctx)
		own := c.Cache.Registry()
		if c.samples.add(newest, own); !newest.reachedBy(own) && notify.Wait(ctx, nil, c.MaxLag) {
			c.Self.Notify() // Lag may have changed
		}
	}
}

// sampleLeader asks the leader for its position. A blocked stream does not notice a new leader, so the voters are asked if the
// last known leader does not lead any more. The result is zero if no host answers.
func (c *Client) sampleLeader(ctx context.Context) sample {
	var newest cluster.Registry
	ask := func(addresses ...netip.AddrPort) (leads bool) {
		ctx, cancel := context.WithTimeout(ctx, Timeout)
		defer cancel()
		for _, a := range c.Peers.Ask(ctx, addresses) {
			if a.Err != nil || a.Info.Cluster != c.Self.Cluster() {
				continue
			}
			if theirs := (cluster.Registry{Gen: a.Info.Gen, Index: a.Info.Index}); rules.Newer(&theirs, &newest) {
				newest = theirs
			}
			leads = leads || a.Info.IsLeader
		}
		return leads
	}
	if at := c.Peers.LeaderAddress(); !at.IsValid() || !ask(at) {
		ask(c.Peers.Candidates()...)
	}
	return sample{time.Now(), newest.Gen, newest.Index}
}
