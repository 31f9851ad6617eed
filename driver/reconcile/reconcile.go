package reconcile

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// reconcile brings the kernel into the desired state once. If fullResync is true, it ignores the planner's cache and
// compares everything.
func (l *Loop) reconcile(ctx context.Context, fullResync bool) result {
	if err := l.Lock(ctx); err != nil {
		return result{err: err}
	}
	defer l.Unlock()
	l.mu.Lock()
	r := result{ticket: l.lastTicket, networkErrs: map[uint32]error{}}
	l.mu.Unlock()

	began := time.Now()
	in, err := l.cfg.Driver.Gather(ctx)
	if err != nil {
		r.err = err
		r.globalErr = err
		return r
	}
	changed, known := l.cfg.Kernel.ChangedLinks()
	if fullResync || !known {
		l.planner.InvalidateAll()
	} else {
		l.planner.Invalidate(changed)
	}
	want := l.planner.Make(in.Intent, in.PlanInput)
	r.planned = true
	r.full = len(want.UnchangedLinks) == 0
	r.objects = len(want.State)
	r.planProblems = want.Problems
	r.planning = time.Since(began)
	r.problems = append(in.Problems, l.cfg.Driver.Planned(ctx, in.PlanInput, want)...)
	l.cfg.Kernel.WatchLinks(slices.Concat(want.WatchLinks, l.restorer.watchedLinks(want.Interfaces))...)
	for dev, s := range want.Devices {
		l.networks[dev] = s.Cluster
	}
	a := l.apply(ctx, want, in.PlanInput, &r)
	for _, parent := range want.WatchLinks {
		if changed[parent] { // the change may already be undone, but not its effects on the containers
			a.changedLinks[parent] = true
		}
	}
	if known {
		r.changedLinks = changed
		maps.Copy(r.changedLinks, a.changedLinks)
	}
	r.problems = append(r.problems, l.foreign.problems()...)
	r.repairs = describeRepairs(a.repairs, a.before, want.Devices)
	for _, repair := range r.repairs {
		l.cfg.Log.WithField("network", repair.Network).Info(repair.Text)
	}
	if key, _ := l.cfg.Kernel.WireGuardKey(); key != in.PlanInput.WireGuard.Key {
		l.Wake() // a new WireGuard device has a new key, which must be published
	}
	maps.DeleteFunc(l.networks, func(dev string, _ uint32) bool { return r.err == nil && want.Devices[dev] == nil })
	if a.current != nil {
		gone := l.restorer.restore(ctx, want, a, in.PlanInput.GossipPending, &r)
		l.cfg.Driver.Publish(slices.DeleteFunc(want.Records, func(rec cluster.Record) bool { return gone[rec.Endpoint] }))
		l.announcements.readKernel(ctx, &l.cfg, want, a.before)
		l.announcements.queueChanges(want, time.Now())
	}
	l.fencer.update(ctx, want, in.Fenced, &r)
	r.applying = time.Since(began) - r.planning
	if r.err != nil {
		l.drift = driftDetector{}
	}
	if r.err != nil || a.incomplete || in.PlanInput.GossipPending || want.Keep(in.PlanInput) != nil {
		l.planner.InvalidateAll() // the kernel's entries may differ from the plan
	}
	return r
}

// applyResult records what apply observed and changed.
type applyResult struct {
	before       kernel.State    // state before any change; nil if it could not be read
	current      kernel.State    // state after creating interfaces, before the remaining changes
	changedLinks map[string]bool // interfaces that were created or modified
	repairs      []kernel.Op     // operations that undid an external change

	incomplete bool // an operation failed, or an interface with skipped entries changed
}

