package events

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// Snapshot is the state of this host at one point in time.
type Snapshot struct {
	Cluster    cluster.ID
	Members    []cluster.Member             // the other hosts; nil until all are known
	Networks   map[string]string            // network modes, keyed by subnets
	Options    map[string]map[string]string // options of the shared networks, keyed by subnets
	Containers map[string]Container         // local containers, keyed by endpoint ID
	Blocks     map[Block]bool               // blocks that this host leases
}

// Block identifies an address block of a pool.
type Block struct {
	Pool  cluster.PoolKey
	Block netip.Prefix
}

// Container describes a container's endpoint in a network.
type Container struct {
	Name    string // empty until the engine has reported it
	Addr    netip.Addr
	Network string // the network's subnets

	since time.Time // when the container was first seen; set only while it has no name
}

func (c Container) String() string {
	if c.Name == "" {
		return "a container"
	}
	return "container " + c.Name
}

// nameTimeout is the time within which the engine reports the name of a new container, even on a busy machine.
const nameTimeout = 20 * time.Second

// Observer derives events by comparing each snapshot with the previous one.
type Observer struct {
	last    Snapshot
	unnamed map[string]Container // new containers whose events wait for a name, for up to nameTimeout
	repeats repeats
}

// NewObserver returns an Observer that starts from the given snapshot.
func NewObserver(first Snapshot) *Observer {
	return &Observer{last: first, repeats: repeats{}}
}

// Observe returns the events for the changes since the previous snapshot and for the given repairs.
func (o *Observer) Observe(now time.Time, v Snapshot, repairs []driver.Repair) []report.Event {
	before := o.last
	if v.Members == nil && v.Cluster == before.Cluster {
		v.Members = before.Members
	}
	if before.Members != nil && v.Cluster == before.Cluster {
		v.Members = withoutPending(v.Members, before.Members)
	}
	shortLived := o.awaitNames(&v, now)
	o.last = v
	var repaired []report.Event
	for _, r := range repairs {
		repaired = append(repaired, report.Event{Kind: "repair", Level: "warning", Network: r.Network, Text: r.Text})
	}
	return slices.Concat(memberEvents(before, v, now), networkEvents(before, v), updateEvents(before, v), blockEvents(before, v), containerEvents(before, v), shortLived, o.repeats.filter(now, repaired))
}

// HasPending reports whether events are being held back until a later snapshot provides container names.
func (o *Observer) HasPending() bool { return len(o.unnamed) > 0 }

// awaitNames hides new containers without a name from the snapshot for up to nameTimeout. It returns events for hidden
// containers that have already stopped.
func (o *Observer) awaitNames(v *Snapshot, now time.Time) []report.Event {
	var gone []report.Event
	for _, id := range slices.Sorted(maps.Keys(o.unnamed)) {
		if _, still := v.Containers[id]; !still {
			c := o.unnamed[id]
			gone = append(gone, report.Event{Kind: "endpoint", Network: c.Network, Text: fmt.Sprintf("%s (%s) started and stopped immediately", c, c.Addr)})
		}
	}
	unnamed := map[string]Container{}
	v.Containers = maps.Clone(v.Containers)
	for id, c := range v.Containers {
		if c.Name != "" {
			continue
		}
		if last, known := o.last.Containers[id]; known { // the engine drops the name of a stopping container
			v.Containers[id] = last
			continue
		}
		if c.since = now; !o.unnamed[id].since.IsZero() {
			c.since = o.unnamed[id].since
		}
		if now.Sub(c.since) < nameTimeout {
			unnamed[id] = c
		}
	}
	maps.DeleteFunc(v.Containers, func(id string, _ Container) bool { _, wait := unnamed[id]; return wait })
	o.unnamed = unnamed
	return summarize(gone, "%d endpoints started and stopped immediately")
}

// withoutPending leaves out the new members that gossip has not reached yet. Gossip lists a host as failed
// when it knows the host only from the cluster state; that host is still joining, not returning.
func withoutPending(members, before []cluster.Member) []cluster.Member {
	known := map[cluster.HostID]bool{}
	for _, m := range before {
		known[m.ID] = true
	}
	return slices.DeleteFunc(slices.Clone(members), func(m cluster.Member) bool { return m.State == cluster.Failed && !known[m.ID] })
}

// maxListed is the maximum number of simultaneous changes that are reported individually. Larger numbers are
// summarized.
const maxListed = 3

