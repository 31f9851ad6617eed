package monitor

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// Paths determines whether the containers on other hosts are reachable without a tunnel. It looks up the next hop to
// each host and sends pings via that next hop. It does so only while a local network needs this information.
// It also follows the third-party routes of this host.
type Paths struct {
	cfg      Config
	rerouted chan struct{} // see Reroute

	mu          sync.Mutex
	watch       map[plan.Target]plan.Echo // pings requested by the latest plan
	paths       map[plan.Target]plan.Path
	otherRoutes []kernel.OtherRoute

	// The remaining fields are accessed only by the Run goroutine.
	routes          routeCache
	health          map[plan.Target]health
	lastFullRefresh time.Time      // last refresh of all hosts
	dumped          bool           // previous has been read from the kernel
	previous        []kernel.Route // see previousRoutes
}

// NewPaths returns a monitor that does not know any paths yet.
func NewPaths(c Config) *Paths {
	return &Paths{cfg: c, rerouted: make(chan struct{}, 1), health: map[plan.Target]health{}}
}

// Watch replaces the set of pings to send.
func (m *Paths) Watch(echoes map[plan.Target]plan.Echo) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.watch = echoes
}

// Snapshot returns the path to each host and the third-party routes on this host. Both results are immutable.
func (m *Paths) Snapshot() (map[plan.Target]plan.Path, []kernel.OtherRoute) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.paths, m.otherRoutes
}

// Reroute causes Run to look up all next hops immediately. Routes to other hosts' blocks then follow a change in the
// imported BGP routes without waiting for pings to fail.
func (m *Paths) Reroute() { notify.Send(m.rerouted) }

// Run refreshes and probes the paths until ctx is canceled.
func (m *Paths) Run(ctx context.Context) error {
	for {
		if waitAndReroute(ctx, m, notify.Tick(m.cfg.Interval)); ctx.Err() != nil {
			return nil
		}
		m.Refresh(ctx)
		m.probe(ctx)
	}
}

// waitAndReroute waits until done is ready or ctx is canceled, and handles Reroute requests in the meantime.
func waitAndReroute[T any](ctx context.Context, m *Paths, done <-chan T) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-done:
			return
		case <-m.rerouted:
			m.lastFullRefresh = time.Time{}
			m.Refresh(ctx)
		}
	}
}

// Refresh looks up the next hop to every host and reads the third-party routes.
func (m *Paths) Refresh(ctx context.Context) {
	in := m.cfg.Driver.Intent()

	m.routes.refresh(ctx, m.cfg)
	otherRoutes := m.routes.withDiversions(ctx, m.cfg.Kernel, in)

	if !in.HasKind(intent.Routed) && len(in.BGPPools()) == 0 && !m.cfg.Driver.MayHaveOrphans() {
		clear(m.health) // the results would be stale by the time they are needed again
		m.previous = nil
		m.publish(nil, otherRoutes)
		return
	}
	converged := m.cfg.Members.Converged() // read before PlanInput, so that a host missing from the input is known to be new
	input := m.cfg.Driver.PlanInput()
	input.Index = plan.IndexOf(input.Members)
	paths, _ := m.Snapshot()
	now := time.Now()
	all := now.Sub(m.lastFullRefresh) >= m.cfg.Resync
	previous, byBGP := m.previousRoutes(ctx, input.ClusterState, converged), map[uint32][]previousRoute{}
	for network, pools := range in.BGPPools() {
		byBGP[network] = inPools(previous, pools)
	}
	found := map[plan.Target]plan.Path{}
	for _, host := range input.OtherHosts() {
		for _, v4 := range []bool{true, false} {
			to := plan.Target{Host: host, V4: v4}
			path := paths[to]
			// Route lookups are expensive with a thousand hosts. Between full refreshes, skip paths that work or are
			// unused, because they are unlikely to have changed.
			if all || !path.Via.IsValid() || m.isSuspect(to, path, byBGP) {
				if !path.Via.IsValid() {
					path = previousPath(previous, to)
				}
				path = nextHop(ctx, m.cfg.Kernel, to, input, path)
			}
			if !path.Routed {
				found[to] = m.withHealth(to, path, previous)
				continue
			}
			// A router may have routes to a host's blocks in one network but not in another, so track each network
			// separately.
			found[to] = path
			delete(m.health, to)
			for network, routes := range byBGP {
				to.Network = network
				found[to] = m.withHealth(to, path, routes)
			}
		}
	}
	maps.DeleteFunc(m.health, func(to plan.Target, _ health) bool { _, ok := found[to]; return !ok })
	if all {
		m.lastFullRefresh = now
	}
	m.publish(found, otherRoutes)
}

