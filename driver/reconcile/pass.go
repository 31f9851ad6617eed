package reconcile

import (
	"cmp"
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
)

// pass makes everything as it should be once.
func (l *Loop) pass(ctx context.Context) result {
	if err := l.Lock(ctx); err != nil {
		return result{err: err}
	}
	defer l.Unlock()
	l.mu.Lock()
	r := result{upTo: l.asked, errs: map[uint32]error{}}
	l.mu.Unlock()

	began := time.Now()
	in, err := l.cfg.Gather(ctx)
	if err != nil {
		r.err, r.general = err, err
		return r
	}
	want := plan.Make(in.Intent, in.World)
	r.planned, r.planning = want.Problems, time.Since(began)
	r.problems = append(in.Problems, l.cfg.Planned(ctx, in.World, want)...)
	l.cfg.Kernel.WatchLinks(want.WatchLinks...)
	for dev, s := range want.Devices {
		l.networks[dev] = s.Cluster
	}
	l.logProblems(append(want.Problems, r.problems...))
	a := l.apply(ctx, want, in.World, &r)
	if key, _ := l.cfg.Kernel.TunnelKey(); key != in.World.WireGuard.Key {
		l.Wake() // a new device has a new key, of which the others have to hear
	}
	maps.DeleteFunc(l.networks, func(dev string, _ uint32) bool { return r.err == nil && want.Devices[dev] == nil })
	if a.have != nil {
		gone := l.restorer.restore(ctx, want, a, in.World.Partial, &r)
		l.cfg.Publish(slices.DeleteFunc(want.Records, func(rec cluster.Record) bool { return gone[rec.Endpoint] }))
		l.announcer.queueChanges(want, a.first, time.Now())
	}
	l.disconnector.update(ctx, want, in.Disconnected, &r)
	r.applying = time.Since(began) - r.planning
	if r.err != nil {
		l.damage = damage{}
	}
	return r
}

// applied is what apply saw and did.
type applied struct {
	first kernel.State    // before anything was done; nil when it cannot be known
	have  kernel.State    // after links were made, before the rest
	made  map[string]bool // links that were created or changed
}

// apply compares the kernel with the plan and does what is missing. When links were
// touched it compares again, since the kernel drops their neighbours. Entries for other
// hosts' endpoints are removed only once all hosts were heard.
func (l *Loop) apply(ctx context.Context, want plan.Plan, w plan.World, r *result) applied {
	a := applied{made: map[string]bool{}}
	rules := kernel.Options{KeepRemote: w.Partial, Leave: want.Keep(w)}
	var failed error
	for attempt := 0; attempt < 2; attempt++ {
		have, err := l.cfg.Kernel.Dump(ctx)
		if err != nil {
			r.err = fmt.Errorf("read the kernel's state: %w", err)
			r.general = r.err
			return a
		}
		rules.Stale = want.Stale(have)
		ops := kernel.Diff(have, want.State, rules)
		if a.first == nil {
			a.first, r.repairs = have, repairs(l.damage.find(have, want.State, ops), have, want.Devices)
			for _, repair := range r.repairs {
				l.cfg.Log.WithField("network", repair.Network).Info(repair.Text)
			}
		}
		a.have = have
		if len(ops) == 0 {
			return a
		}
		for _, op := range ops {
			l.cfg.Log.WithField("op", op.String()).Debug("change kernel")
		}
		failed = l.cfg.Kernel.Do(ctx, ops)
		for _, op := range ops {
			if o, ok := op.Object.(kernel.Link); ok && op.Action != kernel.Remove {
				a.made[o.Name] = true
			}
		}
		if failed == nil && !touchesLinks(ops) {
			return a
		}
	}
	if failed != nil {
		l.attribute(ctx, want, rules, failed, r)
	}
	return a
}

func touchesLinks(ops []kernel.Op) bool {
	return slices.ContainsFunc(ops, func(op kernel.Op) bool { return op.Object.Key().Type == "link" })
}

// logProblems logs what is new of the problems that are worth it.
func (l *Loop) logProblems(problems []plan.Problem) {
	now := map[string]bool{}
	for _, p := range problems {
		if !p.Alarm {
			continue
		}
		text := p.String()
		now[text] = true
		if !l.alarms[text] {
			l.cfg.Log.Warn(text)
		}
	}
	l.alarms = now
}

// attribute sorts an error of the kernel by network, so that a network whose links and
// firewall rules are complete does not fail for another one. A second comparison tells
// what is missing; the error only says why.
func (l *Loop) attribute(ctx context.Context, want plan.Plan, rules kernel.Options, failed error, r *result) {
	r.err = failed
	have, err := l.cfg.Kernel.Dump(ctx)
	if err != nil {
		r.general = failed
		return
	}
	rules.Stale = want.Stale(have)
	ops := kernel.Diff(have, want.State, rules)
	if len(ops) > 0 && !slices.ContainsFunc(ops, func(op kernel.Op) bool { return !forUser(op) }) {
		r.err = nil
		for _, one := range split(failed) {
			r.problems = append(r.problems, plan.Problem{Cause: one.Error()})
		}
		return
	}
	for _, op := range ops {
		network, ok := l.networkOf(want, op)
		if !ok {
			continue
		}
		cause := fmt.Errorf("%s: %w", op, failed)
		for _, one := range split(failed) {
			if names(one.Error(), op.Object.Key()) {
				cause = one
				break
			}
		}
		if !errors.Is(r.errs[network], cause) { // one transaction may be the cause of many
			r.errs[network] = errors.Join(r.errs[network], cause)
		}
	}
}

