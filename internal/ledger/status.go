package ledger

import (
	"fmt"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/bootstrap"
	"github.com/isthmus-net/isthmus/internal/ledger/client"
	"github.com/isthmus-net/isthmus/internal/ledger/discovery"
	"github.com/isthmus-net/isthmus/internal/ledger/recovery"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
)

// What other packages need of the parts.
type (
	Server       = rpc.Server
	Unreachable  = client.Unreachable
	JoinState    = bootstrap.Contact
	Report       = recovery.Report
	Heard        = recovery.Heard
	RefusedClaim = recovery.RefusedClaim
	Guard        = recovery.Guard
	Rival        = discovery.Rival
)

const (
	Voting    = rpc.Voting
	Nonvoting = rpc.Nonvoting
)

// Role is what a host is to the log.
type Role string

const (
	Joining Role = "joining" // belongs to no cluster yet
	Client  Role = "client"
	Voter   Role = "voter"
)

// Quorum counts voters.
type Quorum struct {
	Voters    int `json:"voters"`
	Needed    int `json:"needed"`
	Reachable int `json:"reachable"` // healthy, says the leader; without one, those that answer this host
}

// Status describes a ledger for people.
type Status struct {
	Role      Role           `json:"role"`
	Cluster   cluster.ID     `json:"cluster,omitempty"`
	Voters    []Server       `json:"voters"`
	Leader    cluster.HostID `json:"leader,omitempty"` // "" when this host knows none
	Quorum    Quorum         `json:"quorum"`
	Reachable bool           `json:"reachable"`     // the leader serves this host now
	Away      time.Time      `json:"away,omitzero"` // since when none does: this host's copy of the registry may be as old
	Fresh     bool           `json:"fresh"`
	Gen       uint64         `json:"gen"`
	Index     uint64         `json:"index"`
	// Behind is the time since which this host's copy is known to lack entries, and LeaderIndex the newest index that was seen at
	// the leader. Both are zero during short lags.
	Behind      time.Time `json:"behind,omitzero"`
	LeaderIndex uint64    `json:"leaderIndex,omitempty"`
	// Founding says how a cluster comes to be, while this host has none, and
	// Waiting whom it asks.
	Founding string      `json:"founding,omitempty"`
	Waiting  []JoinState `json:"waiting,omitempty"`
	// Refused is why the cluster gives this host no session.
	Refused cluster.Code `json:"refused,omitempty"`
	// Error says what the host waits for, or what is wrong: empty when all is
	// well. While joining it begins with "joining: ".
	Error string `json:"error,omitempty"`

	// What Error says, for programs on this host.
	Trouble Trouble `json:"-"`
	Seen    string  `json:"-"` // what shows it
	Rivals  []Rival `json:"-"`
}

// Trouble is the kind of what is wrong.
type Trouble int

// The kinds.
const (
	Well       Trouble = iota
	Unsaved            // the copy of the registry cannot be written
	Unadmitted         // this host has no session: see Status.Refused
	Stranded           // its cluster dissolved into another one while it was away with networks
	Rivalled           // see Status.Rivals
	NoQuorum           // too few voters answer: see Status.Missing
	Unserved           // no leader serves it, for another reason
	Unjoined           // it finds no cluster
	Lagging            // its copy is behind the leader's, and nothing else is wrong: see Status.Behind
)

// Age returns for how long this host's copy may have been out of date, and 0 if the copy is current.
func (s Status) Age(now time.Time) (age time.Duration) {
	for _, since := range []time.Time{s.Away, s.Behind} {
		if !since.IsZero() {
			age = max(age, now.Sub(since))
		}
	}
	return age
}

// Missing lists the voters that do not count as reachable.
func (s Status) Missing() []Server {
	return slices.DeleteFunc(slices.Clone(s.Voters), func(v Server) bool { return v.Healthy || v.Suffrage == Nonvoting })
}

