package ledger

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/bootstrap"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
)

// Hosts with the same JOIN list form one cluster, which the first host in the list bootstraps, regardless of the order
// in which they start.
func TestSameJoinListOnAllHosts(t *testing.T) {
	t.Parallel()
	for name, order := range map[string][]int{"first to last": {0, 1, 2}, "last to first": {2, 1, 0}, "first host in between": {1, 0, 2}} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				nodes, join := hosts(t, 3)
				for _, i := range order {
					nodes[i].start(join...)
				}
				for _, n := range nodes {
					n.fresh()
					if n.ID() != nodes[0].ID() {
						t.Errorf("%s is in cluster %s, host1 in %s", n.name, n.ID(), nodes[0].ID())
					}
				}
				if nodes[0].Status().Role != Voter || nodes[1].Status().Role != Client {
					t.Errorf("roles %s, %s", nodes[0].Status().Role, nodes[1].Status().Role)
				}
			})
		})
	}
}

// All hosts start and request a pool at the same time. Each call must succeed within its real timeout, so this test
// does not share the CPU with the parallel tests.
func TestConcurrentBootstrap(t *testing.T) {
	simulateAlone(t, func(t *testing.T) {
		nodes, join := hosts(t, 5)
		var wg sync.WaitGroup
		for _, n := range nodes {
			n.start(join...)
		}
		began := time.Now()
		for i, n := range nodes {
			wg.Go(func() {
				if _, err := n.Propose(context.Background(), attach(fmt.Sprintf("10.%d.0.0/16", i+1))); err != nil {
					t.Errorf("%s: %v after %v", n.name, err, time.Since(began))
				}
			})
		}
		wg.Wait()
		for _, n := range nodes {
			if n.ID() == "" || n.ID() != nodes[0].ID() {
				t.Errorf("%s is in cluster %q, host1 in %q", n.name, n.ID(), nodes[0].ID())
			}
		}
	})
}

// A host in JOIN accepts connections but never responds. It must not delay the other hosts beyond the timeout of a
// command.
func TestBootstrapWithUnresponsiveHost(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 3)
		silence(t, nodes[2].addr)
		nodes[0].start(join...)
		nodes[1].start(join...)
		nodes[1].must(attach("10.1.0.0/16"))
		if nodes[0].ID() != nodes[1].ID() {
			t.Error("two clusters")
		}
	})
}

func TestNoClusterBeforeFirstCommand(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 3)
		nodes[0].start(join...)
		nodes[2].start(join...)
		nodes[2].await("it knows who answers", func() bool {
			s := nodes[2].Status()
			return s.Error == "" && s.Bootstrap == "no cluster yet; creating the first network bootstraps one; hosts in JOIN: host1 responds, "+join[1]+" does not"
		})
		for _, n := range nodes[:1] {
			if n.ID() != "" || storage.LogExists(n.cfg.Dir) || n.Status().Role != Joining {
				t.Errorf("%s: %+v", n.name, n.Status())
			}
		}
		// A host other than the first triggers the bootstrap.
		nodes[2].must(attach("10.1.0.0/16"))
		if nodes[0].Status().Role != Voter || nodes[0].ID() != nodes[2].ID() {
			t.Errorf("%+v", nodes[0].Status())
		}
		nodes[1].start(join...).await("it enters by itself", nodes[1].Fresh)
	})
}

func TestBootstrapWaitsForMajority(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 3)
		nodes[0].start(join...)
		nodes[0].await("it says whom it waits for", func() bool {
			s := nodes[0].Status()
			return s.Role == Joining && strings.HasPrefix(s.Error, "joining: 1 of 3 hosts in JOIN respond") &&
				strings.Contains(s.Error, join[1]+" does not respond (connection refused") && strings.Contains(s.Error, "correct JOIN")
		})
		short, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := nodes[0].Propose(short, attach("10.1.0.0/16"))
		if away := (*Unreachable)(nil); !errors.As(err, &away) || !strings.Contains(err.Error(), "join a cluster: 1 of 3") || !strings.Contains(err.Error(), "connection refused") {
			t.Errorf("propose while joining: %v", err)
		}
		nodes[2].start(join...)
		nodes[0].fresh()
		nodes[2].fresh()
		if nodes[0].ID() != nodes[2].ID() {
			t.Error("two clusters")
		}
	})
}

func TestOnlyFirstHostBootstraps(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 3)
		nodes[1].start(join...)
		nodes[2].start(join...)
		nodes[1].await("it says whom it waits for", func() bool {
			s := nodes[1].Status().Error
			return strings.Contains(s, join[0]+" is the first host in JOIN and must bootstrap the cluster, but does not respond (connection refused")
		})
		began := time.Now()
		_, err := nodes[1].Propose(t.Context(), attach("10.1.0.0/16"))
		if err == nil || !strings.Contains(err.Error(), join[0]+" is the first host in JOIN") || time.Since(began) > callTimeout {
			t.Errorf("propose without the first host: %v after %v", err, time.Since(began))
		}
		if nodes[1].ID() != "" || nodes[2].ID() != "" {
			t.Error("a host other than the first bootstrapped a cluster")
		}
		nodes[0].start(join...)
		nodes[1].fresh()
	})
}

