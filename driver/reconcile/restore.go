package reconcile

import (
	"cmp"
	"context"
	"errors"
	"maps"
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

// restorer looks after interfaces that Docker moved into a sandbox. An interface dies
// with the device below it, so it is made again when that device was made anew or may
// have been: at the start, and in a periodic look into all sandboxes.
//
// A sandbox that was seen once and is no more means that the container is gone. Docker
// may have forgotten to say so.
type restorer struct {
	cfg  *Config
	loop *Loop

	pending map[string]bool      // endpoints to look after, by id
	unnamed map[string]time.Time // joined endpoints not seen in the sandbox yet, since when
	idle    map[string]time.Time // endpoints without a container, since when
	visited time.Time            // newest look into all sandboxes
	sighted bool                 // sandboxes can be seen from here at all
	unseen  map[string]unseen    // by endpoint
	placed  map[string]placement // what interfaces were last found or made like
	recheck map[string]time.Time // when to look at a new interface in a LAN a second time; zero once that is done
}

// placement is an interface and, in a LAN, the index of its parent.
type placement struct {
	kernel.Link
	parent int
}

func newRestorer(l *Loop) restorer {
	return restorer{cfg: &l.cfg, loop: l, pending: map[string]bool{}, unnamed: map[string]time.Time{}, idle: map[string]time.Time{}, placed: map[string]placement{}, unseen: map[string]unseen{}, recheck: map[string]time.Time{}}
}

// waiting reports whether Docker is about to take an interface.
func (r *restorer) waiting(now time.Time) bool {
	for _, since := range r.unnamed {
		if now.Sub(since) < 100*r.cfg.Unseen {
			return true
		}
	}
	return false
}

// restore looks after all interfaces that need it, and returns the endpoints whose
// container is gone. partial says that not all hosts were heard yet.
func (r *restorer) restore(ctx context.Context, want plan.Plan, a applied, partial bool, res *result) map[cluster.EndpointID]bool {
	now := time.Now()
	all := now.Sub(r.visited) >= r.cfg.Sandbox
	if all {
		r.visited = now
	}
	gone := map[cluster.EndpointID]bool{}
	known, unnamed, untaken := map[string]bool{}, map[string]bool{}, map[string]bool{}
	for _, h := range want.Interfaces {
		id, e := h.Endpoint.ID, h.Endpoint
		known[id], unnamed[id] = true, e.Inside == ""
		r.sighted = r.sighted || e.Inside != "" // before the plugin was started anew
		if r.recheckDue(h, now) || all || r.affected(h, a) {
			r.pending[id] = true
		}
		_, here := a.have[kernel.Link{Name: h.Link.Name}.Key()]
		switch {
		case here && e.Inside == "":
			untaken[id] = true
		case here: // Docker gave it back, but its Leave did not reach us
			r.edit(e, func(e *intent.Endpoint) { e.Sandbox, e.Inside, e.Gone = "", "", false })
		case e.Gone && !all:
		case e.Inside == "" && !r.observe(ctx, h):
			untaken[id] = r.sighted
		case h.Fault != nil || partial && h.Incomplete():
			// It stays pending until it can be made, and all hosts were heard that it needs.
		case r.pending[id]:
			if r.remake(ctx, h, res) {
				gone[cluster.EndpointIDOf(id)] = true
			}
		}
	}
	maps.DeleteFunc(r.pending, func(id string, _ bool) bool { return !known[id] })
	maps.DeleteFunc(r.placed, func(id string, _ placement) bool { return !known[id] })
	maps.DeleteFunc(r.recheck, func(id string, _ time.Time) bool { return !known[id] })
	maps.DeleteFunc(r.unseen, func(id string, _ unseen) bool { return !unnamed[id] })
	res.problems = append(res.problems, r.unseenProblems(now)...)
	noteSince(r.unnamed, unnamed, now)
	r.dropForgotten(untaken, now)
	return gone
}

// recheckDue reports true once for an interface in a LAN, shortly after it appeared in its sandbox. The
// container runtime applies --sysctl after Docker has moved the interface, so the first look may miss
// sysctls that RestoreInterface has to remember.
func (r *restorer) recheckDue(h plan.Interface, now time.Time) bool {
	id := h.Endpoint.ID
	switch at, scheduled := r.recheck[id]; {
	case !h.InLAN || h.Endpoint.Inside == "":
	case !scheduled:
		r.recheck[id] = now.Add(10 * r.cfg.Unseen)
	case !at.IsZero() && now.After(at):
		r.recheck[id] = time.Time{}
		return true
	}
	return false
}

// affected reports whether an interface may have gone, or has to be changed.
func (r *restorer) affected(h plan.Interface, a applied) bool {
	if a.made[h.Below()] {
		return true
	}
	was := r.placed[h.Endpoint.ID]
	if h.InLAN {
		return was != placement{h.Link, h.ParentIndex}
	}
	if was.Down && !h.Link.Down { // it may be made again only now
		return true
	}
	_, below := a.have[kernel.Link{Name: h.Below()}.Key()]
	return !below
}

// observe learns the name that Docker gave the interface, and reports whether the
// sandbox is there. Engines up to 27 make it after Join, so a missing sandbox means
// nothing yet; and where no sandbox can be seen, nothing at all.
func (r *restorer) observe(ctx context.Context, h plan.Interface) bool {
	name, err := r.cfg.Kernel.InterfaceName(ctx, h.Interface)
	if errors.Is(err, kernel.ErrNoSandbox) {
		r.notSeen(h.Endpoint.ID, h.Endpoint.Sandbox, err)
		return false
	}
	r.sighted = true
	delete(r.unseen, h.Endpoint.ID)
	// Without a name, Docker is still moving it, or it died before it was seen.
	r.pending[h.Endpoint.ID] = err == nil && name == ""
	if name != "" && r.rightSource(ctx, h) {
		r.edit(h.Endpoint, func(e *intent.Endpoint) { e.Inside = name })
	}
	return true
}

// rightSource sees to it that a container with a link-local gateway does not send all from a link-local address that its user
// gave it, too. It reports false if it is too early for that.
func (r *restorer) rightSource(ctx context.Context, h plan.Interface) bool {
	if !h.HasLinkLocalGateway() {
		return true
	}
	done, err := r.cfg.Kernel.ScopeLinkLocal(ctx, h.Interface)
	if err != nil && !errors.Is(err, kernel.ErrNoSandbox) {
		r.cfg.Log.WithError(err).WithField("endpoint", intent.ShortID(h.Endpoint.ID)).Warn("failed to adjust the scope of a container's link-local address; the container may use it as the source address and get no replies")
	}
	return done || err != nil
}

// remake makes the interface again where it is missing. It reports whether the sandbox
// is gone.
func (r *restorer) remake(ctx context.Context, h plan.Interface, res *result) (gone bool) {
	made, err := r.cfg.Kernel.RestoreInterface(ctx, h.Interface)
	switch {
	case errors.Is(err, kernel.ErrNoSandbox):
		delete(r.pending, h.Endpoint.ID)
		r.edit(h.Endpoint, func(e *intent.Endpoint) { e.Gone = true })
		return true
	case err != nil:
		res.err = errors.Join(res.err, problem.New(problem.InterfaceLost, problem.Facts{
			Container: r.cfg.Driver.ContainerName(h.Endpoint), Link: cmp.Or(h.Name, h.Link.Name), Seen: err.Error(),
		}))
		return false
	}
	delete(r.pending, h.Endpoint.ID)
	r.placed[h.Endpoint.ID] = placement{h.Link, h.ParentIndex}
	r.sighted = true
	if made {
		res.repairs = append(res.repairs, Repair{repairedInterface, "", "interface " + h.Name + " of a container was deleted; recreated by isthmus"})
		r.cfg.Log.WithFields(logrus.Fields{"endpoint": intent.ShortID(h.Endpoint.ID), "interface": h.Name}).Info("recreated a container's interface")
	}
	if h.Endpoint.Gone {
		r.edit(h.Endpoint, func(e *intent.Endpoint) { e.Gone = false })
	}
	return false
}

// dropForgotten drops endpoints that have been without a container for so long that
// Docker must have forgotten them. An interface that Docker did not take after a Join has
// more time: the machine may be slow. While its sandbox has a file, the container may run.
func (r *restorer) dropForgotten(untaken map[string]bool, now time.Time) {
	in := r.cfg.Store.Intent()
	idle := map[string]bool{}
	for id, e := range in.Endpoints {
		idle[id] = !e.Joined() || untaken[id]
	}
	noteSince(r.idle, idle, now)
	for id, begin := range r.idle {
		limit := r.cfg.Forget
		if untaken[id] {
			limit *= 5
		}
		if now.Sub(begin) >= limit && !r.unseen[id].empty {
			r.cfg.Log.WithField("endpoint", intent.ShortID(id)).Info("removing an endpoint whose container no longer exists")
			r.edit(in.Endpoints[id], nil)
		}
	}
}

// noteSince keeps in times since when each of a set is in it.
func noteSince(times map[string]time.Time, set map[string]bool, now time.Time) {
	maps.DeleteFunc(times, func(id string, _ time.Time) bool { return !set[id] })
	for id, in := range set {
		if _, ok := times[id]; in && !ok {
			times[id] = now
		}
	}
}

// edit changes an endpoint, or drops it, unless a call changed it meanwhile.
func (r *restorer) edit(seen intent.Endpoint, change func(*intent.Endpoint)) {
	changed, err := r.cfg.Store.EditEndpoint(seen, change)
	if err != nil {
		r.cfg.Log.WithError(err).Error("failed to store the state of a container's interface")
	} else if changed {
		r.loop.Wake()
	}
}

// unseen is a sandbox that was never seen from here, although Docker took an interface into it.
type unseen struct {
	path  string
	since time.Time
	empty bool // it has a file, so the engine has not removed it
}

// notSeen notes why the sandbox of an endpoint cannot be entered.
func (r *restorer) notSeen(id, path string, why error) {
	u := r.unseen[id]
	if u.path != path {
		u = unseen{path: path, since: time.Now()}
	}
	u.empty = errors.Is(why, kernel.ErrUnmounted)
	r.unseen[id] = u
}

// unseenProblems tells of an engine that keeps its sandboxes to itself. One without a file proves that only while no other one
// was ever seen: its container may be gone.
func (r *restorer) unseenProblems(now time.Time) (out []problem.Problem) {
	found := map[string]problem.Problem{}
	for _, u := range r.unseen {
		root := filepath.Dir(filepath.Dir(u.path)) // the engine's --exec-root
		var p problem.Problem
		switch {
		case now.Sub(u.since) < 50*r.cfg.Unseen || !u.empty && r.sighted:
			continue
		case u.empty || root == "/run/docker" || root == "/var/run/docker":
			p = problem.New(problem.SandboxesUnshared, problem.Facts{})
		default: // a managed plugin sees no other directory than a setting names
			p = problem.New(problem.SandboxesElsewhere, problem.Facts{Subject: root})
		}
		found[p.Key()] = p
	}
	for _, key := range slices.Sorted(maps.Keys(found)) {
		out = append(out, found[key])
	}
	return out
}

// cutter cuts macvlan and ipvlan interfaces off inside their sandboxes. They have no
// end on the host that the plan could set down. One that is cut off carries a mark,
// which outlives the plugin and its state.
type cutter struct {
	cfg  *Config
	done map[string]lastCut // interfaces that were seen cut off, by plan.Identity
	all  map[string]bool    // interfaces that may be cut off: by this process or an earlier one
}

// lastCut is when an interface was last seen cut off, and where.
type lastCut struct {
	sandbox string
	seen    time.Time
}

func newCutter(cfg *Config) cutter {
	return cutter{cfg: cfg, done: map[string]lastCut{}, all: map[string]bool{}}
}

// update cuts off the interfaces that the plan names, and connects those again that
// have a right to their addresses. found are those that were found cut off.
func (d *cutter) update(ctx context.Context, want plan.Plan, found map[string]bool, r *result) {
	maps.Copy(d.all, found)
	cut := map[string]bool{}
	for _, h := range want.CutOff {
		cut[h.Identity()] = true
		d.cutOff(ctx, h, r)
	}
	maps.DeleteFunc(d.done, func(who string, _ lastCut) bool { return !cut[who] })
	for _, who := range slices.Sorted(maps.Keys(d.all)) {
		if h, ok := want.Entitled(who, d.cfg.Driver.LeaseOf); ok && !cut[who] {
			d.connect(ctx, h, r)
		}
	}
}

func (d *cutter) cutOff(ctx context.Context, h plan.Interface, r *result) {
	e, who, now := h.Endpoint, h.Identity(), time.Now()
	if at, ok := d.done[who]; ok && at.sandbox == e.Sandbox && now.Sub(at.seen) < d.cfg.Audit {
		return // each look is a visit to the sandbox
	}
	changed, err := d.cfg.Kernel.CutOff(ctx, h.Interface)
	switch {
	case errors.Is(err, kernel.ErrNoSandbox):
		return
	case err != nil:
		r.err = errors.Join(r.err, problem.New(problem.ContainerUncut, problem.Facts{Container: d.cfg.Driver.ContainerName(e), Seen: err.Error()}))
		return
	}
	d.all[who] = true
	if e.Inside != "" { // else Docker may be moving it, and it is not cut off yet
		d.done[who] = lastCut{e.Sandbox, now}
	}
	if changed {
		d.log(e).Warn("fenced a container because its address is no longer leased to this host")
	}
}

func (d *cutter) connect(ctx context.Context, h plan.Interface, r *result) {
	changed, err := d.cfg.Kernel.Reconnect(ctx, h.Interface)
	if err != nil && !errors.Is(err, kernel.ErrNoSandbox) {
		r.err = errors.Join(r.err, err)
		return
	}
	delete(d.all, h.Identity())
	if changed {
		d.log(h.Endpoint).Info("unfenced a container because its address is leased to this host")
	}
}

func (d *cutter) log(e intent.Endpoint) logrus.FieldLogger {
	return d.cfg.Log.WithFields(logrus.Fields{"endpoint": intent.ShortID(e.ID), "sandbox": e.Sandbox})
}