// isSuspect reports whether a path should be looked up again. That is the case if pings on it are being lost. For a
// host behind a router, it is also the case if the router does not reach the host in one of the BGP networks, or if
// there are no BGP networks.
func (m *Paths) isSuspect(to plan.Target, path plan.Path, byBGP map[uint32][]previousRoute) bool {
	if !path.Routed {
		return m.health[to].misses > 0
	}
	for to.Network = range byBGP {
		if h := m.health[to]; h.misses > 0 || !h.direct {
			return true
		}
	}
	return len(byBGP) == 0
}

// withHealth returns path with the results of its pings filled in.
func (m *Paths) withHealth(to plan.Target, path plan.Path, previous []previousRoute) plan.Path {
	h, known := m.health[to]
	switch {
	case !path.Via.IsValid():
		delete(m.health, to)
		return path
	case !known:
		h = initialHealth(previous, to, path)
	case h.via != path.Via:
		h = health{via: path.Via}
	}
	m.health[to] = h
	path.Native, path.OwnTable, path.Why = h.direct, h.ownTable(to.V4), h.reason()
	return path
}

// nextHop returns the next hop to a host's containers for one address family. IPv4 packets can use an IPv6 next hop
// (RFC 5549, RFC 8950), but not vice versa, so a host with an IPv4 underlay address announces a separate next hop for
// IPv6. The previous path, last, is kept until that announcement has been received.
func nextHop(ctx context.Context, k Kernel, to plan.Target, input plan.Input, last plan.Path) plan.Path {
	vtep, info := input.VtepOf(to.Host), input.Member(to.Host).Info
	if !vtep.IsValid() {
		return plan.Path{Why: "the host has not announced its underlay address"}
	}
	separate6 := !to.V4 && vtep.Is4() // IPv6 needs a next hop other than the VTEP
	// A host replies to pings at its IPv6 underlay address even if it does not forward, so rely on what it announces.
	forwards := to.V4 || info.LinkLocal6.IsValid() || (!separate6 && info.Global6.IsValid())
	hasAnnounced := info.VTEP.IsValid()
	lacksNextHop := separate6 && !last.Via.IsValid()
	if !forwards && (hasAnnounced || lacksNextHop) {
		return plan.Path{Why: "the host does not forward IPv6 packets that arrive on its underlay interface (check the status of that host)"}
	}
	hop, err := k.NextHop(ctx, vtep)
	if err == nil && separate6 {
		switch {
		case !info.LinkLocal6.IsValid(): // the host's announcement has not been received yet
			return plan.Path{Via: last.Via, Dev: last.Dev, Routed: hop.Via.IsValid()}
		case !hop.Via.IsValid():
			return plan.Path{Via: info.LinkLocal6, Dev: hop.Dev}
		case !info.Global6.IsValid():
			return plan.Path{Why: fmt.Sprintf("the host is behind router %s and has no global IPv6 address on its underlay interface", hop.Via)}
		}
		vtep = info.Global6
		hop, err = k.NextHop(ctx, vtep)
	}
	switch {
	case err != nil:
		return plan.Path{Why: err.Error()}
	case hop.Via.IsValid():
		return plan.Path{Via: hop.Via, Dev: hop.Dev, Routed: true}
	}
	return plan.Path{Via: vtep, Dev: hop.Dev}
}

