package ledger

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	bolt "go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/autopilot"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
)

// fastTiming has short timeouts for tests.
var fastTiming = Timing{Election: 300 * time.Millisecond, Position: 100 * time.Millisecond, Stable: 300 * time.Millisecond, Replace: 2 * time.Second}

// stableTiming has timeouts that keep the leader and voters unchanged on a busy machine.
var stableTiming = Timing{Election: 1500 * time.Millisecond, Position: time.Second, Stable: fastTiming.Stable}

// startFast starts the host with fastTiming, unless n.timing is set.
func (n *node) startFast(join ...string) *node {
	n.t.Helper()
	return n.startWith(func(c *Config) { c.Join, c.Timing = join, cmp.Or(n.timing, fastTiming) })
}

// voting returns the names of the voters that this host knows.
func (n *node) voting() (names []string) {
	for _, v := range n.Status().Voters {
		if v.Suffrage == Voting {
			names = append(names, v.Name)
		}
	}
	return names
}

// awaitVoters waits until all hosts see the given number of healthy voters, and returns the leader.
func awaitVoters(t *testing.T, nodes []*node, count int) *node {
	t.Helper()
	for _, n := range nodes {
		n.await(fmt.Sprintf("there are %d voters", count), func() bool {
			s := n.Status()
			votes := s.Role == Voter || count < len(nodes) // a replaced log still counts as a voter for a moment
			return votes && s.Reachable && len(s.Voters) == count && s.Quorum == Quorum{count, count/2 + 1, count} && s.Leader != ""
		})
	}
	return leaderOf(t, nodes)
}

// leaderOf waits until one of the hosts is the leader, and returns it.
func leaderOf(t *testing.T, nodes []*node) (lead *node) {
	t.Helper()
	nodes[0].await("it knows who leads", func() bool {
		for _, n := range nodes {
			if n.id() == nodes[0].Status().Leader && n.self.IsLeader() {
				lead = n
			}
		}
		return lead != nil
	})
	return lead
}

// clientOf waits until one of the hosts has no Raft server, and returns it. On a busy machine, the leader may be replacing
// a slow voter, so that all hosts have a server for a moment.
func clientOf(t *testing.T, nodes []*node) *node {
	t.Helper()

	var client int
	nodes[0].await("a host has no Raft server", func() bool {
		client = slices.IndexFunc(nodes, func(n *node) bool { return n.server.ID() == "" })
		return client >= 0
	})

	return nodes[client]
}

func others(nodes []*node, not ...*node) (out []*node) {
	for _, n := range nodes {
		keep := true
		for _, other := range not {
			keep = keep && n != other
		}
		if keep {
			out = append(out, n)
		}
	}
	return out
}

// assemble starts a cluster with the given number of hosts, and waits for its voters.
func assemble(t *testing.T, hostCount int) []*node {
	t.Helper()
	nodes, join := hosts(t, hostCount)
	for _, n := range nodes {
		n.startFast(join...)
	}
	for _, n := range nodes {
		n.fresh()
	}
	awaitVoters(t, nodes, autopilot.VoterCount(hostCount))
	return nodes
}

func TestThreeVoters(t *testing.T) {
	simulateWithStalls(t, func(t *testing.T) {
		nodes := assemble(t, 3)
		for _, n := range nodes {
			n.must(attach("10.1.0.0/16"))
			if s := n.Status(); s.Role != Voter || s.Error != "" {
				t.Errorf("%s: %+v", n.name, s)
			}
		}
		// The other hosts can lease blocks from the pool.
		for _, n := range nodes[1:] {
			n.must(grant("10.1.0.0/16"))
		}
	})
}

