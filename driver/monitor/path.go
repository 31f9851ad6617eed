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

// Paths finds out how the containers of other hosts are reached without a tunnel:
// the next hop to each host, and whether echoes by it are answered. It does nothing
// while no network of this host needs that.
type Paths struct {
	cfg      Config
	rerouted chan struct{} // one slot, see Reroute

	mu          sync.Mutex
	watch       map[plan.Target]plan.Echo // of the newest plan
	paths       map[plan.Target]plan.Path
	otherRoutes []kernel.OtherRoute

	// Of the goroutine in Run alone:
	health   map[plan.Target]health
	looked   time.Time      // newest look at all hosts, and at the routes of others
	dumped   bool           // previous was read
	previous []kernel.Route // see previousRoutes
}

// NewPaths returns a monitor that knows no path yet.
func NewPaths(c Config) *Paths {
	return &Paths{cfg: c, rerouted: make(chan struct{}, 1), health: map[plan.Target]health{}}
}

// Watch replaces the echoes to send.
func (m *Paths) Watch(echoes map[plan.Target]plan.Echo) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.watch = echoes
}

// Known returns the path to each host, and the routes on this host that isthmus did not
// make. Neither is ever changed.
func (m *Paths) Known() (map[plan.Target]plan.Path, []kernel.OtherRoute) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.paths, m.otherRoutes
}

// Reroute makes Run look up all next hops at once. Routes to the blocks of other hosts then follow a change of the
// imported routes without waiting for missed echoes.
func (m *Paths) Reroute() { notify.Send(m.rerouted) }

// Run looks and asks until ctx ends.
func (m *Paths) Run(ctx context.Context) error {
	for {
		if await(ctx, m, notify.Tick(m.cfg.Interval)); ctx.Err() != nil {
			return nil
		}
		m.Look(ctx)
		m.ask(ctx)
	}
}

// await waits until done is ready or ctx ends, and serves Reroute meanwhile.
func await[T any](ctx context.Context, m *Paths, done <-chan T) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-done:
			return
		case <-m.rerouted:
			m.looked = time.Time{}
			m.Look(ctx)
		}
	}
}

