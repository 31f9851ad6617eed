package gossip

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// sim runs many hosts in one synctest bubble, on virtual time.
type sim struct {
	testing.TB
	*memNet
	dir   string
	key   []byte
	hosts map[int]*simHost
}

type simHost struct {
	*Cluster
	node *memNode
	db   *bbolt.DB
	stop context.CancelFunc
	done chan error
}

const simCluster = "00000000000000c1"

// simulate runs fn in a synctest bubble and then stops all hosts.
func simulate(t *testing.T, fn func(s *sim)) {
	t.Helper()
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) { runSim(t, dir, fn) })
}

func runSim(tb testing.TB, dir string, fn func(s *sim)) {
	s := &sim{TB: tb, memNet: newMemNet(1, time.Millisecond), dir: dir, key: make([]byte, 32), hosts: map[int]*simHost{}}
	defer func() {
		for n := range s.hosts {
			s.kill(n)
		}
		// memberlist's goroutines need time to finish their probes, and time stops in a bubble when its main goroutine
		// exits.
		time.Sleep(30 * time.Second)
	}()
	fn(s)
}

func addrOf(n int) netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte{192, 0, 2 + byte(n>>8), byte(n)}), 7950)
}

type simOption func(*simConfig)

type simConfig struct {
	Config
	keys   func() [][]byte
	at     netip.AddrPort
	ledger *fakeLedger // the same value as Config.Ledger
}

// fakeLedger is a Ledger whose results the test controls.
type fakeLedger struct {
	id    func() cluster.ID
	hosts map[cluster.HostID]cluster.Host
	admit func(cluster.HostID) error // if nil, all hosts are admitted
}

func (l *fakeLedger) Cluster(context.Context) (cluster.ID, error) { return l.id(), nil }
func (l *fakeLedger) State() *cluster.State                       { return &cluster.State{Hosts: l.hosts} }

func (l *fakeLedger) Admit(id cluster.HostID) error {
	if l.admit == nil {
		return nil
	}
	return l.admit(id)
}

func inCluster(id func() cluster.ID) simOption {
	return func(c *simConfig) { c.ledger.id = id }
}

// start starts host n, with its previous state if it ran before. The host joins the given hosts but publishes nothing.
func (s *sim) start(n int, join []int, opts ...simOption) *simHost {
	s.Helper()
	db, err := bbolt.Open(filepath.Join(s.dir, fmt.Sprint(n)), 0o600, &bbolt.Options{NoSync: true, NoFreelistSync: true})
	if err != nil {
		s.Fatal(err)
	}
	log := logrus.New()
	log.SetOutput(io.Discard)
	ledger := &fakeLedger{id: func() cluster.ID { return simCluster }}
	keys := [][]byte{s.key}
	cfg := simConfig{at: addrOf(n), ledger: ledger, keys: func() [][]byte { return keys }, Config: Config{
		ID: hostID(n), Identity: identity(n), DB: db, Port: 7950, Log: log.WithField("host", n),
		Info:   cluster.HostInfo{Name: fmt.Sprintf("host%03d", n), VTEP: addrOf(n).Addr(), MTU: 1500},
		Ledger: ledger,
	}}
	for _, m := range join {
		cfg.Join = append(cfg.Join, addrOf(m).String())
	}
	for _, o := range opts {
		o(&cfg)
	}
	node := s.node(cfg.ID, cfg.at, cfg.keys)
	c, err := open(cfg.Config, node, uint64(n))
	if err != nil {
		s.Fatal(err)
	}
	ctx, stop := context.WithCancel(context.Background())
	h := &simHost{Cluster: c, node: node, db: db, stop: stop, done: make(chan error, 1)}
	go func() { h.done <- c.Run(ctx) }()
	s.hosts[n] = h
	return h
}

// startAll starts hosts 0 to n-1 and waits until they agree. Each joins host 0 and publishes one record.
func (s *sim) startAll(n int) {
	s.Helper()
	for i := range n {
		s.start(i, []int{0}).Publish(recordsOf(1, i, i+1))
	}
	s.await(time.Minute, "all hosts converge", func() bool { return s.agree(all(n)) })
}

// kill stops a host without notifying the other hosts. Its stored state is kept.
func (s *sim) kill(n int) {
	h := s.hosts[n]
	h.node.unplug()
	h.stop()
	if err := <-h.done; err != nil {
		s.Errorf("host %d: %v", n, err)
	}
	if err := h.db.Close(); err != nil {
		s.Error(err)
	}
	delete(s.hosts, n)
}

// await waits on virtual time until cond is true, and returns the elapsed time.
func (s *sim) await(limit time.Duration, what string, cond func() bool) time.Duration {
	s.Helper()
	start := time.Now()
	for !cond() {
		if time.Since(start) > limit {
			s.Fatalf("%s: not within %v", what, limit)
		}
		time.Sleep(10 * time.Millisecond)
	}
	return time.Since(start)
}

func all(n int) []int { return indices(n) }

