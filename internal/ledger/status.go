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

// Aliases for the types of subpackages that callers need.
type (
	Server             = rpc.Server
	Unreachable        = client.Unreachable
	JoinState          = bootstrap.Contact
	Report             = recovery.Report
	ReportHost         = recovery.ReportHost
	RefusedClaim       = recovery.RefusedClaim
	Guard              = recovery.Guard
	ConflictingCluster = discovery.ConflictingCluster
)

const (
	Voting    = rpc.Voting
	Nonvoting = rpc.Nonvoting
)

// Role is a host's role in replicating the cluster state.
type Role string

const (
	Joining Role = "joining" // has not joined a cluster yet
	Client  Role = "client"
	Voter   Role = "voter"
)

// Quorum holds the voter counts that determine whether the cluster has a quorum.
type Quorum struct {
	Voters    int `json:"voters"`
	Needed    int `json:"needed"`
	Reachable int `json:"reachable"` // healthy according to the leader; without a leader, responding to this host
}

// Status describes the state of a Ledger for status output.
type Status struct {
	Role             Role           `json:"role"`
	Cluster          cluster.ID     `json:"cluster,omitempty"`
	Voters           []Server       `json:"voters"`
	Leader           cluster.HostID `json:"leader,omitempty"` // "" if this host knows no leader
	Quorum           Quorum         `json:"quorum"`
	Reachable        bool           `json:"reachable"`     // a leader currently serves this host
	UnavailableSince time.Time      `json:"away,omitzero"` // when the leader became unavailable; the local copy may be that old
	Fresh            bool           `json:"fresh"`
	Gen              uint64         `json:"gen"`
	Index            uint64         `json:"index"`
	// BehindSince is the time since which the local copy is known to lack entries, and LeaderIndex is the highest index
	// seen at the leader. Both are zero during short lags.
	BehindSince time.Time `json:"behind,omitzero"`
	LeaderIndex uint64    `json:"leaderIndex,omitempty"`
	// Bootstrap describes the progress of joining or bootstrapping while this host has no cluster. Waiting lists the
	// hosts that it queries.
	Bootstrap string      `json:"founding,omitempty"`
	Waiting   []JoinState `json:"waiting,omitempty"`
	// Refused is the reason why the cluster denies this host a session.
	Refused cluster.Code `json:"refused,omitempty"`
	// Error describes what the host is waiting for or what is wrong, and is empty if the host is healthy. It starts
	// with "joining: " while the host has no cluster.
	Error string `json:"error,omitempty"`

	// Condition classifies Error for other components of this host.
	Condition Condition            `json:"-"`
	Detail    string               `json:"-"` // the evidence for Condition
	Conflicts []ConflictingCluster `json:"-"`
}

// Condition is the kind of problem that a Status reports.
type Condition int

// The possible conditions.
const (
	Healthy          Condition = iota
	SaveFailed                 // the local copy cannot be written to disk
	NotAdmitted                // this host has no session; see Status.Refused
	ClusterDissolved           // the cluster was dissolved while this host was offline and had networks
	ClusterConflict            // see Status.Conflicts
	NoQuorum                   // too few voters respond; see Status.Missing
	NoLeader                   // no leader serves this host, for another reason
	NotJoined                  // this host cannot join a cluster
	Lagging                    // the only problem is that the local copy lags; see Status.BehindSince
)

// Age returns how long the local copy may have been out of date, or 0 if it is current.
func (s Status) Age(now time.Time) (age time.Duration) {
	for _, since := range []time.Time{s.UnavailableSince, s.BehindSince} {
		if !since.IsZero() {
			age = max(age, now.Sub(since))
		}
	}
	return age
}

// Missing returns the voters that are not considered reachable.
func (s Status) Missing() []Server {
	return slices.DeleteFunc(slices.Clone(s.Voters), func(v Server) bool { return v.Healthy || v.Suffrage == Nonvoting })
}

