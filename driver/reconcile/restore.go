package reconcile

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"net/netip"
	"path/filepath"
	"slices"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// restorer maintains the interfaces that Docker has moved into sandboxes. The kernel deletes such an interface together
// with its underlying device. The restorer therefore recreates missing interfaces whenever that device was recreated or
// might have been: at startup, and during a periodic scan of all sandboxes.
//
// If a sandbox that was observed earlier no longer exists, its container is gone, even if Docker never reported that.
type restorer struct {
	cfg  *Config
	loop *Loop

	interfaces map[string]*tracked  // the interfaces in the plan, by endpoint ID
	idle       map[string]time.Time // since when an endpoint, which need not be in the plan, has had no container

	lastScan         time.Time // time of the last scan of all sandboxes
	sandboxesVisible bool      // this process has been able to enter at least one sandbox
	awaitingRoutes   bool      // Docker may still be configuring an interface that needs extra routes
	awaitingSetup    bool      // Docker has not finished moving an interface for which needsSetup is true

	polled   []plan.Interface // see pollNames
	nextPoll time.Time
}

// tracked is what the restorer remembers about one interface.
type tracked struct {
	pending bool      // the interface needs checking
	placed  placement // configuration with which the interface was last found or created

	saved kernel.Settings // see saveSettings; nil once the interface exists again

	// These fields are set until the interface has appeared in its sandbox.
	unnamedSince time.Time // when the interface was first missing from the host
	invisible    invisibleSandbox
	polls        int
	hasOldMTU    bool // the plan leaves the MTU of a veth pair unchanged until the name is known

	// See recheckDue.
	recheckAt time.Time
	rechecked bool
}

// placement is the configuration of an interface and, for LAN networks, the index of its parent.
type placement struct {
	kernel.Link
	parent  int
	source6 netip.Prefix
}

func newRestorer(l *Loop) restorer {
	return restorer{cfg: &l.cfg, loop: l, interfaces: map[string]*tracked{}, idle: map[string]time.Time{}}
}

// waiting reports whether Docker is configuring an interface inside a sandbox, which causes no notification on the host.
func (r *restorer) waiting(now time.Time) bool {
	for _, state := range r.interfaces {
		if !state.unnamedSince.IsZero() && now.Sub(state.unnamedSince) < 100*r.cfg.InterfacePoll {
			return true
		}
	}

	return r.awaitingRoutes
}

// restore checks and repairs all interfaces that need it, and returns the endpoints whose containers are gone. partial
// is true if gossip has not converged yet.
func (r *restorer) restore(ctx context.Context, want plan.Plan, a applyResult, partial bool, res *result) map[cluster.EndpointID]bool {
	now := time.Now()
	all := now.Sub(r.lastScan) >= r.cfg.SandboxScan
	if all {
		r.lastScan = now
	}

	gone := map[cluster.EndpointID]bool{}
	notMoved := map[string]bool{}

	r.track(want.Interfaces, now)
	r.awaitingRoutes = false
	r.awaitingSetup = false
	r.polled = nil

	for _, h := range want.Interfaces {
		e := h.Endpoint
		id := e.ID
		state := r.interfaces[id]
		r.sandboxesVisible = r.sandboxesVisible || e.SandboxIfname != "" // possibly observed before the plugin restarted

		if r.recheckDue(h, now) || all || r.affected(h, a) {
			state.pending = true
		}

		if isNew := !state.recheckAt.IsZero() && !state.rechecked; isNew && (h.HasExtraRoutes() || h.SpansSubnets()) {
			state.pending = true
			r.awaitingRoutes = true
		}

		if e.SandboxIfname == "" {
			hostEnd, isVeth := a.current[h.Host.Key()].(kernel.Link)
			state.hasOldMTU = isVeth && hostEnd.MTU != h.Link.MTU

			if e.Joined() && needsSetup(h) {
				r.awaitingSetup = true
			}
		}

		_, onHost := a.current[kernel.Link{Name: h.Link.Name}.Key()]
		switch {
		case onHost && e.SandboxIfname == "":
			notMoved[id] = true
			state.unnamedSince = time.Time{}

			if !r.isWatched(h) {
				r.polled = append(r.polled, h)
			}
		case onHost: // Docker moved the interface back, but its Leave call was lost
			r.edit(e, func(e *intent.Endpoint) {
				e.Sandbox = ""
				e.SandboxIfname = ""
				e.Gone = false
			})
		case e.Gone && !all:
		case e.SandboxIfname == "" && !r.observe(ctx, h):
			notMoved[id] = r.sandboxesVisible
		case h.Fault != nil, partial && h.Incomplete():
			// The endpoint stays pending until its interface can be created and the necessary data from other hosts has
			// arrived.
		case state.pending:
			if r.recreate(ctx, h, res) {
				gone[cluster.EndpointIDOf(id)] = true
			}
		}
	}

	res.problems = append(res.problems, r.invisibleProblems(now)...)
	r.rankTableRoutes(want.Interfaces)
	r.dropStale(notMoved, now)
	return gone
}