// agree reports whether the given hosts consider each other alive and have the same versions of all streams.
func (s *sim) agree(hosts []int) bool {
	root := s.hosts[hosts[0]].root()
	for _, n := range hosts {
		if s.hosts[n].root() != root {
			return false
		}
	}
	for _, n := range hosts {
		alive := map[cluster.HostID]bool{}
		for _, m := range s.hosts[n].Members() {
			alive[m.ID] = m.State == cluster.Alive
		}
		for _, m := range hosts {
			if !alive[hostID(m)] {
				return false
			}
		}
	}
	return true
}

// state returns the member state of host n as seen by h.
func (h *simHost) state(n int) cluster.MemberState {
	for _, m := range h.Members() {
		if m.ID == hostID(n) {
			return m.State
		}
	}
	return ""
}

// holds reports whether h has received a record of host n.
func (h *simHost) holds(n int, r cluster.Record) bool {
	for _, s := range h.Streams() {
		if s.Owner == hostID(n) {
			_, ok := s.Records[r.Key()]
			return ok
		}
	}
	return false
}

func TestManyHostsConverge(t *testing.T) {
	for _, loss := range []float64{0, 0.2} {
		t.Run(fmt.Sprintf("loss %v", loss), func(t *testing.T) {
			simulate(t, func(s *sim) {
				s.setLoss(loss)
				const n = 40
				s.startAll(n)
				for i, h := range s.hosts {
					if !h.Converged() {
						s.Errorf("host %d has not settled", i)
					}
					if got := h.Members(); len(got) != n || got[3].Info.Name != "host003" || got[3].Address != addrOf(3) {
						s.Errorf("host %d: members %v", i, got)
					}
				}
			})
		})
	}
}

// The target is that every other host knows a container within 1 s of its start. Gossip may use a third of that time.
func TestNewEndpointSpreadsImmediately(t *testing.T) {
	simulate(t, func(s *sim) {
		const n = 20
		s.startAll(n)
		for round := range 20 {
			time.Sleep(730 * time.Millisecond)
			owner := round % n
			r := record(2, round)
			s.hosts[owner].Publish([]cluster.Record{r})
			s.await(50*time.Millisecond, "endpoint heard", func() bool {
				for m, h := range s.hosts {
					if m != owner && !h.holds(owner, r) {
						return false
					}
				}
				return true
			})
		}
	})
}

func TestNewEndpointSpreadsDespiteLoss(t *testing.T) {
	simulate(t, func(s *sim) {
		const n = 20
		s.startAll(n)
		s.setLoss(0.1)
		var took []time.Duration
		for round := range 40 {
			time.Sleep(730 * time.Millisecond)
			r := record(2, round)
			s.hosts[round%n].Publish([]cluster.Record{r})
			took = append(took, s.await(3*time.Second, "endpoint heard", func() bool {
				for m, h := range s.hosts {
					if m != round%n && !h.holds(round%n, r) {
						return false
					}
				}
				return true
			}))
		}
		slices.Sort(took)
		if p90 := took[len(took)*9/10]; p90 > time.Second {
			s.Errorf("at 10%% loss 9 of 10 endpoints are known everywhere after %v, want 1s (%v)", p90, took)
		}
	})
}

// A change that is too large for a datagram is fetched in exchanges, and hosts relay it to each other.
func TestLargeChangeIsFetched(t *testing.T) {
	simulate(t, func(s *sim) {
		const n = 20
		s.startAll(n)
		s.hosts[4].Publish(recordsOf(1, 0, 2000))
		took := s.await(5*time.Second, "2000 records heard", func() bool { return s.agree(all(n)) })
		s.Logf("2000 records of one host on %d hosts after %v", n, took)
		if took > 2*time.Second {
			s.Errorf("took %v, want at most 2s", took)
		}
	})
}

// sides returns a partition between the hosts below n and the remaining hosts.
func sides(n int) func(a, b netip.AddrPort) bool {
	side := func(a netip.AddrPort) bool { return a.Addr().Less(addrOf(n).Addr()) }
	return func(a, b netip.AddrPort) bool { return side(a) != side(b) }
}

func TestPartitionHeals(t *testing.T) {
	for _, test := range []struct{ hosts, cut int }{{2, 1}, {3, 1}, {20, 10}, {20, 1}} {
		t.Run(fmt.Sprintf("%d of %d", test.cut, test.hosts), func(t *testing.T) {
			for round, lasts := range []time.Duration{20 * time.Second, time.Minute, 5 * time.Minute} {
				simulate(t, func(s *sim) {
					s.rand = rand.New(rand.NewPCG(uint64(round), 0))
					s.startAll(test.hosts)
					s.setPartition(sides(test.cut))
					time.Sleep(lasts)
					// Check the larger side, because a single isolated host needs minutes to mark all other hosts as
					// failed.
					if got := s.hosts[test.hosts-1].state(0); lasts >= time.Minute && got != cluster.Failed {
						s.Fatalf("in the partition the other side is %s", got)
					}
					// Both sides publish changes, and both keep the records of the other side.
					s.hosts[0].Publish(recordsOf(1, 500, 510))
					s.hosts[test.hosts-1].Publish(recordsOf(1, 600, 610))
					if !s.hosts[0].holds(test.hosts-1, record(1, test.hosts-1)) {
						s.Fatal("records of the other side were dropped")
					}
					time.Sleep(time.Second)
					s.setPartition(nil)
					took := s.await(15*time.Second, "partition heals", func() bool { return s.agree(all(test.hosts)) })
					s.Logf("cut for %v, healed after %v", lasts, took)
				})
			}
		})
	}
}