// Status returns the current status.
func (l *Ledger) Status() Status {
	available, reason := l.self.Available.Get() // read first; the cluster ID and servers are set before availability
	own := l.State()
	s := Status{
		Cluster: l.ID(), Gen: own.Gen, Index: own.Index, Fresh: l.Fresh(),
		Voters: slices.Clone(l.peers.QuorumServers()), Reachable: available, UnavailableSince: l.self.Available.UnavailableSince(),
	}
	lag := l.client.Lag(own)
	s.BehindSince, s.LeaderIndex = lag.Since, lag.Index
	answered := l.peers.LastResponders()
	s.count(answered)
	switch r := l.self.Replica(); {
	case r != nil && slices.Contains(r.Voters(), r.ID):
		s.Role = Voter
	case s.Cluster == "":
		s.Role = Joining
	default:
		s.Role = Client
	}
	saveError, refused, prepareErr, stuck := l.cache.Failure(), l.self.Refusal(), l.client.PrepareError(), l.discovery.Stuck()
	conflict, conflicting := l.discovery.Conflict()
	s.Conflicts = conflicting
	switch {
	case saveError != nil:
		s.Condition, s.Detail = SaveFailed, saveError.Error()
	case refused != nil:
		s.Condition, s.Detail, s.Refused = NotAdmitted, refused.Text, refused.Code
	case stuck != "":
		s.Condition, s.Detail = ClusterDissolved, stuck
	case prepareErr != nil:
		s.Condition, s.Detail = NotAdmitted, prepareErr.Error()
	case reason == "" && len(conflicting) > 0:
		s.Condition, s.Detail = ClusterConflict, conflict
	case reason == "" && conflict != "":
		s.Condition, s.Detail = NotJoined, conflict
	case reason == "" && !s.BehindSince.IsZero():
		s.Condition, s.Detail = Lagging, fmt.Sprintf("this host's copy of the cluster state is behind: it is at index %d, and the leader's is at %d", s.Index, s.LeaderIndex)
	case reason == "":
	case !available && answered != nil && s.Quorum.Voters > 0 && s.Quorum.Reachable < s.Quorum.Needed:
		s.Condition, s.Detail = NoQuorum, fmt.Sprintf("%s; %d of %d voters respond, %d needed", reason, s.Quorum.Reachable, s.Quorum.Voters, s.Quorum.Needed)
	default:
		s.Condition, s.Detail = NoLeader, reason
	}
	if s.Error = s.Detail; s.Condition == NoQuorum {
		s.Error += l.client.RecoveryAdvice(s.Missing())
	}
	if s.Role != Joining {
		return s
	}
	search := l.discovery.Status()
	s.Bootstrap, s.Waiting = search.Text, search.Members
	switch closed := l.server.LogError(); {
	case closed != nil: // this host is bootstrapping a cluster but cannot open its log
		s.Condition, s.Detail, s.Error = NotJoined, closed.Error(), "joining: "+closed.Error()
	case search.Running && !search.Stuck:
		s.Condition, s.Detail, s.Error = Healthy, "", ""
	default:
		if s.Error = "joining: " + s.Error; s.Condition != SaveFailed && s.Condition != NotAdmitted {
			s.Condition = NotJoined
		}
	}
	return s
}

// count sets Leader and Quorum. Without a leader there is no health information, so the voters that responded in the
// last leader search count as healthy.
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

// Admit returns an error if the host was removed from the cluster, or if the cluster is closed and does not list it.
func (l *Ledger) Admit(id cluster.HostID) error {
	if h := l.State().Hosts[id]; h.Tombstone {
		return fmt.Errorf("host %s (%s) was removed from the cluster; run `isthmus reset` on it, so that it joins as a new host", h.Name, id.Short())
	}
	if l.cfg.IsClosed && !l.Knows(id) {
		return fmt.Errorf("host %s is not a member, and a cluster without a key admits no new one", id.Short())
	}
	return nil
}

// Knows reports whether the host is registered in the cluster and has not been removed.
func (l *Ledger) Knows(id cluster.HostID) bool {
	h, known := l.State().Hosts[id]
	return known && !h.Tombstone
}
