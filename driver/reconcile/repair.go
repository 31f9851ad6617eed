package reconcile

import (
	"fmt"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
)

// Repair describes an object that a reconcile restored because something outside isthmus deleted or modified it after
// the previous reconcile.
type Repair struct {
	Kind    RepairKind // zero for per-endpoint entries, of which there can be tens of thousands
	Network string     // pools of the network; empty if not specific to one network
	Text    string     // human-readable description
}

// driftDetector distinguishes repairs of external changes from the ordinary changes that a reconcile applies.
type driftDetector struct {
	last    comparison            // from the previous reconcile; zero if there was none or it failed
	skipped map[string]comparison // for skipped interfaces, the last comparison that included their entries
}

// comparison records the desired state of one reconcile and which of its objects were missing or had to be changed.
type comparison struct {
	planned kernel.State
	touched map[kernel.Key]bool
}

// wasInSync reports whether o matched the plan when it was last compared.
func (d *driftDetector) wasInSync(o kernel.Object) bool {
	key := o.Key()
	c, skipped := d.skipped[key.Dev]
	if !skipped || !key.IsEntry() {
		c = d.last
	}
	return c.planned[key] == o && !c.touched[key]
}

// find returns the operations that are repairs. An operation is a repair if its object matched the plan at the start of
// the previous reconcile and is still planned, but is now missing or different.
func (d *driftDetector) find(have kernel.State, p plan.Plan, ops []kernel.Op) (out []kernel.Op) {
	want := p.State
	touched := make(map[kernel.Key]bool, len(ops))
	for _, op := range ops {
		touched[op.Object.Key()] = true
	}
	for key := range want {
		if have[key] == nil { // includes objects that wait for an interface created by a Docker call
			touched[key] = true
		}
	}
	for _, op := range ops {
		key := op.Object.Key()
		if op.Action == kernel.Remove || !d.wasInSync(op.Object) {
			continue
		}
		if _, gateway := op.Object.(kernel.Gateway); gateway && op.Action == kernel.Set {
			continue // the bridge port of a new container does not have its mode set yet
		}
		if g, _ := have[key].(kernel.Guard); g.IsMisplaced {
			continue // Docker appends a rule when it creates docker_gwbridge
		}
		link := kernel.Key{Type: "link", Dev: deviceOf(op.Object)}
		if _, ours := want[link]; key != link && ours && (touched[link] || have[link] == nil) {
			continue // the kernel removed it with the interface, which Docker deletes when a container stops
		}
		out = append(out, op)
	}
	skipped := make(map[string]comparison, len(p.UnchangedLinks))
	for link := range p.UnchangedLinks {
		if skipped[link] = d.skipped[link]; skipped[link].planned == nil {
			skipped[link] = d.last
		}
	}
	d.last, d.skipped = comparison{want, touched}, skipped
	return out
}

// noteAdded records that the objects that ops have added now match the plan. No further reconcile may follow that
// would confirm this.
func (d *driftDetector) noteAdded(ops []kernel.Op) {
	for _, op := range ops {
		if op.Action == kernel.Add {
			delete(d.last.touched, op.Object.Key())
		}
	}
}

// withoutObjects deletes from ops the operations on any object that an operation in others also changes.
func withoutObjects(ops, others []kernel.Op) []kernel.Op {
	keys := make(map[kernel.Key]bool, len(others))
	for _, op := range others {
		keys[op.Object.Key()] = true
	}
	return slices.DeleteFunc(ops, func(op kernel.Op) bool { return keys[op.Object.Key()] })
}

// deviceOf returns the name of the interface that o belongs to, or "" if there is none.
func deviceOf(o kernel.Object) string {
	if r, ok := o.(kernel.Route); ok {
		return r.Dev
	}
	return o.Key().Dev
}