// While packets between two hosts pass in only one direction, the hosts still receive each other's records. They
// converge after the fault ends.
func TestOneWayPartitionHeals(t *testing.T) {
	simulate(t, func(s *sim) {
		s.startAll(5)
		s.setPartition(func(from, to netip.AddrPort) bool { return from == addrOf(1) && to == addrOf(2) })
		time.Sleep(2 * time.Minute)
		r := record(9, 1)
		s.hosts[1].Publish([]cluster.Record{r})
		s.await(5*time.Second, "records pass by way of others", func() bool { return s.hosts[2].holds(1, r) })
		s.setPartition(nil)
		s.await(15*time.Second, "cut heals", func() bool { return s.agree(all(5)) })
	})
}

func TestHostReturnsAfterTenMinutes(t *testing.T) {
	simulate(t, func(s *sim) {
		s.startAll(4)
		s.setPartition(func(a, b netip.AddrPort) bool { return (a == addrOf(3)) != (b == addrOf(3)) })
		time.Sleep(10 * time.Minute)
		s.setPartition(nil)
		s.await(15*time.Second, "host 3 is talked to again", func() bool { return s.agree(all(4)) })
	})
}

// A host whose interface is down gets errors when it sends. It must still mark the other hosts as failed, just as they
// mark it as failed.
func TestHostWithoutLinkMarksAllFailed(t *testing.T) {
	simulate(t, func(s *sim) {
		s.startAll(4)
		s.setDown(addrOf(0), true)
		s.await(2*time.Minute, "all others have failed", func() bool {
			return !slices.ContainsFunc([]int{1, 2, 3}, func(n int) bool {
				return s.hosts[0].state(n) != cluster.Failed || s.hosts[n].state(0) != cluster.Failed
			})
		})
		s.await(time.Minute, "it says that it is alone", func() bool { return s.hosts[0].Diagnostics().JoinError != nil })
		s.setDown(addrOf(0), false)
		s.await(15*time.Second, "the link is back", func() bool { return s.agree(all(4)) })
	})
}

// registered returns an option that lists the given hosts in the cluster state.
func registered(hosts map[cluster.HostID]cluster.Host) simOption {
	return func(c *simConfig) { c.ledger.hosts = hosts }
}

// Host 2 is listed in the cluster state, but its JOIN setting leads to no live host.
func TestHostsAreDiscoveredFromClusterState(t *testing.T) {
	hosts := map[cluster.HostID]cluster.Host{}
	for n := range 3 {
		hosts[hostID(n)] = cluster.Host{ID: hostID(n), Name: fmt.Sprintf("host%03d", n), Address: addrOf(n)}
	}
	for name, knows := range map[string][]int{"it knows the others": {2}, "the others know it": {0, 1}} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(s *sim) {
				for n, join := range [][]int{{0}, {0}, {9}} {
					s.start(n, join, func(c *simConfig) {
						if slices.Contains(knows, n) {
							registered(hosts)(c)
						}
					}).Publish(recordsOf(1, n, n+1))
				}
				s.await(15*time.Second, "all hosts converge", func() bool { return s.agree(all(3)) })
			})
		})
	}
}

// A host that is known only from the cluster state is reported as failed until it is removed from that state.
func TestRegisteredHostIsReportedFailed(t *testing.T) {
	hosts := map[cluster.HostID]cluster.Host{hostID(1): {ID: hostID(1), Name: "lost", Address: addrOf(1)}}
	simulate(t, func(s *sim) {
		began := time.Now()
		for range 2 { // The second run loads the host from the address book.
			s.start(0, nil, registered(hosts)).Publish(nil)
			s.await(10*time.Second, "the host is reported as failed", func() bool { return s.hosts[0].state(1) == cluster.Failed })
			if m := s.hosts[0].Members()[1]; m.Info.Name != "lost" || m.Address != addrOf(1) || m.Since.Before(began) {
				s.Errorf("it is shown as %+v", m)
			}
			time.Sleep(2 * time.Second)
			s.kill(0)
		}
		s.start(0, nil, registered(map[cluster.HostID]cluster.Host{})).Publish(nil)
		s.await(10*time.Second, "it left", func() bool { return len(s.hosts[0].Members()) == 1 && s.hosts[0].Diagnostics().none() })
	})
}