func TestLeaderDies(t *testing.T) {
	simulateWithStalls(t, func(t *testing.T) {
		nodes := assemble(t, 3)
		nodes[0].must(attach("10.1.0.0/16"))
		var leases []cluster.Lease
		for range 2 {
			lead := leaderOf(t, nodes)
			rest := others(nodes, lead)
			lead.crash()
			began := time.Now()
			for _, n := range rest {
				leases = append(leases, n.must(grant("10.1.0.0/16")).Lease)
			}
			t.Logf("two grants %v after the leader died", time.Since(began))
			lead.startFast(nodes[0].addr.String(), nodes[1].addr.String())
			lead.fresh()
			awaitVoters(t, nodes, 3)
		}
		for _, n := range nodes {
			n.must(attach("10.1.0.0/16"))
			state := n.currentState()
			for _, l := range leases {
				if !state.Leases.Get(l.ID).Equal(l) {
					t.Errorf("%s: lease %d is %+v, granted was %+v", n.name, l.ID, state.Leases.Get(l.ID), l)
				}
			}
		}
	})
}

// crash stops a host without a leadership transfer.
func (n *node) crash() {
	n.t.Helper()
	if r := n.self.Replica(); r != nil {
		r.SkipTransfer()
	}
	n.kill()
}

// A leader transfers leadership before a clean shutdown.
func TestLeaderStops(t *testing.T) {
	simulateWithStalls(t, func(t *testing.T) {
		nodes := assemble(t, 3)
		lead := leaderOf(t, nodes)
		rest := others(nodes, lead)
		lead.kill()
		began := time.Now()
		rest[0].must(attach("10.1.0.0/16"))
		t.Logf("a pool %v after the leader stopped", time.Since(began))
	})
}

// A leader whose disk stalls without an error is replaced, and rejoins once the disk recovers.
func TestLeaderHangs(t *testing.T) {
	simulateWithStalls(t, func(t *testing.T) {
		nodes := assemble(t, 3)
		lead := leaderOf(t, nodes)
		rest := others(nodes, lead)
		store, hangs := lead.self.Replica().Store, make(chan struct{})
		write := *store.Update.Load()
		stuck := func(fn func(*bolt.Tx) error) error {
			<-hangs
			return write(fn)
		}
		store.Update.Store(&stuck)
		end := sync.OnceFunc(func() { close(hangs) })
		defer end()
		go func() { _, _ = lead.Propose(context.Background(), attach("10.9.0.0/16")) }()
		began := time.Now()
		rest[0].must(attach("10.1.0.0/16"))
		t.Logf("a pool %v after the leader's disk hung", time.Since(began))
		end()
		lead.must(grant("10.1.0.0/16"))
		lead.await("it is a voter again", func() bool { s := lead.Status(); return s.Role == Voter && s.Reachable && s.Error == "" })
	})
}

func TestQuorumLost(t *testing.T) {
	simulateWithStalls(t, func(t *testing.T) {
		nodes := assemble(t, 3)
		lead := leaderOf(t, nodes)
		rest := others(nodes, lead)
		for _, n := range rest {
			n.crash()
		}
		began := time.Now()
		_, err := lead.Propose(t.Context(), attach("10.1.0.0/16"))
		if took := time.Since(began); took > callTimeout {
			t.Errorf("it took %v", took)
		}
		var away *Unreachable
		if !errors.As(err, &away) || len(away.Missing) != 2 {
			t.Fatalf("without a quorum: %v", err)
		}
		for _, words := range []string{"control quorum unavailable: 1/3 voters reachable (", rest[0].name + " " + rest[0].addr.String(), rest[1].name + " " + rest[1].addr.String(), " missing)", "`isthmus recover`", "until one of them returns"} {
			if !strings.Contains(err.Error(), words) {
				t.Errorf("%q does not say %q", err, words)
			}
		}
		if s := lead.Status(); s.Reachable || s.Quorum != (Quorum{3, 2, 1}) || s.Error == "" {
			t.Errorf("status %+v", s)
		}
		rest[0].startFast(lead.addr.String()).fresh()
		lead.must(attach("10.1.0.0/16"))
	})
}

