package driver

import (
	"cmp"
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

// routerKernel describes the links to routers.
type routerKernel interface {
	NextHop(ctx context.Context, to netip.Addr) (kernel.NextHop, error)
	LinkState(name string) (kernel.LinkState, error)
	ForwardingAddrs6(ctx context.Context, dev string) (local, global netip.Addr, err error)
}

// routers holds the routes that this host announces to its BGP peers and imports from them.
type routers struct {
	enabled    bool     // BGP peers are configured
	unnumbered []string // interfaces with link-local sessions
	kernel     routerKernel
	inventory  *inventory
	loop       *reconcile.Loop

	mu         sync.Mutex
	blocks     map[netip.Prefix]netip.Addr     // blocks to announce, from the latest plan
	globalIPv6 netip.Addr                      // global IPv6 address of the underlay interface, from the latest plan
	planned    bool                            // at least one plan has been computed
	changed    chan struct{}                   // see AnnouncedChanged
	offered    map[netip.Prefix][][]netip.Addr // see Import
	received   bool                            // Import has been called, possibly with no routes
	imported   []kernel.Route                  // routes with their best reachable next hops
	links      []string                        // interfaces of all offered next hops, with or without carrier
	resolved   bool                            // imported reflects the received routes
	rerouted   bool                            // imported has changed since the last takeRerouted
}

// Announced returns the address blocks that routers should route to this host, each with its next hop. The next hops
// 0.0.0.0 and :: stand for any local address. known is false until the first plan has been computed.
func (r *routers) Announced() (nextHops map[netip.Prefix]netip.Addr, known bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return maps.Clone(r.blocks), r.planned
}

// AnnouncedChanged returns a channel with a buffer of one that is signaled when the result of Announced changes.
func (r *routers) AnnouncedChanged() <-chan struct{} { return r.changed }

// announce stores the blocks to announce from a new plan.
func (r *routers) announce(blocks map[netip.Prefix]netip.Addr, far6 netip.Addr) {
	r.mu.Lock()
	same := r.planned && maps.Equal(r.blocks, blocks)
	r.blocks, r.globalIPv6, r.planned = blocks, far6, true
	r.mu.Unlock()
	if !same {
		notify.Send(r.changed)
	}
}

// Import replaces the full set of routes received from BGP peers. Each destination has groups of equal-cost next hops,
// with the best group first. A link-local next hop carries its interface name as the zone. Import takes ownership of
// the map. Until the first call, the routes that the previous process imported stay in the kernel.
func (r *routers) Import(routes map[netip.Prefix][][]netip.Addr) {
	r.mu.Lock()
	r.offered, r.received = routes, true
	r.mu.Unlock()
	r.loop.Wake()
}

func (r *routers) addTo(input *plan.Input) {
	r.mu.Lock()
	defer r.mu.Unlock()
	input.Imported, input.BGPRoutesPending = r.imported, r.enabled && !r.resolved
	input.RouterLinks = slices.Concat(r.unnumbered, r.links)
}

// resolve selects the next hops of the imported routes. It picks the best next hops that are directly connected on an
// interface with carrier. It runs on every reconcile, because an interface can go down and come back without any BGP
// update.
func (r *routers) resolve(ctx context.Context, links []kernel.Device) (problems []problem.Problem) {
	r.mu.Lock()
	offered, received := r.offered, r.received
	r.mu.Unlock()
	type found struct {
		dev     string
		carrier bool
		err     error
	}
	known, used, unfit := map[netip.Addr]found{}, map[string]bool{}, map[netip.Addr]error{}
	lookUp := func(via netip.Addr) found {
		f, ok := known[via]
		if !ok {
			if f.dev, f.err = r.linkTo(ctx, via, links); f.err == nil {
				f.carrier, used[f.dev] = r.HasCarrier(f.dev), true
			}
			known[via] = f
		}
		return f
	}
	var list []kernel.Route
	for _, dst := range slices.SortedFunc(maps.Keys(offered), netip.Prefix.Compare) {
		var hops []kernel.NextHop
		for groups := offered[dst]; len(groups) > 0 && len(hops) == 0; groups = groups[1:] {
			for _, via := range groups[0] {
				if f := lookUp(via); f.carrier {
					hops = append(hops, kernel.NextHop{Via: via.WithZone(""), Dev: f.dev})
				}
			}
		}
		if len(hops) > 0 {
			list = append(list, kernel.Route{Dst: dst}.WithHops(hops))
			continue
		}
		for _, via := range slices.Concat(offered[dst]...) {
			if err := known[via].err; err != nil {
				unfit[via] = err
			}
		}
	}
	for _, via := range slices.SortedFunc(maps.Keys(unfit), netip.Addr.Compare) {
		problems = append(problems, problem.New(problem.NextHopUnfit, problem.Facts{Address: via.String(), Seen: unfit[via].Error()}))
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.rerouted = r.rerouted || !slices.Equal(r.imported, list)
	r.imported, r.links, r.resolved = list, slices.Sorted(maps.Keys(used)), received
	return problems
}

// takeRerouted reports whether the imported routes changed since the last call.
func (r *routers) takeRerouted() (changed bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	changed, r.rerouted = r.rerouted, false
	return changed
}

// HasCarrier reports whether an interface exists, is up and has carrier.
func (r *routers) HasCarrier(name string) bool {
	state, err := r.kernel.LinkState(name)
	return err != nil || state == kernel.Running // a failed query is not a reason to drop routes
}

// RouterLink describes the interface that connects to a router. It has the same fields as bgp.Link.
type RouterLink struct {
	Name  string
	Addrs []netip.Prefix
	IPv6  netip.Addr
}

// LinkTo returns the interface that connects to a router. The name is empty if the router is not directly connected.
func (r *routers) LinkTo(ctx context.Context, router netip.Addr) (RouterLink, error) {
	links := r.inventory.allLinks()
	link := RouterLink{Name: router.Zone()}
	if link.Name == "" {
		link.Name, _ = r.linkTo(ctx, router, links) // the BGP session reports unreachable routers
	}
	if link.Name == "" {
		r.mu.Lock()
		defer r.mu.Unlock()
		return RouterLink{IPv6: r.globalIPv6}, nil
	}
	if i := slices.IndexFunc(links, func(l kernel.Device) bool { return l.Name == link.Name }); i >= 0 {
		link.Addrs = links[i].Addrs
	}
	local, global, err := r.kernel.ForwardingAddrs6(ctx, link.Name)
	link.IPv6 = cmp.Or(global, local)
	return link, err
}

// linkTo returns the name of the interface to which the next hop via is directly connected.
func (r *routers) linkTo(ctx context.Context, via netip.Addr, links []kernel.Device) (string, error) {
	if zone := via.Zone(); zone != "" {
		if !slices.ContainsFunc(links, func(l kernel.Device) bool { return l.Name == zone }) {
			return "", fmt.Errorf("next hop %s is on an interface that no longer exists", via)
		}
		return zone, nil
	}
	if via.Is6() && via.IsLinkLocalUnicast() {
		return "", fmt.Errorf("next hop %s is link-local, and its interface is unknown", via)
	}
	hop, err := r.kernel.NextHop(ctx, via)
	switch {
	case err != nil:
		return "", fmt.Errorf("look up next hop: %w", err)
	case hop.Via.IsValid():
		return "", fmt.Errorf("next hop %s is not in a directly connected subnet", via)
	}
	return hop.Dev, nil
}