// Host 2 is offline while all other hosts restart, so they know it only from their address books. When it returns, it
// does not dial them, and they must find it.
func TestAddressBookOutlivesRestarts(t *testing.T) {
	simulate(t, func(s *sim) {
		s.startAll(3)
		time.Sleep(2 * time.Second) // the address book is written at most once a second
		s.kill(2)
		time.Sleep(time.Minute)
		for n := range 2 {
			s.kill(n)
			s.start(n, nil).Publish(recordsOf(1, n, n+1))
		}
		s.await(15*time.Second, "the two find each other", func() bool { return s.hosts[0].state(1) == cluster.Alive })
		if got := s.hosts[0].state(2); got != cluster.Failed {
			s.Fatalf("the third one is %q", got)
		}
		if i := slices.IndexFunc(s.hosts[0].Members(), func(m cluster.Member) bool { return m.ID == hostID(2) && m.Info.MTU == 1500 }); i < 0 {
			s.Fatalf("the MTU of the third one is forgotten: %+v", s.hosts[0].Members())
		}
		time.Sleep(10 * time.Minute)
		h := s.start(2, nil)
		h.mu.Lock()
		clear(h.book.hosts) // so that host 2 does not dial the other hosts
		h.mu.Unlock()
		h.Publish(recordsOf(1, 2, 3))
		s.await(15*time.Second, "host 2 is found", func() bool { return s.agree(all(3)) })
	})
}

func TestRecordsOfFailedHostAreRetained(t *testing.T) {
	simulate(t, func(s *sim) {
		s.startAll(4)
		r := record(1, 3)
		s.kill(3)
		s.await(30*time.Second, "failure is noticed", func() bool { return s.hosts[0].state(3) == cluster.Failed })
		time.Sleep(time.Hour)
		// A host that restarts in the meantime gets the failed host's records from the other hosts.
		s.kill(1)
		s.start(1, []int{0}).Publish(nil)
		s.await(15*time.Second, "restarted host knows the failed one's records", func() bool {
			return s.hosts[1].holds(3, r) && s.hosts[1].Converged()
		})
		for n, h := range s.hosts {
			if !h.holds(3, r) {
				s.Errorf("host %d dropped the records", n)
			}
		}
		// The failed host returns. Its old records stay valid until it publishes new ones.
		h := s.start(3, []int{0})
		s.await(15*time.Second, "it is alive again", func() bool { return s.hosts[0].state(3) == cluster.Alive })
		time.Sleep(5 * time.Second)
		if !s.hosts[0].holds(3, r) {
			s.Fatal("records were dropped before the host published")
		}
		h.Publish(recordsOf(1, 70, 71))
		s.await(time.Second, "new records replace them", func() bool {
			return s.hosts[0].holds(3, record(1, 70)) && !s.hosts[0].holds(3, r)
		})
	})
}

func TestRecordsOfOfflineHostOutliveRestarts(t *testing.T) {
	simulate(t, func(s *sim) {
		restart := func() *simHost {
			s.kill(0)
			return s.start(0, nil)
		}

		s.startAll(2)
		s.kill(1)
		s.await(30*time.Second, "failure is noticed", func() bool { return s.hosts[0].state(1) == cluster.Failed })

		for range 2 {
			if h := restart(); !h.holds(1, record(1, 1)) || h.Converged() {
				s.Fatalf("after a restart, the streams are %v, and convergence is %t", h.Streams(), h.Converged())
			}
		}

		s.start(1, []int{0}).Publish(recordsOf(1, 70, 71))
		s.await(30*time.Second, "the host returns", func() bool {
			return s.hosts[0].state(1) == cluster.Alive && s.hosts[0].holds(1, record(1, 70))
		})

		s.hosts[1].Stop()
		s.await(5*time.Second, "the stop is announced", func() bool { return s.hosts[0].Streams()[0].Info.Stopped })
		s.kill(1)

		if h := restart(); !h.holds(1, record(1, 70)) || h.holds(1, record(1, 1)) {
			s.Errorf("after a restart before failure detection, the streams are %v", h.Streams())
		}
	})
}

// TestSlowHostDelaysConvergence restarts two hosts, of which one needs a minute to publish its records.
func TestSlowHostDelaysConvergence(t *testing.T) {
	simulate(t, func(s *sim) {
		s.startAll(2)
		s.kill(0)
		s.kill(1)
		s.start(0, nil).Publish(nil)
		slow := s.start(1, []int{0})

		time.Sleep(time.Minute)
		if s.hosts[0].Converged() {
			s.Error("gossip has converged without the records of a running host")
		}

		slow.Publish(nil)
		s.await(15*time.Second, "gossip converges", s.hosts[0].Converged)
	})
}

