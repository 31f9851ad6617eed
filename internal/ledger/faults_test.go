package ledger

import (
	"context"
	"errors"
	"math/rand/v2"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
)

// network simulates the links between test hosts. A link can be cut in one direction. Requests in that direction are
// then dropped silently, and the sender's open streams end.
type network struct {
	mu    sync.Mutex
	links map[link]linkState
}

type link struct{ from, to netip.AddrPort }

type linkState struct {
	context.Context
	end context.CancelFunc
}

func newNetwork() *network { return &network{links: map[link]linkState{}} }

// join routes the RPCs of a host through the simulated network.
func (w *network) join(n *node) {
	n.path = func(to netip.AddrPort) context.Context {
		w.mu.Lock()
		defer w.mu.Unlock()
		return w.of(link{n.addr, to}).Context
	}
}

func (w *network) of(l link) linkState {
	if _, ok := w.links[l]; !ok {
		ctx, end := context.WithCancel(context.Background())
		w.links[l] = linkState{ctx, end}
	}
	return w.links[l]
}

// cut drops all requests from one host to another.
func (w *network) cut(from, to *node) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.of(link{from.addr, to.addr}).end()
}

// isolate cuts all links to and from a host.
func (w *network) isolate(n *node, nodes []*node) {
	for _, other := range others(nodes, n) {
		w.cut(n, other)
		w.cut(other, n)
	}
}

// heal restores all links.
func (w *network) heal() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for l, life := range w.links {
		if life.Err() != nil {
			delete(w.links, l)
		}
	}
}

// close cancels all links, which releases the goroutines that wait on them.
func (w *network) close() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, life := range w.links {
		life.end()
	}
}

// While the leader is partitioned, the other voters can commit and the old leader cannot. After the partition heals,
// the old leader catches up.
func TestLeaderIsPartitioned(t *testing.T) {
	simulateWithStalls(t, func(t *testing.T) {
		nodes, w := assembleIn(t, 3)
		lead := leaderOf(t, nodes)
		rest := others(nodes, lead)
		w.isolate(lead, nodes)
		last := rest[0].must(attach("10.1.0.0/16"))
		rest[1].must(grant("10.1.0.0/16"))
		short, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := lead.Propose(short, attach("10.2.0.0/16")); err == nil {
			t.Error("a partitioned leader committed a command")
		}
		if err := lead.Sync(short); err == nil {
			t.Error("Sync succeeded on a partitioned leader")
		}
		w.heal()
		lead.await("it has all", func() bool { return lead.State().Index >= last.Index })
		awaitVoters(t, nodes, 3)
		lead.must(grant("10.1.0.0/16"))
	})
}

// The leader fails silently, with election timeouts close to the production values. Proposals from a voter and from a
// client must survive the failure. Each call must succeed within its timeout, so in real time, this test must not share
// the CPU with the parallel tests.
func TestProposalSurvivesLeaderFailure(t *testing.T) {
	simulateAlone(t, func(t *testing.T) {
		nodes, join := hosts(t, 4)
		w := newNetwork()
		t.Cleanup(w.close)
		for _, n := range nodes {
			w.join(n)
			n.startWith(func(c *Config) {
				c.Join, c.Timing = join, Timing{Election: 700 * time.Millisecond, Position: fastTiming.Position, Stable: fastTiming.Stable}
			})
		}
		for _, n := range nodes {
			n.fresh().must(attach("10.1.0.0/16"))
		}
		lead := awaitVoters(t, nodes, 3)
		w.isolate(lead, nodes)
		var wg sync.WaitGroup
		for _, n := range others(nodes, lead) {
			wg.Go(func() {
				began := time.Now()
				if _, err := n.Propose(context.Background(), grant("10.1.0.0/16")); err != nil {
					t.Errorf("%s, a %s: %v", n.name, n.Status().Role, err)
				}
				t.Logf("%s, a %s: %v", n.name, n.Status().Role, time.Since(began))
			})
		}
		wg.Wait()
		w.heal()
	})
}

// The leader resigns while a voter is unresponsive. The new leader has not seen any heartbeat fail yet, but must not
// rely on that voter for quorum.
func TestResignWithUnresponsiveVoter(t *testing.T) {
	simulateWithStalls(t, func(t *testing.T) {
		nodes, _ := assembleWith(t, 3, Timing{Election: stableTiming.Election, Position: stableTiming.Position, Stable: 3 * time.Second})
		lead := leaderOf(t, nodes)
		successor, silent := others(nodes, lead)[0], others(nodes, lead)[1]
		silent.kill()
		silence(t, silent.addr)
		lead.await("it misses a voter", func() bool { s := lead.Status(); return s.Reachable && s.Quorum.Reachable == 2 })
		ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
		defer cancel()
		if err := lead.Resign(ctx); err != nil {
			t.Fatal(err)
		}
		lead.kill()
		successor.must(attach(pool))
	})
}

