package server

import (
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/autopilot"
)

// leaveTime is how long the wish of a host to leave counts.
const leaveTime = 30 * time.Second

// followers are the hosts that follow this leader.
type followers struct {
	grace time.Duration // a shorter break does not count

	mu      sync.Mutex
	hosts   map[cluster.HostID]*follower
	leaving map[cluster.HostID]time.Time // since when hosts want to leave
}

type follower struct {
	server   string    // that it runs, "" for none
	streams  int       // that are open
	since    time.Time // when it began to follow
	ended    time.Time // when its last stream did
	failedAt time.Time // the last attempt to make it a server failed; zero if none did
}

func newFollowers(grace time.Duration) followers {
	return followers{grace: grace, hosts: map[cluster.HostID]*follower{}, leaving: map[cluster.HostID]time.Time{}}
}

// add notes that a host follows; what it returns notes the end.
func (f *followers) add(host cluster.HostID, server string) (remove func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	h := f.hosts[host]
	if h == nil {
		h = &follower{}
		f.hosts[host] = h
	}
	if h.server = server; h.streams == 0 && time.Since(h.ended) > f.grace {
		h.since = time.Now()
	}
	h.streams++
	return func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		if h.streams--; h.streams == 0 {
			h.ended = time.Now()
		}
	}
}

// setServer notes the server that a host made, "" when it could not.
func (f *followers) setServer(host cluster.HostID, server string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if h := f.hosts[host]; h != nil && server != "" {
		h.server = server
	} else if h != nil {
		h.failedAt = time.Now()
	}
}

// setLeaving notes that a host wants to leave.
func (f *followers) setLeaving(host cluster.HostID) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.leaving[host] = time.Now()
}

// host describes a member as the choice of voters needs it. A host whose server could
// not be made counts as unhealthy for a while.
func (f *followers) host(h cluster.Host, leader bool, leads, pause time.Duration) autopilot.Host {
	f.mu.Lock()
	defer f.mu.Unlock()
	out := autopilot.Host{
		ID: h.ID, Healthy: leader, For: leads, Relayed: cluster.Relayed(h.Address.Addr()),
		// One without an address was replaced by another on its machine.
		Gone: h.Tombstone || !h.Address.IsValid() || time.Since(f.leaving[h.ID]) < leaveTime,
	}
	if of := f.hosts[h.ID]; of != nil {
		out.Healthy, out.For = of.streams > 0 && time.Since(of.failedAt) > pause, time.Since(of.since)
		if of.streams == 0 {
			out.For = time.Since(of.ended)
		}
	}
	return out
}

// replaced reports whether a host has followed for some time, and runs another server
// than this one.
func (f *followers) replaced(host cluster.HostID, server string, after time.Duration) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	h := f.hosts[host]
	return h != nil && h.streams > 0 && h.server != server && time.Since(h.since) > after
}