// TestStreamOfEarlierBoot restarts a host with and without a reboot, both before and after the others have noticed its absence.
func TestStreamOfEarlierBoot(t *testing.T) {
	simulate(t, func(s *sim) {
		start := func(boot uint64) *simHost { return s.start(1, []int{0}, func(c *simConfig) { c.Info.Boot = boot }) }
		hasRebooted := func() bool {
			return slices.ContainsFunc(s.hosts[0].Members(), func(m cluster.Member) bool { return m.HasRebooted })
		}

		s.start(0, nil).Publish(nil)
		start(1).Publish(nil)
		s.await(time.Minute, "both hosts converge", func() bool { return s.agree(all(2)) })

		for i, outage := range []time.Duration{0, time.Minute} {
			boot := uint64(i + 2)

			s.kill(1)
			time.Sleep(outage)
			h := start(boot)
			s.await(15*time.Second, "the reboot is noticed", hasRebooted)

			h.Publish(nil)
			s.await(5*time.Second, "the new stream arrives", func() bool { return !hasRebooted() })

			s.kill(1)
			time.Sleep(outage)
			start(boot)
			time.Sleep(15 * time.Second)

			if hasRebooted() || s.hosts[0].state(1) != cluster.Alive {
				s.Errorf("after a restart of the plugin, the members are %+v", s.hosts[0].Members())
			}
		}
	})
}

func TestRestartBeginsNewEpoch(t *testing.T) {
	simulate(t, func(s *sim) {
		s.startAll(3)
		for epoch := uint32(2); epoch < 5; epoch++ {
			s.kill(1)
			s.start(1, []int{0}).Publish(recordsOf(1, 10, 11))
			s.await(5*time.Second, "records of the new run", func() bool {
				return slices.ContainsFunc(s.hosts[0].Streams(), func(st cluster.Stream) bool {
					return st.Owner == hostID(1) && st.Epoch == epoch && len(st.Records) == 1
				})
			})
			if got := s.hosts[0].state(1); got != cluster.Alive {
				s.Errorf("a quick restart was noticed as %s", got)
			}
		}
	})
}

// A host loses all its state except its identity, as if it was restored from a backup. It starts at epoch 1 again, and
// its new records must still be accepted.
func TestRolledBackHostIsAccepted(t *testing.T) {
	simulate(t, func(s *sim) {
		s.startAll(3)
		for range 3 {
			s.kill(1)
			s.start(1, []int{0}).Publish(recordsOf(1, 10, 20))
		}
		s.await(10*time.Second, "settled", func() bool { return s.agree(all(3)) })
		s.kill(1)
		s.start(1, []int{0}, func(c *simConfig) {
			if err := c.DB.Update(func(tx *bbolt.Tx) error { return tx.DeleteBucket(bucketGossip) }); err != nil {
				s.Fatal(err)
			}
		}).Publish(recordsOf(1, 30, 31))
		s.await(10*time.Second, "records of the rolled back host", func() bool {
			return s.agree(all(3)) && s.hosts[0].holds(1, record(1, 30)) && !s.hosts[0].holds(1, record(1, 10))
		})
	})
}

func TestClustersDoNotMix(t *testing.T) {
	simulate(t, func(s *sim) {
		other := inCluster(func() cluster.ID { return "00000000000000c2" })
		s.start(0, nil).Publish(recordsOf(1, 0, 1))
		s.start(1, []int{0}).Publish(recordsOf(1, 1, 2))
		s.start(2, []int{0}, other).Publish(recordsOf(1, 2, 3))
		time.Sleep(2 * time.Minute)
		if !s.agree([]int{0, 1}) {
			s.Error("the hosts of one cluster do not agree")
		}
		if got := s.hosts[0].state(2); got != "" {
			s.Errorf("a host of another cluster is %s here", got)
		}
		if got := s.hosts[2].Members(); len(got) != 1 {
			s.Errorf("the lone host has members %v", got)
		}
		if s.hosts[2].Converged() {
			s.Error("a host that nobody answers has settled")
		}
	})
}

func TestHostMovesToAnotherCluster(t *testing.T) {
	simulate(t, func(s *sim) {
		s.start(0, nil).Publish(recordsOf(1, 0, 1))
		var id atomic.Pointer[cluster.ID]
		id.Store(new(cluster.ID("00000000000000c2")))
		s.start(1, []int{0}, inCluster(func() cluster.ID { return *id.Load() })).Publish(recordsOf(1, 1, 2))
		time.Sleep(20 * time.Second)
		id.Store(new(cluster.ID(simCluster)))
		s.await(30*time.Second, "host is in the other cluster", func() bool { return s.agree(all(2)) })
		// After moving to another cluster, the host does not report the members of the previous cluster, even if the
		// move happens across a restart.
		time.Sleep(2 * time.Second)
		s.kill(0)
		time.Sleep(time.Minute)
		s.kill(1)
		s.start(1, nil, inCluster(func() cluster.ID { return "00000000000000c3" })).Publish(nil)
		s.await(2*time.Second, "a single host converges", s.hosts[1].Converged)
		if got := s.hosts[1].Members(); len(got) != 1 {
			s.Errorf("in a new cluster it has members %v", got)
		}
	})
}