// saveSettings saves the settings of the macvlan interfaces that ops are about to delete together with their parents.
func (r *restorer) saveSettings(ctx context.Context, planned []plan.Interface, ops []kernel.Op) {
	removed := map[string]bool{}
	for _, op := range ops {
		if l, isLink := op.Object.(kernel.Link); isLink && op.Action == kernel.Remove {
			removed[l.Name] = true
		}
	}

	for _, h := range planned {
		if !removed[h.Link.Parent] || h.Link.Kind != kernel.Macvlan || h.Link.MAC.IsZero() {
			continue
		}

		saved, err := r.cfg.Kernel.SaveSettings(ctx, h.Interface)
		if err != nil && !errors.Is(err, kernel.ErrNoSandbox) {
			r.cfg.Log.WithError(err).WithField("endpoint", cluster.ShortID(h.Endpoint.ID)).Warn("a container may lose settings of its interface, which must be recreated")
		}
		if saved == nil {
			continue
		}

		if r.interfaces[h.Endpoint.ID] == nil { // This is the first reconcile with the interface.
			r.interfaces[h.Endpoint.ID] = &tracked{}
		}

		r.interfaces[h.Endpoint.ID].saved = saved
		r.interfaces[h.Endpoint.ID].pending = true
	}
}

// rankTableRoutes passes the sandboxes that have static routes from DHCP to the kernel.
func (r *restorer) rankTableRoutes(planned []plan.Interface) {
	var sandboxes []string
	for _, h := range planned {
		if len(h.TableRoutes) > 0 && !h.Endpoint.Gone {
			sandboxes = append(sandboxes, h.Sandbox)
		}
	}

	if err := r.cfg.Kernel.RankTableRoutes(sandboxes...); err != nil {
		r.cfg.Log.WithError(err).Warn("a VPN client may override the static routes of a container; retrying in the next reconcile")
	}
}

// recheckDue returns true once for each interface in a LAN or in several subnets, shortly after the interface appeared in
// its sandbox. The container runtime applies --sysctl after Docker has moved the interface, so the first check may miss
// sysctls that RestoreInterface has to remember or correct.
func (r *restorer) recheckDue(h plan.Interface, now time.Time) bool {
	switch state := r.interfaces[h.Endpoint.ID]; {
	case !h.InLAN && !h.SpansSubnets():
	case h.Endpoint.SandboxIfname == "" || state.rechecked:
	case state.recheckAt.IsZero():
		state.recheckAt = now.Add(10 * r.cfg.InterfacePoll)
	case now.After(state.recheckAt):
		state.rechecked = true
		return true
	}

	return false
}

