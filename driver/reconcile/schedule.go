package reconcile

import "time"

// schedule decides when the next reconcile starts. It never reads the clock.
type schedule struct {
	Intervals

	due          time.Time // start of the next reconcile
	started      time.Time // start of the last reconcile
	notBefore    time.Time // end of the rate limit
	nextPeriodic time.Time
	nextFull     time.Time // the first periodic reconcile from then on is a full resync
}

// noteChange schedules a reconcile for changed input.
func (s *schedule) noteChange() { s.due = earlier(s.due, s.notBefore) }

// noteNotification schedules a reconcile for a kernel notification. Most notifications result from the last reconcile or
// from Docker's own work, and require no change, so they are batched unless isUrgent is set. Even on a quiet host, a
// short delay lets a series of changes finish.
func (s *schedule) noteNotification(now time.Time, isUrgent bool) {
	if isUrgent {
		s.noteChange()
		return
	}

	batchEnd := later(now.Add(s.Batch/10), s.started.Add(s.Batch))
	s.due = earlier(s.due, later(batchEnd, s.notBefore))
}

// begin records the start of a reconcile, and returns its kind. Periodic reconciles find the changes that cause no
// notification, so neither other reconciles nor the size of the plan delay them.
func (s *schedule) begin(now time.Time) (isPeriodic, isFull bool) {
	s.started = now

	if now.Before(s.nextPeriodic) {
		return false, false
	}

	s.nextPeriodic = now.Add(s.Resync)

	return true, !now.Before(s.nextFull)
}

// finish records the end of a reconcile. backoff is not 0 after a failure, and poll is set while Docker configures an
// interface inside a sandbox.
func (s *schedule) finish(now time.Time, r result, backoff time.Duration, poll bool) {
	took := now.Sub(s.started)

	// Changes cause reconciles for at most half of the time, and for less while reconciles are failing.
	s.notBefore = now.Add(min(max(took, 5*time.Millisecond, backoff), time.Second))

	// Full resyncs use about 0.5% of one CPU. The number of objects limits the interval, because a small reconcile that was
	// slow only indicates a busy machine.
	if r.full {
		s.nextFull = now.Add(min(200*took, time.Duration(r.objects)*5*time.Millisecond))
	}

	s.due = later(s.nextPeriodic, s.notBefore)

	if backoff > 0 {
		s.due = earlier(s.due, now.Add(backoff))
	}
	if poll {
		s.due = earlier(s.due, now.Add(s.InterfacePoll))
	}
}

func earlier(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}
	return a
}

func later(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}
