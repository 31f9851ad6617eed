package bootstrap

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Promise records a host's agreement that another host may bootstrap a specific cluster.
type Promise struct {
	Cluster      cluster.ID     `json:"cluster"`
	Bootstrapper cluster.HostID `json:"founder"`
	Name         string         `json:"name"` // name of the bootstrapping host
	At           netip.AddrPort `json:"at"`
}

// Answer is a host's description of itself, in response to a query.
type Answer struct {
	Host          cluster.HostID `json:"host"`
	Name          string         `json:"name"`
	Cluster       cluster.ID     `json:"cluster,omitempty"` // "" if the host has no cluster
	Empty         bool           `json:"empty,omitempty"`   // the cluster has no pools
	Bootstrapping cluster.ID     `json:"founds,omitempty"`  // cluster that the host is about to bootstrap
	Promise       Promise        `json:"promise,omitzero"`
}

// Event is an input of the Machine.
type Event interface{ event() }

type (
	// Wanted reports that a command is waiting for a cluster.
	Wanted struct{}
	// NotWanted reports that no command is waiting any longer.
	NotWanted struct{}
	// Tick advances the clock that schedules repeated queries.
	Tick struct {
		NextID cluster.ID // an unused cluster ID
		Jitter float64    // random number from 0 to 1
	}
	// Answered completes an Ask with the peer's response or an error.
	Answered struct {
		Peer   string
		At     netip.AddrPort // address that was queried, if known
		Self   bool           // the peer is this host
		Answer Answer
		Other  cluster.ID // a second cluster with networks, found at another address of the same entry
		Err    string
		Down   bool // no connection could be opened
	}
	// PromiseAnswered completes an AskPromise. If OK is false and Err is empty, the peer objected, and Answer shows
	// why.
	PromiseAnswered struct {
		Peer    string
		Cluster cluster.ID
		OK      bool
		Answer  Answer
		Err     string
	}
	// BootstrapAnswered completes an AskToBootstrap.
	BootstrapAnswered struct {
		Peer   string
		Answer Answer
		Err    string
	}
	// ClusterCreated completes a CreateCluster. Err is empty on success.
	ClusterCreated struct{ Err string }
	// Joined completes a JoinCluster. Err is empty on success.
	Joined struct{ Err string }
	// PromiseAsked reports that another host has requested a promise. Token is returned in the AnswerPromise effect.
	PromiseAsked struct {
		Promise Promise
		Force   bool
		Token   any
	}
	// MemberSeen reports that a member of a cluster has queried this host.
	MemberSeen struct{ At netip.AddrPort }
)

func (Wanted) event()            {}
func (NotWanted) event()         {}
func (Tick) event()              {}
func (Answered) event()          {}
func (PromiseAnswered) event()   {}
func (BootstrapAnswered) event() {}
func (ClusterCreated) event()    {}
func (Joined) event()            {}
func (PromiseAsked) event()      {}
func (MemberSeen) event()        {}

// Effect is an action that the caller of Machine.Step must perform. Ask, AskPromise, AskToBootstrap, CreateCluster and
// JoinCluster are asynchronous. Each completes with its event, and these events may arrive in any order. The other
// effects must complete before any later effect starts.
type Effect interface{ effect() }

type (
	// Ask queries a peer for its identity and cluster.
	Ask struct{ Peer string }
	// AskToBootstrap asks a peer to bootstrap a cluster.
	AskToBootstrap struct{ Peer string }
	// AskPromise asks a peer to agree that this host may bootstrap a cluster.
	AskPromise struct {
		Peer    string
		Cluster cluster.ID
		Force   bool
	}
	// SavePromise writes a promise to disk. The zero value deletes the stored promise.
	SavePromise struct{ Promise Promise }
	// AnswerPromise responds to PromiseAsked. If the promise is granted, it follows a SavePromise.
	AnswerPromise struct {
		Token any
		OK    bool
	}
	// CreateCluster creates a cluster with this host as its only voter.
	CreateCluster struct{ Cluster cluster.ID }
	// JoinCluster joins the cluster to which the given peers belong.
	JoinCluster struct {
		Cluster cluster.ID
		Peers   []string
	}
)

func (Ask) effect()            {}
func (AskToBootstrap) effect() {}
func (AskPromise) effect()     {}
func (SavePromise) effect()    {}
func (AnswerPromise) effect()  {}
func (CreateCluster) effect()  {}
func (JoinCluster) effect()    {}

// Verdict is the action that a cluster takes when it discovers another cluster. Clusters never merge their state.
type Verdict string

const (
	Remain   Verdict = "stay"     // the other cluster dissolves into this one
	Dissolve Verdict = "dissolve" // this cluster dissolves into the other one
	Conflict Verdict = "apart"    // both clusters continue and reject each other
)

// Compare returns the verdict for the cluster own after it has discovered the cluster other. A cluster is empty if it
// has no pools. The verdicts that the two sides compute are always consistent.
func Compare(own cluster.ID, empty bool, other cluster.ID, otherEmpty bool) Verdict {
	switch {
	case !empty && !otherEmpty:
		return Conflict
	case empty && (!otherEmpty || other < own):
		return Dissolve
	}
	return Remain
}

// Contact describes an entry of JOIN or another known host.
type Contact struct {
	Entry   string         `json:"entry"`
	Name    string         `json:"name,omitempty"` // set once the host has responded
	Address netip.AddrPort `json:"address"`        // zero while the entry cannot be resolved
	Self    bool           `json:"self,omitempty"`
	Cluster cluster.ID     `json:"cluster,omitempty"`
	Error   string         `json:"error,omitempty"` // why the host does not respond; empty if it does
}

