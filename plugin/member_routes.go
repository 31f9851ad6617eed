package plugin

import (
	"context"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// routesBound is how long the members may take to answer: Docker waits for the pool meanwhile.
const routesBound = time.Second

// memberRoutes knows where the routes of all members lead: pools that the cluster picks must not overlap them. For a
// member that is down, its last answer counts.
type memberRoutes struct {
	own     func(ctx context.Context) ([]netip.Prefix, error)
	members func() []cluster.Member
	ask     func(ctx context.Context, at netip.AddrPort) ([]netip.Prefix, error)
	self    cluster.HostID
	bound   time.Duration
	log     logrus.FieldLogger

	mu      sync.Mutex
	answers map[cluster.HostID][]netip.Prefix
}

// Routes lists them, sorted, each once. It fails only if this host's own routes are not known.
func (r *memberRoutes) Routes(ctx context.Context) ([]netip.Prefix, error) {
	all, err := r.own(ctx)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, r.bound)
	defer cancel()
	members := r.members()
	var wg sync.WaitGroup
	for _, m := range members {
		if m.ID == r.self || m.State != cluster.Alive || !m.Address.IsValid() {
			continue
		}
		wg.Go(func() {
			routes, err := r.ask(ctx, m.Address)
			if err != nil {
				r.log.WithField("peer", m.Info.Name).WithError(err).Warn("a member does not say where its routes lead: a pool may overlap one of them")
				return
			}
			r.mu.Lock()
			defer r.mu.Unlock()
			if r.answers == nil {
				r.answers = map[cluster.HostID][]netip.Prefix{}
			}
			// A default route in parts, as VPNs make it, takes no subnet from other hosts. This host's own has to count: its
			// engine would refuse one pool after the other (requestPoolHelper in libnetwork).
			r.answers[m.ID] = slices.DeleteFunc(routes, func(p netip.Prefix) bool { return p.Bits() < 4 })
		})
	}
	wg.Wait()
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, m := range members {
		all = append(all, r.answers[m.ID]...)
	}
	slices.SortFunc(all, netip.Prefix.Compare)
	return slices.Compact(all), nil
}

// askRoutes is memberRoutes.ask over the transport.
func askRoutes(t *transport.Transport) func(context.Context, netip.AddrPort) ([]netip.Prefix, error) {
	return func(ctx context.Context, at netip.AddrPort) ([]netip.Prefix, error) {
		reply, err := transport.Call[routesRequest, routesReply](ctx, t, at, routesMethod, routesRequest{})
		return reply.Routes, err
	}
}
