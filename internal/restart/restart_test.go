package restart

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/engine"
)

// fakeEngine records the error of each start, as a real engine does. The ID of a container is its name.
type fakeEngine struct {
	*Restarter
	t *testing.T

	failed     map[string]*engine.FailedContainer
	booting    bool
	restarting []string
	hangs      string // a container that cannot be inspected
	next       string // the error of the next starts
	onStart    func()
	started    []string

	exited      []string // stopped containers without a failure
	inspections int

	mu sync.Mutex // for tests that change the engine while Run is active
}

func (e *fakeEngine) Booting(context.Context) bool                 { return e.booting }
func (e *fakeEngine) Restarting(context.Context) ([]string, error) { return e.restarting, nil }

func (e *fakeEngine) Stopped(context.Context) ([]string, error) {
	e.mu.Lock()
	defer e.mu.Unlock()

	return slices.AppendSeq(slices.Clone(e.exited), maps.Keys(e.failed)), nil
}

func (e *fakeEngine) Failure(_ context.Context, id string) (*engine.FailedContainer, error) {
	e.mu.Lock()
	defer e.mu.Unlock()

	e.inspections++

	if id == e.hangs {
		return nil, errors.New("timeout")
	}
	if c := e.failed[id]; c != nil {
		return new(*c), nil
	}

	return nil, nil
}

func (e *fakeEngine) Start(_ context.Context, id string) error {
	e.onStart()

	if e.next != "" {
		e.failed[id].Error = e.next
		return &engine.Error{Status: 500, Message: e.next}
	}

	delete(e.failed, id)
	e.started = append(e.started, id)

	return nil
}

const (
	parentMissing = "failed to create endpoint web on network lan: NetworkDriver.CreateEndpoint: parent eth1 does not exist"
	addressInUse  = "IpamDriver.RequestAddress: address 10.0.0.2 of subnet 10.0.0.0/24 is in use by host1"
	ownerMissing  = "cannot join network of a non running container"
)

// newEngine returns an engine that could not start the given containers while it was booting.
func newEngine(t *testing.T, names ...string) *fakeEngine {
	db, err := bbolt.Open(filepath.Join(t.TempDir(), "db"), 0o600, &bbolt.Options{NoSync: true})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })

	e := &fakeEngine{t: t, failed: map[string]*engine.FailedContainer{}, booting: true, onStart: func() {}}
	e.open(db)

	for _, name := range names {
		e.fail(name, parentMissing+Suffix(t.Context(), e, true))
	}
	e.booting = false

	return e
}

func (e *fakeEngine) open(db *bbolt.DB) {
	log := logrus.New()
	log.SetOutput(e.t.Output())

	var err error
	if e.Restarter, err = Open(db, e, func(id string) bool { return id == "lan" }, log); err != nil {
		e.t.Fatal(err)
	}
}

func (e *fakeEngine) fail(name, text string) *engine.FailedContainer {
	e.failed[name] = &engine.FailedContainer{ID: name, Name: name, Error: text, Started: time.Unix(10, 0), Finished: time.Unix(20, 0), Networks: []string{"lan"}}
	return e.failed[name]
}

// expect runs a round in which starts fail with the given error, and checks the started containers and the problems.
func (e *fakeEngine) expect(failure, started string, problems ...string) {
	e.t.Helper()

	e.next = failure
	e.started = nil
	_ = e.round(e.t.Context())

	var got []string
	for _, p := range e.Problems() {
		got = append(got, fmt.Sprint(p.Code, " ", p.Container))
	}

	if strings.Join(e.started, " ") != started || !slices.Equal(got, problems) {
		e.t.Fatalf("started %v with the problems %q; want [%s] and %q", e.started, got, started, problems)
	}
}

func TestRetriesUntilStarted(t *testing.T) {
	e := newEngine(t, "web")
	e.fail("sidecar", ownerMissing).NetworkContainer = "web"
	e.fail("broken", "executable file not found")
	e.fail("of-broken", ownerMissing).NetworkContainer = "broken"

	stopped := e.fail("stopped", ownerMissing)
	stopped.NetworkContainer = "web"
	stopped.Finished = time.Unix(5, 0)

	for range 2 {
		e.expect(parentMissing+Marker, "", "container-waiting web")
		if cause := e.Problems()[0].Cause; !strings.HasSuffix(cause, "failed to start: parent eth1 does not exist.") {
			t.Error(cause)
		}
	}

	e.expect("", "web sidecar")
	e.expect("", "")
}

func TestRetriesOnlyAutomaticStarts(t *testing.T) {
	e := newEngine(t)
	e.fail("manual", parentMissing+Suffix(t.Context(), e, true))

	e.restarting = []string{"crashed"}
	e.fail("crashed", parentMissing+Suffix(t.Context(), e, true))
	e.fail("concurrent", parentMissing+Suffix(t.Context(), e, true))

	e.expect("", "crashed", "container-down concurrent", "container-down manual")
}