// The cluster keeps working when the link between two voters fails in one direction.
func TestOneWayPartition(t *testing.T) {
	simulateWithStalls(t, func(t *testing.T) {
		nodes, w := assembleIn(t, 3)
		lead := leaderOf(t, nodes)
		rest := others(nodes, lead)
		w.cut(lead, rest[0])
		for _, n := range nodes {
			n.must(attach("10.1.0.0/16"))
		}
		w.heal()
		awaitVoters(t, nodes, 3)
	})
}

// assembleIn starts a cluster on a simulated network.
func assembleIn(t *testing.T, count int) ([]*node, *network) {
	t.Helper()
	return assembleWith(t, count, fastTiming)
}

func assembleWith(t *testing.T, count int, timing Timing) ([]*node, *network) {
	t.Helper()
	nodes, join := hosts(t, count)
	w := newNetwork()
	t.Cleanup(w.close)
	for _, n := range nodes {
		w.join(n)
		n.timing = timing
		n.startFast(join...)
	}
	for _, n := range nodes {
		n.fresh()
	}
	voters := 3
	if count >= 7 {
		voters = 5
	}
	awaitVoters(t, nodes, voters)
	return nodes, w
}

// injectFaults injects one fault after another until ctx is done, and then heals the network.
func (w *network) injectFaults(ctx context.Context, nodes []*node, members []*restartable, random *rand.Rand) {
	pause := func(d time.Duration) {
		select {
		case <-ctx.Done():
		case <-time.After(d):
		}
	}
	for round := random.IntN(4); ctx.Err() == nil; round++ {
		pick := random.IntN(len(nodes))
		switch round % 4 {
		case 0: // isolate the current leader
			for i, n := range nodes {
				if members[i].leads() {
					w.isolate(n, nodes)
				}
			}
		case 1:
			w.isolate(nodes[pick], nodes)
		case 2:
			w.cut(nodes[pick], nodes[(pick+1)%len(nodes)])
			w.cut(nodes[(pick+1)%len(nodes)], nodes[(pick+2)%len(nodes)])
		case 3:
			members[pick].restart(func() { pause(500 * time.Millisecond) })
		}
		pause(time.Second)
		w.heal()
		pause(time.Second)
	}
	w.heal()
}

// Hosts leave one at a time, each time starting with the leader. The remaining hosts keep the log.
func TestLeave(t *testing.T) {
	simulateWithStalls(t, func(t *testing.T) {
		nodes := assemble(t, 3)
		for _, n := range nodes {
			n.must(attach(pool))
		}
		lease := nodes[1].block(pool)
		rest := nodes
		for len(rest) > 1 {
			lead := leaderOf(t, rest)
			ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
			if err := lead.Leave(ctx); err != nil {
				t.Fatalf("%s: %v", lead.name, err)
			}
			cancel()
			rest = others(rest, lead)
			for _, n := range rest {
				n.await("it is gone", func() bool { _, known := n.State().Hosts[lead.id()]; return !known })
				n.must(attach(pool))
				if err := rules.Check(n.State()); err != nil {
					t.Error(err)
				}
			}
			// The host does not rejoin automatically.
			_, err := lead.Propose(t.Context(), attach(pool))
			_, isRefusal := errors.AsType[*cluster.Refusal](err)
			if err == nil || (!isRefusal && !strings.Contains(err.Error(), "left the cluster")) {
				t.Errorf("propose after leaving: %v", err)
			}
			if _, known := rest[0].State().Hosts[lead.id()]; known || storage.LogExists(lead.cfg.Dir) {
				t.Errorf("%s is known: %v; has a log: %v", lead.name, known, storage.LogExists(lead.cfg.Dir))
			}
			lead.kill()
		}
		if rest[0] != nodes[1] {
			if rest[0].State().Leases.Len() != 0 {
				t.Errorf("leases %v", rest[0].State().Leases)
			}
		} else {
			rest[0].holds(nodes[1], lease)
		}
		// The last host can leave, which ends the cluster.
		if err := rest[0].Leave(t.Context()); err != nil {
			t.Errorf("the last host: %v", err)
		}
	})
}