// Members returns the entries of JOIN in their configured order, followed by the other known hosts.
func (m *Machine) Members() []Contact {
	var out []Contact
	for _, p := range m.peers {
		s := Contact{Entry: p.name, Address: p.at, Self: p.self}
		switch {
		case p.answered:
			s.Name, s.Cluster = p.answer.Name, p.answer.Cluster
		case p.err != "":
			s.Error = p.err
		default:
			s.Error = "not contacted yet"
		}
		out = append(out, s)
	}
	return out
}

// Text describes what the host is waiting for. stuck is true if it cannot make progress without user action.
func (m *Machine) Text() (text string, stuck bool) {
	ids, _ := m.clusters()
	switch {
	case len(ids) > 1:
		return m.conflictText(ids), true
	case m.joinError != "":
		return m.joinError, true
	case m.createError != "":
		return m.createError, true
	case len(ids) == 1:
		return fmt.Sprintf("joining cluster %s", ids[0]), false
	case m.creating != "":
		return fmt.Sprintf("bootstrapping cluster %s", m.creating), false
	}
	why := ""
	if m.mayBootstrap() {
		why = m.blocker()
	} else {
		why = m.firstHostError()
	}
	if why != "" {
		return why, !m.awaitsFirstAnswer()
	}
	text = "no cluster yet; creating the first network bootstraps one"
	if who := m.describeResponses(); who != "" {
		text += "; hosts in JOIN: " + who
	}
	return text, false
}

// awaitsFirstAnswer reports whether the first query to any peer is still in flight. It ignores the extra entries of
// JOIN.
func (m *Machine) awaitsFirstAnswer() bool {
	for i, p := range m.peers {
		if !m.isExtra(i) && !p.answered && p.err == "" {
			return true
		}
	}
	return false
}

// firstHostError returns the reason why the first host in JOIN has not bootstrapped the cluster, or "" if no reason is
// known.
func (m *Machine) firstHostError() string {
	first := m.peers[0]
	switch {
	case first.err != "" && !first.answered:
		return fmt.Sprintf("%s is the first host in JOIN and must bootstrap the cluster, but does not respond (%s); correct JOIN or start that host", first.label(), first.err)
	case first.refusal != "":
		return fmt.Sprintf("%s, the first host in JOIN, did not bootstrap the cluster: %s", first.label(), first.refusal)
	}
	return ""
}

// blocker returns the reason why this host may not bootstrap a cluster now, or "" if it may.
func (m *Machine) blocker() string {
	if m.cfg.Force {
		return ""
	}
	if p := m.promise; p.Bootstrapper != "" {
		return fmt.Sprintf("%s (%s) had started to bootstrap cluster %s with this host; start that host with its previous state or, if the state is lost, set FOUND=force on this host to bootstrap a new cluster", p.Name, p.At, p.Cluster)
	}
	var free []cluster.HostID
	var missing []string
	for i := range m.peers {
		p := &m.peers[i]
		switch {
		case p.answered && !p.self && p.answer.Promise.Bootstrapper != "" && p.answer.Promise.Bootstrapper != m.cfg.Host:
			other := p.answer.Promise
			return fmt.Sprintf("%s reports that %s (%s) is bootstrapping cluster %s; start that host with its previous state or, if the state is lost, set FOUND=force on this host to bootstrap a new cluster", p.label(), other.Name, other.At, other.Cluster)
		case p.member && !p.answered:
			return fmt.Sprintf("%s belongs to a cluster that knows this host, but does not respond (%s); start it or add another member of that cluster to JOIN", p.label(), p.err)
		case !m.hasVote(p):
		case p.answered && !slices.Contains(free, p.host(m.cfg.Host)):
			free = append(free, p.host(m.cfg.Host))
		case !p.answered && p.err != "":
			missing = append(missing, fmt.Sprintf("%s does not respond (%s)", p.label(), p.err))
		}
	}
	if m.majority(len(free)) {
		return ""
	}
	return fmt.Sprintf("%d of %d hosts in JOIN respond, but a majority must confirm that no cluster exists yet: %s; correct JOIN or start those hosts",
		len(free), m.voterCount(), strings.Join(missing, "; "))
}

func (p *contact) host(own cluster.HostID) cluster.HostID {
	if p.self {
		return own
	}
	return p.answer.Host
}

// describeResponses describes which entries of JOIN respond and which do not.
func (m *Machine) describeResponses() string {
	var responding, unresponsive []string
	for _, p := range m.peers {
		switch {
		case !p.join, p.self, !p.answered && p.err == "":
		case p.answered:
			responding = append(responding, p.label())
		default:
			unresponsive = append(unresponsive, p.label())
		}
	}
	var parts []string
	for _, g := range []struct {
		who       []string
		one, many string
	}{{responding, "responds", "respond"}, {unresponsive, "does not", "do not"}} {
		switch n := len(g.who); {
		case n == 1:
			parts = append(parts, g.who[0]+" "+g.one)
		case n > 1:
			parts = append(parts, strings.Join(g.who[:n-1], ", ")+" and "+g.who[n-1]+" "+g.many)
		}
	}
	text := strings.Join(parts, ", ")
	if len(responding) == 0 && text != "" {
		text += " respond"
	}
	return text
}

// label returns the display name of a peer: its host name if it responds, and otherwise its JOIN entry and address.
func (p *contact) label() string {
	switch {
	case p.answered && p.answer.Name != "":
		return p.answer.Name
	case p.at.IsValid() && p.at.String() != p.name:
		return fmt.Sprintf("%s (%s)", p.name, p.at)
	}
	return p.name
}
