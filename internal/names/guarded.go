package names

import (
	"maps"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/names/guard"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// This file decides for which names Docker's resolver must not stand in for the plugin.

// extent says how the names of a network's remote containers are guarded. Each sandbox has its own copy of a list, so long lists
// give way to patterns, which also match some external names.
type extent int

const (
	listAll    extent = iota
	listDotted        // The other names are denied as single labels, and as LABEL.NETWORK.
	listNone          // All names are denied, except those that Docker answers correctly.
)

// The numbers of remote names above which a network gets the next extent.
const (
	maxListed       = 1000
	maxListedDotted = 4000
)

// maxSearched limits the number of a network's names times the number of a sandbox's search domains. Above it, the sandbox is
// guarded as with listNone.
const maxSearched = 30_000

// guardPlan is the state of a directory from which the guards of all sandboxes are derived.
type guardPlan struct {
	docker   Directory // what Docker's resolver knows about the isthmus networks
	networks map[uint32]guardedNetwork
}

type guardedNetwork struct {
	extent extent
	names  []string // the names to examine
}

// next returns the plan that follows p, which may be nil.
func (p *guardPlan) next(d *Directory, self cluster.HostID, endpoints map[string]engine.Endpoint) *guardPlan {
	next := &guardPlan{networks: map[uint32]guardedNetwork{}}

	d.mu.RLock()
	own := d.hosts[self]
	for id, n := range d.networks {
		next.networks[id] = n.guarded(self, p.extentOf(id))
	}
	d.mu.RUnlock()

	reported := map[cluster.EndpointID][]string{}
	for id, e := range endpoints {
		reported[cluster.EndpointIDOf(id)] = e.Names
	}

	known := records{}
	for key, r := range own {
		names, isReported := reported[r.Endpoint]
		if !isReported {
			names = r.Names.List()
		}

		for _, service := range container.TaskNames(r) {
			names = append(slices.Clip(names), service, vip.TasksPrefix+service)
		}

		known[key] = cluster.Record{Network: r.Network, Endpoint: r.Endpoint, Names: cluster.NamesOf(names)}
	}

	// A withheld name can belong to a container that the engine has not reported yet.
	for id, n := range next.networks {
		for i, name := range d.withheldNames(id) {
			key := cluster.RecordKey{Network: id, Claim: uint64(i + 1)}
			known[key] = cluster.Record{Network: id, Endpoint: cluster.EndpointID{0xff}, Names: cluster.NamesOf([]string{name})}
			n.names = append(n.names, name)
		}

		next.networks[id] = n
	}

	next.docker.Set(self, known)
	next.docker.SetNetworks(slices.Collect(maps.Keys(next.networks)))

	return next
}

func (p *guardPlan) extentOf(network uint32) extent {
	if p == nil {
		return listAll
	}

	return p.networks[network].extent
}

// guarded selects the names to examine. A network returns to a lower extent only well below the limit, because the change
// rewrites all tables.
func (n *network) guarded(self cluster.HostID, before extent) guardedNetwork {
	var local, dotted, others []string

	for name, containers := range n.byName {
		switch {
		case slices.ContainsFunc(containers, func(c entry) bool { return c.host == self }):
			local = append(local, name)
		case mayBeDomain(name):
			dotted = append(dotted, name)
		default:
			others = append(others, name)
		}
	}

	for service := range n.tasks {
		local = append(local, service, vip.TasksPrefix+service)
	}

	exceeds := func(count, limit int, e extent) bool { return count > limit || (before >= e && count > limit*3/4) }

	switch {
	case exceeds(len(dotted), maxListedDotted, listNone):
		return guardedNetwork{listNone, local}
	case exceeds(len(others), maxListed, listDotted):
		return guardedNetwork{listDotted, append(local, dotted...)}
	}

	return guardedNetwork{listAll, slices.Concat(local, dotted, others)}
}

// mayBeDomain reports whether a name has several labels, and does not end with the ID of a Swarm task.
func mayBeDomain(name string) bool {
	const taskIDSize = 25

	dot := strings.LastIndexByte(name, '.')

	return dot >= 0 && len(name)-dot-1 != taskIDSize
}

// namesFor returns the guard of a sandbox with the given search domains.
func (p *guardPlan) namesFor(v View, search []string) (out guard.Names) {
	docker := View{Directory: &p.docker, Networks: slices.Clone(v.Networks)}

	for i, n := range v.Networks {
		docker.Networks[i].Services = nil

		switch p.extentOf(n.ID) {
		case listDotted:
			out.Domains = append(out.Domains, "", n.Name)
		case listNone:
			out.DeniesAll = true
		}

		if len(p.networks[n.ID].names)*len(search) > maxSearched {
			out.DeniesAll = true
		}
	}

	if out.DeniesAll {
		search = nil
	}

	slices.Sort(out.Domains)
	out.Domains = slices.Compact(out.Domains)

	examine := func(name string) {
		switch {
		case !v.agreesWith(docker, name):
			out.Denied = append(out.Denied, name)

			// After a failure, glibc and Go try the search domains, where the name means something else.
			for _, domain := range search {
				out.Denied = append(out.Denied, name+"."+domain)
			}
		case out.DeniesAll || len(out.Domains) > 0:
			out.Allowed = append(out.Allowed, name)
		}
	}

	for _, n := range v.Networks {
		names := slices.Concat(p.networks[n.ID].names, slices.Collect(maps.Keys(n.Links)), slices.Collect(maps.Keys(n.Docker)))
		for _, s := range n.Services {
			names = append(names, s.Name, vip.TasksPrefix+s.Name)
		}

		for _, name := range names {
			examine(name)

			if n.Name != "" {
				examine(name + "." + n.Name)
			}
		}
	}

	return out
}

// agreesWith reports whether Docker's resolver may answer a name. That is the case if the plugin forwards the name anyway, or if
// Docker returns only containers to which the name leads in v, whether or not they are ready.
func (v View) agreesWith(docker View, name string) bool {
	right := v.find(name)
	if len(right) == 0 {
		return true
	}

	isRight := map[cluster.EndpointID]bool{}
	for _, c := range slices.Concat(right, v.backendsBehind(right[0])) {
		isRight[c.endpoint] = true
	}

	answer := docker.find(name)

	return len(answer) > 0 && !slices.ContainsFunc(answer, func(c entry) bool { return !isRight[c.endpoint] })
}

// backendsBehind returns the backends of an entry that stands for a service.
func (v View) backendsBehind(c entry) []entry {
	for _, n := range v.Networks {
		for _, s := range n.Services {
			if slices.Contains(s.Addrs, c.ipv4) || slices.Contains(s.Addrs, c.ipv6) {
				return v.Directory.backends(n.ID, s.Name)
			}
		}
	}

	return nil
}
