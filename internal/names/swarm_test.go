package names

import (
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/engine"
)

// TestTaskAliases publishes a Swarm task whose manager is unreachable at first, and whose aliases exceed the limit.
func TestTaskAliases(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		long := []string{strings.Repeat("a", 250), strings.Repeat("b", 250), strings.Repeat("c", 250)}

		var isReachable atomic.Bool
		fetch := func(context.Context, string) (TaskAliases, error) {
			if !isReachable.Load() {
				return nil, errors.New("no manager")
			}

			return TaskAliases{"app": append([]string{"web", "www"}, long...), "other": {"admin"}}, nil
		}

		task := engine.Endpoint{ID: "e", Network: "app",
			Report: container.Report{
				Names:       []string{"web.1"},
				Labels:      map[string]string{"com.docker.swarm.service.name": "web", "com.docker.swarm.task.id": "t"},
				ImageLabels: map[string]string{},
			}}

		g := &fakeGossip{}
		p := Publisher{
			Local:   local{endpoints: map[string]engine.Endpoint{task.ID: task}},
			Gossip:  g,
			Aliases: NewAliases(fetch, &logrus.Logger{Out: io.Discard}),
		}

		go p.Aliases.Run(t.Context(), p.Republish)
		p.Publish([]cluster.Record{{Network: 1, Endpoint: cluster.EndpointIDOf(task.ID)}})

		check := func(pending bool, services ...string) {
			t.Helper()
			time.Sleep(2 * longestAliasPause)
			synctest.Wait()

			r := g.published[0]
			if r.ServicesPending != pending || !slices.Equal(r.Services.List(), services) || !slices.Equal(r.Names.List(), task.Names) {
				t.Errorf("published %+v, want the services %q and pending=%t", r, services, pending)
			}
		}

		check(true, "web")

		isReachable.Store(true)
		check(false, "web", "www", long[0], long[1])

		isReachable.Store(false)
		p.Republish()
		check(false, "web", "www", long[0], long[1])
	})
}
