package everywhere

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/problem"
)

func newFaultFreeSim(t *testing.T) *sim {
	w := &sim{t: t, Rand: rand.New(rand.NewPCG(0, 0)), r: rules.New(), faultFree: true}
	w.apply(cluster.Command{Bootstrap: &cluster.Bootstrap{Cluster: "c1"}})
	for _, name := range []string{"host1", "host2"} {
		w.hosts = append(w.hosts, w.newHost(name, openDB(t)))
	}
	return w
}

func app(options ...string) cluster.Template {
	t := cluster.Template{Name: "app", Subnets: []cluster.Subnet{{Prefix: netip.MustParsePrefix("10.1.0.0/24")}}}
	for _, key := range options {
		if t.Options == nil {
			t.Options = map[string]string{}
		}
		t.Options[key] = "on"
	}
	return t
}

// TestRun checks that the loop reacts immediately to changes in the engine and in the cluster state.
func TestRun(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFaultFreeSim(t)
		runs, other := w.hosts[0], w.hosts[1]
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error)
		changed := make(chan struct{})
		runs.loop.NetworksListed = changed
		go func() { ended <- runs.loop.Run(ctx) }()
		synctest.Wait()
		id, err := runs.Create(ctx, app("everywhere"))
		if err != nil {
			t.Fatal(err)
		}
		changed <- struct{}{}
		synctest.Wait()
		if len(w.r.Shared()) != 1 {
			t.Fatal("a new network is not shared")
		}
		other.sync()
		if _, err := other.loop.converge(ctx); err != nil || len(other.networks) != 1 {
			t.Fatalf("the other host has %v, %v", other.networks, err)
		}
		runs.networks[id].containers = 1
		for made := range other.networks {
			other.drop(made)
		}
		other.sync()
		if _, err := other.loop.converge(ctx); err != nil || len(other.networks) != 1 {
			t.Fatalf("a network in use is not back: %v, %v", other.networks, err)
		}
		problems := other.loop.Problems()
		if len(problems) != 1 || !strings.Contains(problems[0].Cause, "it is in use by web on host1") {
			t.Errorf("the other host says %v", problems)
		}
		runs.networks[id].containers = 0
		for made := range other.networks {
			other.drop(made)
		}
		other.sync()
		if _, err := other.loop.converge(ctx); err != nil {
			t.Fatal(err)
		}
		runs.sync()
		synctest.Wait()
		if len(runs.networks)+len(other.networks) > 0 {
			t.Errorf("left: %v, %v", runs.networks, other.networks)
		}
		cancel()
		if err := <-ended; err != nil {
			t.Error(err)
		}
	})
}

// TestStoppedContainers checks that all hosts keep a network that a stopped container on any host still uses.
func TestStoppedContainers(t *testing.T) {
	w := newFaultFreeSim(t)
	holds, removes := w.hosts[0], w.hosts[1]
	id, err := holds.Create(t.Context(), app("everywhere"))
	if err != nil {
		t.Fatal(err)
	}
	w.converge(t.Context())
	holds.networks[id].stopped = true
	for range 2 {
		for made := range removes.networks {
			removes.drop(made)
		}
		removes.loop.converge(t.Context())
		w.converge(t.Context())
		if holds.networks[id] == nil || len(removes.networks) != 1 {
			t.Fatalf("there are %v, and on the other host %v", holds.networks, removes.networks)
		}
		if p, _ := problem.Find(removes.loop.Problems(), problem.NetworkKept); p.Seen != "stopped containers on host1" {
			t.Errorf("the reason is %q", p.Seen)
		}
	}
	holds.networks[id].stopped = false
	for made := range removes.networks {
		removes.drop(made)
	}
	w.converge(t.Context())
	if len(holds.networks)+len(removes.networks) > 0 {
		t.Errorf("without containers there are %v, and on the other host %v", holds.networks, removes.networks)
	}

	holds.add(app("everywhere"))
	w.converge(t.Context())
	for _, n := range holds.networks {
		n.containers = 1
	}
	removes.sync()
	if problems := removes.loop.Problems(); len(removes.networks) != 1 || len(problems) > 0 {
		t.Errorf("after a user has created the network again, the host has %v and reports %v", removes.networks, problems)
	}
}

// TestPruneStaysLocal removes an unused network in a prune, while Docker does not answer, and on request.
func TestPruneStaysLocal(t *testing.T) {
	for name, c := range map[string]struct {
		isPruning bool
		err       error
		want      int
	}{
		"prune":     {isPruning: true, want: 1},
		"no answer": {err: context.DeadlineExceeded, want: 1},
		"rm":        {},
	} {
		w := newFaultFreeSim(t)
		h := w.hosts[0]

		id, err := h.Create(t.Context(), app("everywhere"))
		if err != nil {
			t.Fatal(err)
		}

		w.converge(t.Context())
		h.isPruning, h.pruneErr = c.isPruning, c.err
		h.drop(id)
		w.converge(t.Context())

		for _, h := range w.hosts {
			if problems := h.loop.Problems(); len(h.networks) != c.want || len(problems) > 0 {
				t.Errorf("%s: %s has %v and reports %v", name, h.name, h.networks, problems)
			}
		}
	}
}