// Status describes the ledger for people.
func (l *Ledger) Status() Status {
	available, reason := l.self.Available.Get() // first: the cluster and its servers are known before
	own := l.Registry()
	s := Status{
		Cluster: l.ID(), Gen: own.Gen, Index: own.Index, Fresh: l.Fresh(),
		Voters: slices.Clone(l.peers.Servers()), Reachable: available, Away: l.self.Available.Away(),
	}
	lag := l.client.Lag(own)
	s.Behind, s.LeaderIndex = lag.Since, lag.Index
	answered := l.peers.Answered()
	s.count(answered)
	switch r := l.self.Replica(); {
	case r != nil && slices.Contains(r.Voters(), r.ID):
		s.Role = Voter
	case s.Cluster == "":
		s.Role = Joining
	default:
		s.Role = Client
	}
	saveError, refused, unprepared, stuck := l.cache.Failure(), l.self.Refused(), l.client.Unprepared(), l.discovery.Stuck()
	conflict, rivals := l.discovery.Conflict()
	s.Rivals = rivals
	switch {
	case saveError != nil:
		s.Trouble, s.Seen = Unsaved, saveError.Error()
	case refused != nil:
		s.Trouble, s.Seen, s.Refused = Unadmitted, refused.Text, refused.Code
	case stuck != "":
		s.Trouble, s.Seen = Stranded, stuck
	case unprepared != nil:
		s.Trouble, s.Seen = Unadmitted, unprepared.Error()
	case reason == "" && len(rivals) > 0:
		s.Trouble, s.Seen = Rivalled, conflict
	case reason == "" && conflict != "":
		s.Trouble, s.Seen = Unjoined, conflict
	case reason == "" && !s.Behind.IsZero():
		s.Trouble, s.Seen = Lagging, fmt.Sprintf("this host's copy of the cluster state is behind: it is at index %d, and the leader's is at %d", s.Index, s.LeaderIndex)
	case reason == "":
	case !available && answered != nil && s.Quorum.Voters > 0 && s.Quorum.Reachable < s.Quorum.Needed:
		s.Trouble, s.Seen = NoQuorum, fmt.Sprintf("%s; %d of %d voters respond, %d needed", reason, s.Quorum.Reachable, s.Quorum.Voters, s.Quorum.Needed)
	default:
		s.Trouble, s.Seen = Unserved, reason
	}
	if s.Error = s.Seen; s.Trouble == NoQuorum {
		s.Error += l.client.LostRemedy(s.Missing())
	}
	if s.Role != Joining {
		return s
	}
	search := l.discovery.Status()
	s.Founding, s.Waiting = search.Text, search.Members
	switch closed := l.server.Closed(); {
	case closed != nil: // it founds a cluster, and its log cannot be opened
		s.Trouble, s.Seen, s.Error = Unjoined, closed.Error(), "joining: "+closed.Error()
	case search.Running && !search.Stuck:
		s.Trouble, s.Seen, s.Error = Well, "", ""
	default:
		if s.Error = "joining: " + s.Error; s.Trouble != Unsaved && s.Trouble != Unadmitted {
			s.Trouble = Unjoined
		}
	}
	return s
}

// count fills in who leads, and the quorum. Without a leader nobody knows who is
// healthy; then those count that answered when one was searched for.
func (s *Status) count(answered map[cluster.HostID]bool) {
	for i := range s.Voters {
		v := &s.Voters[i]
		if !s.Reachable {
			v.Leader, v.Healthy = false, answered[v.Host]
		}
		if v.Leader {
			s.Leader = v.Host
		}
		if v.Suffrage == Nonvoting {
			continue
		}
		if s.Quorum.Voters++; v.Healthy {
			s.Quorum.Reachable++
		}
	}
	s.Quorum.Needed = s.Quorum.Voters/2 + 1
}

// Admit refuses a host that was taken out of the cluster.
func (l *Ledger) Admit(id cluster.HostID) error {
	if h := l.Registry().Hosts[id]; h.Tombstone {
		return fmt.Errorf("host %s (%s) was removed from the cluster; run `isthmus reset` on it, so that it joins as a new host", h.Name, id.Short())
	}
	return nil
}

// Knows reports whether the cluster has a host, and did not remove it.
func (l *Ledger) Knows(id cluster.HostID) bool {
	h, known := l.Registry().Hosts[id]
	return known && !h.Tombstone
}
