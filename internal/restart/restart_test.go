package restart

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/engine"
)

// fakeEngine fails each start with the error in next, if it is set, and records the error as a real engine does.
type fakeEngine struct {
	*Restarter
	failed  []engine.FailedContainer
	next    string
	started []string // what Starting returned during each successful start
}

func (e *fakeEngine) FailedContainers(context.Context, func(string) bool) ([]engine.FailedContainer, error) {
	return slices.Clone(e.failed), nil
}

func (e *fakeEngine) Start(_ context.Context, id string) error {
	i := slices.IndexFunc(e.failed, func(c engine.FailedContainer) bool { return c.ID == id })
	if e.next != "" {
		e.failed[i].Error = e.next
		return errors.New(e.next)
	}
	e.failed, e.started = slices.Delete(e.failed, i, i+1), append(e.started, e.Starting())
	return nil
}

func newEngine(failed ...engine.FailedContainer) *fakeEngine {
	log := logrus.New()
	log.SetOutput(io.Discard)
	e := &fakeEngine{failed: failed}
	e.Restarter = New(e, nil, log)
	return e
}

const parentMissing = "failed to create endpoint web on network lan: NetworkDriver.Join: join: parent eth1 does not exist" + Marker

func TestRetriesUntilStarted(t *testing.T) {
	e := newEngine(
		engine.FailedContainer{ID: "aa01", Name: "web", Error: parentMissing},
		engine.FailedContainer{ID: "bb01", Name: "by-id", Error: "cannot join network of a non running container", NetworkContainer: "aa01"},
		engine.FailedContainer{ID: "bb02", Name: "by-name", Error: "cannot join network of a non running container", NetworkContainer: "web"},
		engine.FailedContainer{ID: "cc01", Name: "broken", Error: "executable file not found"},
		engine.FailedContainer{ID: "cc02", Name: "of-broken", Error: "cannot join network of a non running container", NetworkContainer: "broken"},
	)
	want := []string{"web", "by-id", "by-name"}
	for n := range 100 {
		want = append(want, fmt.Sprint("c", n))
		e.failed = append(e.failed, engine.FailedContainer{ID: fmt.Sprint("dd", n), Name: want[len(want)-1], Error: parentMissing})
	}
	e.next = parentMissing
	if e.round(t.Context()) || len(e.Problems()) != 101 || !strings.HasSuffix(e.Problems()[0].Cause, "failed to start: join: parent eth1 does not exist.") {
		t.Fatalf("while the cause lasts, the problems are %v", e.Problems())
	}
	e.next = ""
	if e.round(t.Context()); !slices.Equal(e.started, want) || len(e.Problems()) > 0 || e.Starting() != "" {
		t.Errorf("started %v; the problems are %v", e.started, e.Problems())
	}
	if !e.round(t.Context()) {
		t.Error("containers that failed for other reasons are retried")
	}
}

func TestStopsAtPermanentError(t *testing.T) {
	e := newEngine(engine.FailedContainer{ID: "aa01", Name: "web", Error: parentMissing})
	e.next = "address 10.0.0.5 is in use by web on host2"
	e.round(t.Context())
	e.next = ""
	if !e.round(t.Context()) || len(e.started)+len(e.Problems()) > 0 {
		t.Errorf("started %v; the problems are %v", e.started, e.Problems())
	}
}

// TestReportsWithoutStarting checks that a container that failed without the plugin is reported until the user acts.
func TestReportsWithoutStarting(t *testing.T) {
	for _, cause := range []string{
		"plugin isthmus:latest found but disabled",
		`failed to set up container networking: plugin "isthmus" not found`,
		"dial unix /run/docker/plugins/3f9c/isthmus.sock: connect: no such file or directory",
	} {
		e := newEngine(
			engine.FailedContainer{ID: "aa01", Name: "web", Error: cause},
			engine.FailedContainer{ID: "bb01", Name: "sidecar", Error: "cannot join network of a non running container", NetworkContainer: "web"},
			engine.FailedContainer{ID: "cc01", Name: "broken", Error: "executable file not found"},
		)

		e.round(t.Context())
		got := e.Problems()
		if len(e.started) > 0 || len(got) != 1 || got[0].Run != "docker start web sidecar" {
			t.Errorf("%s: started %v; the problems are %v", cause, e.started, got)
		}

		e.failed = nil
		e.round(t.Context())
		if got := e.Problems(); len(got) > 0 {
			t.Errorf("after the start, the problems are %v", got)
		}
	}
}
