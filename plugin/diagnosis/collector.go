// Package diagnosis collects the problems of a host, and diagnoses those that no single component can see: lost
// connectivity, rejected connections, and a plugin that is not ready.
//
// Connectivity gathers observations. The conclusions, in facts.go and refusals.go, are pure functions of them.
package diagnosis

import (
	"context"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/ipam"
	"github.com/isthmus-net/isthmus/plugin/events"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// Driver knows how the traffic of containers travels, and which of its ports a firewall drops.
type Driver interface {
	DroppedPorts(ctx context.Context, found []problem.Problem) []problem.Problem
	DescribeLosses(found []problem.Problem)
}

// A Source returns the problems of one component. It can use the rest of the status.
type Source func(Snapshot) []problem.Problem

// Snapshot is the status for which a Collector collects the problems.
type Snapshot struct {
	Now    time.Time
	Status *report.Status
	Driver driver.Status
}

// Independent returns a Source for a component that does not need the status.
func Independent(problems func() []problem.Problem) Source {
	return func(Snapshot) []problem.Problem { return problems() }
}

// Collector combines the problems of all components into the single diagnosis of this host.
type Collector struct {
	Sources []Source
	Driver  Driver
	Pools   func() []ipam.PoolStatus
	State   func() *cluster.State
	Known   *events.ProblemTracker // records since when each problem has existed

	OnExplained func(losses []problem.Problem) // receives the losses of traffic that another problem replaces
}

// Problems returns all problems, with each consequence attributed to its cause.
func (c *Collector) Problems(st report.Status, local driver.Status) []problem.Problem {
	snapshot := Snapshot{time.Now(), &st, local}

	var found []problem.Problem
	for _, source := range c.Sources {
		found = append(found, source(snapshot)...)
	}

	found = append(found, c.Driver.DroppedPorts(context.Background(), found)...)

	for _, network := range st.Networks {
		found = append(found, network.Problems...)
	}
	for _, pool := range c.Pools() {
		found = append(found, report.PoolProblems(pool)...)
	}

	c.Driver.DescribeLosses(found)
	found = c.summarizeLosses(found)
	found = problem.OfferUpdates(found, c.State())

	return c.Known.AddSince(snapshot.Now, problem.Explain(found))
}

func (c *Collector) summarizeLosses(found []problem.Problem) []problem.Problem {
	summary := problem.SummarizeLosses(found)

	isListed := map[string]bool{}
	for _, p := range summary {
		for _, key := range p.Keys() {
			isListed[key] = true
		}
	}

	explained := slices.DeleteFunc(found, func(p problem.Problem) bool { return p.Code != problem.TrafficLost || isListed[p.Key()] })
	if len(explained) > 0 {
		c.OnExplained(explained)
	}

	return summary
}