// memberEvents returns the events for membership changes. When this host joins a cluster, the existing members are not
// reported as joining. An unresponsive member is not reported here, because it is reported as a problem.
func memberEvents(before, now Snapshot, at time.Time) (out []report.Event) {
	if now.Cluster != before.Cluster {
		text := "this host is now a member of cluster " + string(now.Cluster)
		if now.Cluster == "" {
			text = "this host left its cluster"
		}
		out = append(out, report.Event{Kind: "member", Text: text})
	}
	known := map[cluster.HostID]cluster.Member{}
	for _, m := range before.Members {
		known[m.ID] = m
	}
	first := now.Cluster != before.Cluster || before.Members == nil
	var joined []report.Event
	for _, m := range now.Members {
		was, name := known[m.ID], m.Info.Name
		delete(known, m.ID)
		add := func(format string, args ...any) {
			out = append(out, report.Event{Kind: "member", Host: name, Text: fmt.Sprintf(format, args...)})
		}
		switch {
		case first:
		case m.State == cluster.Left && was.State != cluster.Left:
			add("%s left the cluster", name)
		case m.State == cluster.Alive && was.State == "":
			joined = append(joined, report.Event{Kind: "member", Host: name, Text: fmt.Sprintf("%s (%s) joined the cluster", name, m.Address.Addr())})
		case m.State == cluster.Alive && was.State == cluster.Failed:
			add("%s (%s) is reachable again after %s", name, m.Address.Addr(), at.Sub(was.Since).Round(time.Second))
		case m.State == cluster.Alive && was.State == cluster.Left:
			add("%s (%s) rejoined the cluster", name, m.Address.Addr())
		case m.Info.Version != was.Info.Version && m.Info.Version != "" && was.Info.Version != "":
			add("%s now runs isthmus %s (previously %s)", name, m.Info.Version, was.Info.Version)
		}
	}
	for _, m := range before.Members {
		if _, gone := known[m.ID]; gone && !first && m.State != cluster.Left {
			out = append(out, report.Event{Kind: "member", Host: m.Info.Name, Text: m.Info.Name + " was removed from the cluster"})
		}
	}
	return append(out, truncate(joined, maxListed, "%d more hosts joined the cluster")...)
}

func networkEvents(before, now Snapshot) (out []report.Event) {
	for _, n := range slices.Sorted(maps.Keys(now.Networks)) {
		if _, had := before.Networks[n]; !had {
			out = append(out, report.Event{Kind: "network", Network: n, Text: fmt.Sprintf("network %s (%s) was created on this host", n, now.Networks[n])})
		}
	}
	for _, n := range slices.Sorted(maps.Keys(before.Networks)) {
		if _, has := now.Networks[n]; !has {
			out = append(out, report.Event{Kind: "network", Network: n, Text: fmt.Sprintf("network %s was removed from this host", n)})
		}
	}
	return out
}

func updateEvents(before, now Snapshot) (out []report.Event) {
	for _, n := range slices.Sorted(maps.Keys(now.Options)) {
		old, existed := before.Options[n]
		if !existed || maps.Equal(old, now.Options[n]) {
			continue
		}

		changed := map[string]string{}
		for _, c := range driver.DiffOptions(old, now.Options[n]) {
			changed[c.Option] = c.New
		}

		out = append(out, report.Event{Kind: "network", Network: n, Text: fmt.Sprintf("network %s was updated with %s", n, report.OptionsText(changed))})
	}

	return out
}

func blockEvents(before, now Snapshot) []report.Event {
	missing := func(of, in map[Block]bool, text string) (out []report.Event) {
		for b := range of {
			if !in[b] {
				out = append(out, report.Event{Kind: "address", Network: b.Pool.String(), Text: fmt.Sprintf(text, b.Block)})
			}
		}
		slices.SortFunc(out, func(a, b report.Event) int { return strings.Compare(a.Text, b.Text) })
		return out
	}
	leased := missing(now.Blocks, before.Blocks, "address block %s was leased to this host")
	ended := missing(before.Blocks, now.Blocks, "address block %s was released or lost")
	return append(truncate(leased, maxListed, "%d more address blocks were leased"), truncate(ended, maxListed, "%d more address blocks were released or lost")...)
}

func containerEvents(before, now Snapshot) []report.Event {
	var stopped, started []report.Event
	for _, id := range slices.Sorted(maps.Keys(before.Containers)) {
		if _, has := now.Containers[id]; !has {
			c := before.Containers[id]
			stopped = append(stopped, report.Event{Kind: "endpoint", Network: c.Network, Text: fmt.Sprintf("%s (%s) stopped or left the network", c, c.Addr)})
		}
	}
	for _, id := range slices.Sorted(maps.Keys(now.Containers)) {
		if _, had := before.Containers[id]; !had {
			c := now.Containers[id]
			started = append(started, report.Event{Kind: "endpoint", Network: c.Network, Text: fmt.Sprintf("%s started with address %s", c, c.Addr)})
		}
	}
	return append(summarize(stopped, "%d endpoints stopped"), summarize(started, "%d endpoints started")...)
}

// summarize replaces more than maxListed events with a single event that states their number. The summary names a
// network only if all events belong to it.
func summarize(events []report.Event, many string) []report.Event {
	if len(events) <= maxListed {
		return events
	}
	all := events[0]
	all.Text = fmt.Sprintf(many, len(events))
	if slices.ContainsFunc(events, func(e report.Event) bool { return e.Network != all.Network }) {
		all.Network = ""
	}
	return []report.Event{all}
}
