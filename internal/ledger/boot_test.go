package ledger

import (
	"context"
	"errors"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	bolt "go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/identity"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
)

// image copies the state directory of a stopped host.
func (n *node) image() string {
	n.t.Helper()
	dir := n.t.TempDir()
	if err := os.CopyFS(dir, os.DirFS(n.dir)); err != nil {
		n.t.Fatal(err)
	}
	return dir
}

// loseCopy deletes the stored copy of the cluster state, as if it had not been written yet.
func (n *node) loseCopy() {
	n.t.Helper()
	db, err := bolt.Open(filepath.Join(n.dir, "state.db"), 0o600, nil)
	if err != nil {
		n.t.Fatal(err)
	}
	err = storage.DB{DB: db}.Delete(storage.State)
	if err := errors.Join(err, db.Close()); err != nil {
		n.t.Fatal(err)
	}
}

func (n *node) on(m cluster.Machine, join ...string) *node {
	n.t.Helper()
	return n.startWith(func(c *Config) { c.Join, c.Self.Machine = join, m })
}

func TestBootAlone(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := newNode(t, "host1").start()
		if b := n.Boot(); !b.Settled || b.Suspect != "" {
			t.Errorf("first start: %+v", b)
		}
		n.fresh().kill()
		n.start()
		if b := n.Boot(); !b.Settled || b.Suspect != "" {
			t.Errorf("second start: %+v", b)
		}
		n.fresh().kill()
		n.startWith(func(c *Config) { c.Strict = true })
		if b := n.Boot(); !strings.Contains(b.Suspect, "STRICT_BOOT") {
			t.Errorf("strict start: %+v", b)
		}
		n.fresh()
		if b := n.Boot(); !b.Settled || b.Suspect != "" {
			t.Errorf("after the cluster confirmed it: %+v", b)
		}
	})
}

func TestBootSettlesWithoutResponses(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		nodes[0].start().fresh()
		nodes[1].start(join[0]).fresh()
		nodes[0].kill()
		nodes[1].kill()
		// Accept connections at the voter's address, but never respond.
		silence(t, nodes[0].addr)
		began := time.Now()
		n := nodes[1].start(join[0])
		if n.Boot().Settled {
			t.Error("settled before anybody was asked")
		}
		n.await("it is settled", func() bool { return n.Boot().Settled })
		if d := time.Since(began); d < identity.QueryTimeout || d > callTimeout {
			t.Errorf("settled after %v", d)
		}
		if b := n.Boot(); b.Suspect != "" || b.PeerReport.Gen != 0 {
			t.Errorf("%+v", b)
		}
	})
}

// A host's disk is rolled back while the voter is offline. A third host's newer copy reveals the rollback.
func TestBootDetectsRolledBackDisk(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 3)
		firstHost, host := nodes[0], nodes[1]
		firstHost.start().fresh()
		nodes[2].start(join[0]).fresh()
		host.start(join[0]).fresh().must(attach("10.1.0.0/16"))
		lost := host.must(grant("10.1.0.0/16")).Lease
		host.kill()
		old := host.image()
		host.start(join[0]).fresh()
		// Release the first block, which the old disk still lists.
		host.must(cluster.Command{Release: &cluster.Release{Lease: lost.ID}})
		kept := host.must(grant("10.1.0.0/16")).Lease
		nodes[2].await("it has all", func() bool { return nodes[2].State().Index >= host.State().Index })
		host.kill()
		firstHost.kill()

		// The current disk raises no suspicion.
		host.start(join[0]).await("a witness responds", func() bool { return host.Boot().PeerReport.Gen != 0 && host.Boot().Settled })
		if b := host.Boot(); b.Suspect != "" || host.Fresh() {
			t.Errorf("a current disk: %+v", b)
		}
		host.kill()

		host.dir = old
		host.start(join[0]).await("it doubts its disk", func() bool { return strings.Contains(host.Boot().Suspect, "the disk was rolled back") })
		b := host.Boot()
		if !strings.Contains(b.Suspect, "host3 has seen session") || b.PeerReport.Host.ID != host.id() || len(b.PeerReport.Leases) != 1 || !b.PeerReport.Leases[0].Equal(kept) {
			t.Errorf("%+v", b)
		}
		firstHost.start()
		host.await("it is confirmed", host.Fresh)
		if b := host.Boot(); b.Suspect != "" || !b.Settled {
			t.Errorf("confirmed: %+v", b)
		}
	})
}