func TestLeaveRefuses(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		if err := nodes[0].start().Leave(t.Context()); err != nil {
			t.Errorf("leave without a cluster: %v", err)
		}
		if err := nodes[0].client.OpenSession(t.Context(), "any"); err == nil || !strings.Contains(err.Error(), "left the cluster") {
			t.Errorf("join after leaving: %v", err)
		}

		nodes[0].kill()
		nodes[0].start().fresh()
		nodes[1].start(join[0]).fresh()
		// No other host is available to take over the log.
		nodes[1].kill()
		short, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		if err := nodes[0].Leave(short); err == nil || !strings.Contains(err.Error(), "no other host that could take over is reachable") {
			t.Errorf("leave with the only log: %v", err)
		}
		key := nodes[0].must(attach(pool)).Pool.Key
		nodes[0].must(cluster.Command{AttachNetwork: &cluster.AttachNetwork{Pools: []cluster.PoolKey{key}, Def: cluster.Definition{Mode: "vxlan"}}})
		err := nodes[0].Leave(t.Context())
		if why := (*cluster.Refusal)(nil); !errors.As(err, &why) || why.Code != cluster.InUse || !strings.Contains(err.Error(), pool) {
			t.Errorf("leave with a network: %v", err)
		}
	})
}

// Two of three voters are lost, and the third recovers alone. The two then return, although they form a quorum of the
// abandoned log.
func TestRecoverFromAMinority(t *testing.T) {
	simulateWithStalls(t, func(t *testing.T) {
		nodes := assemble(t, 3)
		for _, n := range nodes {
			n.must(attach(pool))
			n.block(pool)
		}
		survivor := nodes[2]
		if _, err := survivor.Recover(t.Context(), nil); err == nil || !strings.Contains(err.Error(), "the cluster still has a leader") {
			t.Errorf("recover while all is well: %v", err)
		}
		last := nodes[0].State().Index
		survivor.await("it has all", func() bool { return survivor.State().Index >= last })
		nodes[0].kill()
		nodes[1].kill()
		survivor.await("it has no leader", func() bool { return !survivor.Status().Reachable })
		report, err := survivor.Recover(t.Context(), nil)
		if err != nil {
			t.Fatal(err)
		}
		if report.Gen != 2 || len(report.Fenced) != 2 {
			t.Errorf("report %+v", report)
		}
		survivor.gen(2)
		mine := survivor.block(pool)
		join := []string{survivor.addr.String()}
		for _, n := range nodes[:2] {
			n.startFast(join...)
		}
		for _, n := range nodes {
			n.gen(2)
		}
		awaitVoters(t, nodes, 3)
		for _, n := range nodes {
			n.block(pool)
		}
		end := nodes[0].must(attach(pool)).Index
		for _, n := range nodes {
			n.await("it has all", func() bool { return n.State().Index >= end })
			if got := len(n.State().LeasesOf(mine.Pool, "")); got != 7 {
				t.Errorf("%s knows %d leases", n.name, got)
			}
			if err := rules.Check(n.State()); err != nil {
				t.Error(err)
			}
		}
	})
}

// The first host, whose JOIN is empty, returns with a new identity and immediately needs a cluster. It must join the
// existing cluster instead of bootstrapping a second one with the same subnets.
func TestFirstHostRejoinsWithNewIdentity(t *testing.T) {
	t.Parallel()
	for name, leaves := range map[string]bool{"after leaving": true, "reinstalled": false} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				nodes, join := hosts(t, 3)
				firstHost := nodes[0].startFast().fresh()
				for _, n := range nodes[1:] {
					n.startFast(join[0]).fresh()
				}
				awaitVoters(t, nodes, 3)
				nodes[1].must(attach(pool))
				again := newNode(t, firstHost.name)
				again.addr = firstHost.addr
				change := func(c *Config) {}
				if leaves {
					ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
					defer cancel()
					if err := firstHost.Leave(ctx); err != nil {
						t.Fatal(err)
					}
					members := firstHost.Members()
					change = func(c *Config) { c.FormerMembers = members }
				}
				firstHost.kill()
				again.startWith(change)
				again.must(attach(pool))
				if again.ID() != nodes[1].ID() {
					t.Errorf("it is in cluster %s, and the others in cluster %s", again.ID(), nodes[1].ID())
				}
			})
		})
	}
}

// A host that cannot reach the leader must still count the other two voters as reachable, however early its request
// times out.
func TestOnlyLeaderIsUnreachable(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, w := assembleWith(t, 4, stableTiming)
		lead := leaderOf(t, nodes)
		n := clientOf(t, nodes)
		w.cut(n, lead)
		n.await("it counts two voters", func() bool { s := n.Status(); return !s.Reachable && s.Quorum.Reachable == 2 })
		for _, limit := range []time.Duration{time.Microsecond, time.Millisecond, 2 * time.Millisecond, 100 * time.Millisecond} {
			n.peers.MarkLeaderStale()
			ctx, cancel := context.WithTimeout(t.Context(), limit)
			err := n.Sync(ctx)
			cancel()
			if err == nil || !strings.Contains(err.Error(), "2/3 voters reachable ("+lead.name) || strings.Contains(err.Error(), "recover") {
				t.Errorf("after %v: %v", limit, err)
			}
			if s := n.Status(); s.Condition != NoLeader || s.Quorum.Reachable != 2 {
				t.Errorf("after %v: %+v", limit, s)
			}
		}
	})
}