// publish stores the results and notifies the driver if they have changed.
func (m *Paths) publish(paths map[plan.Target]plan.Path, otherRoutes []kernel.OtherRoute) {
	m.mu.Lock()
	same := maps.Equal(m.paths, paths) && slices.Equal(m.otherRoutes, otherRoutes)
	m.paths, m.otherRoutes = paths, otherRoutes
	m.mu.Unlock()
	if !same {
		m.cfg.Driver.Changed()
	}
}

// probe sends one ping to each live host over its most recently found path. If the host did not reply last time, probe
// also pings one of its containers.
func (m *Paths) probe(ctx context.Context) {
	m.mu.Lock()
	watch, paths := m.watch, m.paths
	m.mu.Unlock()
	alive := map[cluster.HostID]bool{}
	for _, member := range m.cfg.Members.Members() {
		alive[member.ID] = member.State == cluster.Alive
	}
	var echoes []kernel.Echo
	var targets []plan.Target
	for to, p := range watch {
		if !alive[to.Host] || p.Via != paths[to].Via {
			continue
		}
		echoes, targets = append(echoes, p.Echo), append(targets, to)
		if m.health[to].hostMissed && p.Container.Dst.IsValid() {
			echoes, targets = append(echoes, p.Container), append(targets, to)
		}
	}
	if len(echoes) == 0 {
		return
	}
	var answered []bool
	var err error
	done := make(chan struct{})
	go func() {
		defer close(done)
		answered, err = m.cfg.ping(ctx, echoes)
	}()
	waitAndReroute(ctx, m, done)
	<-done
	if err != nil {
		m.cfg.Log.WithError(err).Warn("cannot ping other hosts to check whether they are directly reachable")
		return
	}
	reached, silent := map[plan.Target]bool{}, map[plan.Target]bool{}
	for i, to := range targets {
		reached[to] = reached[to] || answered[i]
		hostMissed := !answered[i] && echoes[i] == watch[to].Echo
		silent[to] = silent[to] || hostMissed
	}
	for to, answers := range reached {
		h := m.health[to].observe(watch[to].Via, answers)
		h.hostMissed = silent[to]
		m.health[to] = h
	}
}

// A path is used after repliesToUse consecutive replies and abandoned after missesToLeave consecutive losses. At one
// ping per second, a change is detected within 3 s, and a single lost packet has no effect.
const (
	repliesToUse  = 2
	missesToLeave = 3
	missesToAvoid = 12 // longer than gossip takes to detect a failed host
)

// health tracks the ping results for one host via one next hop. The zero value represents a host that has not been
// pinged yet.
type health struct {
	direct, known   bool // whether the host is reachable without a tunnel, and whether that is established
	avoided         bool // unreachable for a long time; a single reply does not clear this
	hostMissed      bool // the host itself did not reply to the last ping
	replies, misses int  // consecutive counts
	via             netip.Addr
}

// observe returns h updated with the result of one ping via a next hop. A different next hop resets the history.
func (h health) observe(via netip.Addr, answered bool) health {
	if h.via != via {
		h = health{via: via}
	}
	if answered {
		h.replies, h.misses = h.replies+1, 0
		if h.replies >= repliesToUse {
			h.direct, h.known, h.avoided = true, true, false
		}
		return h
	}
	h.replies, h.misses = 0, h.misses+1
	if h.misses >= missesToLeave {
		h.direct, h.known = false, true
	}
	h.avoided = h.avoided || h.misses >= missesToAvoid
	return h
}

// ownTable reports whether pings need a separate routing table. A separate table slows down all route lookups in the
// kernel slightly (see kernel.HostRule), so IPv4 uses it only for hosts that have been unreachable for a long time.
//
// IPv6 needs it immediately if net.ipv6.conf.all.forwarding is off, because the kernel then skips routes whose next hop
// is unreachable (RFC 4191, section 3.2; rt6_check_neigh). Pings would be answered through the tunnel or, if there is
// no tunnel, would not trigger neighbor discovery for the next hop for a minute.
func (h health) ownTable(v4 bool) bool {
	isUnreachable := h.known && !h.direct

	return h.avoided || (!v4 && isUnreachable)
}