func TestWrongKeyIsRejected(t *testing.T) {
	simulate(t, func(s *sim) {
		s.start(0, nil).Publish(nil)
		s.key = append([]byte{1}, s.key[1:]...)
		s.start(1, []int{0}).Publish(nil)
		time.Sleep(time.Minute)
		if got := s.hosts[0].state(1); got != "" {
			s.Errorf("a host with another key is %s", got)
		}
	})
}

// A previous cluster key is rejected once it has expired, while a previous key with a longer lifetime is still
// accepted.
func TestFormerKeyExpires(t *testing.T) {
	simulate(t, func(s *sim) {
		key := func(b byte) []byte { return bytes.Repeat([]byte{b}, 32) }
		newest, brief, lasting, until := key(1), key(2), key(3), time.Now().Add(5*time.Minute)
		with := func(keys ...[]byte) simOption {
			return func(c *simConfig) { c.keys = func() [][]byte { return keys } }
		}
		h := s.start(0, nil, func(c *simConfig) {
			c.keys = func() [][]byte {
				if time.Now().After(until) {
					return [][]byte{newest, lasting}
				}
				return [][]byte{newest, brief, lasting}
			}
		})
		s.start(1, []int{0}, with(brief, newest))
		s.start(2, []int{0}, with(lasting, newest))
		time.Sleep(time.Until(until))
		if h.state(1) != cluster.Alive || h.state(2) != cluster.Alive {
			s.Fatalf("while their keys count, the hosts are %q and %q", h.state(1), h.state(2))
		}
		s.await(time.Minute, "the host whose key expired fails", func() bool { return h.state(1) == cluster.Failed })
		time.Sleep(time.Minute)
		if h.state(1) != cluster.Failed || h.state(2) != cluster.Alive {
			s.Errorf("the host whose key expired is %q, and the other one %q", h.state(1), h.state(2))
		}
	})
}

func TestConverged(t *testing.T) {
	simulate(t, func(s *sim) {
		// No other host is known.
		s.start(0, nil)
		s.await(time.Second, "the first host converges", s.hosts[0].Converged)
		s.hosts[0].Publish(nil)
		// JOIN lists only this host.
		s.start(1, []int{1})
		s.await(time.Second, "a host that joins itself converges", s.hosts[1].Converged)
		s.kill(1)
		// JOIN lists a host that does not respond.
		s.start(2, []int{9})
		time.Sleep(5 * time.Minute)
		if s.hosts[2].Converged() {
			s.Error("settled although nobody answered")
		}
		if err := s.hosts[2].Diagnostics().JoinError; err == nil || !strings.Contains(err.Error(), "connection refused") {
			s.Errorf("trouble: %v, want the reason of the dial", err)
		}
		s.kill(2)
		// JOIN lists a host that responds.
		h := s.start(3, []int{0})
		sub := h.Subscribe()
		s.await(2*time.Second, "a joining host converges", h.Converged)
		if err := h.Diagnostics(); !err.none() {
			s.Errorf("trouble of a member: %v", err)
		}
		<-sub
		if len(h.Streams()) != 1 {
			s.Errorf("settled with %d streams", len(h.Streams()))
		}
	})
}

// After a power failure no host has converged, so no host can tell another host that its view is complete.
func TestWholeClusterRestarts(t *testing.T) {
	simulate(t, func(s *sim) {
		const n = 4
		s.startAll(n)
		time.Sleep(2 * time.Second)
		for i := range n {
			s.kill(i)
		}
		for i := range n - 1 {
			s.start(i, []int{0})
		}
		time.Sleep(10 * time.Second)
		for i := range n - 1 {
			if s.hosts[i].Converged() {
				s.Errorf("host %d converged before the known hosts published", i)
			}
			s.hosts[i].Publish(recordsOf(1, i, i+1))
		}
		s.start(n-1, []int{0}).Publish(recordsOf(1, n-1, n))
		s.await(15*time.Second, "converged once all hosts have published", func() bool {
			return s.agree(all(n)) && !slices.ContainsFunc(all(n), func(i int) bool { return !s.hosts[i].Converged() })
		})
		// If one host never returns, the other hosts converge after the timeout.
		for i := range n {
			s.kill(i)
		}
		for i := range n - 1 {
			s.start(i, []int{0}).Publish(recordsOf(1, i, i+1))
		}
		s.await(convergeTimeout+15*time.Second, "settled without the lost host", func() bool {
			return !slices.ContainsFunc(all(n-1), func(i int) bool { return !s.hosts[i].Converged() })
		})
	})
}

// gate controls the result of one host's Ledger.Admit.
type gate struct {
	mu      sync.Mutex
	refused map[cluster.HostID]error
}

func (g *gate) refuse(n int, why error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.refused = map[cluster.HostID]error{hostID(n): why}
}

func (g *gate) admit(id cluster.HostID) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.refused[id]
}

