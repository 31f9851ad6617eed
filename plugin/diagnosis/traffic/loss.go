package traffic

import (
	"slices"
	"time"
)

// loss is a path that has lost packets, or whose last test was only a step. It is tested again until it passes.
type loss struct {
	Result          // of the last test that has found a fault
	count       int // of such tests
	first, last time.Time
	next        Test // the containers for the next test
	due         time.Time
	expires     time.Time
	absences    int // how many tests in a row have found no containers

	// isCertain is set if a firewall for certain ports cannot be the cause, because the cause is known, or because other
	// containers on the path reach any port.
	isCertain bool
}

// expiry returns when a loss that no test confirms any longer becomes unknown.
func (s *schedule) expiry(now time.Time) time.Time {
	return now.Add(max(time.Minute, 3*s.retestDelay()))
}

// yield delays the retest of a path that the other host is testing, so that a firewall does not see both tests.
func (s *schedule) yield(now time.Time, path Path) {
	if l := s.losses[path]; l != nil {
		l.due = now.Add(s.retestDelay())
	}
}

// suspect makes this host test two containers.
func (s *schedule) suspect(now time.Time, test Test) {
	if s.losses[test.Path] == nil && s.peers[test.Peer] != nil {
		s.losses[test.Path] = &loss{Test: test, next: test, due: now, expires: s.expiry(now)}
	}
}

// record updates the losses with the result of a test. Both hosts of a test record it, and take turns with the retests.
func (s *schedule) record(now time.Time, r Result, isRetest, isCaller bool) {
	if r.IsLoss() || r.isPending {
		s.suspect(now, r.Test)
	}

	l := s.losses[r.Path]
	if l == nil {
		return
	}

	isOtherPair := l.count > 0 && r.Test != l.Test
	isUrgent := r.isPending

	l.absences++
	if r.hasContainers() {
		l.absences = 0
	}

	switch {
	case r.IsLoss(): // The losses of different containers add up, because an outage can make containers restart.
		l.add(now, r)
		l.expires = s.expiry(now)
	case r.isPending && r.passes && l.fails && !isOtherPair: // The outage has ended, and the other packets follow.
		*l = loss{Test: r.Test, expires: s.expiry(now)}
	case r.isPending, r.isHeld && l.count > 0:
		l.expires = s.expiry(now)
	case l.count == 0:
		delete(s.losses, r.Path)
	case isOtherPair && r.isOpen && !l.isCertain: // Only some containers are affected, or they are gone.
		l.isCertain = true
		isUrgent = true
	case isOtherPair && (r.fails || !isRetest):
	case r.passes && r.resolves(l.Result), r.fails:
		delete(s.losses, r.Path)
	}

	l.next = l.Test
	if r.isPending {
		l.next = r.Test
	}

	switch {
	case isCaller && isUrgent:
		l.due = now
	case isCaller:
		l.due = now.Add(s.retestDelay())
	default:
		l.due = now.Add(s.retestDelay() - listenTime)
	}
}

func (l *loss) add(now time.Time, r Result) {
	if l.count == 0 {
		l.first = now
	}

	l.Result = r
	l.count++
	l.last = now
}

// isConfirmed reports whether the loss counts as a problem. The memory of a loss outlasts the restart of a container.
func (l *loss) isConfirmed() bool {
	return l.count >= minLosses && l.last.Sub(l.first) >= minLossTime && l.absences < 2
}

// confirmed returns the losses that count as problems, sorted by path.
func (s *schedule) confirmed() (out []Result) {
	for _, l := range s.losses {
		if l.isConfirmed() {
			out = append(out, l.Result)
		}
	}

	slices.SortFunc(out, func(a, b Result) int { return comparePaths(a.Path, b.Path) })

	return out
}