// In a cluster of four hosts, a voter that stays offline is replaced, and a voter that is removed from the cluster
// loses its vote.
func TestVotersAreReplaced(t *testing.T) {
	simulateWithStalls(t, func(t *testing.T) {
		nodes := assemble(t, 4)
		lead := leaderOf(t, nodes)
		var out, spare *node
		for _, n := range nodes {
			switch {
			case n.Status().Role == Client:
				spare = n
			case n != lead:
				out = n
			}
		}
		out.crash()
		rest := others(nodes, out)
		spare.await("it is a voter", func() bool { return spare.Status().Role == Voter })
		awaitVoters(t, rest, 3)
		// After the host returns, the cluster still needs only three voters. One of the four hosts must be a client without
		// a log.
		out.startFast(lead.addr.String()).fresh()
		out.await("one of four is a client", func() bool {
			clients := 0
			for _, n := range nodes {
				if s := n.Status(); s.Role == Client && s.Reachable && !storage.LogExists(n.cfg.Dir) {
					clients++
				}
			}
			return clients == 1
		})
		lead = awaitVoters(t, nodes, 3)
		out.must(attach("10.1.0.0/16"))
		var victim *node
		for _, n := range others(nodes, lead) {
			if n.Status().Role == Voter {
				victim = n
			}
		}
		lead.must(cluster.Command{Forget: &cluster.Forget{Host: victim.id()}})
		left := others(nodes, victim)
		for _, n := range left {
			n.await("the forgotten host has no vote", func() bool {
				for _, v := range n.Status().Voters {
					if v.Host == victim.id() {
						return false
					}
				}
				return len(n.voting()) == 3
			})
		}
	})
}

// The cluster shrinks to one voter when only two hosts remain.
func TestVotersShrink(t *testing.T) {
	simulateWithStalls(t, func(t *testing.T) {
		nodes := assemble(t, 3)
		lead := leaderOf(t, nodes)
		gone := others(nodes, lead)[0]
		gone.crash()
		lead.must(cluster.Command{Forget: &cluster.Forget{Host: gone.id()}})
		rest := others(nodes, gone)
		lead = awaitVoters(t, rest, 1)
		client := others(rest, lead)[0]
		client.await("it is a client", func() bool { return client.Status().Role == Client })
		client.must(attach("10.1.0.0/16"))
		lead.kill()
		lead.startFast().fresh().must(attach("10.1.0.0/16"))
	})
}

// When another host removes the leader, the leader transfers leadership and is then removed.
func TestLeaderIsForgotten(t *testing.T) {
	t.Parallel()
	for _, count := range []int{2, 3} {
		t.Run(fmt.Sprint(count), func(t *testing.T) {
			simulateWithStalls(t, func(t *testing.T) {
				nodes := assemble(t, count)
				lead := leaderOf(t, nodes)
				rest := others(nodes, lead)
				rest[0].must(cluster.Command{Forget: &cluster.Forget{Host: lead.id()}})
				successor := awaitVoters(t, rest, 1)
				successor.must(attach("10.1.0.0/16"))
			})
		})
	}
}