// track starts tracking the new interfaces of a plan, and forgets those that it no longer contains.
func (r *restorer) track(planned []plan.Interface, now time.Time) {
	next := make(map[string]*tracked, len(planned))

	for _, h := range planned {
		state := r.interfaces[h.Endpoint.ID]
		if state == nil {
			state = &tracked{}
		}

		if h.Endpoint.SandboxIfname != "" {
			state.unnamedSince = time.Time{}
			state.invisible = invisibleSandbox{}
		} else if state.unnamedSince.IsZero() {
			state.unnamedSince = now
		}

		next[h.Endpoint.ID] = state
	}

	r.interfaces = next
}

// affected reports whether an interface may have been deleted or needs to be updated.
func (r *restorer) affected(h plan.Interface, a applyResult) bool {
	if a.changedLinks[h.LowerLink()] {
		return true
	}

	was := r.interfaces[h.Endpoint.ID].placed
	if h.InLAN {
		return was != placement{h.Link, h.ParentIndex, h.Source6}
	}
	if was.Down && !h.Link.Down { // the interface could not be recreated while it was down
		return true
	}

	_, below := a.current[kernel.Link{Name: h.LowerLink()}.Key()]

	return !below
}

// observe records the name that Docker gave the interface and reports whether the sandbox exists. A missing sandbox is
// inconclusive: Docker Engine 27 and earlier create it after Join, and this process may be unable to see any sandboxes.
func (r *restorer) observe(ctx context.Context, h plan.Interface) bool {
	name, err := r.cfg.Kernel.InterfaceName(ctx, h.Interface)
	if errors.Is(err, kernel.ErrNoSandbox) {
		r.noteInvisible(h.Endpoint.ID, h.Endpoint.Sandbox, err)
		return false
	}

	r.sandboxesVisible = true
	state := r.interfaces[h.Endpoint.ID]
	state.invisible = invisibleSandbox{}

	// If there is no name, Docker is still moving the interface, or the interface was deleted before it was observed.
	state.pending = err == nil && name == ""

	if name != "" && r.fixLinkLocalScope(ctx, h) {
		r.storeName(h, name)
	}

	return true
}

// fixLinkLocalScope prevents a container with a link-local gateway from using a user-assigned link-local address as the
// source of all its packets. It returns false if it is too early and the call must be repeated.
func (r *restorer) fixLinkLocalScope(ctx context.Context, h plan.Interface) bool {
	if !h.HasLinkLocalGateway() {
		return true
	}

	done, err := r.cfg.Kernel.ScopeLinkLocal(ctx, h.Interface)
	if err != nil && !errors.Is(err, kernel.ErrNoSandbox) {
		r.cfg.Log.WithError(err).WithField("endpoint", cluster.ShortID(h.Endpoint.ID)).Warn("failed to adjust the scope of a container's link-local address; the container may use it as the source address and get no replies")
	}

	return done || err != nil
}

// recreate recreates the interface if it is missing. It reports whether the sandbox is gone.
func (r *restorer) recreate(ctx context.Context, h plan.Interface, res *result) (gone bool) {
	state := r.interfaces[h.Endpoint.ID]
	h.MTUChanged = state.placed != placement{} && state.placed.MTU != h.Link.MTU
	h.Saved = state.saved

	made, err := r.cfg.Kernel.RestoreInterface(ctx, h.Interface)
	switch {
	case errors.Is(err, kernel.ErrNoSandbox):
		state.pending = false
		r.edit(h.Endpoint, func(e *intent.Endpoint) { e.Gone = true })
		return true
	case err != nil:
		res.err = errors.Join(res.err, problem.New(problem.InterfaceLost, problem.Facts{
			Container: r.cfg.Driver.ContainerName(h.Endpoint),
			Link:      cmp.Or(h.Name, h.Link.Name),
			Seen:      err.Error(),
		}))

		return false
	}
	state.pending = false
	state.placed = placement{h.Link, h.ParentIndex, h.Source6}
	r.sandboxesVisible = true
	if made || !h.Link.Down { // A fenced interface is recreated later.
		state.saved = nil
	}
	if made {
		res.repairs = append(res.repairs, Repair{repairedInterface, "", "interface " + h.Name + " of a container was deleted; recreated by isthmus"})
		r.cfg.Log.WithFields(logrus.Fields{"endpoint": cluster.ShortID(h.Endpoint.ID), "interface": h.Name}).Info("recreated a container's interface")
	}
	if h.Endpoint.Gone {
		r.edit(h.Endpoint, func(e *intent.Endpoint) { e.Gone = false })
	}
	return false
}