// TestAdmit removes host 2 from the cluster. Host 3 has not learned of the removal yet and keeps relaying the records
// of host 2.
func TestAdmit(t *testing.T) {
	simulate(t, func(s *sim) {
		gates := []*gate{{}, {}}
		guarded := func(n int) simOption { return func(c *simConfig) { c.ledger.admit = gates[n].admit } }
		s.start(0, []int{0}, guarded(0)).Publish(recordsOf(1, 0, 1))
		s.start(1, []int{0}, guarded(1)).Publish(recordsOf(1, 1, 2))
		s.start(2, []int{0}).Publish(recordsOf(1, 2, 3))
		s.start(3, []int{0}).Publish(recordsOf(1, 3, 4))
		s.await(time.Minute, "all hosts converge", func() bool { return s.agree(all(4)) })
		gone := func(n int) bool { return s.hosts[n].state(2) == "" && len(s.hosts[n].Streams()) == 2 }

		changed := s.hosts[0].Subscribe()
		for _, g := range gates {
			g.refuse(2, errors.New("it was removed from the cluster: reset it"))
		}
		if !gone(0) || !gone(1) {
			s.Fatal("a refused host is served")
		}
		s.await(2*time.Second, "subscribers are notified", func() bool { return len(changed) > 0 })
		s.hosts[0].mu.Lock()
		_, isKept := s.hosts[0].table.streams[hostID(2)]
		s.hosts[0].mu.Unlock()
		if isKept {
			s.Fatal("what a refused host said is kept")
		}
		// Host 2 is still running and keeps publishing, and host 3 relays its records.
		for i := range 60 {
			time.Sleep(time.Second)
			s.hosts[2].Publish(recordsOf(1, 100, 101+i))
			if !gone(0) || !gone(1) {
				s.Fatal("a refused host is back")
			}
		}
		s.await(10*time.Second, "a host that admits it hears it", func() bool { return s.hosts[3].holds(2, record(1, 159)) })
		for n := range 2 {
			s.await(5*time.Minute, "the diagnostics list the excluded host", func() bool {
				return slices.Contains(s.hosts[n].Diagnostics().Refused, hostID(2))
			})
		}
		s.kill(0)
		s.start(0, []int{1, 2, 3}, guarded(0)).Publish(nil)
		s.await(time.Minute, "the host converges", s.hosts[0].Converged)
		time.Sleep(time.Minute)
		if !gone(0) {
			s.Fatal("a refused host is back after a restart")
		}
		// Only the result of Admit excludes the host, so it returns once it is admitted again.
		for _, g := range gates {
			g.refuse(2, nil)
		}
		s.await(time.Minute, "all hosts converge", func() bool { return s.agree(all(4)) })
		time.Sleep(2 * rejectionAge)
		for n := range 4 {
			if err := s.hosts[n].Diagnostics(); !err.none() {
				s.Errorf("host %d: trouble is %v", n, err)
			}
		}
	})
}

func (t Diagnostics) none() bool { return t.JoinError == nil && len(t.Refused) == 0 }

// TestReset resets an excluded host, which returns with a new identity at the same address. The old identity must no
// longer be reported as excluded.
func TestReset(t *testing.T) {
	simulate(t, func(s *sim) {
		var g gate
		s.start(0, []int{0}, func(c *simConfig) { c.ledger.admit = g.admit }).Publish(nil)
		s.start(1, []int{0}).Publish(nil)
		s.await(time.Minute, "both hosts converge", func() bool { return s.agree(all(2)) })
		g.refuse(1, errors.New("it was removed from the cluster: reset it"))
		s.await(time.Minute, "the diagnostics list the excluded host", func() bool { return !s.hosts[0].Diagnostics().none() })
		s.kill(1)
		s.start(2, []int{0}, func(c *simConfig) { c.at = addrOf(1) }).Publish(nil)
		s.await(10*time.Second, "the new host is in", func() bool { return s.hosts[0].state(2) == cluster.Alive })
		if err := s.hosts[0].Diagnostics(); !err.none() {
			s.Errorf("trouble is %v", err)
		}
	})
}

// TestClaims checks that claims are relayed to hosts that never contacted their owner, and that claims can be
// withdrawn.
func TestClaims(t *testing.T) {
	simulate(t, func(s *sim) {
		claim := func(lease uint64, space, pool, block string) cluster.Record {
			return cluster.Record{Claim: cluster.Claim{Lease: lease, Pool: cluster.PoolKey{Space: space, Prefix: netip.MustParsePrefix(pool)}, Block: netip.MustParsePrefix(block)}}
		}
		old, v6, mine := claim(7, "", "10.1.0.0/16", "10.1.4.0/29"), claim(9, "blue", "fd01::/64", "fd01::8/125"), record(1, 1)
		s.startAll(3)
		s.hosts[1].Publish([]cluster.Record{mine, old, v6})
		hasRecords := func(n int, want ...cluster.Record) func() bool {
			return func() bool {
				for _, st := range s.hosts[n].Streams() {
					if st.Owner == hostID(1) {
						return slices.Equal(slices.SortedFunc(maps.Values(st.Records), func(a, b cluster.Record) int { return cmp.Compare(a.Claim.Lease, b.Claim.Lease) }), want)
					}
				}
				return false
			}
		}
		s.await(2*time.Second, "claims are heard", hasRecords(2, mine, old, v6))
		s.kill(1)
		s.start(3, []int{2}).Publish(nil)
		s.await(time.Minute, "claims are relayed", hasRecords(3, mine, old, v6))
		s.start(1, []int{0}).Publish([]cluster.Record{mine, v6})
		for n := range 4 {
			if n != 1 {
				s.await(time.Minute, "a claim ends", hasRecords(n, mine, v6))
			}
		}
	})
}

