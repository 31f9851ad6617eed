package events

import (
	"context"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

const (
	// eventBatchInterval is the minimum time between two checks for events, so that related changes are reported
	// together.
	eventBatchInterval = 2 * time.Second
	// problemCheckBackoff limits the CPU usage of problem checks, which need a plan of all networks. After a check, the
	// next one is delayed by this multiple of the time that the check took.
	problemCheckBackoff = 200
	// maxProblemCheckDelay limits that delay, because a check is also slow when it has only waited for a busy machine.
	maxProblemCheckDelay = 20 * time.Second
)

// RepairQueue collects the repairs that the driver has made since the last check for events, and signals each
// reconcile. Every change of a Snapshot passes through the reconcile loop, and periodic reconciles trigger the check
// for other problems.
type RepairQueue struct {
	mu         sync.Mutex
	repairs    []driver.Repair
	reconciled chan struct{}
}

// NewRepairQueue returns an empty queue.
func NewRepairQueue() *RepairQueue { return &RepairQueue{reconciled: make(chan struct{}, 1)} }

// Add records a reconcile and its repairs.
func (p *RepairQueue) Add(repairs []driver.Repair) {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.repairs = append(p.repairs, repairs...)
	notify.Send(p.reconciled)
}

func (p *RepairQueue) take() []driver.Repair {
	p.mu.Lock()
	defer p.mu.Unlock()

	out := p.repairs
	p.repairs = nil

	return out
}

// Recorder turns the changes of a host into events.
type Recorder struct {
	Events   *Log
	Known    *ProblemTracker
	Repairs  *RepairQueue
	Snapshot func() Snapshot
	Problems func() []problem.Problem
	Log      logrus.FieldLogger
}

// Run watches the instance for changes and adds them to the event log until ctx is canceled.
func (r *Recorder) Run(ctx context.Context) error {
	o := NewObserver(r.Snapshot())
	var due time.Time // time of the next problem check
	for {
		var soon <-chan time.Time
		if o.HasPending() {
			soon = notify.Tick(eventBatchInterval)
		}

		select {
		case <-ctx.Done():
			return nil
		case <-r.Repairs.reconciled:
		case <-soon:
		}

		select {
		case <-ctx.Done():
			return nil
		case <-notify.Tick(eventBatchInterval):
		}

		now := time.Now()
		r.Events.Add(o.Observe(now, r.Snapshot(), r.Repairs.take())...)

		if now.After(due) {
			r.recordProblemChanges(r.Known.Update(now, r.Problems()))
			due = now.Add(min(problemCheckBackoff*time.Since(now), maxProblemCheckDelay))
		}
	}
}

// recordProblemChanges writes new and resolved problems to the event log and to the plugin log.
func (r *Recorder) recordProblemChanges(changes Changes) {
	r.Events.Add(changes.Limited()...)

	for _, e := range changes.All() {
		line := r.Log.WithField("code", e.Code)
		switch problem.Level(e.Level) {
		case problem.Fault:
			line.WithField("remedy", e.Remedy).Error(e)
		case problem.Warning:
			line.WithField("remedy", e.Remedy).Warn(e)
		default:
			line.Info(e)
		}
	}
}