// reason explains why the host is not directly reachable. It returns "" if the host is reachable.
func (h health) reason() string {
	switch {
	case h.direct:
		return ""
	case h.known:
		return fmt.Sprintf("the host does not answer pings via %s to its own address in the network", h.via)
	}
	return fmt.Sprintf("the direct path to the host's containers via %s does not work or has not been probed yet", h.via)
}

// After a restart, the routes in the kernel show what the previous process knew about the paths to other hosts. The
// monitor relies on them until pings prove otherwise.

// previousRoute is a route that the previous process installed, either to an address block or for pings.
type previousRoute struct {
	kernel.Route
	holder cluster.HostID // host that leases the destination; empty if unknown
}

// previousRoutes returns the routes of the previous process. It reads them once, before this process changes any. They
// are discarded after gossip has converged, because any host that appears later is new.
func (m *Paths) previousRoutes(ctx context.Context, r *cluster.State, converged bool) []previousRoute {
	if !m.dumped {
		have, err := m.cfg.Kernel.Dump(ctx)
		m.dumped = err == nil
		m.previous = withoutTunnel(have)
	}
	if len(m.previous) == 0 {
		return nil
	}
	out := withHolders(m.previous, r)
	if converged {
		m.previous = nil
	}
	return out
}

// withoutTunnel returns the routes that reach other hosts directly.
func withoutTunnel(have kernel.State) (out []kernel.Route) {
	for _, o := range have {
		if f, ok := o.(kernel.Route); ok && f.Via.IsValid() && !strings.HasPrefix(f.Dev, kernel.Prefix) {
			out = append(out, f)
		}
	}
	return out
}

// withHolders annotates each route with the host that leases its destination, if the cluster state contains the lease.
func withHolders(routes []kernel.Route, r *cluster.State) []previousRoute {
	holders := map[netip.Prefix]cluster.HostID{}
	if r != nil {
		for _, l := range r.Leases.All() {
			holders[l.Block] = l.Holder
		}
	}
	out := make([]previousRoute, 0, len(routes))
	for _, f := range routes {
		o := previousRoute{Route: f, holder: holders[f.Dst]}
		for bits := f.Dst.Bits(); f.HostOnly && o.holder == "" && bits > 0; bits-- { // a ping route leads to a single address within a block
			block, _ := f.Dst.Addr().Prefix(bits)
			o.holder = holders[block]
		}
		out = append(out, o)
	}
	return out
}

// inPools returns the routes whose destinations overlap any of the pools.
func inPools(routes []previousRoute, pools []netip.Prefix) (out []previousRoute) {
	for _, r := range routes {
		if slices.ContainsFunc(pools, r.Dst.Overlaps) {
			out = append(out, r)
		}
	}
	return out
}

// initialHealth derives the health of a path that has not been pinged yet from the routes of the previous process. A
// route to one host via a router proves nothing about other hosts behind that router. A route whose next hop is the
// host itself counts even if its lease is unknown.
func initialHealth(routes []previousRoute, to plan.Target, path plan.Path) health {
	h := health{via: path.Via}
	for _, r := range routes {
		switch {
		case r.Via != path.Via || r.Dst.Addr().Is4() != to.V4:
		case r.holder != to.Host && (r.holder != "" || path.Routed):
		case r.HostOnly:
			return health{via: path.Via, known: true, avoided: true}
		case !r.Dst.IsSingleIP(): // a route to a single address may have been used only for pings
			h.direct, h.known = true, true
		}
	}
	return h
}

// previousPath returns the path over which the previous process reached a host's blocks, or the zero Path if there was
// none.
func previousPath(routes []previousRoute, to plan.Target) plan.Path {
	for _, r := range routes {
		if r.holder == to.Host && r.Dst.Addr().Is4() == to.V4 {
			return plan.Path{Via: r.Via, Dev: r.Dev}
		}
	}
	return plan.Path{}
}
