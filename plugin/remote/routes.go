package remote

import (
	"context"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// routesTimeout limits the wait for the routes of other members, because Docker is waiting for the pool in the
// meantime.
const routesTimeout = time.Second

// memberRoutes collects the route destinations of all members, which automatically chosen pools must not overlap. For a
// member that is down, it uses the last reply.
type memberRoutes struct {
	localRoutes func(ctx context.Context) ([]netip.Prefix, error)
	members     func() []cluster.Member
	fetch       func(ctx context.Context, at netip.AddrPort) ([]netip.Prefix, error)
	self        cluster.HostID
	timeout     time.Duration
	log         logrus.FieldLogger

	mu      sync.Mutex
	replies map[cluster.HostID][]netip.Prefix
}

// Routes returns the route destinations of all members, sorted and without duplicates. It fails only if the local
// routes cannot be read.
func (r *memberRoutes) Routes(ctx context.Context) ([]netip.Prefix, error) {
	all, err := r.localRoutes(ctx)
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, r.timeout)
	defer cancel()

	members := r.members()
	var wg sync.WaitGroup
	for _, m := range members {
		if m.ID == r.self || m.State != cluster.Alive || !m.Address.IsValid() {
			continue
		}

		wg.Go(func() {
			routes, err := r.fetch(ctx, m.Address)
			if err != nil {
				r.log.WithField("peer", m.Info.Name).WithError(err).Warn("cannot fetch the routes of a member; a new address pool may overlap one of its routes")
				return
			}

			r.mu.Lock()
			defer r.mu.Unlock()

			if r.replies == nil {
				r.replies = map[cluster.HostID][]netip.Prefix{}
			}

			// VPNs split the default route into a few large prefixes. Ignore such prefixes from other hosts, so that
			// they do not rule out any subnet. Local ones must be kept, because the local engine would reject one pool
			// after another (requestPoolHelper in libnetwork).
			r.replies[m.ID] = slices.DeleteFunc(routes, func(p netip.Prefix) bool { return p.Bits() < 4 })
		})
	}

	wg.Wait()

	r.mu.Lock()
	defer r.mu.Unlock()

	for _, m := range members {
		all = append(all, r.replies[m.ID]...)
	}

	slices.SortFunc(all, netip.Prefix.Compare)

	return slices.Compact(all), nil
}