// forUser reports what only the user can do: a link lacks a sysctl that isthmus may not
// set, or that the kernel does not have. Trying again soon does not help, and the rest works.
func forUser(op kernel.Op) bool {
	switch op.Object.(type) {
	case kernel.Gateway, kernel.Uplink:
		return op.Action == kernel.Set
	}
	return false
}

// networkOf finds the network whose containers cannot do without an operation that failed.
func (l *Loop) networkOf(want plan.Plan, op kernel.Op) (network uint32, ok bool) {
	switch o := op.Object.(type) {
	case kernel.Link, kernel.Guard:
		network, ok = l.networks[o.Key().Dev]
		return network, ok
	case kernel.Gateway, kernel.Source:
		network, ok = l.networks[o.Key().Dev]
		return network, ok && !forUser(op)
	case kernel.Pool:
		return o.Network, op.Action != kernel.Remove
	case kernel.PublishedPort:
		i := slices.IndexFunc(want.Segments, func(s *plan.Segment) bool {
			return intent.HostGateway(s.Def) && s.LocalIP[o.To.Addr()] != nil
		})
		if i >= 0 && op.Action != kernel.Remove {
			return want.Segments[i].Cluster, true
		}
	}
	return 0, false
}

// names reports whether an error is about an object: it has the link's name, or, where
// there is none, what else the key says.
func names(text string, key kernel.Key) bool {
	return slices.ContainsFunc([]string{" ", ":", ",", ")"}, func(end string) bool {
		return strings.Contains(text+" ", " "+cmp.Or(key.Dev, key.Sub)+end)
	})
}

// split takes apart what errors.Join put together.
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

// announcer tells this host's containers which MAC an address has now. The host answers
// ARP itself, so no gratuitous ARP comes from other hosts, and each host announces to its
// own containers only. In a LAN it announces its containers to the LAN.
type announcer struct {
	delays []time.Duration // each change is announced after each of these
	// owners is who had an address at the last pass. An address that vanished stays: a
	// container may still know its MAC when it comes back elsewhere.
	owners   map[plan.Address]cluster.MAC
	joined   map[string]bool // endpoints of the last pass, nil before the first
	segments map[uint32]*plan.Segment
	queue    []announcement // by time
}

// announcement is one that is due to all containers of a network.
type announcement struct {
	at time.Time
	plan.Address
}

func newAnnouncer(delays []time.Duration) announcer {
	return announcer{delays: delays, owners: map[plan.Address]cluster.MAC{}}
}

// queueChanges compares the owners of addresses with the last pass, and queues
// announcements of those that changed and of endpoints that just joined. Before the first
// pass, the kernel's neighbours tell what containers may know.
func (a *announcer) queueChanges(want plan.Plan, first kernel.State, now time.Time) {
	begin := a.joined == nil
	if begin {
		for _, o := range first {
			if n, ok := o.(kernel.Neighbour); ok && want.Devices[n.Dev] != nil {
				a.owners[plan.Address{Network: want.Devices[n.Dev].Cluster, IP: n.IP}] = n.MAC
			}
		}
	}
	var changed []plan.Address
	for addr, mac := range want.Owners {
		if old, ok := a.owners[addr]; ok && old != mac {
			changed = append(changed, addr)
		}
		a.owners[addr] = mac
	}
	joined := map[string]bool{}
	a.segments = make(map[uint32]*plan.Segment, len(want.Segments))
	for _, s := range want.Segments {
		a.segments[s.Cluster] = s
		for _, e := range s.Endpoints {
			if !e.Joined() {
				continue
			}
			joined[e.ID] = true
			if !begin && !a.joined[e.ID] { // engines up to 27 announce nothing themselves
				changed = append(changed, plan.AddressesOf(s.Cluster, e)...)
			}
		}
	}
	a.joined = joined
	for addr := range a.owners {
		if a.segments[addr.Network] == nil {
			delete(a.owners, addr)
		}
	}
	slices.SortFunc(changed, func(a, b plan.Address) int {
		return cmp.Or(cmp.Compare(a.Network, b.Network), a.IP.Compare(b.IP))
	})
	for _, addr := range slices.Compact(changed) {
		for _, wait := range a.delays {
			a.queue = append(a.queue, announcement{now.Add(wait), addr})
		}
	}
	slices.SortStableFunc(a.queue, func(a, b announcement) int { return a.at.Compare(b.at) })
}

// announce sends what is due, and returns when the next announcement is; the zero time
// for none.
func (l *Loop) announce(ctx context.Context, now time.Time) time.Time {
	if out := l.announcer.takeDue(now); len(out) > 0 {
		if err := l.cfg.Kernel.Announce(ctx, out); err != nil {
			l.cfg.Log.WithError(err).Warn("announce a changed address to this host's containers")
		}
	}
	if len(l.announcer.queue) == 0 {
		return time.Time{}
	}
	return l.announcer.queue[0].at
}

// takeDue takes what is due from the queue, and says it as things are now.
func (a *announcer) takeDue(now time.Time) (out []kernel.Announcement) {
	for len(a.queue) > 0 && !a.queue[0].at.After(now) {
		addr := a.queue[0].Address
		a.queue = a.queue[1:]
		s, mac := a.segments[addr.Network], a.owners[addr]
		switch {
		case s == nil || s.Announcer == "":
		case s.Kind() == intent.LAN:
			if s.IsLocal(addr.IP) { // without a MAC of its own it has the parent's
				out = append(out, kernel.Announcement{Dev: s.Announcer, IP: addr.IP, MAC: mac})
			}
		case !mac.IsZero():
			for _, to := range s.Local {
				if to != mac {
					out = append(out, kernel.Announcement{Dev: s.Announcer, To: to, IP: addr.IP, MAC: mac})
				}
			}
		}
	}
	return out
}
