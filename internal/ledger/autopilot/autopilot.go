package autopilot

import (
	"cmp"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// State is what the leader knows.
type State struct {
	Leader  string // ID of its own server
	Servers []Server
	Hosts   []Candidate // that are members of the cluster
	// Stable is how long a host must have been healthy before it becomes a
	// voter, and Replace how long a voter must have been out before another
	// takes its place.
	Stable, Replace time.Duration
}

// Server is one server of the present configuration.
type Server struct {
	ID      string // new with each log, so that a host may have two for a moment
	Host    cluster.HostID
	Voter   bool
	Healthy bool          // answers the leader, and keeps up
	For     time.Duration // since Healthy is as it is
	Silent  bool          // has not answered just now, or not yet: no majority may depend on it
	Current bool          // its log reaches the end of the leader's
	Lost    bool          // its log does not exist any more
}

// Candidate is a member that is, or could become, a voter.
type Candidate struct {
	ID      cluster.HostID
	Healthy bool // follows the leader
	For     time.Duration
	Gone    bool // forgotten, or about to leave
	Relayed bool // reached by way of others, without which it could not vote
}

// Action says what a Change does.
type Action string

const (
	None     Action = ""
	Add      Action = "enlist"  // let Host make an empty log, and add it without a vote
	Promote  Action = "promote" // give Server a vote
	Remove   Action = "remove"  // take Server out
	Transfer Action = "yield"   // let Server lead
)

// Change is one step. Why is for the log.
type Change struct {
	Action Action
	Host   cluster.HostID
	Server string
	Why    string
}

// VoterCount is how many voters a cluster of so many hosts has.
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

// Next names the next change, or None. The leader counts as healthy.
func Next(s State) Change {
	v := newView(s)
	for _, step := range []func() (Change, bool){v.removeUnwanted, v.promote, v.add, v.removeExtra, v.removeNonvoter} {
		if change, ok := step(); ok {
			return change
		}
	}
	return Change{}
}

// view is a State, sorted and classified.
type view struct {
	State
	target  int                     // number of voters
	gone    map[cluster.HostID]bool // false for a member
	voters  []Server                // all
	active  []Server                // voters that count: neither unwanted nor down
	pending []Server                // without a vote, and wanted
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
	// Longest healthy first; the order of the input does not matter.
	slices.SortFunc(v.Servers, func(a, b Server) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(b.For, a.For), cmp.Compare(a.ID, b.ID))
	})
	for i := range v.Servers {
		srv := &v.Servers[i]
		if srv.ID == s.Leader {
			srv.Healthy, srv.Silent, srv.Lost = true, false, false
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
	case s.Silent:
		return 1
	}
	return 0
}

// unwanted reports whether a server is to go, whatever the number of voters.
func (v *view) unwanted(s Server) bool {
	gone, member := v.gone[s.Host]
	return s.Lost || gone || !member
}

// isDown reports whether a server has been away for so long that another one takes
// its place.
func (v *view) isDown(s Server) bool { return !s.Healthy && s.For >= v.Replace }

// safe reports whether a majority of the voters is healthy and answers after one voter
// left, and one joined; "" is none.
func (v *view) safe(leaves, joins string) bool {
	voters, healthy := 0, 0
	for _, s := range v.Servers {
		if s.ID != joins && (!s.Voter || s.ID == leaves) {
			continue
		}
		if voters++; s.Healthy && !s.Silent {
			healthy++
		}
	}
	return voters > 0 && healthy > voters/2
}

// removeUnwanted removes the servers of hosts that are gone, and those whose log is
// lost, at once.
func (v *view) removeUnwanted() (Change, bool) {
	for _, s := range slices.Backward(v.Servers) { // the unhealthy ones first
		if !v.unwanted(s) {
			continue
		}
		why := "its host is no longer a cluster member"
		if s.Lost {
			why = "its Raft log was lost"
		}
		switch {
		case s.ID == v.Leader:
			if i := slices.IndexFunc(v.active, func(s Server) bool { return s.Healthy && !s.Silent && s.Current }); i >= 0 {
				return Change{Action: Transfer, Host: v.active[i].Host, Server: v.active[i].ID, Why: "the leader's host is leaving"}, true
			}
		case !s.Voter || v.safe(s.ID, ""):
			return Change{Action: Remove, Host: s.Host, Server: s.ID, Why: why}, true
		}
	}
	return Change{}, false
}

// wantedVoters is how many voters there should be, given who could be one. It is odd,
// unless that would remove a healthy one.
func (v *view) wantedVoters() int {
	have := len(v.active)
	n := min(v.target, have+len(v.pending)+len(v.candidates()))
	if n%2 == 0 {
		n--
	}
	return max(n, min(have, v.target))
}

// promote gives votes once all servers that are needed are ready, so that the
// cluster spends only a moment with an even number of voters.
func (v *view) promote() (Change, bool) {
	var ready []Server
	for _, s := range v.pending {
		if s.Healthy && s.Current {
			ready = append(ready, s)
		}
	}
	need := v.wantedVoters() - len(v.active)
	if need <= 0 || len(ready) < need || !v.safe("", ready[0].ID) {
		return Change{}, false
	}
	return Change{Action: Promote, Host: ready[0].Host, Server: ready[0].ID, Why: "the cluster needs another voter"}, true
}

// add adds hosts without a vote, as many as voters are missing.
func (v *view) add() (Change, bool) {
	candidates := v.candidates()
	if len(candidates) == 0 || v.wantedVoters() <= len(v.active)+len(v.pending) {
		return Change{}, false
	}
	return Change{Action: Add, Host: candidates[0].ID, Why: "the cluster needs another voter"}, true
}

// candidates are the hosts that may be added, the longest healthy one first, and relayed ones last.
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

// removeExtra removes a voter that was replaced, and one too many.
func (v *view) removeExtra() (Change, bool) {
	for _, s := range slices.Backward(v.voters) { // the unhealthy ones first
		if s.ID == v.Leader || !v.safe(s.ID, "") {
			continue
		}
		if len(v.active) > v.target || len(v.active) == v.target && v.isDown(s) {
			return Change{Action: Remove, Host: s.Host, Server: s.ID, Why: "the cluster has more voters than it needs"}, true
		}
	}
	return Change{}, false
}

// removeNonvoter removes servers that will not get a vote.
func (v *view) removeNonvoter() (Change, bool) {
	for _, s := range slices.Backward(v.Servers) {
		if !s.Voter && (v.isDown(s) || len(v.active) >= v.target) {
			return Change{Action: Remove, Host: s.Host, Server: s.ID, Why: "this non-voter will not be promoted"}, true
		}
	}
	return Change{}, false
}