// dropStale removes endpoints that have had no container for so long that Docker must have forgotten them. The limit is
// longer for an interface that Docker has not moved after Join, because the machine may just be slow. An endpoint is
// kept while its sandbox file exists, because the container may be running.
func (r *restorer) dropStale(notMoved map[string]bool, now time.Time) {
	in := r.cfg.Store.Intent()
	idle := map[string]bool{}
	for id, e := range in.Endpoints {
		idle[id] = !e.Joined() || notMoved[id]
	}

	trackSince(r.idle, idle, now)

	for id, begin := range r.idle {
		limit := r.cfg.EndpointExpiry
		if notMoved[id] {
			limit *= 5
		}

		mayBeRunning := r.interfaces[id] != nil && r.interfaces[id].invisible.unmounted
		if now.Sub(begin) >= limit && !mayBeRunning {
			r.cfg.Log.WithField("endpoint", cluster.ShortID(id)).Info("removing an endpoint whose container no longer exists")
			r.edit(in.Endpoints[id], nil)
		}
	}
}

// trackSince updates times so that it records, for each member of set, when the member was first seen in the set.
func trackSince(times map[string]time.Time, set map[string]bool, now time.Time) {
	maps.DeleteFunc(times, func(id string, _ time.Time) bool { return !set[id] })

	for id, in := range set {
		if _, ok := times[id]; in && !ok {
			times[id] = now
		}
	}
}

// edit is like store, and requests a reconcile for the change.
func (r *restorer) edit(seen intent.Endpoint, change func(*intent.Endpoint)) {
	if r.store(seen, change) {
		r.loop.Wake()
	}
}

// store modifies an endpoint, or deletes it if change is nil, unless a Docker call has modified it in the meantime.
func (r *restorer) store(seen intent.Endpoint, change func(*intent.Endpoint)) (changed bool) {
	changed, err := r.cfg.Store.EditEndpoint(seen, change)
	if err != nil {
		r.cfg.Log.WithError(err).Error("failed to store the state of a container's interface")
		return false
	}

	return changed
}

// invisibleSandbox is a sandbox that this process has never been able to enter, although Docker has moved an interface
// into it.
type invisibleSandbox struct {
	path      string
	since     time.Time
	unmounted bool // the file exists without a mount, so the engine has not removed the sandbox
}

// noteInvisible records why the sandbox of an endpoint cannot be entered.
func (r *restorer) noteInvisible(id, path string, why error) {
	u := r.interfaces[id].invisible
	if u.path != path {
		u = invisibleSandbox{path: path, since: time.Now()}
	}

	u.unmounted = errors.Is(why, kernel.ErrUnmounted)
	r.interfaces[id].invisible = u
}

// invisibleProblems reports that the engine's sandboxes are not visible to the plugin. A missing sandbox file counts as
// evidence only if no sandbox has ever been visible, because the container may simply be gone. If the mount tables
// reveal the same problem, the status shows their more specific remedy instead.
func (r *restorer) invisibleProblems(now time.Time) (out []problem.Problem) {
	found := map[string]problem.Problem{}
	for _, state := range r.interfaces {
		u := state.invisible
		if u.since.IsZero() {
			continue
		}

		root := filepath.Dir(filepath.Dir(u.path)) // the engine's --exec-root
		var p problem.Problem
		switch {
		case now.Sub(u.since) < 50*r.cfg.InterfacePoll:
			continue
		case !u.unmounted && r.sandboxesVisible:
			continue
		case u.unmounted || root == "/run/docker" || root == "/var/run/docker":
			p = problem.New(problem.SandboxesUnshared, problem.Facts{Words: problem.Words{"share": problem.Shell("mount --make-shared /run; ")}})
		default: // a managed plugin sees only the directory that its settings specify
			p = problem.New(problem.SandboxesElsewhere, problem.Facts{Subject: root, Words: problem.Words{"share": problem.Shell("")}})
		}

		found[p.Key()] = p
	}

	for _, key := range slices.Sorted(maps.Keys(found)) {
		out = append(out, found[key])
	}

	return out
}