// TestNetworkUsedAgain checks that no problem is reported if the user removes a network that other hosts use and then
// uses it again.
func TestNetworkUsedAgain(t *testing.T) {
	for name, again := range map[string]func(h *host){
		"finds it": func(h *host) { h.loop.converge(t.Context()) },
		"makes it": func(h *host) {
			if _, err := h.Create(t.Context(), app("everywhere")); err != nil {
				t.Fatal(err)
			}
			h.loop.converge(t.Context())
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := newFaultFreeSim(t)
			h, other := w.hosts[0], w.hosts[1]
			if _, err := h.Create(t.Context(), app("everywhere")); err != nil {
				t.Fatal(err)
			}
			w.converge(t.Context())
			for _, n := range other.networks {
				n.containers = 1
			}
			h.sync()
			for made := range h.networks {
				h.drop(made)
			}
			again(h)
			for _, n := range h.networks {
				n.containers = 1
			}
			h.sync()
			if problems := h.loop.Problems(); len(h.networks) != 1 || len(problems) > 0 {
				t.Errorf("it has %v, and says %v", h.networks, problems)
			}
		})
	}
}

// TestWithdraw checks that a leaving host removes its local networks without affecting other hosts.
func TestWithdraw(t *testing.T) {
	w := newFaultFreeSim(t)
	if _, err := w.hosts[0].Create(t.Context(), app("everywhere")); err != nil {
		t.Fatal(err)
	}
	w.converge(t.Context())
	leaving := w.hosts[1]
	stay, err := leaving.loop.Pause(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	err = leaving.loop.Withdraw(t.Context(), leaving.loop.LocalNetworks())
	leaving.loop.converge(t.Context())
	if err != nil || len(leaving.networks) > 0 || len(w.r.Shared()) != 1 {
		t.Errorf("it has %v, all hosts %v; %v", leaving.networks, w.r.Shared(), err)
	}
	stay()
	w.converge(t.Context())
	if len(leaving.networks) != 1 {
		t.Errorf("it stays, and has %v", leaving.networks)
	}
}

// canceledEngine reports every removal as canceled, and leaves it to the test to complete the removal.
type canceledEngine struct{ Engine }

func (canceledEngine) Remove(context.Context, string) error { return context.Canceled }

// TestInterruptedWithdrawal checks that the loop's own removal never counts as the user's, and that the user's next removal
// does.
func TestInterruptedWithdrawal(t *testing.T) {
	for _, c := range []struct{ restarts, dockerCompletes bool }{{false, false}, {false, true}, {true, false}, {true, true}} {
		w, _ := shared(t)
		w.converge(t.Context())
		h := w.hosts[1]
		want := w.r.Shared()[0].Shared.ID
		ids := h.loop.LocalNetworks()

		h.loop.Engine = canceledEngine{h}
		if err := h.loop.Withdraw(t.Context(), ids); !errors.Is(err, context.Canceled) {
			t.Fatal(err)
		}
		h.loop.Engine = h

		if c.restarts {
			h.start()
		}
		if c.dockerCompletes {
			h.drop(ids[0])
		}

		w.converge(t.Context())
		if got := w.r.Shared(); len(got) != 1 || got[0].Shared.ID != want {
			t.Fatalf("%+v: the cluster has %v", c, got)
		}

		h.drop(h.loop.LocalNetworks()[0])
		w.converge(t.Context())
		if len(w.r.Shared())+len(h.loop.state.Removing) > 0 {
			t.Errorf("%+v: after the user's removal, %v and %v are left", c, w.r.Shared(), h.loop.state.Removing)
		}
	}
}

// TestSocketMissing checks that a host without access to the engine's socket rejects new networks and reports the
// networks that it lacks.
func TestSocketMissing(t *testing.T) {
	w := newFaultFreeSim(t)
	noAccessHost := w.hosts[1]
	noAccessHost.noSocket = true
	if err := noAccessHost.loop.Check(); err == nil || !strings.Contains(err.Error(), "docker.source=") {
		t.Errorf("it takes a network: %v", err)
	}
	if _, err := w.hosts[0].Create(t.Context(), app("everywhere")); err != nil {
		t.Fatal(err)
	}
	w.hosts[0].sync()
	w.hosts[0].loop.converge(t.Context())
	noAccessHost.sync()
	noAccessHost.loop.converge(t.Context())
	if problems := noAccessHost.loop.Problems(); len(problems) != 1 || !strings.Contains(problems[0].Cause, "app") || !strings.Contains(problems[0].Remedy, "docker.source=") {
		t.Errorf("it says %v", problems)
	}
}

func TestQuoteName(t *testing.T) {
	for name, want := range map[string]string{"app": "app", "a b": `'a b'`, "a\x1b[2Jb": `'"a\x1b[2Jb"'`, "ä": "ä", "$(x)": `'$(x)'`, "it's": `'it'\''s'`} {
		if got := quoteName(name); got != want {
			t.Errorf("%q: %s", name, got)
		}
	}
}

// TestStaleClusterState checks that a host that starts while partitioned does not remove networks that are missing from
// its stale copy of the cluster state.
func TestStaleClusterState(t *testing.T) {
	w := newFaultFreeSim(t)
	old, h := w.r, w.hosts[0]
	if _, err := h.Create(t.Context(), app("everywhere")); err != nil {
		t.Fatal(err)
	}
	w.converge(t.Context())
	h.partitioned = true
	h.start()
	h.copy = old
	h.loop.converge(t.Context())
	if len(h.networks) != 1 {
		t.Errorf("it has %v", h.networks)
	}
}

// TestLessSecureNetwork checks that a user can end the encryption of an unused network, but a restored backup cannot.
func TestLessSecureNetwork(t *testing.T) {
	for _, isRestored := range []bool{false, true} {
		w, h := shared(t)
		w.converge(t.Context())
		backup := w.r

		step := func(h *host) {
			h.sync()
			h.loop.converge(t.Context())
		}
		recreate := func(options ...string) {
			user := w.hosts[0]
			user.drop(user.loop.LocalNetworks()[0])
			step(user)
			user.add(app(options...))
			step(user)
		}

		recreate("everywhere", "encrypt")
		w.converge(t.Context())
		encrypted := h.loop.LocalNetworks()[0]

		if isRestored {
			w.rebuild(backup)
		} else {
			recreate("everywhere")
		}

		for range 2 {
			h.start()
			step(h)

			_, isKept := h.networks[encrypted]
			_, isReported := problem.Find(h.loop.Problems(), problem.NetworkUnagreed)
			if isKept != isRestored || isReported != isRestored {
				t.Errorf("restored: %t, kept: %t, reported: %t", isRestored, isKept, isReported)
			}
		}
	}
}

// oldEngine simulates Docker Engine before 25, which checks that a name is free and claims it later, even if it is in
// use by then.
type oldEngine struct {
	*host
	mu     sync.Mutex
	holds  int
	double bool // two networks existed at some point
}

// create creates a network, with delays before and after the pool request.
func (e *oldEngine) create(ctx context.Context, t cluster.Template, before time.Duration) (string, error) {
	if listed, _ := e.Networks(ctx); len(listed) > 0 {
		return "", errors.New("the name is taken")
	}
	time.Sleep(before)
	for contest := e.loop.PoolRequested(t.Pools()[0]); contest != nil; contest = e.loop.PoolRequested(t.Pools()[0]) {
		if err := contest(ctx); err != nil {
			return "", err
		}
	}
	e.mu.Lock()
	e.holds++
	e.mu.Unlock()
	time.Sleep(300 * time.Millisecond)
	e.mu.Lock()
	defer e.mu.Unlock()
	e.double = e.double || len(e.networks) > 0
	return e.add(t), nil
}

func (e *oldEngine) Create(ctx context.Context, t cluster.Template) (string, error) {
	return e.create(ctx, t, 50*time.Millisecond)
}

func (e *oldEngine) Networks(ctx context.Context) ([]Network, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.host.Networks(ctx)
}

func (e *oldEngine) Remove(ctx context.Context, id string) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.holds--
	return e.host.Remove(ctx, id)
}