// Look finds the next hop to every host, and the routes of others.
func (m *Paths) Look(ctx context.Context) {
	in := m.cfg.Driver.Intent()
	if !in.HasKind(intent.Routed) && len(in.ByBGP()) == 0 && !m.cfg.Driver.MayHaveOrphans() {
		clear(m.health) // it would be out of date when somebody needs it again
		m.previous = nil
		m.publish(nil, nil)
		return
	}
	settled := m.cfg.Members.Settled() // before World: a host that is not in it is new
	v := m.cfg.Driver.World()
	v.Index = plan.IndexOf(v.Members)
	paths, otherRoutes := m.Known()
	now := time.Now()
	all := now.Sub(m.looked) >= m.cfg.Audit
	previous, byBGP := m.previousRoutes(ctx, v.Registry, settled), map[uint32][]oldRoute{}
	for network, pools := range in.ByBGP() {
		byBGP[network] = inPools(previous, pools)
	}
	found := map[plan.Target]plan.Path{}
	for _, host := range v.OtherHosts() {
		for _, v4 := range []bool{true, false} {
			to := plan.Target{Host: host, V4: v4}
			path := paths[to]
			// With a thousand hosts the kernel's answers cost time, and a path that works,
			// or that nobody uses, has hardly changed.
			if all || !path.Via.IsValid() || m.inDoubt(to, path, byBGP) {
				if !path.Via.IsValid() {
					path = previousPath(previous, to)
				}
				path = nextHop(ctx, m.cfg.Kernel, to, v, path)
			}
			if !path.Routed {
				found[to] = m.withHealth(to, path, previous)
				continue
			}
			// A router may know a host's blocks of one network and not of another.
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
		if list, err := m.cfg.Kernel.OtherRoutes(ctx); err == nil {
			otherRoutes, m.looked = list, now
		}
	}
	m.publish(found, otherRoutes)
}

// inDoubt reports that echoes by a path are missed or, behind a router, that the router
// does not lead to the host for one of the networks that it is told of, or for any.
func (m *Paths) inDoubt(to plan.Target, path plan.Path, byBGP map[uint32][]oldRoute) bool {
	if !path.Routed {
		return m.health[to].misses > 0
	}
	for to.Network = range byBGP {
		if h := m.health[to]; h.misses > 0 || !h.native {
			return true
		}
	}
	return len(byBGP) == 0
}

// withHealth adds to a path what its echoes came to.
func (m *Paths) withHealth(to plan.Target, path plan.Path, previous []oldRoute) plan.Path {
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
	path.Native, path.OwnTable, path.Why = h.native, h.ownTable(to.V4), h.why()
	return path
}

// nextHop finds the next hop for packets of a family to a host's containers. IPv4 may go by
// way of an IPv6 address (RFC 5549, RFC 8950). The reverse is not so: a host with an IPv4
// VTEP says by which address it takes IPv6. Until it is heard, the last path stays.
func nextHop(ctx context.Context, k kernel.Kernel, to plan.Target, v plan.World, last plan.Path) plan.Path {
	vtep, info := v.VtepOf(to.Host), v.Member(to.Host).Info
	if !vtep.IsValid() {
		return plan.Path{Why: "the host has not announced its underlay address"}
	}
	apart := !to.V4 && vtep.Is4() // IPv6 does not go to the VTEP
	// The host itself answers at an IPv6 VTEP, whether or not it forwards.
	forwards := to.V4 || info.Near6.IsValid() || !apart && info.Far6.IsValid()
	if !forwards && (info.VTEP.IsValid() || apart && !last.Via.IsValid()) {
		return plan.Path{Why: "the host does not forward IPv6 packets that arrive on its underlay interface (set FORWARD=on on that host to enable forwarding)"}
	}
	hop, err := k.NextHop(ctx, vtep)
	if err == nil && apart {
		switch {
		case !info.Near6.IsValid(): // it was not heard yet
			return plan.Path{Via: last.Via, Dev: last.Dev, Routed: hop.Via.IsValid()}
		case !hop.Via.IsValid():
			return plan.Path{Via: info.Near6, Dev: hop.Dev}
		case !info.Far6.IsValid():
			return plan.Path{Why: fmt.Sprintf("the host is behind router %s and has no global IPv6 address on its underlay interface", hop.Via)}
		}
		vtep = info.Far6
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

// publish shows the plan what was found.
func (m *Paths) publish(paths map[plan.Target]plan.Path, otherRoutes []kernel.OtherRoute) {
	m.mu.Lock()
	same := maps.Equal(m.paths, paths) && slices.Equal(m.otherRoutes, otherRoutes)
	m.paths, m.otherRoutes = paths, otherRoutes
	m.mu.Unlock()
	if !same {
		m.cfg.Driver.Changed()
	}
}

// ask sends one echo to each host that is alive, by the path that was found last. If the host
// was silent, it asks a container there, too.
func (m *Paths) ask(ctx context.Context) {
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
		if m.health[to].silent && p.Container.Dst.IsValid() {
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
		answered, err = m.cfg.echo(ctx, echoes)
	}()
	await(ctx, m, done)
	<-done
	if err != nil {
		m.cfg.Log.WithError(err).Warn("cannot ping other hosts to check whether they are directly reachable")
		return
	}
	reached, silent := map[plan.Target]bool{}, map[plan.Target]bool{}
	for i, to := range targets {
		reached[to] = reached[to] || answered[i]
		silent[to] = silent[to] || !answered[i] && echoes[i] == watch[to].Echo
	}
	for to, answers := range reached {
		h := m.health[to].observe(watch[to].Via, answers)
		h.silent = silent[to]
		m.health[to] = h
	}
}

// A path is used after so many answers in a row, and given up after so many
// missing ones. At one echo a second a change shows within 3 s, and a single lost
// packet changes nothing.
const (
	answersToUse  = 2
	missesToLeave = 3
	missesToAvoid = 12 // longer than a dead host counts as alive
)

// health is what the echoes of one host by one next hop came to. The zero health
// is that of a host that was not asked yet.
type health struct {
	native, known   bool // it is reached without a tunnel; that is known
	avoided         bool // it was unreachable for long; one answer alone does not change that
	silent          bool // the host itself did not answer the last time
	answers, misses int  // in a row
	via             netip.Addr
}

// observe adds the outcome of an echo by a next hop. Another next hop starts anew.
func (h health) observe(via netip.Addr, answered bool) health {
	if h.via != via {
		h = health{via: via}
	}
	if answered {
		h.answers, h.misses = h.answers+1, 0
		if h.answers >= answersToUse {
			h.native, h.known, h.avoided = true, true, false
		}
		return h
	}
	h.answers, h.misses = 0, h.misses+1
	if h.misses >= missesToLeave {
		h.native, h.known = false, true
	}
	h.avoided = h.avoided || h.misses >= missesToAvoid
	return h
}

// ownTable reports whether echoes must have a routing table of their own. That makes
// all route look-ups of the kernel a little slower (see kernel.HostRule), so IPv4 has
// it only for hosts that were unreachable for long. IPv6 needs it at once where
// net.ipv6.conf.all.forwarding is off: there the kernel passes over a route whose next
// hop is silent (RFC 4191, section 3.2; rt6_check_neigh). Echoes would then be answered
// through the tunnel, or, without a tunnel, would not ask for the next hop for a minute.
func (h health) ownTable(v4 bool) bool { return h.avoided || !v4 && h.known && !h.native }

// why says why the host is not reached directly; empty if it is.
func (h health) why() string {
	switch {
	case h.native:
		return ""
	case h.known:
		return fmt.Sprintf("the host does not answer pings via %s to its own address in the network", h.via)
	}
	return fmt.Sprintf("the direct path to the host's containers via %s does not work or has not been probed yet", h.via)
}

// After a restart, the routes in the kernel say what the previous process knew of the
// paths to other hosts. That holds until echoes say otherwise.

// oldRoute is a route of the previous process: to a block, or for echoes.
type oldRoute struct {
	kernel.Route
	holder cluster.HostID // that leases the destination; empty while nobody is known to
}

// previousRoutes reads the routes once, before this process changes any. They are of no
// use once all hosts were heard: hosts that come later are new.
func (m *Paths) previousRoutes(ctx context.Context, r *cluster.Registry, settled bool) []oldRoute {
	if !m.dumped {
		have, err := m.cfg.Kernel.Dump(ctx)
		m.dumped = err == nil
		m.previous = withoutTunnel(have)
	}
	if len(m.previous) == 0 {
		return nil
	}
	out := withHolders(m.previous, r)
	if settled {
		m.previous = nil
	}
	return out
}

// withoutTunnel lists the routes by which other hosts are reached directly.
func withoutTunnel(have kernel.State) (out []kernel.Route) {
	for _, o := range have {
		if f, ok := o.(kernel.Route); ok && f.Via.IsValid() && !strings.HasPrefix(f.Dev, kernel.Prefix) {
			out = append(out, f)
		}
	}
	return out
}

// withHolders finds out who leases the destinations, as far as the registry is known.
func withHolders(routes []kernel.Route, r *cluster.Registry) []oldRoute {
	holders := map[netip.Prefix]cluster.HostID{}
	if r != nil {
		for _, l := range r.Leases.All() {
			holders[l.Block] = l.Holder
		}
	}
	out := make([]oldRoute, 0, len(routes))
	for _, f := range routes {
		o := oldRoute{Route: f, holder: holders[f.Dst]}
		for bits := f.Dst.Bits(); f.HostOnly && o.holder == "" && bits > 0; bits-- { // the route of an echo leads to one address of a block
			block, _ := f.Dst.Addr().Prefix(bits)
			o.holder = holders[block]
		}
		out = append(out, o)
	}
	return out
}

// inPools returns the routes whose destinations are in some pools.
func inPools(routes []oldRoute, pools []netip.Prefix) (out []oldRoute) {
	for _, r := range routes {
		if slices.ContainsFunc(pools, r.Dst.Overlaps) {
			out = append(out, r)
		}
	}
	return out
}

// initialHealth is the health of a path that was not asked yet, by the routes of the
// previous process. A router that leads to one host says nothing of others behind it. A
// next hop that is the host itself counts even if its lease is not known.
func initialHealth(routes []oldRoute, to plan.Target, path plan.Path) health {
	h := health{via: path.Via}
	for _, r := range routes {
		switch {
		case r.Via != path.Via || r.Dst.Addr().Is4() != to.V4:
		case r.holder != to.Host && (r.holder != "" || path.Routed):
		case r.HostOnly:
			return health{via: path.Via, known: true, avoided: true}
		case !r.Dst.IsSingleIP(): // a route to one address may have been for echoes alone
			h.native, h.known = true, true
		}
	}
	return h
}

// previousPath is the path by which a host's blocks were reached; zero for none.
func previousPath(routes []oldRoute, to plan.Target) plan.Path {
	for _, r := range routes {
		if r.holder == to.Host && r.Dst.Addr().Is4() == to.V4 {
			return plan.Path{Via: r.Via, Dev: r.Dev}
		}
	}
	return plan.Path{}
}