func TestBootOnAnotherMachine(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		was := cluster.Machine{ID: "m1", UUID: "u1", MAC: "02:00:00:00:00:01"}
		nodes[0].start().fresh()
		host := nodes[1].on(was, join[0]).fresh()
		host.kill()
		nodes[0].kill()
		host.on(cluster.Machine{ID: "m2"}, join[0])
		if b := host.Boot(); !strings.Contains(b.Suspect, "may be a clone on another machine") {
			t.Errorf("%+v", b)
		}
	})
}

// All machines get a new network card, and none has a product UUID. No host becomes suspect, and the voters still
// accept each other.
func TestNewNetworkCards(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 3)
		start := func(card string) {
			for _, n := range nodes {
				n.startWith(func(c *Config) {
					c.Join, c.Timing, c.Self.Machine = join, fastTiming, cluster.Machine{ID: n.name, MAC: card + n.name}
				})
			}
		}
		start("old ")
		var leases []cluster.Lease
		for _, n := range nodes {
			n.fresh().must(attach(pool))
			leases = append(leases, n.block(pool))
		}
		awaitVoters(t, nodes, 3)
		for _, n := range nodes {
			n.kill()
		}
		start("new ")
		for i, n := range nodes {
			if b := n.Boot(); b.Suspect != "" {
				t.Errorf("%s: %+v", n.name, b)
			}
			n.fresh()
			n.holds(n, leases[i])
		}
	})
}

// A clone on another machine starts while the original is down. The clone is rejected, and the original keeps its
// session and leases.
func TestCloneStartsBeforeOriginal(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		nodes[0].start().fresh()
		here, there := cluster.Machine{ID: "m1", UUID: "u1"}, cluster.Machine{ID: "m2", UUID: "u2"}
		host := nodes[1].on(here, join[0]).fresh()
		host.must(attach("10.1.0.0/16"))
		lease := host.must(grant("10.1.0.0/16")).Lease
		session := host.State().Hosts[host.id()].Session
		host.kill()
		clone := &node{t: t, name: host.name, dir: host.image(), key: host.key, addr: nextAddr()}
		t.Cleanup(clone.kill)
		clone.on(there, join[0])
		clone.await("it is refused", func() bool { return clone.Status().Refused == cluster.Clone })
		if s := clone.Status(); !strings.Contains(s.Error, "isthmus reset") || clone.Fresh() || clone.Boot().Suspect == "" {
			t.Errorf("status %+v, boot %+v", s, clone.Boot())
		}
		brief, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		if id, err := clone.Cluster(brief); err == nil {
			t.Errorf("the copy speaks in cluster %s as if it were the original", id)
		}
		if at := nodes[0].State().Hosts[host.id()]; at.Session != session || at.Address != host.addr {
			t.Errorf("the original is registered as %+v", at)
		}
		host.on(here, join[0]).fresh()
		if got := host.State().Leases.Get(lease.ID); !got.Equal(lease) || host.Boot().Suspect != "" {
			t.Errorf("the original has %+v, boot %+v", got, host.Boot())
		}
		host.must(grant("10.1.0.0/16"))
	})
}