func TestChangesDuringRound(t *testing.T) {
	e := newEngine(t, "a", "ran-again", "stopped", "disconnected")
	e.onStart = func() {
		e.fail("ran-again", parentMissing+Marker).Started = time.Unix(30, 0)
		e.fail("disconnected", "NetworkDriver.Join: EOF").Networks = nil
		delete(e.failed, "stopped")
	}

	e.expect("", "a", "container-waiting disconnected", "container-waiting ran-again", "container-waiting stopped")
	e.expect("", "", "container-down disconnected", "container-down ran-again")
}

func TestFailedInspection(t *testing.T) {
	e := newEngine(t, "db", "web")
	e.expect(parentMissing+Marker, "", "container-waiting db", "container-waiting web")

	e.hangs = "db"
	e.expect("", "web", "container-waiting db")

	e.open(e.db)
	e.expect("", "")

	e.hangs = ""
	e.expect("", "db")
}

func TestRestartOfPlugin(t *testing.T) {
	e := newEngine(t, "web")
	e.expect(`Post "http://plugin/IpamDriver.RequestAddress": EOF`, "", "container-waiting web")

	e.open(e.db)
	e.expect("", "web")
}

func TestStopsAtPermanentError(t *testing.T) {
	e := newEngine(t, "web")
	e.expect("bind source path does not exist", "", "container-down web")

	e.open(e.db)
	e.expect("", "", "container-down web")
}

func TestClaimName(t *testing.T) {
	e := newEngine(t, "web")

	var names []string
	e.onStart = func() {
		for _, network := range []string{"other", "lan", "lan"} {
			names = append(names, e.ClaimName(func(id string) bool { return id == network }))
		}
	}

	e.expect("", "web")
	if want := []string{"", "web", ""}; !slices.Equal(names, want) {
		t.Errorf("got %q, want %q", names, want)
	}
}

// TestReportsWithoutStarting checks that a container that failed without the plugin is reported until the user acts.
func TestReportsWithoutStarting(t *testing.T) {
	for _, cause := range []string{
		"plugin isthmus:latest found but disabled",
		`failed to set up container networking: plugin "isthmus" not found`,
		"dial unix /run/docker/plugins/3f9c/isthmus.sock: connect: no such file or directory",
		`Post "http://plugin.moby.localhost/NetworkDriver.Join": context deadline exceeded (Client.Timeout exceeded while awaiting headers)`,
		`legacy plugin: Post "http://plugin.moby.localhost/Plugin.Activate": EOF`,
		"failed to add interface is-3f9c to sandbox: Link not found",
	} {
		e := newEngine(t)
		e.fail("web", cause)
		e.fail("sidecar", ownerMissing).NetworkContainer = "web"

		e.expect("", "", "container-down web")
		if run := e.Problems()[0].Run; run != "docker start web sidecar" {
			t.Errorf("%s: the remedy is %q", cause, run)
		}

		clear(e.failed)
		e.expect("", "")
	}
}

// TestIgnoresRejectedCommand checks that a container is not reported if the plugin rejected a user's docker start, as it
// does when another container has taken over the address.
func TestIgnoresRejectedCommand(t *testing.T) {
	e := newEngine(t)
	e.fail("replaced", addressInUse)
	e.fail("unknown", addressInUse+" [restarting: unknown]")

	e.restarting = []string{"crashed"}
	e.fail("crashed", addressInUse+Suffix(t.Context(), e, false))
	e.fail("concurrent", addressInUse+Suffix(t.Context(), e, false))

	e.expect("", "", "container-down crashed", "container-down unknown")
}

// TestDisconnected checks that a container that has lost a network is reported, but not started.
func TestDisconnected(t *testing.T) {
	e := newEngine(t, "web", "foreign")
	e.failed["foreign"].Networks = []string{"bridge"}
	e.failed["web"].Networks = []string{"bridge"}
	e.failed["web"].Disconnected = true

	e.expect("", "", "container-disconnected web")
}

// TestWarningIsCheap checks that a reported container causes no repeated inspections of the other stopped containers.
func TestWarningIsCheap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newEngine(t, "web")
		e.expect(addressInUse, "", "container-down web")

		for i := range 1000 {
			e.exited = append(e.exited, fmt.Sprint("job", i))
		}

		e.mu.Lock()
		defer e.mu.Unlock()

		go e.Run(t.Context())
		wait := func(d time.Duration) {
			e.mu.Unlock()
			defer e.mu.Lock()

			time.Sleep(d)
			synctest.Wait()
		}

		wait(4 * time.Minute)
		if e.inspections > 1100 || len(e.Problems()) != 1 {
			t.Errorf("%d inspections have found %v", e.inspections, e.Problems())
		}

		delete(e.failed, "web")
		wait(10 * time.Second)
		if len(e.Problems()) > 0 {
			t.Error("a removed container is still reported")
		}

		// This failure causes no Wake.
		e.fail("db", parentMissing+Marker)
		wait(idlePause)
		if len(e.Problems()) != 1 {
			t.Errorf("the periodic scan has found %v", e.Problems())
		}
	})
}
