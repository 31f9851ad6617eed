package driver

import (
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// addressOwners records since when each endpoint has had its address, in the networks in which a local container has a
// list. The kernel records only the address of a denied connection, which may have passed to another container since.
type addressOwners struct {
	mu     sync.Mutex
	owners map[plan.Address]addressOwner
}

type addressOwner struct {
	endpoint cluster.EndpointID
	since    time.Time
}

func (a *addressOwners) update(segments []*plan.Segment, now time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()

	next := make(map[plan.Address]addressOwner, len(a.owners))
	for _, s := range segments {
		if !s.HasLists() {
			continue
		}

		for ip, endpoint := range s.EndpointsByAddr() {
			addr := plan.Address{Network: s.Cluster, IP: ip}

			owner := a.owners[addr]
			if owner.endpoint != endpoint {
				owner = addressOwner{endpoint, now}
			}

			next[addr] = owner
		}
	}

	a.owners = next
}

// at returns the ID of the endpoint that had an address at a given time, or "" if that is unknown.
func (a *addressOwners) at(addr plan.Address, when time.Time) string {
	a.mu.Lock()
	defer a.mu.Unlock()

	owner, exists := a.owners[addr]
	if !exists || owner.since.After(when) {
		return ""
	}

	return owner.endpoint.String()
}
