package plan

import (
	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Gossip is the part of an Input that comes from gossip.
type Gossip struct {
	Pending bool
	Members []cluster.Member
	Streams []cluster.Stream
}

// Gossip returns the part of the input that comes from gossip.
func (input Input) Gossip() Gossip {
	return Gossip{Pending: input.GossipPending, Members: input.Members, Streams: input.Streams}
}

// GossipScope describes which records of other hosts a plan depends on, including its policies and probes.
type GossipScope struct {
	usesNames map[uint32]bool // has an entry for each network of the plan
}

// GossipScope returns the scope of the plan. The names of remote containers appear only in policies and in problems.
func (plan *Plan) GossipScope() GossipScope {
	hasProblem := map[string]bool{}
	for _, p := range plan.Problems {
		hasProblem[p.Network] = true
	}

	usesNames := make(map[uint32]bool, len(plan.Segments))
	for _, s := range plan.Segments {
		usesNames[s.Cluster] = s.HasLists() || hasProblem[intent.PoolText(s.Pools)]
	}

	return GossipScope{usesNames}
}

// Differs reports whether the plan, which was computed from before, may be different for now.
func (scope GossipScope) Differs(before, now Gossip) bool {
	if before.Pending != now.Pending || len(before.Streams) != len(now.Streams) || !sameMembers(before.Members, now.Members) {
		return true
	}

	streams := make(map[cluster.HostID]*cluster.Stream, len(before.Streams))
	for i, s := range before.Streams {
		streams[s.Owner] = &before.Streams[i]
	}

	for _, s := range now.Streams {
		old := streams[s.Owner]
		if old == nil || old.Info != s.Info {
			return true
		}

		for _, key := range s.ChangedKeys(*old) {
			if scope.includesChange(key, *old, s) {
				return true
			}
		}
	}

	return false
}

// includesChange reports whether the plan may depend on the change of one record.
func (scope GossipScope) includesChange(key cluster.RecordKey, before, now cluster.Stream) bool {
	isInBoth := func(key cluster.RecordKey) bool {
		_, existed := before.Records[key]
		_, exists := now.Records[key]

		return existed && exists
	}

	usesNames, isLocal := scope.usesNames[key.Network]

	switch {
	case isLocal:
		return usesNames || !isInBoth(key) || withoutNames(before.Records[key]) != withoutNames(now.Records[key])
	case key.Network == 0: // The plan takes the blocks of other hosts from the cluster state.
		return before.Tunnel() != now.Tunnel()
	}

	// Of other networks, guardTunnels needs to know only whether the host has them, and NetworksWithLists whether they have lists.
	return !isInBoth(cluster.RecordKey{Network: key.Network}) || before.Records[key].HasLists != now.Records[key].HasLists
}

// withoutNames clears what only service discovery needs to know about a container.
func withoutNames(r cluster.Record) cluster.Record {
	r.Name = ""
	r.Names = ""
	r.Services = ""
	r.ServicesPending = false
	r.Waiting = false
	r.Draining = false
	r.LocalData = false
	r.Listing = ""

	return r
}

// sameMembers reports whether two lists contain the same members, in any order.
func sameMembers(a, b []cluster.Member) bool {
	if len(a) != len(b) {
		return false
	}

	known := Cluster{Members: a, Index: IndexOf(a)}
	for _, m := range b {
		if known.Member(m.ID) != m {
			return false
		}
	}

	return true
}