// A voter's log directory is replaced by an older copy. The other voters detect the rollback, the host rejoins with a
// new log, and no lease is lost.
func TestVoterIsRolledBack(t *testing.T) {
	simulateWithStalls(t, func(t *testing.T) {
		nodes := assemble(t, 3)
		nodes[0].must(attach("10.1.0.0/16"))
		victim := others(nodes, leaderOf(t, nodes))[0]
		was := victim.server.ID()
		victim.kill()
		old := t.TempDir()
		if err := os.CopyFS(old, os.DirFS(victim.dir)); err != nil {
			t.Fatal(err)
		}
		join := nodes[0].addr.String()
		victim.startFast(join).fresh()
		awaitVoters(t, nodes, 3)
		var leases []cluster.Lease
		for range 5 {
			leases = append(leases, victim.must(grant("10.1.0.0/16")).Lease)
		}
		for _, n := range nodes { // wait until the other voters know the position of its log
			n.await("it has heard the victim", func() bool {
				p, _ := n.server.Positions.Get(was)
				return n == victim || p.Now.Index >= leases[4].ID
			})
		}
		victim.kill()
		if err := os.RemoveAll(filepath.Join(victim.dir, "raft")); err != nil {
			t.Fatal(err)
		}
		if err := os.CopyFS(filepath.Join(victim.dir, "raft"), os.DirFS(filepath.Join(old, "raft"))); err != nil {
			t.Fatal(err)
		}
		victim.startFast(join).fresh()
		victim.await("it has another server", func() bool { return victim.server.ID() != "" && victim.server.ID() != was })
		lead := awaitVoters(t, nodes, 3)
		for _, v := range lead.Status().Voters {
			if v.ID == was {
				t.Errorf("its old server is still there: %+v", v)
			}
		}
		for _, n := range nodes {
			last := n.must(attach("10.1.0.0/16"))
			if n.State().Index < last.Index {
				t.Error("the copy lags")
			}
			for _, l := range leases {
				if !n.State().Leases.Get(l.ID).Equal(l) {
					t.Errorf("%s: lease %d is %+v", n.name, l.ID, n.State().Leases.Get(l.ID))
				}
			}
			if err := rules.Check(n.State()); err != nil {
				t.Error(err)
			}
		}
	})
}

// A client that was rolled back claims a block that it has since released. With three voters, it must not conclude that
// the leader's log was rolled back.
func TestRolledBackClientFollowsLeader(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes := assemble(t, 4)
		awaitVoters(t, nodes, 3)
		client := clientOf(t, nodes)
		client.must(attach("10.1.0.0/16"))
		lease := client.block("10.1.0.0/16")
		client.must(cluster.Command{Release: &cluster.Release{Lease: lease.ID}})
		client.kill()
		client.loseCopy() // forces a full copy from the leader
		client.startFast(others(nodes, client)[0].addr.String()).fresh()
	})
}

// threeMachines starts three voters, each with its host name as its machine ID. It also returns a function that starts
// a host on a given machine.
func threeMachines(t *testing.T) (nodes []*node, on func(n *node, machine string) *node) {
	t.Helper()
	nodes, join := hosts(t, 3)
	on = func(n *node, machine string) *node {
		return n.startWith(func(c *Config) {
			c.Join, c.Timing, c.Self.Machine = join, fastTiming, cluster.Machine{ID: machine}
		})
	}
	for _, n := range nodes {
		on(n, n.name)
	}
	for _, n := range nodes {
		n.fresh()
	}
	awaitVoters(t, nodes, 3)
	return nodes, on
}

// A clone of a voter starts with the voter's log on another machine while the original is off. The clone must not vote,
// because the original would lack the entries that the clone acknowledged.
func TestCloneOfAVoter(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, on := threeMachines(t)
		nodes[0].must(attach("10.1.0.0/16"))
		victim := others(nodes, leaderOf(t, nodes))[0]
		was := victim.server.ID()
		victim.kill()
		rest := others(nodes, victim)
		clone := &node{t: t, name: victim.name, dir: victim.image(), key: victim.key, addr: nextAddr()}
		t.Cleanup(clone.kill)
		for _, n := range rest {
			n.UpdateAddresses(map[cluster.HostID]netip.AddrPort{clone.id(): clone.addr}) // gossip reports the clone's address
		}
		on(clone, "copy").await("it is refused", func() bool { return clone.Status().Refused == cluster.Clone })
		rest[0].must(attach("10.2.0.0/16"))
		for range 5 {
			rest[0].must(grant("10.2.0.0/16"))
		}
		if s := clone.Status(); clone.server.ID() != "" || !strings.Contains(s.Error, "isthmus reset") {
			t.Errorf("the copy votes as server %q: %+v", clone.server.ID(), s)
		}
		clone.kill()
		for _, n := range rest {
			n.UpdateAddresses(map[cluster.HostID]netip.AddrPort{victim.id(): victim.addr})
		}
		on(victim, victim.name).fresh()
		awaitVoters(t, nodes, 3)
		if got := victim.server.ID(); got != was {
			t.Errorf("the original is server %q, and was %q", got, was)
		}
	})
}

