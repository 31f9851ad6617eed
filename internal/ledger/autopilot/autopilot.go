package autopilot

import (
	"cmp"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// State is the leader's view of the cluster, and the input of Next.
type State struct {
	Leader  string // ID of the leader's own server
	Servers []Server
	Hosts   []Candidate // hosts in the cluster state
	// Stable is how long a host must be healthy before it can become a voter. Replace is how long a voter must be
	// unhealthy before it is replaced.
	Stable, Replace time.Duration
}

// Server is a server in the current Raft configuration.
type Server struct {
	ID           string // unique per Raft log, so a host may briefly have two
	Host         cluster.HostID
	Voter        bool
	Healthy      bool          // responds to the leader and keeps up with the log
	For          time.Duration // time since Healthy last changed
	Unresponsive bool          // has not responded recently; a quorum must not depend on it
	CaughtUp     bool          // its log has caught up with the leader's
	Lost         bool          // its log no longer exists
}

// Candidate is a cluster member that is or could become a voter.
type Candidate struct {
	ID      cluster.HostID
	Healthy bool // is following the leader
	For     time.Duration
	Gone    bool // removed, or about to leave
	Removed bool // implies Gone; unlike a host that is about to leave, it does not wait for its server's removal
	Relayed bool // reachable only through relays, so its vote would depend on other hosts
}

// Action is the kind of a Change.
type Action string

const (
	None     Action = ""
	Add      Action = "enlist"  // have Host create an empty log, and add it as a non-voter
	Promote  Action = "promote" // make Server a voter
	Remove   Action = "remove"  // remove Server from the configuration
	Transfer Action = "yield"   // transfer leadership to Server
)

// Change is a single change to the Raft configuration or leadership. Reason is used only for logging.
type Change struct {
	Action Action
	Host   cluster.HostID
	Server string
	Reason string
}

// VoterCount returns the target number of voters for a cluster with the given number of hosts.
func VoterCount(hosts int) int {
	switch {
	case hosts <= 2:
		return 1
	case hosts <= 6:
		return 3
	default:
		return 5
	}
}

// Next returns the next change to make. Its Action is None if no change is needed. The leader is always considered
// healthy.
func Next(s State) Change {
	v := newView(s)
	for _, step := range []func() (Change, bool){v.removeUnwanted, v.promote, v.add, v.removeExtra, v.removeNonvoter} {
		if change, ok := step(); ok {
			return change
		}
	}
	return Change{}
}

// view is a State whose servers are sorted and classified.
type view struct {
	State
	target  int                     // target number of voters
	gone    map[cluster.HostID]bool // by host; false for current members
	voters  []Server                // all voters
	active  []Server                // voters that are neither unwanted nor down
	pending []Server                // non-voters that are neither unwanted nor down
}

func newView(s State) *view {
	v := &view{State: s, gone: map[cluster.HostID]bool{}}
	members := 0
	for _, h := range s.Hosts {
		if v.gone[h.ID] = h.Gone; !h.Gone {
			members++
		}
	}
	v.target = VoterCount(members)
	v.Servers = slices.Clone(s.Servers)
	// Put the servers that have been healthy longest first. The result is independent of the input order.
	slices.SortFunc(v.Servers, func(a, b Server) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(b.For, a.For), cmp.Compare(a.ID, b.ID))
	})
	for i := range v.Servers {
		srv := &v.Servers[i]
		if srv.ID == s.Leader {
			srv.Healthy, srv.Unresponsive, srv.Lost = true, false, false
		}
		if srv.Voter {
			v.voters = append(v.voters, *srv)
		}
		switch {
		case v.unwanted(*srv) || v.isDown(*srv):
		case srv.Voter:
			v.active = append(v.active, *srv)
		default:
			v.pending = append(v.pending, *srv)
		}
	}
	return v
}

func rank(s Server) int {
	switch {
	case !s.Healthy:
		return 2
	case s.Unresponsive:
		return 1
	}
	return 0
}

// unwanted reports whether a server must be removed regardless of the number of voters.
func (v *view) unwanted(s Server) bool {
	gone, member := v.gone[s.Host]
	return s.Lost || gone || !member
}

// isRemoved reports whether the host of a server is no longer a member.
func (v *view) isRemoved(s Server) bool {
	return !slices.ContainsFunc(v.Hosts, func(h Candidate) bool { return h.ID == s.Host && !h.Removed })
}

// isDown reports whether a server has been unhealthy long enough to be replaced.
func (v *view) isDown(s Server) bool { return !s.Healthy && s.For >= v.Replace }

