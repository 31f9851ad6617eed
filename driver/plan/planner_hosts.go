package plan

import (
	"maps"
	"net/netip"
	"reflect"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// hostFacts contains what the plan of a network may read about each of its hosts. A failure, a restart or an upgrade of
// a plugin changes none of it.
type hostFacts struct {
	name         string
	vtep         netip.Addr
	mtu, pathMTU int
	hasLeft      bool
	isAdmitted   bool
}

func (input *Input) factsOf(host cluster.HostID) hostFacts {
	m := input.Member(host)

	return hostFacts{
		name:       m.Info.Name,
		vtep:       input.VtepOf(host),
		mtu:        m.Info.MTU,
		pathMTU:    input.PathMTU[host],
		hasLeft:    m.State == cluster.Left,
		isAdmitted: input.Admits(host),
	}
}

// liveness describes whether a host responds.
type liveness struct {
	isAlive   bool // its plugin responds
	hasFailed bool // see Input.hasFailed
}

func (input Input) livenessOf(host cluster.HostID) liveness {
	return liveness{isAlive: input.StateOf(host) == cluster.Alive, hasFailed: input.hasFailed(host)}
}

// useLiveness returns the liveness of a host, and records that the plan of the network depends on it.
func (s *Segment) useLiveness(input Input, host cluster.HostID) liveness {
	if s.usedLiveness == nil {
		s.usedLiveness = map[cluster.HostID]liveness{}
	}

	s.usedLiveness[host] = input.livenessOf(host)

	return s.usedLiveness[host]
}

func (c Cluster) registeredHosts() map[cluster.HostID]cluster.Host {
	if c.ClusterState == nil {
		return nil
	}

	return c.ClusterState.Hosts
}

// sameHosts reports whether two inputs contain the same information about all hosts.
func sameHosts(a, b Input) bool {
	return slices.Equal(a.Members, b.Members) &&
		reflect.DeepEqual(a.registeredHosts(), b.registeredHosts()) &&
		maps.Equal(a.Forwarding, b.Forwarding) &&
		maps.Equal(a.DeadGateways, b.DeadGateways) &&
		maps.Equal(a.PathMTU, b.PathMTU)
}

// changedHosts returns the hosts whose hostFacts differ between two inputs.
func changedHosts(a, b Input) map[cluster.HostID]bool {
	hosts := make(map[cluster.HostID]bool, len(b.Members))
	for _, input := range []Input{a, b} {
		for _, m := range input.Members {
			hosts[m.ID] = true
		}
		for host := range input.registeredHosts() {
			hosts[host] = true
		}
		for host := range input.PathMTU {
			hosts[host] = true
		}
	}

	maps.DeleteFunc(hosts, func(host cluster.HostID, _ bool) bool { return a.factsOf(host) == b.factsOf(host) })

	return hosts
}

// invalidateHosts removes from the cache the networks that depend on a change of a host since the last plan.
func (p *Planner) invalidateHosts(input Input) {
	if len(p.cache) == 0 || sameHosts(p.common, input) {
		return
	}

	changed := changedHosts(p.common, input)

	maps.DeleteFunc(p.cache, func(_ uint32, o *networkPlan) bool {
		for host, used := range o.segment.usedLiveness {
			if input.livenessOf(host) != used {
				return true
			}
		}

		choosesGateway := intent.GatewayHost(o.segment.Def) != "" // reads more than hostFacts

		return choosesGateway || p.involves(o, changed)
	})
}

// invalidatePaths removes from the cache the routed networks that contain a host whose direct path has changed.
func (p *Planner) invalidatePaths(input Input) {
	if maps.Equal(p.paths, input.Paths) {
		return
	}

	changed := map[cluster.HostID]bool{}
	for to, path := range input.Paths {
		if old, existed := p.paths[to]; !existed || old != path {
			changed[to.Host] = true
		}
	}

	for to := range p.paths {
		if _, exists := input.Paths[to]; !exists {
			changed[to.Host] = true
		}
	}

	maps.DeleteFunc(p.cache, func(_ uint32, o *networkPlan) bool {
		return o.segment.Kind() == intent.Routed && p.involves(o, changed)
	})

	p.paths = maps.Clone(input.Paths)
}

// involves reports whether one of the hosts takes part in the network, according to the cluster state or to its records.
func (p *Planner) involves(o *networkPlan, hosts map[cluster.HostID]bool) bool {
	holders := o.from.holders
	isUnregistered := !o.from.isKnown // remoteBlocks may then use the leases of any host

	for host := range hosts {
		stream := p.streams[host]
		hasRecords := stream != nil && len(stream.keysOf(o.segment.Cluster)) > 0

		if isUnregistered || hasRecords || host == p.common.Host || slices.Contains(holders, host) {
			return true
		}
	}

	return false
}