// describeRepairs converts repair operations to Repairs. It omits objects on an interface that was itself repaired,
// because they were lost together with the interface.
func describeRepairs(ops []kernel.Op, have kernel.State, devices map[string]*plan.Segment) (out []Repair) {
	links := map[string]bool{}
	type group struct {
		one, many, dev string
		gone           bool
	}
	var groups []group // in the order of ops, which starts with interfaces
	members := map[group][]kernel.Object{}
	add := func(dev string, kind RepairKind, format string, args ...any) {
		r := Repair{Kind: kind, Text: fmt.Sprintf(format, args...)}
		if s := devices[dev]; s != nil {
			r.Network = intent.PoolText(s.Pools)
		}
		out = append(out, r)
	}
	for _, op := range ops {
		key := op.Object.Key()
		was, exists := have[key]
		if l, ok := op.Object.(kernel.Link); ok {
			if links[l.Name] = true; links[l.Parent] || links[l.Master] {
				continue
			}
			if exists {
				add(l.Name, kindOf(key, true), "%s (%s) %s; repaired by isthmus", l.Name, l.Kind, difference(was.(kernel.Link), l))
			} else {
				add(l.Name, kindOf(key, false), "%s (%s) was deleted; recreated by isthmus", l.Name, l.Kind)
			}
			continue
		}
		g := group{dev: deviceOf(op.Object), gone: !exists}
		if links[g.dev] {
			continue
		}
		if g.one, g.many = objectNouns(key.Type); g.one == "firewall rule" {
			g.dev = ""
		}
		if members[g] == nil {
			groups = append(groups, g)
		}
		members[g] = append(members[g], op.Object)
	}
	for _, g := range groups {
		_, name, _ := strings.Cut(members[g][0].String(), " ")
		what, was, kind := g.one+" "+name, "was", kindOf(members[g][0].Key(), !g.gone)
		if n := len(members[g]); n > 1 {
			if what, was = fmt.Sprintf("%d %s", n, g.many), "were"; g.dev != "" {
				what += " on " + g.dev
			}
		}
		if g.gone {
			add(g.dev, kind, "%s %s deleted; recreated by isthmus", what, was)
		} else {
			add(g.dev, kind, "%s %s changed; repaired by isthmus", what, was)
		}
	}
	return out
}

// kindOf returns the user-facing kind of a repair. exists is true if the object was modified rather than deleted.
func kindOf(k kernel.Key, exists bool) RepairKind {
	cause := map[bool]string{true: "changed", false: "deleted"}[exists]
	switch k.Type {
	case "fdb", "neigh":
		return RepairKind{}
	case "link", "peer":
		return RepairKind{k.Type, cause}
	case "addr":
		return RepairKind{"address", cause}
	case "fib", "rule":
		return RepairKind{"route", cause}
	}
	return RepairKind{"firewall", cause}
}

// difference describes how an interface differed from its desired state.
func difference(was, is kernel.Link) string {
	switch {
	case was.Down != is.Down:
		return "was down"
	case was.MTU != is.MTU:
		return fmt.Sprintf("had MTU %d instead of %d", was.MTU, is.MTU)
	case was.Master != is.Master && was.Master == "":
		return "was detached from bridge " + is.Master
	case was.BlockingFlags != "":
		return "had " + was.BlockingFlags
	case !is.MAC.IsZero() && was.MAC != is.MAC:
		return fmt.Sprintf("had MAC %s instead of %s", was.MAC, is.MAC)
	}
	return "was changed to " + was.String()
}

// objectNouns returns the singular and plural noun for a kernel.Key type.
func objectNouns(of string) (one, many string) {
	switch of {
	case "addr":
		return "address", "addresses"
	case "fdb":
		return "forwarding entry", "forwarding entries"
	case "neigh":
		return "neighbor", "neighbors"
	case "peer":
		return "WireGuard peer", "WireGuard peers"
	case "fib":
		return "route", "routes"
	case "rule":
		return "routing rule", "routing rules"
	case "gateway", "uplink":
		return "forwarding setting", "forwarding settings"
	}
	return "firewall rule", "firewall rules"
}
