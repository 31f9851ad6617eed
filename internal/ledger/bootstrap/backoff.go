package bootstrap

import "slices"

// Pauses between two questions to one peer, in ticks. A tick lasts 0.25 to 0.5 s. Each answer doubles the pause up to a limit.
const (
	// idlePause is the limit for a peer that accepts connections, since each question costs both hosts a TLS handshake. Such a peer
	// notifies its callers when it gets a cluster.
	idlePause = 32
	// shortPause is the limit for a peer that a command waits for, and for a peer that is down. That peer may not call this host when it
	// starts, and a failed connection costs almost nothing. It is also the interval between questions to extra entries.
	shortPause = 4
	// retryPause is the limit between two attempts to join or to found a cluster while no command waits.
	retryPause = 16
)

// extra reports whether a peer is an entry of JOIN without a vote. These entries are asked rarely and one at a time. Otherwise, hosts
// that all list each other would open a number of connections that grows with the square of the list.
func (m *Seeker) extra(i int) bool { return m.peers[i].join && i >= VoterLimit }

// votersDown reports whether only the extra entries of JOIN can lead to a cluster.
func (m *Seeker) votersDown() bool {
	return !slices.ContainsFunc(m.peers[:min(VoterLimit, len(m.cfg.Join))], func(p contact) bool { return !p.down && !p.self })
}

// pause is the number of ticks from the end of one question to a peer until the next one.
func (m *Seeker) pause(i int, votersDown bool) int {
	p := &m.peers[i]
	pause := p.pause
	switch {
	case m.extra(i) && pause > 0 && !(p.down && votersDown):
		pause = idlePause * len(m.cfg.Join) / VoterLimit
	case p.down || m.wanted && (i == 0 || m.mayFound()):
		pause = min(pause, shortPause)
	}
	return pause - int(p.jitter*float64(pause)/2)
}

// askDue asks the peers whose pause has ended, and the peers that a founder must hear first.
func (m *Seeker) askDue() (out []Effect) {
	founder, votersDown, extraTurn := m.wanted && m.mayFound(), m.votersDown(), m.ticks%shortPause == 0
	for i := range m.peers {
		p := &m.peers[i]
		switch {
		case p.asking:
		case p.stale && founder:
			out = append(out, m.ask(p)...)
		case m.ticks-p.endedAt < m.pause(i, votersDown):
		case !m.extra(i) || votersDown || extraTurn:
			extraTurn = extraTurn && !m.extra(i)
			out = append(out, m.ask(p)...)
		}
	}
	return out
}

// askNow asks the peers regardless of their pause. Only a founder needs the extra entries.
func (m *Seeker) askNow() (out []Effect) {
	for i := range m.peers {
		if !m.extra(i) || m.wanted && m.mayFound() {
			out = append(out, m.ask(&m.peers[i])...)
		}
	}
	return out
}

// ask asks one peer, unless a question is under way.
func (m *Seeker) ask(p *contact) []Effect {
	if p.asking || p.name == "" {
		return nil
	}
	p.asking, p.beforePromise = true, false
	return []Effect{Ask{p.name}}
}

// doubled returns the next pause.
func doubled(pause, limit int) int { return min(max(1, 2*pause), limit) }