// apply compares the kernel state with the plan and applies the difference. If it changed any interfaces, it compares a
// second time, because the kernel flushes their neighbor entries. Entries for remote endpoints are removed only after
// gossip has converged.
func (l *Loop) apply(ctx context.Context, want plan.Plan, input plan.Input, r *result) applyResult {
	a := applyResult{changedLinks: map[string]bool{}}
	rules := kernel.Options{KeepRemote: input.GossipPending, Keep: want.Keep(input)}
	var failed error

	for range 2 {
		have, err := l.cfg.Kernel.DumpExcept(ctx, want.UnchangedLinks)
		if err != nil {
			r.err = fmt.Errorf("read kernel state: %w", err)
			r.globalErr = r.err
			return a
		}

		rules.Stale = want.Stale(have)

		ops := kernel.Diff(have, want.State, rules)
		if err := l.checkRenames(ctx, input.Links, ops); err != nil {
			r.err = err
			r.globalErr = err
			return a
		}

		if a.before == nil {
			a.before = have
			l.foreign.observe(time.Now(), l.drift.last.planned, ops)
			a.repairs = l.drift.find(have, want, ops)
		}

		a.current = have

		if len(ops) == 0 {
			return a
		}

		for _, op := range ops {
			l.cfg.Log.WithField("op", op.String()).Debug("applying kernel change")
		}

		l.restorer.saveSettings(ctx, want.Interfaces, ops)

		failed = l.cfg.Kernel.Do(ctx, ops)

		for _, op := range ops {
			if o, ok := op.Object.(kernel.Link); ok && op.Action != kernel.Remove {
				a.changedLinks[o.Name] = true
				if want.UnchangedLinks[o.Name] { // the kernel's change notification had not arrived yet
					a.incomplete = true
					l.Wake()
				}
			}
		}

		if failed == nil && !touchesLinks(ops) {
			l.drift.noteAdded(ops)
			return a
		}
	}

	if failed != nil {
		a.incomplete = true
		a.repairs = withoutObjects(a.repairs, l.attributeError(ctx, want, rules, failed, r))
	}

	return a
}

// checkRenames returns an error if ops would remove an interface whose parent was renamed after the plan was computed.
// Such an interface only appears to be on the wrong parent, and removing it would also remove the interfaces of running
// containers.
func (l *Loop) checkRenames(ctx context.Context, planned []kernel.Device, ops []kernel.Op) error {
	parents := map[string]bool{}
	for _, op := range ops {
		if link, ok := op.Object.(kernel.Link); ok && op.Action == kernel.Remove && link.Parent != "" {
			parents[link.Parent] = true
		}
	}

	if len(parents) == 0 {
		return nil
	}

	current, err := l.cfg.Kernel.Links(ctx)
	if err != nil {
		return fmt.Errorf("list interfaces: %w", err)
	}

	names := map[int]string{}
	for _, d := range planned {
		names[d.Index] = d.Name
	}

	for _, d := range current {
		if old, ok := names[d.Index]; ok && old != d.Name && parents[d.Name] {
			return fmt.Errorf("interface %s was renamed to %s while its network was being updated; isthmus retries automatically", old, d.Name)
		}
	}

	return nil
}

func touchesLinks(ops []kernel.Op) bool {
	return slices.ContainsFunc(ops, func(op kernel.Op) bool { return op.Object.Key().Type == "link" })
}

// attributeError assigns a kernel error to the networks that it affects, so that a network with complete interfaces and
// firewall rules does not fail because of another network. It compares the state again to find out which operations are
// outstanding, and uses the error only as the explanation. It returns those operations.
func (l *Loop) attributeError(ctx context.Context, want plan.Plan, rules kernel.Options, failed error, r *result) []kernel.Op {
	r.err = failed

	have, err := l.cfg.Kernel.DumpExcept(ctx, want.UnchangedLinks)
	if err != nil {
		r.globalErr = failed
		return nil
	}

	rules.Stale = want.Stale(have)

	ops := kernel.Diff(have, want.State, rules)
	if len(ops) > 0 && !slices.ContainsFunc(ops, func(op kernel.Op) bool { return !needsUserAction(op) }) {
		r.err = nil
		r.problems = append(r.problems, problemsOf(failed)...)
		return ops
	}

	for _, op := range ops {
		networks := l.networksOf(want, op)
		if len(networks) == 0 {
			continue
		}

		cause := fmt.Errorf("%s: %w", op, failed)
		for _, one := range split(failed) {
			if e, ok := errors.AsType[*kernel.ObjectError](one); ok && e.Explains(op.Object.Key()) {
				cause = one
				break
			}
		}

		for _, network := range networks {
			if !errors.Is(r.networkErrs[network], cause) { // one failed transaction can explain many operations
				r.networkErrs[network] = errors.Join(r.networkErrs[network], cause)
			}
		}
	}

	return ops
}