// safe reports whether a quorum of healthy, responsive voters remains after the voter leaves is removed and the server
// joins is promoted. Either ID may be "".
func (v *view) safe(leaves, joins string) bool {
	voters, healthy := 0, 0
	for _, s := range v.Servers {
		if s.ID != joins && (!s.Voter || s.ID == leaves) {
			continue
		}
		if voters++; s.Healthy && !s.Unresponsive {
			healthy++
		}
	}
	return voters > 0 && healthy > voters/2
}

// removeUnwanted removes, without any delay, a server whose host is gone or whose log is lost.
func (v *view) removeUnwanted() (Change, bool) {
	for _, s := range slices.Backward(v.Servers) { // unhealthy servers first
		if !v.unwanted(s) {
			continue
		}
		why := "its host is no longer a cluster member"
		if s.Lost {
			why = "its Raft log was lost"
		}
		switch {
		case s.ID == v.Leader:
			if i := slices.IndexFunc(v.active, func(s Server) bool { return s.Healthy && !s.Unresponsive && s.CaughtUp }); i >= 0 {
				return Change{Action: Transfer, Host: v.active[i].Host, Server: v.active[i].ID, Reason: "the leader's host is leaving"}, true
			}
		case !s.Voter || v.safe(s.ID, ""):
			return Change{Action: Remove, Host: s.Host, Server: s.ID, Reason: why}, true
		}
	}
	return Change{}, false
}

// wantedVoters returns the number of voters to aim for with the available candidates. The number is odd, unless that
// would require removing a healthy voter.
func (v *view) wantedVoters() int {
	have := len(v.active)
	n := min(v.target, have+len(v.pending)+len(v.candidates()))
	if n%2 == 0 {
		n--
	}
	return max(n, min(have, v.target))
}

// promote promotes a non-voter, but only once all needed non-voters are ready. This minimizes the time for which the
// cluster has an even number of voters.
func (v *view) promote() (Change, bool) {
	var ready []Server
	for _, s := range v.pending {
		if s.Healthy && s.CaughtUp {
			ready = append(ready, s)
		}
	}
	need := v.wantedVoters() - len(v.active)
	if need <= 0 || len(ready) < need || !v.safe("", ready[0].ID) {
		return Change{}, false
	}
	return Change{Action: Promote, Host: ready[0].Host, Server: ready[0].ID, Reason: "the cluster needs another voter"}, true
}

// add adds a host as a non-voter while voters are missing.
func (v *view) add() (Change, bool) {
	candidates := v.candidates()
	if len(candidates) == 0 || v.wantedVoters() <= len(v.active)+len(v.pending) {
		return Change{}, false
	}
	return Change{Action: Add, Host: candidates[0].ID, Reason: "the cluster needs another voter"}, true
}

// candidates returns the hosts that may be added. Relayed hosts come last; otherwise, the host that has been healthy
// longest comes first.
func (v *view) candidates() []Candidate {
	var out []Candidate
	for _, h := range v.Hosts {
		if !h.Gone && h.Healthy && h.For >= v.Stable && !slices.ContainsFunc(v.Servers, func(s Server) bool { return s.Host == h.ID }) {
			out = append(out, h)
		}
	}
	last := func(h Candidate) int {
		if h.Relayed {
			return 1
		}
		return 0
	}
	slices.SortFunc(out, func(a, b Candidate) int {
		return cmp.Or(cmp.Compare(last(a), last(b)), cmp.Compare(b.For, a.For), cmp.Compare(a.ID, b.ID))
	})
	return out
}

// removeExtra removes a voter that has been replaced or that exceeds the target number.
func (v *view) removeExtra() (Change, bool) {
	hasRemovedVoter := slices.ContainsFunc(v.voters, v.isRemoved)
	for _, s := range slices.Backward(v.voters) { // unhealthy servers first
		if s.ID == v.Leader || !v.safe(s.ID, "") {
			continue
		}

		// The quorum would depend on a removed host, which may have stopped too recently to appear unresponsive.
		if s.Healthy && hasRemovedVoter {
			continue
		}

		exceedsTarget := len(v.active) > v.target
		isReplaced := len(v.active) == v.target && v.isDown(s)
		if exceedsTarget || isReplaced {
			return Change{Action: Remove, Host: s.Host, Server: s.ID, Reason: "the cluster has more voters than it needs"}, true
		}
	}
	return Change{}, false
}

// removeNonvoter removes a non-voter that will not be promoted.
func (v *view) removeNonvoter() (Change, bool) {
	for _, s := range slices.Backward(v.Servers) {
		if !s.Voter && (v.isDown(s) || len(v.active) >= v.target) {
			return Change{Action: Remove, Host: s.Host, Server: s.ID, Reason: "this non-voter will not be promoted"}, true
		}
	}
	return Change{}, false
}
