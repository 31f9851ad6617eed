package diagnosis

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/ipam"
	"github.com/isthmus-net/isthmus/plugin/events"
	"github.com/isthmus-net/isthmus/plugin/report"
)

type openFirewall struct{}

func (openFirewall) DroppedPorts(context.Context, []problem.Problem) []problem.Problem { return nil }
func (openFirewall) DescribeLosses([]problem.Problem)                                  {}

// The problem of one component explains the problem of another, and keeps the time at which it was first seen.
func TestCollector(t *testing.T) {
	source := func(code problem.Code) Source {
		return Independent(func() []problem.Problem {
			return []problem.Problem{problem.New(code, problem.Facts{Link: "eth0", Port: "TCP port 7946"})}
		})
	}

	synctest.Test(t, func(t *testing.T) {
		c := Collector{
			Sources: []Source{source(problem.Alone), source(problem.LinkDown)},
			Driver:  openFirewall{},
			Pools:   func() []ipam.PoolStatus { return nil },
			Known:   events.NewProblemTracker(nil),
			State:   func() *cluster.State { return &cluster.State{} },
		}

		began := time.Now()
		c.Problems(report.Status{}, driver.Status{})
		time.Sleep(time.Hour)

		got := c.Problems(report.Status{}, driver.Status{})
		if len(got) != 2 || got[0].Code != problem.LinkDown || got[1].Because != problem.LinkDown {
			t.Fatalf("got %+v, want the link as the cause of the isolation", got)
		}
		if !got[0].Since.Equal(began) {
			t.Errorf("the problem began at %s, want %s", got[0].Since, began)
		}
	})
}
