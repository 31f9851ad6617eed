package plan

import (
	"cmp"
	"maps"
	"net/netip"
	"reflect"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Planner computes successive plans incrementally, so that the cost of a plan depends on what has changed. Most of the
// work of planning goes into the endpoints of other hosts. As long as the inputs of a network stay the same, the
// Planner reuses its cached result, and the plan omits the network's forwarding entries, neighbors and Owners.
// Otherwise the plan equals the result of Make.
//
// LAN networks are never cached, because they can conflict with each other over their parents. Routed networks that
// overlap another network are not cached either.
//
// The zero Planner is ready to use. Its first plan is complete.
type Planner struct {
	common  Input // the shared input of the last plan; see Input.common
	paths   map[Target]Path
	streams map[cluster.HostID]*indexedStream
	cache   map[uint32]*networkPlan
}

// networkPlan is the cached plan of one network, with the network-specific input that it was computed from.
type networkPlan struct {
	*Plan
	segment *Segment
	from    networkInput
	newest  uint64 // the newest lease that the network's endpoints refer to
}

type networkInput struct {
	network  intent.Merged
	fenced   map[string]bool
	holders  []cluster.HostID
	shared   cluster.Names // see sharedNames
	leases   []uint64      // checksum of the leases in each pool
	reserved []hostSubnet
	joined   []netip.Prefix
	agreed   bool            // the cluster state is available
	isKnown  bool            // the cluster state contains the network
	claims   []cluster.Claim // only for routed networks
}

// Invalidate removes from the cache the networks that own any of the given interfaces.
func (p *Planner) Invalidate(links map[string]bool) {
	maps.DeleteFunc(p.cache, func(_ uint32, o *networkPlan) bool {
		for dev := range o.Devices {
			if links[dev] {
				return true
			}
		}
		return false
	})
}

// InvalidateAll clears the cache, so that the next plan is complete.
func (p *Planner) InvalidateAll() { p.cache = nil }

// common returns the part of the input that all cached networks share. It clears the other fields, so that a cached
// network cannot depend on one of them by accident.
func (input Input) common() Input {
	input.Streams, input.Claims, input.Links, input.Orphans, input.Paths, input.Imported = nil, nil, nil, nil, nil, nil
	return input
}

// sameCommon reports whether two results of Input.common are equal. It ignores what networkInput and invalidateHosts
// track.
func sameCommon(a, b Input) bool {
	if (a.ClusterState == nil) != (b.ClusterState == nil) {
		return false
	}

	for _, input := range []*Input{&a, &b} {
		input.Cluster = Cluster{Host: input.Host}
		input.Forwarding = nil
		input.DeadGateways = nil
		input.PathMTU = nil
		input.reserved = subnetIndex{}
		input.Publication = nil
		input.LookupName = nil // container names appear only in problems, which prevent caching
	}

	return reflect.DeepEqual(a, b)
}

func (input Input) inputOf(n intent.Merged, fenced map[string]bool) networkInput {
	in := networkInput{network: n, fenced: fenced, reserved: input.reservedIn(n.Network)}
	if n.Options.Internal {
		in.joined = input.joinedSubnets(n.Network)
	}
	if n.Kind() == intent.Routed {
		for _, c := range input.Claims {
			if slices.Contains(n.Pools, c.Pool) {
				in.claims = append(in.claims, c)
			}
		}
	}
	if r := input.ClusterState; r != nil {
		registered, isKnown := r.Networks[n.Cluster]
		in.holders = registered.Holders
		in.shared = sharedNames(registered)
		in.isKnown = isKnown
		in.agreed = r.Index > 0

		for _, pool := range n.Pools {
			in.leases = append(in.leases, r.Leases.Sum(pool))
		}
	}
	return in
}

// invalidateChanged removes from the cache the networks whose input has changed. It returns the networks that may be
// cached.
func (p *Planner) invalidateChanged(input Input, networks []intent.Merged, fenced []map[string]bool) (cacheable map[uint32]bool) {
	if !sameCommon(p.common, input.common()) {
		p.InvalidateAll()
	}

	p.indexStreams(input.Streams)
	p.invalidateHosts(input)
	p.invalidatePaths(input)
	p.common = input.common()

	cacheable, overlap := map[uint32]bool{}, overlappingEachOther(networks)
	cache := map[uint32]*networkPlan{}
	for i, n := range networks {
		isOverlappingRouted := n.Kind() == intent.Routed && overlap[n.Cluster]
		if n.Kind() == intent.LAN || isOverlappingRouted {
			continue
		}
		cacheable[n.Cluster] = true
		if o := p.cache[n.Cluster]; o != nil && reflect.DeepEqual(o.from, input.inputOf(n, fenced[i])) && input.Leases().includes(o.newest) {
			cache[n.Cluster] = o
		}
	}
	p.cache = cache
	return cacheable
}

// overlappingEachOther returns the networks whose subnets overlap those of another network, so that their routes may
// conflict.
func overlappingEachOther(networks []intent.Merged) map[uint32]bool {
	type subnet struct {
		netip.Prefix
		network uint32
	}
	var all []subnet
	for _, n := range networks {
		for _, p := range n.Prefixes() {
			all = append(all, subnet{p, n.Cluster})
		}
	}
	slices.SortFunc(all, func(a, b subnet) int { return a.Compare(b.Prefix) }) // a prefix sorts before the prefixes that it contains
	out := map[uint32]bool{}
	var outer subnet
	for _, s := range all {
		if outer.Overlaps(s.Prefix) {
			out[outer.network], out[s.network] = true, true
		} else {
			outer = s
		}
	}
	return out
}

// includes reports whether the local copy of the cluster state is at least as new as the lease. Until it is, mayUse
// accepts the lease unchecked, and any update of the cluster state may change that result.
func (h Leases) includes(lease uint64) bool { return h.index == 0 || lease <= h.index }

// planNetwork adds a network to plan and returns its segment. If the network is cached, the segment comes from an
// earlier plan.
func (p *Planner) planNetwork(s *Segment, remotes []remote, whole Input, plan *Plan) *Segment {
	if o := p.cache[s.Cluster]; o != nil {
		plan.merge(o.segment, o.Plan)
		for dev := range o.Devices {
			plan.UnchangedLinks[dev] = true
		}
		return o.segment
	}

	input := p.common
	from := whole.inputOf(s.Merged, s.Fenced)
	if s.Kind() == intent.Routed {
		input.Claims = from.claims
		input.Paths = p.paths
	}

	o := &networkPlan{Plan: newPlan(input), segment: s, from: from}
	o.State = kernel.State{}
	o.entries = plan.entries
	o.Owners = plan.Owners

	o.addSegment(s, input, remotes, input.Leases())
	plan.merge(s, o.Plan)
	for _, r := range remotes {
		o.newest = max(o.newest, r.Lease4, r.Lease6)
	}
	for _, e := range s.Endpoints {
		o.newest = max(o.newest, e.Lease4, e.Lease6)
	}
	if len(o.Problems) == 0 && input.Leases().includes(o.newest) {
		o.entries = nil
		o.Owners = nil
		s.earlier = nil
		p.cache[s.Cluster] = o
	}
	return s
}

// merge adds the separately computed plan of one network to plan.
func (plan *Plan) merge(s *Segment, part *Plan) {
	for key, o := range part.State {
		if r, ok := o.(kernel.Route); ok {
			plan.addRoute(s, r)
		} else {
			plan.State[key] = o
		}
	}
	plan.Interfaces, plan.Fenced = append(plan.Interfaces, part.Interfaces...), append(plan.Fenced, part.Fenced...)
	plan.Problems, plan.Records = append(plan.Problems, part.Problems...), append(plan.Records, part.Records...)
	maps.Copy(plan.ByEndpoint, part.ByEndpoint)
	maps.Copy(plan.Devices, part.Devices)
	maps.Copy(plan.GatewayHosts, part.GatewayHosts)
	maps.Copy(plan.lowPathMTU, part.lowPathMTU)
	for to, echo := range part.Echoes {
		echo.Container = cmp.Or(echo.Container, plan.Echoes[to].Container)
		plan.Echoes[to] = echo
	}
}
