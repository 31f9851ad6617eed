package bootstrap

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Promise says that a host agreed that another one founds a cluster.
type Promise struct {
	Cluster cluster.ID     `json:"cluster"`
	Founder cluster.HostID `json:"founder"`
	Name    string         `json:"name"` // of the founder
	At      netip.AddrPort `json:"at"`
}

// Answer is what a host says of itself.
type Answer struct {
	Host    cluster.HostID `json:"host"`
	Name    string         `json:"name"`
	Cluster cluster.ID     `json:"cluster,omitempty"` // "": none
	Empty   bool           `json:"empty,omitempty"`   // that cluster has no pools
	Founds  cluster.ID     `json:"founds,omitempty"`  // what it is about to found
	Promise Promise        `json:"promise,omitzero"`
}

// Event is something that happened to the host.
type Event interface{ event() }

type (
	// Wanted says that a command waits for a cluster.
	Wanted struct{}
	// NotWanted says that none does any more.
	NotWanted struct{}
	// Tick advances the clock by which peers are asked again.
	Tick struct {
		Fresh  cluster.ID // an id that nobody has
		Jitter float64    // random, from 0 to 1
	}
	// Answered is the end of an Ask: what the peer said, or why it said nothing.
	Answered struct {
		Peer   string
		At     netip.AddrPort // that was asked, where it is known
		Self   bool           // the peer is this host
		Answer Answer
		Other  cluster.ID // a second cluster with networks, at another address of the same entry
		Err    string
		Down   bool // no connection could be opened
	}
	// PromiseAnswered is the end of an AskPromise. Not OK without Err is an
	// objection, which Answer explains.
	PromiseAnswered struct {
		Peer    string
		Cluster cluster.ID
		OK      bool
		Answer  Answer
		Err     string
	}
	// FoundAnswered is the end of an AskToFound.
	FoundAnswered struct {
		Peer   string
		Answer Answer
		Err    string
	}
	// Founded is the end of a Found, which failed for Err; "" for success.
	Founded struct{ Err string }
	// Joined is the end of a JoinCluster, in the same way.
	Joined struct{ Err string }
	// PromiseAsked is the AskPromise of another host. Token returns in the
	// AnswerPromise.
	PromiseAsked struct {
		Promise Promise
		Force   bool
		Token   any
	}
	// MemberSeen says that a member of a cluster asked this host something.
	MemberSeen struct{ At netip.AddrPort }
)

func (Wanted) event()          {}
func (NotWanted) event()       {}
func (Tick) event()            {}
func (Answered) event()        {}
func (PromiseAnswered) event() {}
func (FoundAnswered) event()   {}
func (Founded) event()         {}
func (Joined) event()          {}
func (PromiseAsked) event()    {}
func (MemberSeen) event()      {}

// Effect is something that the host is to do. Each Ask, AskPromise, AskToFound,
// Found and JoinCluster ends with its event, in any order; the others are done
// before anything that follows them.
type Effect interface{ effect() }

type (
	// Ask a peer who it is.
	Ask struct{ Peer string }
	// AskToFound asks a peer to found a cluster.
	AskToFound struct{ Peer string }
	// AskPromise asks a peer to agree that this host founds a cluster.
	AskPromise struct {
		Peer    string
		Cluster cluster.ID
		Force   bool
	}
	// SavePromise writes a promise to disk; the zero value deletes it.
	SavePromise struct{ Promise Promise }
	// AnswerPromise answers PromiseAsked, after SavePromise.
	AnswerPromise struct {
		Token any
		OK    bool
	}
	// Found a cluster, with this host as its only voter.
	Found struct{ Cluster cluster.ID }
	// JoinCluster joins a cluster, which these peers belong to.
	JoinCluster struct {
		Cluster cluster.ID
		Peers   []string
	}
)

func (Ask) effect()           {}
func (AskToFound) effect()    {}
func (AskPromise) effect()    {}
func (SavePromise) effect()   {}
func (AnswerPromise) effect() {}
func (Found) effect()         {}
func (JoinCluster) effect()   {}

// Verdict is what a cluster does about another one. They never merge.
type Verdict string

const (
	Remain   Verdict = "stay"     // the other dissolves into this one
	Dissolve Verdict = "dissolve" // this one dissolves into the other
	Conflict Verdict = "apart"    // both go on, and refuse each other
)

