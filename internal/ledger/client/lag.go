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

// Lag describes a local copy of the cluster state that has been behind the leader's state for longer than
// Config.MaxLag. The zero value means that the copy is not known to be behind.
type Lag struct {
	Since time.Time // when the leader was first seen with an entry that the copy still lacks
	Index uint64    // highest index seen at the leader
}

// sample is the position of the leader's state at one point in time.
type sample struct {
	at         time.Time
	gen, index uint64
}

func (s sample) reachedBy(r *cluster.State) bool {
	return !rules.Newer(&cluster.State{Gen: s.gen, Index: s.index}, r)
}

// maxSamples limits the memory used on a host that stays behind.
const maxSamples = 64

// samples holds the positions that the local copy has not reached yet, oldest first. Keeping several distinguishes a copy that is
// always a moment behind a busy leader from one that advances but stays minutes behind.
type samples struct {
	mu      sync.Mutex
	pending []sample
}

func (s *samples) add(next sample, own *cluster.State) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pending = append(s.pending[:min(len(s.pending), maxSamples-1)], next)
	s.pending = slices.DeleteFunc(s.pending, func(p sample) bool { return p.reachedBy(own) })
}

// lag returns the lag of own. It ignores samples that were taken after the deadline.
func (s *samples) lag(own *cluster.State, deadline time.Time) Lag {
	s.mu.Lock()
	defer s.mu.Unlock()
	i := slices.IndexFunc(s.pending, func(p sample) bool { return !p.reachedBy(own) })
	if i < 0 || s.pending[i].at.After(deadline) {
		return Lag{}
	}
	return Lag{Since: s.pending[i].at, Index: s.pending[len(s.pending)-1].index}
}

// Lag reports how far own, a local copy of the cluster state, is behind the leader.
func (c *Client) Lag(own *cluster.State) Lag {
	return c.samples.lag(own, time.Now().Add(-c.MaxLag))
}

// hostsPerInterval scales the sampling interval with the cluster size. Each group of this many hosts adds the base
// interval once more, which limits the leader to 17 handshakes per second.
const hostsPerInterval = 500

// MonitorLag samples the leader's position until ctx is done. It uses its own connections and never accesses the disk,
// so it keeps running when Follow is blocked.
func (c *Client) MonitorLag(ctx context.Context) {
	for {
		interval := 3 * c.MaxLag * time.Duration(1+len(c.Cache.State().Hosts)/hostsPerInterval)
		if !notify.Wait(ctx, nil, interval*3/4+rand.N(interval/2)) {
			return
		}
		// A host without a leader already reports that problem. Keep sampling while an update is being applied, because
		// the first update of a stream can block before the host counts as available.
		available, _ := c.Self.Available.Get()
		hasNoLeader := !available && !c.applying.Load()
		if c.Self.IsLeader() || hasNoLeader {
			continue
		}
		newest := c.sampleLeader(ctx)
		own := c.Cache.State()
		if c.samples.add(newest, own); !newest.reachedBy(own) && notify.Wait(ctx, nil, c.MaxLag) {
			c.Self.Notify() // Lag may have changed
		}
	}
}

// sampleLeader queries the leader for its position. A blocked stream does not detect a change of leader, so
// sampleLeader queries the voters if the last known leader has stepped down. The position is zero if no host responds.
func (c *Client) sampleLeader(ctx context.Context) sample {
	var newest cluster.State
	ask := func(addresses ...netip.AddrPort) (leads bool) {
		ctx, cancel := context.WithTimeout(ctx, Timeout)
		defer cancel()
		for _, a := range c.Peers.Ask(ctx, addresses) {
			if a.Err != nil || a.Info.Cluster != c.Self.Cluster() {
				continue
			}
			if remote := (cluster.State{Gen: a.Info.Gen, Index: a.Info.Index}); rules.Newer(&remote, &newest) {
				newest = remote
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