// shared returns a new cluster in which the first host has shared a network, and the second host, which has not created
// the network yet.
func shared(t *testing.T) (*sim, *host) {
	w := newFaultFreeSim(t)
	if _, err := w.hosts[0].Create(t.Context(), app("everywhere")); err != nil {
		t.Fatal(err)
	}
	w.hosts[0].sync()
	w.hosts[0].loop.converge(t.Context())
	w.hosts[1].sync()
	return w, w.hosts[1]
}

// TestUserAndLoop checks that regardless of when the user starts creating a network, at most one network exists at any
// time. It must be the user's network, unless the engine itself rejects the name.
func TestUserAndLoop(t *testing.T) {
	const loopBegins = 500 * time.Millisecond
	for begins := 3 * time.Millisecond; begins < 2*loopBegins; begins += 20 * time.Millisecond {
		for _, before := range []time.Duration{time.Millisecond, 400 * time.Millisecond} {
			synctest.Test(t, func(t *testing.T) {
				_, h := shared(t)
				e := &oldEngine{host: h}
				h.loop.Engine = e
				h.loop.HoldsPool = func(cluster.PoolKey) bool { e.mu.Lock(); defer e.mu.Unlock(); return e.holds > 0 }
				var loop sync.WaitGroup
				loop.Go(func() {
					time.Sleep(loopBegins)
					if d, err := h.loop.plan(t.Context()); err == nil {
						h.loop.execute(t.Context(), d)
					}
				})
				time.Sleep(begins)
				id, err := e.create(t.Context(), app("everywhere"), before)
				loop.Wait()
				problems := h.loop.Problems()
				isLost := err == nil && h.networks[id] == nil
				hasWrongError := err != nil && !strings.Contains(err.Error(), "name is taken")
				hasWrongProblem := len(problems) > 0 && !strings.Contains(problems[0].Cause, "name is taken")
				if e.double || len(h.networks) != 1 || isLost || hasWrongError || hasWrongProblem || len(h.loop.state.Removed) > 0 {
					t.Errorf("the user begins after %s and requests %s later: got %q, %v; the host has %v, two at some time: %t; it says %v",
						begins, before, id, err, h.networks, e.double, problems)
				}
			})
		}
	}
}

