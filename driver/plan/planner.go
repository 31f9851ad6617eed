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
	world   World // the shared input of the last plan; see Input.common
	paths   map[Target]Path
	streams map[cluster.HostID]indexedStream
	resting map[uint32]*part
}

// indexedStream is a host's stream with its records indexed by network ID.
type indexedStream struct {
	cluster.Stream
	of map[uint32][]cluster.Record
}

// networkPlan is the cached plan of one network, with the network-specific input that it was computed from.
type part struct {
	*Plan
	segment *Segment
	from    input
	newest  uint64 // the newest lease that the network's endpoints refer to
}

type input struct {
	network intent.Merged
	cutOff  map[string]bool
	holders []cluster.HostID
	leases  []uint64 // checksum of the leases in each pool
	joined  []netip.Prefix
	agreed  bool            // the cluster state is available
	claims  []cluster.Claim // only for routed networks
}

// Invalidate removes from the cache the networks that own any of the given interfaces.
func (p *Planner) Invalidate(links map[string]bool) {
	maps.DeleteFunc(p.resting, func(_ uint32, o *part) bool {
		for dev := range o.Devices {
			if links[dev] {
				return true
			}
		}
		return false
	})
}

// InvalidateAll clears the cache, so that the next plan is complete.
func (p *Planner) InvalidateAll() { p.resting = nil }

// common returns the part of the input that all cached networks share. It clears the other fields, so that a cached
// network cannot depend on one of them by accident.
func (w World) common() World {
	w.Streams, w.Claims, w.Links, w.Orphans, w.Paths, w.Imported = nil, nil, nil, nil, nil, nil
	return w
}

// sameCommon reports whether two results of Input.common are equal. It ignores the parts of the cluster state that
// networkInput tracks.
func sameCommon(a, b World) bool {
	if (a.Registry == nil) != (b.Registry == nil) || !slices.Equal(a.Members, b.Members) {
		return false
	}
	if a.Registry != b.Registry && !reflect.DeepEqual(a.Registry.Hosts, b.Registry.Hosts) {
		return false
	}
	for _, w := range []*World{&a, &b} {
		w.Registry, w.Members, w.Index, w.Named = nil, nil, nil, nil // container names appear only in problems, which prevent caching
	}
	return reflect.DeepEqual(a, b)
}

func (w World) inputOf(n intent.Merged, cutOff map[string]bool) input {
	in := input{network: n, cutOff: cutOff}
	if n.Options.Internal {
		in.joined = w.joinedSubnets(n.Network)
	}
	if n.Kind() == intent.Routed {
		for _, c := range w.Claims {
			if slices.Contains(n.Pools, c.Pool) {
				in.claims = append(in.claims, c)
			}
		}
	}
	if r := w.Registry; r != nil {
		in.holders, in.agreed = r.Networks[n.Cluster].Holders, r.Index > 0
		for _, pool := range n.Pools {
			in.leases = append(in.leases, r.Leases.Sum(pool))
		}
	}
	return in
}