// needsUserAction reports whether only the user can complete op. That is the case for interface sysctls that isthmus is
// not permitted to set or that the kernel lacks. Retrying quickly would not help, and everything else still works.
func needsUserAction(op kernel.Op) bool {
	switch op.Object.(type) {
	case kernel.Gateway, kernel.Uplink:
		return op.Action == kernel.Set
	}

	return false
}

// networksOf returns the networks whose containers depend on the failed operation op.
func (l *Loop) networksOf(want plan.Plan, op kernel.Op) (networks []uint32) {
	if o, ok := op.Object.(kernel.Link); ok && o.Name == kernel.WireGuardLink {
		for _, s := range want.Segments {
			if intent.Encrypted(s.Def) {
				networks = append(networks, s.Cluster)
			}
		}
	} else if network, ok := l.networkOf(want, op); ok {
		networks = append(networks, network)
	}

	return networks
}

// networkOf is like networksOf for an object that belongs to a single network.
func (l *Loop) networkOf(want plan.Plan, op kernel.Op) (network uint32, ok bool) {
	switch o := op.Object.(type) {
	case kernel.Link, kernel.Guard:
		network, ok = l.networks[o.Key().Dev]
		return network, ok
	case kernel.Gateway, kernel.Source:
		network, ok = l.networks[o.Key().Dev]
		return network, ok && !needsUserAction(op)
	case kernel.Pool:
		return o.Network, op.Action != kernel.Remove
	case kernel.PublishedPort:
		i := slices.IndexFunc(want.Segments, func(s *plan.Segment) bool {
			return s.IsHostRouted() && s.LocalIP[o.To.Addr()] != nil
		})
		if i >= 0 && op.Action != kernel.Remove {
			return want.Segments[i].Cluster, true
		}
	}

	return 0, false
}

// problemsOf returns the problems wrapped in err. All remaining errors are combined into one additional problem.
func problemsOf(err error) []problem.Problem {
	if err == nil {
		return nil
	}

	var out []problem.Problem
	var others []string
	for _, one := range split(err) {
		if known := problemsIn(one); len(known) > 0 {
			out = append(out, known...)
		} else {
			others = append(others, strings.ReplaceAll(one.Error(), "\n", "; "))
		}
	}

	if len(others) > 0 {
		out = append(out, problem.New(problem.KernelRefuses, problem.Facts{Seen: strings.Join(others, "; ")}))
	}

	return out
}

// problemsIn returns all problems wrapped in err. errors.AsType would return only the first, but one interface can lack
// several sysctls.
func problemsIn(err error) (out []problem.Problem) {
	for _, one := range split(err) {
		if p, ok := one.(problem.Problem); ok {
			out = append(out, p)
		} else if inner := errors.Unwrap(one); inner != nil {
			out = append(out, problemsIn(inner)...)
		}
	}

	return out
}

// split recursively flattens an error created by errors.Join.
func split(err error) []error {
	joined, ok := err.(interface{ Unwrap() []error })
	if !ok {
		return []error{err}
	}

	var out []error
	for _, e := range joined.Unwrap() {
		out = append(out, split(e)...)
	}

	return out
}