// A clone whose machine is indistinguishable from the original's is rejected while the original is running.
func TestCloneOfARunningHost(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		// Two boards without a product UUID, installed from the same image.
		here, there := cluster.Machine{ID: "m1", MAC: "02:00:00:00:00:01"}, cluster.Machine{ID: "m1", MAC: "02:00:00:00:00:02"}
		for _, host := range nodes {
			host.on(here, join[0]).fresh().must(attach("10.1.0.0/16"))
		}
		for i, host := range nodes {
			host.kill()
			dir := host.image()
			host.on(here, join[0]).fresh()
			nodes[1-i].fresh()
			session := host.State().Hosts[host.id()].Session
			clone := &node{t: t, name: host.name, dir: dir, key: host.key, addr: nextAddr()}
			t.Cleanup(clone.kill)
			if i == 0 {
				// A clone of a voter has its own log. Delete it, so that the clone is a client.
				if err := storage.DeleteLog(clone.dir + "/raft"); err != nil {
					t.Fatal(err)
				}
			}
			clone.on(there, join[0]).await("it is refused", func() bool { return clone.Status().Refused == cluster.Clone })
			if s := clone.Status(); !strings.Contains(s.Error, "is already running at "+host.addr.String()) {
				t.Errorf("status %+v", s)
			}
			clone.kill()
			if at := host.State().Hosts[host.id()].Session; at != session || !host.Fresh() || host.Status().Refused != "" {
				t.Errorf("%s: session %d, was %d; %+v", host.name, at, session, host.Status())
			}
			host.must(grant("10.1.0.0/16"))
		}
		if ids := slices.Collect(maps.Keys(nodes[0].State().Hosts)); len(ids) != 2 {
			t.Errorf("hosts %v", ids)
		}
	})
}

// A clone of the sole voter includes the log, but must not serve other hosts. That applies on a different machine, and
// also while the original is running, however far ahead the original is.
func TestCloneOfTheOnlyVoter(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		here := cluster.Machine{ID: "m1"}
		firstHost, client := nodes[0].on(here).fresh(), nodes[1].start(join[0]).fresh()
		for _, n := range nodes {
			n.must(attach(pool))
		}
		firstHost.kill()
		clone := &node{t: t, name: firstHost.name, dir: firstHost.image(), key: firstHost.key, addr: nextAddr()}
		t.Cleanup(clone.kill)
		// The clone runs on a different machine while the original is down.
		clone.on(cluster.Machine{ID: "m2"}).await("it is refused", func() bool { return clone.Status().Refused == cluster.Clone })
		if s := clone.Status(); s.Reachable || !strings.Contains(s.Error, "isthmus reset") {
			t.Errorf("status %+v", s)
		}
		clone.kill()
		firstHost.on(here).fresh()
		client.fresh()
		for range 5 {
			client.block(pool)
		}
		// The clone runs on an indistinguishable machine while the original is running.
		clone.on(here, join[1]).await("it is refused", func() bool { return clone.Status().Refused == cluster.Clone })
		if s := clone.Status(); s.Reachable || !strings.Contains(s.Error, "is already running at "+firstHost.addr.String()) {
			t.Errorf("status %+v", s)
		}
		if _, err := clone.Recover(t.Context(), nil); err == nil {
			t.Error("the copy recovered the log")
		}
		client.block(pool)
		if g := client.State().Gen; g != 1 || !firstHost.Fresh() || firstHost.Status().Error != "" {
			t.Errorf("generation %d; %+v", g, firstHost.Status())
		}
	})
}

// The cluster state is written to disk some time after the Hello. A change of machine must be detected even without it.
func TestMachineIsStoredWithTheSession(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := newNode(t, "host1").on(cluster.Machine{ID: "m1"}).fresh()
		n.await("the session is stored", func() bool {
			var stored identity.Session
			if err := n.self.DB.Load(storage.Session, &stored); err != nil {
				t.Error(err)
			}
			return stored.Session != 0
		})
		n.kill()
		n.loseCopy()
		n.on(cluster.Machine{ID: "m2"})
		if b := n.Boot(); !strings.Contains(b.Suspect, "machine ID") {
			t.Errorf("on another machine: %+v", b)
		}
	})
}

// A removed host can send Confirm although it has no session. It still knows about its removal after a crash.
func TestRemovedHostConfirms(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		nodes[0].start().fresh()
		host := nodes[1].start(join[0]).fresh()
		if _, err := host.Propose(t.Context(), cluster.Command{Confirm: &cluster.Confirm{}}); err == nil || !strings.Contains(err.Error(), "isthmus leave") {
			t.Errorf("a member confirmed: %v", err)
		}
		nodes[0].must(cluster.Command{Forget: &cluster.Forget{Host: host.id()}})
		host.await("it hears of it", func() bool { return host.Status().Refused == cluster.Forgotten })
		if _, err := host.Propose(t.Context(), cluster.Command{Confirm: &cluster.Confirm{}}); err != nil {
			t.Errorf("confirm: %v", err)
		}
		host.kill()
		nodes[0].kill()
		host.loseCopy()
		host.start()
		if b, s := host.Boot(), host.Status(); !strings.Contains(b.Suspect, "isthmus reset") || s.Refused != cluster.Forgotten || !strings.Contains(s.Error, "isthmus reset") {
			t.Errorf("after a crash, with nobody in reach: %+v, %+v", b, s)
		}
	})
}