// TestDuplicates checks that one of two networks with the same name is kept and stays shared.
func TestDuplicates(t *testing.T) {
	for _, c := range []struct {
		name            string
		other           cluster.Template
		made, users     int // number of containers in the loop's and the user's network
		awaited         bool
		stays, problems string
	}{
		{name: "unused", other: app("everywhere"), stays: "user's"},
		{name: "a container could not start", other: app("everywhere"), awaited: true, stays: "user's"},
		{name: "containers in the loop's", other: app("everywhere"), made: 1, stays: "loop's"},
		{name: "containers in both", other: app("everywhere"), made: 1, users: 1, stays: "loop's user's", problems: "Several networks are named app"},
		{name: "the user's is not for all hosts", other: app(), stays: "user's"},
	} {
		t.Run(c.name, func(t *testing.T) {
			w, h := shared(t)
			w.converge(t.Context())
			made := slices.Collect(maps.Keys(h.networks))[0]
			users := h.add(c.other)
			h.networks[made].containers, h.networks[users].containers, h.awaited = c.made, c.users, c.awaited
			if _, err := h.loop.converge(t.Context()); err != nil {
				t.Fatal(err)
			}
			var stays []string
			for _, id := range slices.Sorted(maps.Keys(h.networks)) {
				stays = append(stays, map[string]string{made: "loop's", users: "user's"}[id])
			}
			problems := h.loop.Problems()
			if strings.Join(stays, " ") != c.stays || len(w.r.Shared()) != 1 || (len(problems) == 0) != (c.problems == "") || !strings.Contains(fmt.Sprint(problems), c.problems) {
				t.Errorf("there are %v, on all hosts %v; it says %v", stays, w.r.Shared(), problems)
			}
		})
	}
}

// TestRemovedOnBoth checks that a network that the user removed locally is unshared if its last remote containers stop
// shortly afterwards, and is recreated after graceTime if they keep running.
func TestRemovedOnBoth(t *testing.T) {
	for _, stay := range []int{0, 1} {
		synctest.Test(t, func(t *testing.T) {
			w, h := shared(t)
			w.converge(t.Context())
			h.loop.grace = graceTime
			used := slices.Collect(maps.Values(w.hosts[0].networks))[0]
			used.containers = 1
			h.sync()
			h.drop(slices.Collect(maps.Keys(h.networks))[0])
			if h.loop.converge(t.Context()); len(h.networks) > 0 {
				t.Error("it is back at once")
			}
			used.containers = stay
			h.sync()
			h.loop.converge(t.Context())
			time.Sleep(graceTime)
			if w.converge(t.Context()); len(h.networks) != stay || len(w.r.Shared()) != stay {
				t.Errorf("with %d containers elsewhere it has %v, and all hosts %v", stay, h.networks, w.r.Shared())
			}
		})
	}
}

// TestOtherComposeVersion checks that a network created by another Compose version is treated as the same network.
func TestOtherComposeVersion(t *testing.T) {
	_, h := shared(t)
	own := app("everywhere")
	own.Labels = map[string]string{"com.docker.compose.version": "2.26.1"}
	id := h.add(own)
	if h.loop.converge(t.Context()); h.networks[id] == nil || len(h.loop.Problems()) > 0 {
		t.Errorf("it has %v, and says %v", h.networks, h.loop.Problems())
	}
}
