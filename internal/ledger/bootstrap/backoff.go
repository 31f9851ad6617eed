package bootstrap

import "slices"

// Limits for the pause between two queries to one peer, in ticks. A tick lasts 0.25 to 0.5 s. Each completed query
// doubles the pause, up to the limit.
const (
	// idlePause is the limit for a peer that accepts connections. It is long because each query costs both hosts a TLS
	// handshake, and because such a peer notifies its callers when it joins a cluster.
	idlePause = 32
	// shortPause is the limit for a peer that a command is waiting for, and for a peer that is down. A peer that is
	// down may not contact this host when it starts, and a failed connection costs almost nothing. shortPause is also
	// the interval between queries to extra entries.
	shortPause = 4
	// retryPause is the limit for the pause between two attempts to join or bootstrap a cluster while no command is
	// waiting.
	retryPause = 16
)

// isExtra reports whether peer i is an extra entry, which is an entry of JOIN beyond VoterLimit. Extra entries are
// queried rarely and one at a time. Otherwise, if all hosts list each other, the number of connections would grow
// quadratically with the list.
func (m *Machine) isExtra(i int) bool { return m.peers[i].join && i >= VoterLimit }

// votersDown reports whether all voting entries of JOIN are down, so that only the extra entries can lead to a cluster.
func (m *Machine) votersDown() bool {
	return !slices.ContainsFunc(m.peers[:min(VoterLimit, len(m.cfg.Join))], func(p contact) bool { return !p.down && !p.self })
}

// pause returns the number of ticks between the end of one query to peer i and the next query.
func (m *Machine) pause(i int, votersDown bool) int {
	p := &m.peers[i]
	pause := p.pause
	switch {
	case m.isExtra(i) && pause > 0 && !(p.down && votersDown):
		pause = idlePause * len(m.cfg.Join) / VoterLimit
	case p.down, m.wanted && (i == 0 || m.mayBootstrap()):
		pause = min(pause, shortPause)
	}
	return pause - int(p.jitter*float64(pause)/2)
}

// askDue queries the peers whose pause has elapsed, and the peers whose response is needed before this host can
// bootstrap a cluster.
func (m *Machine) askDue() (out []Effect) {
	bootstrapping, votersDown, extraTurn := m.wanted && m.mayBootstrap(), m.votersDown(), m.ticks%shortPause == 0
	for i := range m.peers {
		p := &m.peers[i]
		switch {
		case p.asking:
		case p.stale && bootstrapping:
			out = append(out, m.ask(p)...)
		case m.ticks-p.endedAt < m.pause(i, votersDown):
		case !m.isExtra(i) || votersDown || extraTurn:
			extraTurn = extraTurn && !m.isExtra(i)
			out = append(out, m.ask(p)...)
		}
	}
	return out
}

// askNow queries the peers regardless of their pause. It includes the extra entries only if this host is about to
// bootstrap a cluster.
func (m *Machine) askNow() (out []Effect) {
	for i := range m.peers {
		isAboutToBootstrap := m.wanted && m.mayBootstrap()
		if !m.isExtra(i) || isAboutToBootstrap {
			out = append(out, m.ask(&m.peers[i])...)
		}
	}
	return out
}

// ask queries one peer, unless a query is already in flight.
func (m *Machine) ask(p *contact) []Effect {
	if p.asking || p.name == "" {
		return nil
	}
	p.asking, p.beforePromise = true, false
	return []Effect{Ask{p.name}}
}

// doubled returns twice the pause, but at least 1 and at most limit.
func doubled(pause, limit int) int { return min(max(1, 2*pause), limit) }