// A host's disk is rolled back to before the cluster state was first written, so the host knows no peers from that
// state. It finds them through JOIN or through gossip's address book.
func TestBootWithoutStoredState(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 3)
		firstHost, host, witness := nodes[0].start().fresh(), nodes[1], nodes[2].start(join[0]).fresh()
		host.start(join[0]).fresh().kill()
		old := host.image()
		host.start(join[0]).fresh()
		session := host.State().Hosts[host.id()].Session
		witness.await("it knows of the newer run", func() bool { return witness.State().Hosts[host.id()].Session == session })
		host.kill()
		firstHost.kill()
		host.dir = old
		host.loseCopy()
		for _, tt := range []struct {
			what string
			join []string
			book map[cluster.HostID]netip.AddrPort
		}{
			{"JOIN", []string{join[2]}, nil},
			{"the address book", nil, map[cluster.HostID]netip.AddrPort{witness.id(): witness.addr}},
		} {
			host.book = tt.book
			host.start(tt.join...)
			var b cluster.Boot
			host.await("it is settled", func() bool { b = host.Boot(); return b.Settled })
			if !strings.Contains(b.Suspect, "the disk was rolled back") {
				t.Errorf("%s: settled with %+v", tt.what, b)
			}
			host.kill()
		}
		// Without either source, there is no host to wait for.
		host.book = nil
		if b := host.start().Boot(); !b.Settled || b.Suspect != "" {
			t.Errorf("nobody to ask: %+v", b)
		}
	})
}

// A clone finds its running original through JOIN.
func TestBootDetectsRunningOriginal(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		nodes[0].start().fresh()
		host := nodes[1].start(join[0]).fresh()
		host.kill()
		clone := &node{t: t, name: host.name, dir: host.image(), key: host.key, addr: nextAddr()}
		t.Cleanup(clone.kill)
		clone.loseCopy()
		host.start(join[0]).fresh()
		nodes[0].kill()
		clone.start(join[1]).await("it is settled", func() bool { return clone.Boot().Settled })
		if b := clone.Boot(); !strings.Contains(b.Suspect, "is already running at "+host.addr.String()) {
			t.Errorf("%+v", b)
		}
	})
}

// A witness reports its own claims, which its copy of the cluster state may not include yet.
func TestWitnessReportsItsClaims(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 3)
		nodes[0].start().fresh()
		host, witness := nodes[1].start(join[0]).fresh(), nodes[2].start(join[0]).fresh()
		host.kill()
		nodes[0].kill()
		key := cluster.PoolKey{Prefix: netip.MustParsePrefix(pool)}
		claim := func(lease uint64, block string) map[uint64]cluster.Claim {
			return map[uint64]cluster.Claim{lease: {Lease: lease, Pool: key, Block: netip.MustParsePrefix(block)}}
		}
		keep := func(n *node, c map[uint64]cluster.Claim) {
			n.mu.Lock()
			defer n.mu.Unlock()
			n.kept = c
		}
		keep(host, claim(1000, "10.1.0.0/29"))
		for _, tt := range []struct {
			kept map[uint64]cluster.Claim
			says string
		}{
			{claim(1001, "10.1.0.4/32"), "host3 holds a newer lease for addresses in block 10.1.0.0/29"},
			{claim(999, "10.1.0.4/32"), ""},  // the witness's claim is the outdated one
			{claim(1001, "10.1.0.8/32"), ""}, // no overlap
		} {
			keep(witness, tt.kept)
			host.start(join[2]).await("it is settled", func() bool { return host.Boot().Settled })
			if got := host.Boot().Suspect; !strings.Contains(got, tt.says) || (got == "") != (tt.says == "") {
				t.Errorf("beside %+v: %q, want %q", tt.kept, got, tt.says)
			}
			host.kill()
		}
	})
}
