package bootstrap

import (
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Config configures a Machine.
type Config struct {
	Host    cluster.HostID
	Join    []string         // entries of JOIN
	Known   []netip.AddrPort // addresses of members of the cluster to join
	Former  []netip.AddrPort // members of the cluster that this host left; rejoining is preferred to bootstrapping
	Rejoins bool             // JOIN has not changed since it led to that cluster
	Force   bool             // FOUND=force
	Promise Promise          // promise stored on disk
}

// VoterLimit is the number of leading JOIN entries that vote on bootstrapping a cluster.
const VoterLimit = 5

// startupWaitTicks is how long a host that knows no other hosts waits for incoming queries before it bootstraps a
// cluster. If the host is a reinstalled member, the other members contact it continuously.
const startupWaitTicks = 5

// Machine is the state machine of a host that has no cluster. It is not safe for concurrent use.
type Machine struct {
	cfg     Config
	peers   []contact // entries of JOIN in order, then other hosts
	wanted  bool
	ticks   int
	jitter  float64    // from the last Tick
	nextID  cluster.ID // cluster ID for the next attempt
	promise Promise

	attempt     *attempt
	creating    cluster.ID // set while CreateCluster is in progress
	joining     cluster.ID // set while JoinCluster is in progress
	awaited     cluster.ID // cluster for which awaitOthers has started waiting
	mayRetry    bool       // the backoff after the last failed attempt or JoinCluster has elapsed
	failedAt    int        // tick of the last failed CreateCluster or JoinCluster
	retryIn     int        // ticks from failedAt until the next retry
	joinError   string     // why the last JoinCluster failed
	createError string     // why the last CreateCluster failed
	done        bool       // this host has a cluster
}

// attempt is a bootstrap attempt for which this host is collecting promises.
type attempt struct {
	id      cluster.ID
	waiting []string // peers that have not responded to AskPromise yet
	agreed  []cluster.HostID
	refused bool
}

// contact is a peer that may know of a cluster.
type contact struct {
	name             string // JOIN entry or address
	join             bool
	at               netip.AddrPort
	self             bool
	asking           bool
	stale            bool // must be queried again before this host bootstraps
	beforePromise    bool // the query in flight was sent before the current promise
	answered         bool
	answer           Answer
	err              string
	member           bool // the peer has reported that it belongs to a cluster
	hint             bool // known only from a former membership or because the peer contacted this host
	askedToBootstrap bool
	justAsked        bool   // an AskToBootstrap completed during this tick
	refusal          string // why the peer did not bootstrap a cluster

	endedAt int     // tick at which the last query ended
	pause   int     // ticks between two queries, before limits and jitter
	jitter  float64 // shortens the current pause
	down    bool    // the last query could not connect

	tries    int          // queries that must fail before this host joins a cluster without the peer's response
	other    cluster.ID   // see Answered.Other
	conflict []cluster.ID // the peer's clusters when a conflict was detected; kept while it does not respond
}

// New returns a Machine in its initial state.
func New(c Config) *Machine {
	m := &Machine{cfg: c, promise: c.Promise, mayRetry: true}
	for _, name := range c.Join {
		m.peers = append(m.peers, contact{name: name, join: true, stale: true})
	}
	for _, at := range c.Known {
		m.addPeer(at).member = true
	}
	for _, at := range c.Former {
		m.addHint(at)
	}
	if c.Promise.Bootstrapper != "" {
		m.addPeer(c.Promise.At)
	}
	return m
}

// addPeer adds a peer whose cluster this host should join.
func (m *Machine) addPeer(at netip.AddrPort) *contact {
	p := m.addHint(at)
	p.hint = false
	return p
}

// addHint adds a peer whose cluster this host should join only if it would otherwise bootstrap a new one.
func (m *Machine) addHint(at netip.AddrPort) *contact {
	if !at.IsValid() {
		return &contact{}
	}
	i := slices.IndexFunc(m.peers, func(p contact) bool { return p.name == at.String() || p.at == at })
	if i < 0 {
		i = len(m.peers)
		m.peers = append(m.peers, contact{name: at.String(), at: at, stale: true, hint: true})
	}
	return &m.peers[i]
}

func (m *Machine) peer(name string) *contact {
	for i := range m.peers {
		if m.peers[i].name == name {
			return &m.peers[i]
		}
	}
	return &contact{}
}

// Bootstrapping returns the cluster that this host is about to bootstrap, or "" if there is none.
func (m *Machine) Bootstrapping() cluster.ID {
	if m.attempt != nil {
		return m.attempt.id
	}
	return m.creating
}

// First returns the ID of the first host in JOIN. It returns "" if the ID is not known yet, or if this host may
// bootstrap the cluster itself.
func (m *Machine) First() cluster.HostID {
	if m.mayBootstrap() || !m.peers[0].answered {
		return ""
	}
	return m.peers[0].answer.Host
}

// Promise returns the promise that this host has made to another host.
func (m *Machine) Promise() Promise { return m.promise }

// Wanted reports whether a command is waiting for a cluster.
func (m *Machine) Wanted() bool { return m.wanted }

// Step processes one event and returns the effects to perform.
func (m *Machine) Step(e Event) []Effect {
	if m.done {
		if e, ok := e.(PromiseAsked); ok {
			return []Effect{AnswerPromise{e.Token, false}}
		}
		return nil
	}
	var out []Effect
	switch e := e.(type) {
	case Wanted:
		if !m.wanted {
			m.wanted = true
			m.markStale()
			out = m.askNow()
			m.mayRetry = m.mayRetry || m.ticks > m.failedAt
		}
	case NotWanted:
		m.wanted = false
	case Tick:
		m.ticks++
		m.nextID, m.jitter, m.mayRetry = e.NextID, e.Jitter, m.wanted || m.ticks >= m.failedAt+m.retryIn
		for i := range m.peers {
			m.peers[i].justAsked = false
		}
		out = m.askDue()
	case Answered:
		out = m.handleAnswer(e)
	case PromiseAnswered:
		m.handlePromiseAnswer(e)
	case BootstrapAnswered:
		p := m.peer(e.Peer)
		p.askedToBootstrap, p.justAsked, p.refusal = false, true, e.Err
		if e.Err == "" {
			p.answered, p.answer, p.err = true, e.Answer, ""
		}
	case ClusterCreated:
		m.creating, m.createError = "", e.Err
		m.finish(e.Err)
	case Joined:
		m.joining, m.joinError = "", e.Err
		m.finish(e.Err)
	case PromiseAsked:
		out = m.handlePromiseRequest(e)
	case MemberSeen:
		p := m.addHint(e.At)
		if p.member = true; p.answer.Cluster == "" && m.joining == "" {
			if out = m.ask(p); !p.join { // JOIN may list the caller under another address.
				out = append(out, m.askNow()...)
			}
		}
	}
	return append(out, m.decide()...)
}

func (m *Machine) finish(err string) {
	if err == "" {
		m.done = true
		return
	}
	m.mayRetry, m.failedAt, m.retryIn = false, m.ticks, doubled(m.retryIn, retryPause)
	m.markStale()
}

// markStale requires all peers to be queried again before this host bootstraps a cluster.
func (m *Machine) markStale() {
	for i := range m.peers {
		m.peers[i].stale = !m.peers[i].self
	}
}

func (m *Machine) handleAnswer(e Answered) []Effect {
	p := m.peer(e.Peer)
	p.asking, p.stale = false, false
	isOwnAnswer := e.Err == "" && e.Answer.Host == m.cfg.Host
	p.self = e.Self || isOwnAnswer
	p.answered, p.answer, p.err = e.Err == "" || p.self, e.Answer, e.Err
	if p.down {
		p.pause = min(p.pause, shortPause)
	}
	p.endedAt, p.jitter = m.ticks, m.jitter
	p.pause, p.down, p.other = doubled(p.pause, idlePause), e.Down, e.Other
	if p.tries = max(0, p.tries-1); p.answered {
		p.tries, p.conflict = 0, nil
	}
	if e.At.IsValid() {
		p.at = e.At
	}
	// Drop the promise if its recipient reports that it is no longer bootstrapping that cluster.
	if a := e.Answer; !p.self && !p.beforePromise && e.Err == "" && a.Host == m.promise.Bootstrapper && a.Cluster == "" && a.Bootstrapping != m.promise.Cluster {
		m.promise = Promise{}
		return []Effect{SavePromise{}}
	}
	return nil
}

// handlePromiseRequest decides whether to grant a promise to a host that wants to bootstrap a cluster.
func (m *Machine) handlePromiseRequest(e PromiseAsked) []Effect {
	switch current := m.promise; {
	case m.creating != "", m.joining != "":
		return []Effect{AnswerPromise{e.Token, false}}
	case m.attempt != nil && m.attempt.id < e.Promise.Cluster:
		return []Effect{AnswerPromise{e.Token, false}}
	case current.Bootstrapper != "" && current.Bootstrapper != e.Promise.Bootstrapper && !e.Force:
		return []Effect{AnswerPromise{e.Token, false}}
	}
	if ids, _ := m.clusters(); len(ids) > 0 {
		return []Effect{AnswerPromise{e.Token, false}}
	}
	if m.attempt != nil {
		m.attempt, m.mayRetry = nil, false
		m.markStale()
	}
	m.promise = e.Promise
	m.addPeer(e.Promise.At).pause = 0
	for i := range m.peers {
		m.peers[i].beforePromise = m.peers[i].asking
	}
	return []Effect{SavePromise{e.Promise}, AnswerPromise{e.Token, true}}
}

func (m *Machine) handlePromiseAnswer(e PromiseAnswered) {
	p, a := m.peer(e.Peer), m.attempt
	if e.Err == "" {
		p.answered, p.answer, p.err = true, e.Answer, ""
	} else {
		p.answered, p.err = false, e.Err
	}
	if a == nil || a.id != e.Cluster {
		return
	}
	a.waiting = slices.DeleteFunc(a.waiting, func(name string) bool { return name == e.Peer })
	switch {
	case e.OK && !slices.Contains(a.agreed, e.Answer.Host):
		if m.hasVote(p) {
			a.agreed = append(a.agreed, e.Answer.Host)
		}
	case !e.OK && e.Err == "":
		a.refused = true
	}
}

// decide returns the effects that are due in the current state.
func (m *Machine) decide() []Effect {
	ids, peers := m.clusters()
	if len(ids) > 1 {
		m.noteConflict(ids)
	}
	if m.done || m.creating != "" || m.joining != "" || !m.mayRetry {
		return nil
	}
	if len(ids) > 0 {
		if m.attempt = nil; len(ids) > 1 {
			return nil
		}
		if questions, wait := m.awaitOthers(ids[0]); wait || len(peers) == 0 {
			return questions
		}
		m.joining = ids[0]
		return []Effect{JoinCluster{ids[0], peers}}
	}
	m.joinError = ""
	if a := m.attempt; a != nil {
		if len(a.waiting) > 0 {
			return nil
		}

		m.attempt = nil

		lacksMajority := !m.cfg.Force && !m.majority(len(a.agreed))
		if a.refused || lacksMajority {
			m.mayRetry = false
			m.markStale()
			return nil
		}
		m.creating = a.id
		return []Effect{CreateCluster{a.id}}
	}
	if !m.wanted {
		return nil
	}
	if !m.mayBootstrap() {
		if p := &m.peers[0]; p.answered && !p.askedToBootstrap && !p.justAsked {
			p.askedToBootstrap = true
			return []Effect{AskToBootstrap{p.name}}
		}
		return nil
	}
	return m.beginAttempt()
}

// beginAttempt starts a bootstrap attempt, unless something blocks it.
func (m *Machine) beginAttempt() []Effect {
	asking := slices.ContainsFunc(m.peers, func(p contact) bool { return p.stale })
	alone := !slices.ContainsFunc(m.peers, func(p contact) bool { return p.answered && !p.self })
	awaitsPeers := alone && !m.cfg.Force && m.ticks < startupWaitTicks
	if asking || awaitsPeers || m.nextID == "" || m.blocker() != "" {
		return nil
	}
	a := &attempt{id: m.nextID, agreed: []cluster.HostID{m.cfg.Host}}
	m.attempt, m.nextID = a, ""
	var out []Effect
	for _, p := range m.peers {
		if p.answered && !p.self {
			a.waiting = append(a.waiting, p.name)
			out = append(out, AskPromise{p.name, a.id, m.cfg.Force})
		}
	}
	if len(out) == 0 {
		return m.decide()
	}
	return out
}

// mayBootstrap reports whether the configuration allows this host to bootstrap a cluster.
func (m *Machine) mayBootstrap() bool {
	return m.cfg.Force || len(m.cfg.Join) == 0 || m.peers[0].self
}

// clusters returns the clusters that this host may join. If there is exactly one, it also returns the peers that belong
// to it. If there are several, the user must choose. Clusters known only from hints are included only if JOIN leads to
// no cluster, and if this host would otherwise bootstrap one or is returning to its former cluster.
func (m *Machine) clusters() (ids []cluster.ID, peers []string) {
	ids, peers = m.clustersOf(func(p contact) bool { return !p.hint })
	asking := slices.ContainsFunc(m.peers, func(p contact) bool { return p.join && !p.answered && p.err == "" })
	usesHints := m.mayBootstrap() || m.cfg.Rejoins
	if len(ids) == 0 && usesHints && !asking {
		return m.clustersOf(func(contact) bool { return true })
	}
	return ids, peers
}

func (m *Machine) clustersOf(counts func(contact) bool) (ids []cluster.ID, peers []string) {
	nonEmpty := map[cluster.ID]bool{}
	add := func(id cluster.ID, hasNetworks bool) {
		if _, known := nonEmpty[id]; !known {
			ids = append(ids, id)
		}
		nonEmpty[id] = nonEmpty[id] || hasNetworks
	}
	for _, p := range m.peers {
		if p.answered && p.answer.Cluster != "" && counts(p) {
			if add(p.answer.Cluster, !p.answer.Empty); p.other != "" {
				add(p.other, true)
			}
		}
	}
	for _, p := range m.peers {
		if !p.answered && len(ids) > 0 {
			for _, id := range p.conflict {
				add(id, true)
			}
		}
	}
	if len(nonEmpty) > 1 {
		with := slices.DeleteFunc(slices.Clone(ids), func(id cluster.ID) bool { return !nonEmpty[id] })
		if len(with) == 0 {
			with = []cluster.ID{slices.Min(ids)}
		}
		ids = with
	}
	if len(ids) == 1 {
		for _, p := range m.peers {
			if p.answered && p.answer.Cluster == ids[0] && counts(p) {
				peers = append(peers, p.name)
			}
		}
	}
	return ids, peers
}

// hasVote reports whether a peer votes on bootstrapping.
func (m *Machine) hasVote(p *contact) bool {
	i := slices.IndexFunc(m.peers, func(q contact) bool { return q.name == p.name })
	return p.join && i < VoterLimit
}

// majority reports whether n hosts, including this one, are a majority of the voting entries of JOIN. A host that is
// listed twice counts once.
func (m *Machine) majority(n int) bool {
	all := m.voterCount()
	return all == 0 || 2*n > all
}

// voterCount returns the number of distinct hosts that vote on bootstrapping.
func (m *Machine) voterCount() int {
	n, self := 0, false
	var seen []cluster.HostID
	for i := range m.peers {
		p := &m.peers[i]
		switch {
		case !m.hasVote(p):
			continue
		case p.self:
			if self {
				continue
			}
			self = true
		case p.answered:
			if slices.Contains(seen, p.answer.Host) {
				continue
			}
			seen = append(seen, p.answer.Host)
		}
		n++
	}
	return n
}