// Each of two hosts lists only the other in JOIN, so neither may bootstrap a cluster.
func TestJoinInACircle(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		nodes[0].start(join[1])
		nodes[1].start(join[0])
		_, err := nodes[0].Propose(t.Context(), attach("10.1.0.0/16"))
		if err == nil || !strings.Contains(err.Error(), "makes it wait for the requesting host") {
			t.Errorf("propose: %v", err)
		}
	})
}

// A promise is on disk before it is acknowledged, and survives a restart.
func TestPromiseSurvivesRestart(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 3)
		nodes[1].start(join...)
		nodes[2].start(join...)
		promise := bootstrap.Promise{Cluster: "00000000c0ffee00", Bootstrapper: nodes[0].id(), Name: "host1", At: nodes[0].addr}
		stranger := newNode(t, "stranger")
		stranger.start()
		nodes[1].await("it looks for a cluster", func() bool { return nodes[1].Status().Bootstrap != "" })
		_, err := rpc.RecordPromise.Call(t.Context(), stranger.peers.Client, nodes[1].addr, rpc.RecordPromiseRequest{Promise: promise})
		if why := (*cluster.Refusal)(nil); !errors.As(err, &why) || why.Code != cluster.Invalid {
			t.Errorf("a promise in the name of another: %v", err)
		}
		promise.Bootstrapper, promise.Name = stranger.id(), "stranger"
		got, err := rpc.RecordPromise.Call(t.Context(), stranger.peers.Client, nodes[1].addr, rpc.RecordPromiseRequest{Promise: promise})
		if err != nil || !got.OK {
			t.Fatalf("record: %+v, %v", got, err)
		}
		stranger.kill()
		nodes[1].kill()
		nodes[1].start(join...)
		nodes[1].await("it remembers", func() bool { return strings.Contains(nodes[1].Status().Bootstrap+nodes[1].Status().Error, join[0]) })
		other := bootstrap.Promise{Cluster: "00000000decafe00", Bootstrapper: nodes[2].id(), Name: "host3", At: nodes[2].addr}
		got, err = rpc.RecordPromise.Call(t.Context(), nodes[2].peers.Client, nodes[1].addr, rpc.RecordPromiseRequest{Promise: other})
		if err != nil || got.OK || got.Host.Promise != promise {
			t.Errorf("a second promise: %+v, %v", got, err)
		}
	})
}

func TestForcedBootstrap(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		nodes[0].startWith(func(c *Config) { c.Join, c.Force = []string{join[1]}, true }).fresh()
		// Force has no effect if a member of a cluster responds.
		nodes[1].startWith(func(c *Config) { c.Join, c.Force = []string{join[0]}, true }).fresh()
		if nodes[0].ID() != nodes[1].ID() {
			t.Error("two clusters")
		}
	})
}

func TestWipedFirstHostDoesNotBootstrapAgain(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 3)
		for _, n := range nodes {
			n.start(join...)
		}
		for _, n := range nodes {
			n.fresh().must(attach("10.1.0.0/16"))
		}
		id := nodes[0].ID()
		nodes[0].kill()
		wiped := newNode(t, "host1")
		wiped.addr = nodes[0].addr
		wiped.start(join...)
		wiped.await("it says what is missing", func() bool {
			return strings.Contains(wiped.Status().Error, "the Raft log of cluster "+string(id)+" was stored on this host and is lost") &&
				strings.Contains(wiped.Status().Error, "isthmus recover")
		})
		if wiped.ID() != "" {
			t.Errorf("it bootstrapped cluster %s in addition to %s", wiped.ID(), id)
		}
	})
}

// A cluster without networks ends when its sole voter is reinstalled, and its hosts form a new cluster.
func TestEmptyClusterWithoutVoters(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 3)
		nodes[0].start().fresh()
		for _, n := range nodes[1:] {
			n.start(join[0]).fresh()
		}
		id := nodes[0].ID()
		nodes[0].kill()
		wiped := newNode(t, "host1")
		wiped.addr = nodes[0].addr
		wiped.startWith(func(c *Config) { c.FormerMembers = []netip.AddrPort{nodes[1].addr, nodes[2].addr} })
		for _, n := range nodes[1:] {
			if err := n.ended(); !errors.Is(err, ErrDissolved) {
				t.Fatalf("%s: %v", n.name, err)
			}
			n.start(join[0])
		}
		all := []*node{wiped, nodes[1], nodes[2]}
		for _, n := range all {
			n.must(attach("10.1.0.0/16"))
			if n.ID() == id || n.ID() != wiped.ID() {
				t.Errorf("%s is in cluster %s, host1 in %s, and all were in %s", n.name, n.ID(), wiped.ID(), id)
			}
		}
	})
}

