package driver

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sync"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/driver/reconcile"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// routers is what this host and its BGP routers tell each other.
type routers struct {
	enabled bool // there are any
	kernel  kernel.Kernel
	loop    *reconcile.Loop

	mu       sync.Mutex
	blocks   map[netip.Prefix]netip.Addr // to announce, as of the newest plan
	planned  bool                        // there was one
	told     chan struct{}               // one slot, see Told
	offered  map[netip.Prefix]netip.Addr // next hops by destination, see Import
	heard    bool                        // Import was called, if only to say that there is nothing
	imported []kernel.Route              // those that this host has a link to
	resolved bool                        // imported has what was heard
}

// Announced returns the blocks that routers shall lead to this host, with the next hop to
// each; false before the first plan. The next hop 0.0.0.0 is any address of this host.
func (r *routers) Announced() (nextHops map[netip.Prefix]netip.Addr, known bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return maps.Clone(r.blocks), r.planned
}

// Told returns the one-slot channel that is signalled when Announced changed.
func (r *routers) Told() <-chan struct{} { return r.told }

// announce takes the blocks of a new plan.
func (r *routers) announce(blocks map[netip.Prefix]netip.Addr) {
	r.mu.Lock()
	same := r.planned && maps.Equal(r.blocks, blocks)
	r.blocks, r.planned = blocks, true
	r.mu.Unlock()
	if !same {
		notify.Send(r.told)
	}
}

// Import takes the full set of routes that routers gave, next hops by destination; a
// link-local next hop has the name of its link as zone. It keeps the map. Until the first
// call, the routes that the previous process imported stay.
func (r *routers) Import(routes map[netip.Prefix]netip.Addr) {
	r.mu.Lock()
	r.offered, r.heard = routes, true
	r.mu.Unlock()
	r.loop.Wake()
}

func (r *routers) addTo(w *plan.World) {
	r.mu.Lock()
	defer r.mu.Unlock()
	w.Imported, w.RoutersSilent = r.imported, r.enabled && !r.resolved
}

// resolve finds the links to the next hops that routers gave. It does so at every pass,
// because a link may go and return without a word from a router. Next hops that this host
// does not reach directly are left out.
func (r *routers) resolve(ctx context.Context, links []kernel.Device) (problems []problem.Problem) {
	r.mu.Lock()
	offered, heard := r.offered, r.heard
	r.mu.Unlock()
	var list []kernel.Route
	dev := map[netip.Addr]string{} // "" of those left out
	for _, dst := range slices.SortedFunc(maps.Keys(offered), netip.Prefix.Compare) {
		via := offered[dst]
		if _, known := dev[via]; !known {
			var err error
			if dev[via], err = r.linkTo(ctx, via, links); err != nil {
				problems = append(problems, problem.New(problem.NextHopUnfit, problem.Facts{Address: via.String(), Seen: err.Error()}))
			}
		}
		if dev[via] != "" {
			list = append(list, kernel.Route{Dst: dst, Via: via.WithZone(""), Dev: dev[via]})
		}
	}
	r.mu.Lock()
	r.imported, r.resolved = list, heard
	r.mu.Unlock()
	return problems
}

// LinkTo names the link that a router is on, if it is a neighbour of this host.
func (r *routers) LinkTo(router netip.Addr) string {
	link, _ := r.linkTo(context.Background(), router, nil) // if there is none, the problems of its routes say why
	return link
}

// linkTo names the link that a neighbour is on.
func (r *routers) linkTo(ctx context.Context, via netip.Addr, links []kernel.Device) (string, error) {
	if zone := via.Zone(); zone != "" {
		if !slices.ContainsFunc(links, func(l kernel.Device) bool { return l.Name == zone }) {
			return "", fmt.Errorf("their next hop %s is on a link that is gone", via)
		}
		return zone, nil
	}
	if via.Is6() && via.IsLinkLocalUnicast() {
		return "", fmt.Errorf("their next hop %s may be on any link", via)
	}
	hop, err := r.kernel.NextHop(ctx, via)
	switch {
	case err != nil:
		return "", fmt.Errorf("their next hop: %w", err)
	case hop.Via.IsValid():
		return "", fmt.Errorf("their next hop %s is in no subnet of this host", via)
	}
	return hop.Dev, nil
}
