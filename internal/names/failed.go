package names

import (
	"maps"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
)

// returnGrace is how long the containers of a host may take to start after the host has returned from a failure.
const returnGrace = 2 * time.Minute

// failedHost holds the last records of a host that has failed. Readers of labels need them to keep protected paths closed.
type failedHost struct {
	streams []cluster.Stream // from the first failure, and from the latest if the host has failed again within returnGrace
	until   time.Time        // zero while the host is down
}

// next returns the state after an observation of the host. It has no streams if the failure is over.
func (f failedHost) next(current cluster.Stream, isDown bool) failedHost {
	// If a host returns in the same epoch, it has only been unreachable, and its records are complete.
	f.streams = slices.DeleteFunc(slices.Clone(f.streams), func(s cluster.Stream) bool { return s.Epoch == current.Epoch })

	switch {
	case isDown:
		return failedHost{streams: append(f.streams[:min(len(f.streams), 1)], current)}
	case f.until.IsZero():
		f.until = time.Now().Add(returnGrace)
	case !time.Now().Before(f.until):
		return failedHost{}
	}

	return f
}

func (d *Directory) setFailed(hosts map[cluster.HostID]failedHost) {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.failed = hosts
}

// failedIn returns the containers of failed hosts that have a listing, and that have not started again.
func (d *Directory) failedIn(network uint32) (out []container.Member) {
	d.mu.RLock()
	defer d.mu.RUnlock()

	for host, f := range d.failed {
		byName := map[string]container.Member{}

		for _, stream := range f.streams {
			for _, r := range stream.Records {
				if r.Network == network && r.Listing != "" {
					byName[r.Name] = container.Member{Host: host, Record: r, IsFailed: true}
				}
			}
		}
		for _, r := range d.hosts[host] {
			if r.Network == network && r.Listing != "" {
				delete(byName, r.Name)
			}
		}

		out = slices.AppendSeq(out, maps.Values(byName))
	}

	return out
}
