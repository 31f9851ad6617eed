package names

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/engine"
)

// TestDrainEnds checks that containers return without an event from the engine.
func TestDrainEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var records []cluster.Record
		endpoints := map[string]engine.Endpoint{}

		for name, timeout := range map[string]int{"quick": 10, "slow": 600, "unlimited": -1} {
			report := container.Report{Name: name, StopTimeout: &timeout, Signals: map[int]time.Time{15: time.Now()}}
			endpoints[name] = engine.Endpoint{Report: report}
			records = append(records, cluster.Record{Network: 1, Endpoint: cluster.EndpointIDOf(name)})
		}

		changed := make(chan struct{}, 1)
		changed <- struct{}{}

		p := &Publisher{Local: local{endpoints: endpoints}, Gossip: &fakeGossip{}}
		p.Publish(records)
		go p.Run(t.Context(), changed)

		for _, step := range []struct {
			wait     time.Duration
			draining int
		}{{time.Minute, 3}, {5 * time.Minute, 2}, {10 * time.Minute, 1}, {time.Hour, 1}} {
			time.Sleep(step.wait)

			draining := 0
			for _, r := range p.Records() {
				if r.Draining {
					draining++
				}
			}

			if draining != step.draining {
				t.Errorf("after another %s, %d containers drain, want %d", step.wait, draining, step.draining)
			}
		}
	})
}

// Docker does not report the timeout of docker stop -t, so only the ports show that a container is still stopping.
func TestClosedContainerKeepsDraining(t *testing.T) {
	id := strings.Repeat("a", 64)
	report := container.Report{Name: "web", Signals: map[int]time.Time{15: time.Now().Add(-time.Hour)}}

	for _, isClosed := range []bool{true, false} {
		p := &Publisher{
			Local:    local{endpoints: map[string]engine.Endpoint{id: {Report: report}}},
			Gossip:   &fakeGossip{},
			IsClosed: func(engine.Endpoint) bool { return isClosed },
		}

		record := cluster.Record{Network: 1, Endpoint: cluster.EndpointIDOf(id)}
		p.Publish([]cluster.Record{record})

		if got := p.Records()[record.Key()]; got.Name != "web" || got.Draining != isClosed {
			t.Errorf("ports are closed: %t, and the record is %+v", isClosed, got)
		}
	}
}