// fencer fences macvlan and ipvlan interfaces from inside their sandboxes. These interfaces have no host side that the
// plan could bring down. A fenced interface carries a marker that survives plugin restarts and the loss of the plugin's
// state.
type fencer struct {
	cfg         *Config
	confirmed   map[string]fenceRecord // interfaces confirmed to be fenced, keyed by plan.Identity
	maybeFenced map[string]bool        // interfaces that this or an earlier process may have fenced
}

// fenceRecord records when and in which sandbox an interface was last confirmed to be fenced.
type fenceRecord struct {
	sandbox string
	seen    time.Time
}

func newFencer(cfg *Config) fencer {
	return fencer{cfg: cfg, confirmed: map[string]fenceRecord{}, maybeFenced: map[string]bool{}}
}

// update fences the interfaces that the plan lists, and unfences the interfaces whose addresses are leased to this host
// again. found contains the interfaces that a sandbox scan found fenced.
func (d *fencer) update(ctx context.Context, want plan.Plan, found map[string]bool, r *result) {
	maps.Copy(d.maybeFenced, found)

	fenced := map[string]bool{}
	for _, h := range want.Fenced {
		fenced[h.Identity()] = true
		d.fence(ctx, h, r)
	}

	maps.DeleteFunc(d.confirmed, func(identity string, _ fenceRecord) bool { return !fenced[identity] })

	for _, identity := range slices.Sorted(maps.Keys(d.maybeFenced)) {
		if h, ok := want.LeasedInterface(identity, d.cfg.Driver.LeaseOf); ok && !fenced[identity] {
			d.unfence(ctx, h, r)
		}
	}
}

func (d *fencer) fence(ctx context.Context, h plan.Interface, r *result) {
	e := h.Endpoint
	identity := h.Identity()

	now := time.Now()
	if at, ok := d.confirmed[identity]; ok && at.sandbox == e.Sandbox && now.Sub(at.seen) < d.cfg.Resync/2 {
		return // Each check enters the sandbox, and the next periodic reconcile is early enough.
	}

	changed, err := d.cfg.Kernel.Fence(ctx, h.Interface)
	switch {
	case errors.Is(err, kernel.ErrNoSandbox):
		return
	case err != nil:
		r.err = errors.Join(r.err, problem.New(problem.ContainerUncut, problem.Facts{Container: d.cfg.Driver.ContainerName(e), Seen: err.Error()}))
		return
	}

	d.maybeFenced[identity] = true

	if e.SandboxIfname != "" { // otherwise Docker may still be moving the interface, and it is not fenced yet
		d.confirmed[identity] = fenceRecord{e.Sandbox, now}
	}
	if changed {
		d.log(e).Warn("fenced a container because its address is no longer leased to this host")
	}
}

func (d *fencer) unfence(ctx context.Context, h plan.Interface, r *result) {
	changed, err := d.cfg.Kernel.Reconnect(ctx, h.Interface)
	if err != nil && !errors.Is(err, kernel.ErrNoSandbox) {
		r.err = errors.Join(r.err, err)
		return
	}

	delete(d.maybeFenced, h.Identity())

	if changed {
		d.log(h.Endpoint).Info("unfenced a container because its address is leased to this host")
	}
}

func (d *fencer) log(e intent.Endpoint) logrus.FieldLogger {
	return d.cfg.Log.WithFields(logrus.Fields{"endpoint": cluster.ShortID(e.ID), "sandbox": e.Sandbox})
}