// Compare compares two clusters. A cluster without pools is empty. The verdicts of
// both sides fit each other.
func Compare(own cluster.ID, empty bool, other cluster.ID, otherEmpty bool) Verdict {
	switch {
	case !empty && !otherEmpty:
		return Conflict
	case empty && (!otherEmpty || other < own):
		return Dissolve
	}
	return Remain
}

// Contact is an entry of JOIN, or another host that is known.
type Contact struct {
	Entry   string         `json:"entry"`
	Name    string         `json:"name,omitempty"` // once it answered
	Address netip.AddrPort `json:"address"`        // zero while the entry cannot be resolved
	Self    bool           `json:"self,omitempty"`
	Cluster cluster.ID     `json:"cluster,omitempty"`
	Error   string         `json:"error,omitempty"` // why it does not answer; empty while it does
}

// Members lists JOIN in its order, and then the others.
func (m *Seeker) Members() []Contact {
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

// Text says what the host waits for. It is stuck when nothing happens unless a
// user acts.
func (m *Seeker) Text() (text string, stuck bool) {
	ids, _ := m.clusters()
	switch {
	case len(ids) > 1:
		return m.conflictText(ids), true
	case m.joinError != "":
		return m.joinError, true
	case m.foundError != "":
		return m.foundError, true
	case len(ids) == 1:
		return fmt.Sprintf("joining cluster %s", ids[0]), false
	case m.founds != "":
		return fmt.Sprintf("bootstrapping cluster %s", m.founds), false
	}
	why := ""
	if m.mayFound() {
		why = m.obstacle()
	} else {
		why = m.firstMissing()
	}
	if why != "" {
		return why, !m.awaitsFirstAnswer()
	}
	text = "no cluster yet; creating the first network bootstraps one"
	if who := m.whoAnswers(); who != "" {
		text += "; hosts in JOIN: " + who
	}
	return text, false
}

// awaitsFirstAnswer reports whether the first question to a peer is still open. The extra entries of JOIN do not count.
func (m *Seeker) awaitsFirstAnswer() bool {
	for i, p := range m.peers {
		if !m.extra(i) && !p.answered && p.err == "" {
			return true
		}
	}
	return false
}

// firstMissing says why the first entry of JOIN, which is to found, does not.
func (m *Seeker) firstMissing() string {
	first := m.peers[0]
	switch {
	case first.err != "" && !first.answered:
		return fmt.Sprintf("%s is the first host in JOIN and must bootstrap the cluster, but does not respond (%s); correct JOIN or start that host", first.label(), first.err)
	case first.refusal != "":
		return fmt.Sprintf("%s, the first host in JOIN, did not bootstrap the cluster: %s", first.label(), first.refusal)
	}
	return ""
}

// obstacle says why this host may not found the cluster now.
func (m *Seeker) obstacle() string {
	if m.cfg.Force {
		return ""
	}
	if p := m.promise; p.Founder != "" {
		return fmt.Sprintf("%s (%s) had started to bootstrap cluster %s with this host; start that host with its previous state or, if the state is lost, set FOUND=force on this host to bootstrap a new cluster", p.Name, p.At, p.Cluster)
	}
	var free []cluster.HostID
	var missing []string
	for i := range m.peers {
		p := &m.peers[i]
		switch {
		case p.answered && !p.self && p.answer.Promise.Founder != "" && p.answer.Promise.Founder != m.cfg.Host:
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

// whoAnswers says who of JOIN answers.
func (m *Seeker) whoAnswers() string {
	var here, away []string
	for _, p := range m.peers {
		switch {
		case !p.join, p.self, !p.answered && p.err == "":
		case p.answered:
			here = append(here, p.label())
		default:
			away = append(away, p.label())
		}
	}
	var parts []string
	for _, g := range []struct {
		who       []string
		one, many string
	}{{here, "responds", "respond"}, {away, "does not", "do not"}} {
		switch n := len(g.who); {
		case n == 1:
			parts = append(parts, g.who[0]+" "+g.one)
		case n > 1:
			parts = append(parts, strings.Join(g.who[:n-1], ", ")+" and "+g.who[n-1]+" "+g.many)
		}
	}
	text := strings.Join(parts, ", ")
	if len(here) == 0 && text != "" {
		text += " respond"
	}
	return text
}

// label names a peer for users: by its name while it answers, and else so
// that it can be found.
func (p *contact) label() string {
	switch {
	case p.answered && p.answer.Name != "":
		return p.answer.Name
	case p.at.IsValid() && p.at.String() != p.name:
		return fmt.Sprintf("%s (%s)", p.name, p.at)
	}
	return p.name
}