func TestClustersWithNetworksStayApart(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		nodes[0].start().fresh().must(attach("10.1.0.0/16"))
		nodes[1].start().fresh().must(attach("10.2.0.0/16"))
		nodes[1].kill()
		nodes[1].start(join[0])
		// Both hosts report the conflict, although only one lists the other in JOIN.
		for i, n := range nodes {
			n.await("it says so", func() bool {
				s := n.Status().Error
				return strings.Contains(s, string(nodes[0].ID())) && strings.Contains(s, string(nodes[1].ID())) && strings.Contains(s, "isthmus reset")
			})
			n.fresh().must(grant(fmt.Sprintf("10.%d.0.0/16", i+1)))
		}
	})
}

// An empty cluster dissolves into a cluster with networks, regardless of which one lists the other in JOIN. Its hosts
// then join the surviving cluster.
func TestEmptyClusterDissolves(t *testing.T) {
	t.Parallel()
	for _, names := range []string{"the empty one names the other", "the other names the empty one"} {
		t.Run(names, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				nodes, join := hosts(t, 4)
				full, empty := nodes[:2], nodes[2:]
				full[0].start().fresh().must(attach("10.1.0.0/16"))
				full[1].start(join[0]).fresh()
				empty[0].start().fresh()
				empty[1].start(join[2]).fresh()
				away := nodes[3]
				away.kill() // this host learns of the dissolution later
				if names == "the empty one names the other" {
					empty[0].kill()
					empty[0].start(join[0])
				} else {
					full[1].kill()
					full[1].start(join[2])
				}
				if err := empty[0].ended(); !errors.Is(err, ErrDissolved) {
					t.Fatalf("run of the empty cluster: %v", err)
				}
				empty[0].start()
				empty[0].await("it joins", empty[0].Fresh)
				if empty[0].ID() != full[0].ID() {
					t.Errorf("it joined cluster %s", empty[0].ID())
				}
				away.start(join[2])
				if err := away.ended(); !errors.Is(err, ErrDissolved) {
					t.Fatalf("run of a host that was away: %v", err)
				}
				away.start().await("it joins", away.Fresh)
				if away.ID() != full[0].ID() {
					t.Errorf("it joined cluster %s", away.ID())
				}
				away.must(grant("10.1.0.0/16"))
			})
		})
	}
}

// A host that still has networks of a cluster that was dissolved while the host was offline reports why it is stuck.
func TestDissolvedWhileOffline(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 3)
		full, empty, away := nodes[0].start().fresh(), nodes[1].start().fresh(), nodes[2].start(join[1]).fresh()
		full.must(attach("10.1.0.0/16"))
		empty.must(attach("10.2.0.0/16"))
		away.await("it has heard of the network", func() bool { return len(away.State().Pools) == 1 })
		away.kill()
		empty.must(cluster.Command{DetachPool: &cluster.DetachPool{Pool: cluster.PoolKey{Prefix: netip.MustParsePrefix("10.2.0.0/16")}}})
		empty.kill()
		empty.start(join[0])
		if err := empty.ended(); !errors.Is(err, ErrDissolved) {
			t.Fatalf("run: %v", err)
		}
		empty.start().await("it joins", empty.Fresh)
		away.start(join[1])
		away.await("it says why", func() bool {
			return strings.Contains(away.Status().Error, "while this host was offline, but this host still has networks")
		})
	})
}

// Of two empty clusters, the one with the lower ID survives.
func TestTwoEmptyClusters(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		nodes[0].start().fresh()
		nodes[1].start().fresh()
		low, high := nodes[0], nodes[1]
		if high.ID() < low.ID() {
			low, high = high, low
		}
		id := low.ID()
		low.kill()
		low.start(join...)
		if err := high.ended(); !errors.Is(err, ErrDissolved) {
			t.Fatalf("run: %v", err)
		}
		high.start().await("it joins", high.Fresh)
		if high.ID() != id || low.ID() != id {
			t.Errorf("clusters %s and %s, want %s", low.ID(), high.ID(), id)
		}
	})
}

func TestNameTaken(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		nodes[0].start().fresh()
		nodes[1].name = "host1"
		nodes[1].start(join[0])
		nodes[1].await("it says so", func() bool {
			return nodes[1].Status().Refused == cluster.NameTaken && strings.Contains(nodes[1].Status().Error, "the name host1 is already used by") && strings.Contains(nodes[1].Status().Error, "NODE_NAME")
		})
		if nodes[1].ID() != "" {
			t.Error("it belongs to a cluster that refused it")
		}
		nodes[1].kill()
		nodes[1].name = "host2"
		nodes[1].start(join[0]).fresh()
	})
}

// The error of a join attempt must not include the error of the previous attempt.
func TestJoinErrorOmitsPreviousAttempt(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n, silent := newNode(t, "host1").start(), nextAddr()
		silence(t, silent)
		const before = "join cluster c1: the attempt before"
		n.self.Available.Set(before)
		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		defer cancel()
		err := n.discovery.Join(ctx, "c1", []Server{{Host: "a", Name: "host9", Address: silent}})
		if err == nil || strings.Contains(err.Error(), "before") || !strings.Contains(err.Error(), "host9") || !strings.Contains(err.Error(), "timed out (check that the host is up") {
			t.Errorf("%v", err)
		}
	})
}