func TestLeave(t *testing.T) {
	simulate(t, func(s *sim) {
		s.startAll(3)
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		if err := s.hosts[2].Leave(ctx); err != nil {
			s.Fatal(err)
		}
		s.kill(2)
		s.await(5*time.Second, "the others know", func() bool {
			return s.hosts[0].state(2) == cluster.Left && s.hosts[1].state(2) == cluster.Left && !s.hosts[1].holds(2, record(1, 2))
		})
		time.Sleep(time.Hour)
		if got := s.hosts[0].state(2); got != cluster.Left {
			s.Errorf("an hour later it is %s", got)
		}
		s.start(2, []int{0}).Publish(recordsOf(1, 2, 3))
		s.await(15*time.Second, "it is welcome again", func() bool { return s.agree(all(3)) })
	})
}

// TestLeaveWithoutAnnouncement checks that a stopped host counts as failed only while the cluster state lists it.
func TestLeaveWithoutAnnouncement(t *testing.T) {
	simulate(t, func(s *sim) {
		s.start(0, nil, func(c *simConfig) { c.ledger.hosts = map[cluster.HostID]cluster.Host{hostID(0): {}, hostID(1): {}} })
		s.start(1, []int{0})
		s.start(2, []int{0})
		s.await(time.Minute, "both have joined", func() bool { return s.hosts[0].state(1) == cluster.Alive && s.hosts[0].state(2) == cluster.Alive })

		s.kill(1)
		s.kill(2)
		s.await(time.Minute, "only the member has failed", func() bool { return s.hosts[0].state(1) == cluster.Failed && s.hosts[0].state(2) == cluster.Left })
	})
}

func TestHostChangesItsAddress(t *testing.T) {
	simulate(t, func(s *sim) {
		s.startAll(3)
		s.kill(2)
		s.start(2, []int{0}, func(c *simConfig) { c.at = addrOf(7) }).Publish(recordsOf(1, 2, 3))
		// The new address is rejected until the old address has expired.
		s.await(90*time.Second, "the new address is known", func() bool {
			if !s.agree(all(3)) {
				return false
			}

			h := s.hosts[0]
			h.mu.Lock()
			defer h.mu.Unlock()

			return h.book.hosts[hostID(2)].Addresses[0] == addrOf(7)
		})
	})
}

func TestHostInfoIsReplicated(t *testing.T) {
	simulate(t, func(s *sim) {
		s.startAll(3)
		sub := s.hosts[1].Subscribe()
		s.hosts[0].SetInfo(cluster.HostInfo{Name: "host000", VTEP: addrOf(0).Addr(), MTU: 9000, Version: "2"})
		s.await(time.Second, "info arrives", func() bool { return s.hosts[1].Members()[0].Info.MTU == 9000 })
		<-sub
	})
}

var burstHosts = flag.Int("hosts", 30, "hosts in TestBurst; 100 for the figure to publish")

// TestBurst measures the design target, in which every host publishes 100 records at the same time. The simulated
// network has delay but unlimited bandwidth, so the result is a lower bound.
func TestBurst(t *testing.T) {
	simulate(t, func(s *sim) {
		n, each := *burstHosts, 100
		for i := range n {
			s.start(i, []int{0, 1, 2}).Publish(nil)
		}
		joined := s.await(2*time.Minute, "all hosts join", func() bool { return s.agree(all(n)) })
		time.Sleep(10 * time.Second)
		s.takeTraffic()
		for i, h := range s.hosts {
			h.Publish(recordsOf(1, i*each, (i+1)*each))
		}
		took := s.await(10*time.Second, "all records everywhere", func() bool { return s.agree(all(n)) })
		sent := s.takeTraffic()
		s.Logf("%d hosts joined after %v; %d records everywhere after %v; per host %d kB in %d datagrams, %d kB in %d streams",
			n, joined, n*each, took, sent.datagramBytes/n/1000, sent.datagrams/n, sent.streamBytes/n/1000, sent.streams/n)
		if took > 3*time.Second {
			s.Errorf("took %v, want at most 3s", took)
		}
		time.Sleep(10 * time.Second)
		s.takeTraffic()
		time.Sleep(20 * time.Second)
		sent = s.takeTraffic()
		idle := (sent.datagramBytes + sent.streamBytes) / n / 20
		s.Logf("idle: %d B/s per host", idle)
		if idle > 2000 {
			s.Errorf("an idle host sends %d B/s, want at most 2000", idle)
		}
	})
}