// invalidateChanged removes from the cache the networks whose input has changed. It returns the networks that may be
// cached.
func (p *Planner) review(w World, networks []intent.Merged, cutOff []map[string]bool) (mayRest map[uint32]bool) {
	now, samePaths := w.common(), maps.Equal(p.paths, w.Paths)
	if !sameCommon(p.world, now) {
		p.InvalidateAll()
	}
	if p.world = now; !samePaths {
		p.paths = maps.Clone(w.Paths)
	}
	p.reviewStreams(w.Streams)
	mayRest, overlap := map[uint32]bool{}, overlappingEachOther(networks)
	resting := map[uint32]*part{}
	for i, n := range networks {
		routed := n.Kind() == intent.Routed
		if n.Kind() == intent.LAN || routed && overlap[n.Cluster] {
			continue
		}
		mayRest[n.Cluster] = true
		if o := p.resting[n.Cluster]; o != nil && (samePaths || !routed) && reflect.DeepEqual(o.from, w.inputOf(n, cutOff[i])) && w.Leases().knows(o.newest) {
			resting[n.Cluster] = o
		}
	}
	p.resting = resting
	return mayRest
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
func (h Leases) knows(lease uint64) bool { return h.index == 0 || lease <= h.index }

func (p *Planner) reviewStreams(streams []cluster.Stream) {
	was := p.streams
	p.streams = make(map[cluster.HostID]indexedStream, len(streams))
	for _, s := range streams {
		old := was[s.Owner]
		delete(was, s.Owner)
		if old.Info == s.Info && reflect.ValueOf(old.Records).UnsafePointer() == reflect.ValueOf(s.Records).UnsafePointer() {
			p.streams[s.Owner] = old // record maps are immutable, so the same map means no change
			continue
		}
		now := indexedStream{s, map[uint32][]cluster.Record{}}
		for key, r := range s.Records {
			if r.Network != 0 {
				now.of[r.Network] = append(now.of[r.Network], r)
			}
			if old.Info != s.Info || old.Records[key] != r {
				delete(p.resting, r.Network)
			}
		}
		for network, records := range old.of {
			if len(records) != len(now.of[network]) {
				delete(p.resting, network)
			}
		}
		p.streams[s.Owner] = now
	}
	for _, gone := range was {
		for network := range gone.of {
			delete(p.resting, network)
		}
	}
}

// recordsToPlan returns a function that selects a host's records for the networks that are not cached.
func (p *Planner) recordsOfOthers(networks []intent.Merged) func(cluster.Stream) []cluster.Record {
	var awake []uint32
	for _, n := range networks {
		if p.resting[n.Cluster] == nil {
			awake = append(awake, n.Cluster)
		}
	}
	var out []cluster.Record
	return func(s cluster.Stream) []cluster.Record {
		of := p.streams[s.Owner].of
		out = out[:0]
		for _, network := range awake {
			out = append(out, of[network]...)
		}
		return out
	}
}

// planNetwork adds a network to plan and returns its segment. If the network is cached, the segment comes from an
// earlier plan.
func (p *Planner) planPart(s *Segment, remotes []remote, whole World, plan *Plan) *Segment {
	if o := p.resting[s.Cluster]; o != nil {
		plan.add(o.segment, o.Plan)
		for dev := range o.Devices {
			plan.Resting[dev] = true
		}
		return o.segment
	}
	w, from, objects := p.world, whole.inputOf(s.Merged, s.CutOff), 3*len(remotes)
	if s.Kind() == intent.Routed {
		w.Claims, w.Paths, objects = from.claims, p.paths, 0
	}
	o := &part{Plan: newPlan(w, objects), segment: s, from: from}
	o.addSegment(s, w, remotes, w.Leases())
	plan.add(s, o.Plan)
	for _, r := range remotes {
		o.newest = max(o.newest, r.Lease4, r.Lease6)
	}
	for _, e := range s.Endpoints {
		o.newest = max(o.newest, e.Lease4, e.Lease6)
	}
	if len(o.Problems) == 0 && w.Leases().knows(o.newest) {
		rest := kernel.State{}
		for key, object := range o.State {
			if !key.IsEntry() {
				rest[key] = object
			}
		}
		o.State, o.Owners, s.earlier, p.resting[s.Cluster] = rest, nil, nil, o
	}
	return s
}

// merge adds the separately computed plan of one network to plan.
func (plan *Plan) add(s *Segment, part *Plan) {
	for key, o := range part.State {
		if r, ok := o.(kernel.Route); ok {
			plan.route(s, r)
		} else {
			plan.State[key] = o
		}
	}
	plan.Interfaces, plan.CutOff = append(plan.Interfaces, part.Interfaces...), append(plan.CutOff, part.CutOff...)
	plan.Problems, plan.Records = append(plan.Problems, part.Problems...), append(plan.Records, part.Records...)
	maps.Copy(plan.ByEndpoint, part.ByEndpoint)
	maps.Copy(plan.Devices, part.Devices)
	maps.Copy(plan.Owners, part.Owners)
	maps.Copy(plan.GatewayHosts, part.GatewayHosts)
	maps.Copy(plan.narrow, part.narrow)
	for to, echo := range part.Echoes {
		echo.Container = cmp.Or(echo.Container, plan.Echoes[to].Container)
		plan.Echoes[to] = echo
	}
}