// All hosts move to different machines, as in a migration to another hypervisor. Each host keeps its identity after
// Adopt. A clone of a running host cannot be adopted.
func TestAdoptNewHardware(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, on := threeMachines(t)
		nodes[0].must(attach("10.1.0.0/16"))
		leases := nodes[0].must(grant("10.1.0.0/16")).Leases
		if _, err := nodes[0].Adopt(t.Context()); err == nil {
			t.Error("a host on its own machine adopted something")
		}
		copied := &node{t: t, name: nodes[0].name, dir: nodes[0].image(), key: nodes[0].key, addr: nextAddr()}
		t.Cleanup(copied.kill)
		on(copied, "copy")
		if _, err := copied.Adopt(t.Context()); err == nil || !strings.Contains(err.Error(), "is already running at "+nodes[0].addr.String()) {
			t.Errorf("a copy of a host that runs: %v", err)
		}
		copied.kill()
		for _, n := range nodes {
			n.kill()
		}
		for _, n := range nodes {
			on(n, "new "+n.name)
		}
		var known []cluster.Machine
		for _, n := range nodes {
			n.await("it is refused", func() bool { return n.Status().Refused == cluster.Clone })
			m, err := n.Adopt(t.Context())
			if err != nil || m.ID != n.name {
				t.Errorf("%s may go on as %+v: %v", n.name, m, err)
			}
			known = append(known, m)
		}
		for i, n := range nodes {
			n.kill()
			on(n, known[i].ID)
		}
		for _, n := range nodes {
			n.fresh()
		}
		awaitVoters(t, nodes, 3)
		for _, l := range leases {
			if got := nodes[1].State().Leases.Get(l.ID); got.Holder != nodes[0].id() {
				t.Errorf("lease %+v is held by %s, want %s", l, got.Holder, nodes[0].id())
			}
		}
		former := &node{t: t, name: nodes[0].name, dir: nodes[0].image(), key: nodes[0].key, addr: nextAddr()}
		t.Cleanup(former.kill)
		on(former, nodes[0].name).await("the former machine is refused", func() bool { return former.Status().Refused == cluster.Clone })
	})
}

// A voter changes its address, and the other voters find it through gossip.
func TestVoterGetsAnotherAddress(t *testing.T) {
	simulateWithStalls(t, func(t *testing.T) {
		nodes := assemble(t, 3)
		mover := others(nodes, leaderOf(t, nodes))[0]
		mover.kill()
		mover.addr = nextAddr()
		mover.startFast()
		for _, n := range nodes {
			n.UpdateAddresses(map[cluster.HostID]netip.AddrPort{mover.id(): mover.addr})
		}
		mover.fresh()
		awaitVoters(t, nodes, 3)
		// Crash another voter, so that the quorum depends on the moved one.
		lead := leaderOf(t, nodes)
		if lead == mover {
			lead = others(nodes, mover)[0]
		}
		lead.crash()
		rest := others(nodes, lead)
		rest[0].must(attach("10.1.0.0/16"))
		rest[0].await("the one that moved is said to be where it is", func() bool {
			return slices.ContainsFunc(rest[0].Status().Voters, func(v Server) bool { return v.Host == mover.id() && v.Address == mover.addr })
		})
	})
}

func TestSync(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes := assemble(t, 4)
		for i := range 10 {
			writer, reader := nodes[i%4], nodes[(i+1)%4]
			res := writer.must(attach(fmt.Sprintf("10.%d.0.0/16", i+1)))
			reader.await("it is in step", func() bool { return reader.Sync(t.Context()) == nil }) // retry, as node.must does
			if at := reader.State().Index; at < res.Index {
				t.Errorf("the copy is at %d after Sync, %d was agreed before", at, res.Index)
			}
		}
	})
}
