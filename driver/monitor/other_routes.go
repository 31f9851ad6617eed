package monitor

import (
	"context"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
)

// readPauseFactor limits the share of time spent on reading a large routing table that changes constantly.
const readPauseFactor = 50

// routeCache holds the third-party routes of this host.
type routeCache struct {
	routes  []kernel.OtherRoute
	changes uint64 // the result of RouteChanges before the last read
	readAt  time.Time
	took    time.Duration
}

// refresh reads the routes if they have changed. It also reads them once per resync interval, because the kernel sends no
// notification when it deletes the IPv4 routes of an interface that goes down. After an error, it keeps the previous routes.
func (c *routeCache) refresh(ctx context.Context, cfg Config) {
	changes := cfg.Kernel.RouteChanges()
	age := time.Since(c.readAt)

	hasChanged := changes != c.changes && age >= readPauseFactor*c.took
	if !hasChanged && age < cfg.Resync {
		return
	}

	start := time.Now()
	if routes, err := cfg.Kernel.OtherRoutes(ctx); err == nil {
		*c = routeCache{routes: routes, changes: changes, readAt: start, took: time.Since(start)}
	}
}

// withDiversions returns the routes, followed by a copy with Diverts set for each host-routed subnet that a route outside
// the main table takes over. That depends on the routing rules and not on the prefix length, so it asks the kernel.
func (c *routeCache) withDiversions(ctx context.Context, k Kernel, in *intent.Intent) []kernel.OtherRoute {
	var diversions []kernel.OtherRoute

	for _, n := range in.Networks {
		if !n.IsHostRouted() {
			continue
		}

		for _, pool := range n.Pools {
			for _, r := range c.routes {
				if shared, ok := kernel.Intersection(r.Dst, pool.Prefix); ok && r.Table != 0 {
					r.Diverts = shared

					if isInUse(ctx, k, r) {
						diversions = append(diversions, r)
					}
				}
			}
		}
	}

	if len(diversions) == 0 {
		return c.routes
	}

	slices.SortStableFunc(diversions, func(a, b kernel.OtherRoute) int { return a.Diverts.Compare(b.Diverts) })

	// Nested routes can divert the same addresses.
	diversions = slices.CompactFunc(diversions, func(a, b kernel.OtherRoute) bool { return a.Diverts == b.Diverts })

	return slices.Concat(c.routes, diversions)
}

// isInUse reports whether the kernel sends packets for r.Diverts over r.
func isInUse(ctx context.Context, k Kernel, r kernel.OtherRoute) bool {
	used, err := k.LookupRoute(ctx, kernel.RouteQuery{Dst: r.Diverts.Addr()})

	return err == nil && used.Table == r.Table && used.Dev == r.Dev && used.Via == r.Via
}
