package reconcile

import (
	"context"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
)

// After Join, Docker moves an interface into its sandbox and renames it. For most interfaces, the loop only has to store the
// new name, so it polls their sandboxes without reconciling. The other interfaces are watched, and their moves cause
// reconciles.

// namePolls is the number of polls after which a reconcile must find out why an interface has not appeared.
const namePolls = 25

// needsSetup reports whether a container depends on changes that the loop makes inside its sandbox after the move.
func needsSetup(h plan.Interface) bool {
	return h.InLAN || h.Link.Down || h.HasExtraRoutes() || h.SpansSubnets() || h.HasLinkLocalGateway()
}

// isWatched reports whether the move of an interface must cause a reconcile.
func (r *restorer) isWatched(h plan.Interface) bool {
	state := r.interfaces[h.Endpoint.ID]
	hasUsedUpPolls := state != nil && state.polls >= namePolls

	return needsSetup(h) || hasUsedUpPolls
}

// watchedLinks returns the names of both ends of the interfaces whose moves must cause a reconcile.
func (r *restorer) watchedLinks(planned []plan.Interface) (names []string) {
	for _, h := range planned {
		if h.Endpoint.SandboxIfname != "" || !r.isWatched(h) {
			continue
		}

		names = append(names, h.Link.Name)
		if h.Host.Name != "" {
			names = append(names, h.Host.Name)
		}
	}

	return names
}

// pollNames looks for the polled interfaces in their sandboxes if that is due. It returns the time of the next poll, or the
// zero time if there is none.
func (r *restorer) pollNames(ctx context.Context, now time.Time) time.Time {
	if !now.Before(r.nextPoll) {
		r.nextPoll = now.Add(r.cfg.InterfacePoll)
		r.polled = slices.DeleteFunc(r.polled, func(h plan.Interface) bool { return r.pollName(ctx, h) })
	}

	if len(r.polled) == 0 {
		return time.Time{}
	}

	return r.nextPoll
}

// pollName looks for one interface, and reports whether its polling has ended.
func (r *restorer) pollName(ctx context.Context, h plan.Interface) (isDone bool) {
	if name, _ := r.cfg.Kernel.InterfaceName(ctx, h.Interface); name != "" { // A reconcile handles lasting errors.
		if !r.storeName(h, name) {
			r.loop.NotifyChange()
		}

		return true
	}

	r.interfaces[h.Endpoint.ID].polls++
	if !r.isWatched(h) {
		return false
	}

	r.loop.NotifyChange()

	return true
}

// storeName stores the name of an interface inside its sandbox, and requests a reconcile if the plan depends on the name.
func (r *restorer) storeName(h plan.Interface, name string) (isStored bool) {
	if !r.store(h.Endpoint, func(e *intent.Endpoint) { e.SandboxIfname = name }) {
		return false
	}

	state := r.interfaces[h.Endpoint.ID]
	state.unnamedSince = time.Time{}

	if needsSetup(h) || state.hasOldMTU {
		r.loop.Wake()
	}

	return true
}
