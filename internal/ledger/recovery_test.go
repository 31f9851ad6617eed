package ledger

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
)

const pool = "10.1.0.0/16"

// holds checks that, in n's copy of the state, host holds exactly the given leases.
func (n *node) holds(host *node, want ...cluster.Lease) {
	n.t.Helper()
	for _, l := range want {
		if got := n.State().Leases.Get(l.ID); !got.Equal(l) {
			n.t.Errorf("%s: lease %d is %+v, want %+v", n.name, l.ID, got, l)
		}
	}
	if got := n.State().LeasesOf(want[0].Pool, host.id()); len(got) != len(want) {
		n.t.Errorf("%s: %s holds %+v, want %+v", n.name, host.name, got, want)
	}
	if err := rules.Check(n.State()); err != nil {
		n.t.Error(err)
	}
}

// gen waits until the host has a session in the given generation.
func (n *node) gen(gen uint64) *node {
	n.t.Helper()
	n.await("its copy is of the new generation, and confirmed", func() bool {
		return n.State().Gen == gen && n.Fresh() && n.Status().Error == ""
	})
	return n
}

// The disk of the sole voter is rolled back while the other hosts are reachable.
func TestSoleVoterRolledBack(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 3)
		firstHost, client := nodes[0].start().fresh(), nodes[1].start(join[0]).fresh()
		nodes[2].start(join[0]).fresh()
		for _, n := range nodes {
			n.must(attach(pool))
		}
		early := client.block(pool)
		firstHost.kill()
		old := firstHost.image()
		firstHost.start().fresh()
		client.fresh()
		late, other := client.block(pool), nodes[2].block(pool)
		firstHost.kill()
		firstHost.dir = old
		firstHost.start()
		for _, n := range nodes {
			n.gen(2)
		}
		for _, n := range nodes {
			last := firstHost.must(attach(pool)).Index
			n.await("it has all", func() bool { return n.State().Index >= last })
			n.holds(client, early, late)
			n.holds(nodes[2], other)
		}
		next := client.block(pool)
		if next.ID <= other.ID || next.Block.Overlaps(early.Block) || next.Block.Overlaps(late.Block) || next.Block.Overlaps(other.Block) {
			t.Errorf("%+v after %+v, %+v, %+v", next, early, late, other)
		}
	})
}

// The disk of the sole voter is rolled back, and the voter starts while no other host is reachable. When the other
// hosts return, its new leases are kept only if they do not conflict.
func TestSoleVoterRolledBackWhileIsolated(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		firstHost, client := nodes[0].start().fresh(), nodes[1].start(join[0]).fresh()
		firstHost.must(attach(pool))
		client.must(attach(pool))
		early := client.block(pool)
		firstHost.kill()
		old := firstHost.image()
		firstHost.start().fresh()
		client.fresh()
		late := []cluster.Lease{early}
		for range 10 {
			late = append(late, client.block(pool))
		}
		client.kill()
		firstHost.kill()

		firstHost.dir = old
		firstHost.start().fresh()
		if g := firstHost.State().Gen; g != 1 {
			t.Fatalf("generation %d", g)
		}
		conflicting := firstHost.block(pool) // the client also holds this block
		if !conflicting.Block.Overlaps(late[1].Block) {
			t.Fatalf("%+v and %+v", conflicting, late[1])
		}
		client.start(join[0]).gen(2)
		firstHost.gen(2)
		client.holds(client, late...)
		if got := client.State().LeasesOf(conflicting.Pool, firstHost.id()); len(got) != 0 {
			t.Errorf("the first host holds %+v", got)
		}
	})
}

// As in the previous test, but the rolled-back log grows beyond the lost one. Only the client's lease shows that the
// log has diverged.
func TestSoleVoterRolledBackAndDiverged(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		firstHost, client := nodes[0].start().fresh(), nodes[1].start(join[0]).fresh()
		firstHost.must(attach(pool))
		client.must(attach(pool))
		early := client.block(pool)
		firstHost.kill()
		old := firstHost.image()
		firstHost.start().fresh()
		client.fresh()
		late := client.block(pool)
		client.kill()
		firstHost.kill()

		firstHost.dir = old
		firstHost.start().fresh()
		grown := []cluster.Lease{firstHost.block(pool)}
		for firstHost.State().Index < client.State().Index+10 {
			grown = append(grown, firstHost.block(pool))
		}
		client.start(join[0]).gen(2)
		firstHost.gen(2)
		client.holds(client, early) // the client's later block went to another host
		client.holds(firstHost, grown...)
		if !grown[0].Block.Overlaps(late.Block) {
			t.Errorf("%+v and %+v", grown[0], late)
		}
		if g := firstHost.State().Gen; g != 2 {
			t.Errorf("generation %d: the rejected claim caused another rebuild", g)
		}
	})
}

// The sole voter is permanently lost. Another host recovers the cluster, and all existing leases are preserved.
func TestRecover(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 4)
		firstHost, client, other, away := nodes[0].start().fresh(), nodes[1].start(join[0]), nodes[2].start(join...), nodes[3].start(join...)
		for _, n := range nodes {
			n.fresh().must(attach(pool))
		}
		leases := map[*node]cluster.Lease{}
		for _, n := range nodes {
			leases[n] = n.block(pool)
		}
		if _, err := client.Recover(t.Context(), nil); err == nil || !strings.Contains(err.Error(), "host1 ("+firstHost.addr.String()+") serves host") {
			t.Errorf("recover while all is well: %v", err)
		}
		away.kill()
		firstHost.kill()
		client.await("it notices", func() bool { return !client.Status().Reachable })
		other.await("it notices", func() bool { return !other.Status().Reachable })

		report, err := client.Recover(t.Context(), nil)
		if err != nil {
			t.Fatal(err)
		}
		if report.Gen != 2 || report.Cluster != client.ID() || len(report.Responded) != 2 || len(report.Fenced) != 2 || len(report.Refused) != 0 || report.Base == "" ||
			report.Fenced[0].Name != "host1" || report.Fenced[1].Name != "host4" {
			t.Errorf("report %+v", report)
		}
		client.gen(2)
		other.gen(2).must(attach(pool))
		if s := client.Status(); s.Role != Voter {
			t.Errorf("status %+v", s)
		}
		if h := client.State().Hosts[away.id()]; h.Session != 0 {
			t.Errorf("a host that did not respond has session %d", h.Session)
		}
		for _, n := range nodes {
			client.holds(n, leases[n])
		}
		// The old voter returns with a log of the previous generation.
		firstHost.start().gen(2)
		firstHost.await("it is a client", func() bool { return firstHost.Status().Role == Client && !storage.LogExists(firstHost.cfg.Dir) })
		away.start(join...).gen(2)
		for _, n := range nodes {
			n.must(grant(pool))
		}
		if err := rules.Check(client.State()); err != nil {
			t.Error(err)
		}
	})
}

// An unresponsive host in JOIN uses up the query timeout. The responses of the other hosts must still be processed, so
// that an outdated voter deletes its log.
func TestOutdatedVoterWithUnresponsiveHost(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		firstHost, client := nodes[0].start().fresh(), nodes[1].start(join[0]).fresh()
		firstHost.kill()
		client.await("it notices", func() bool { return !client.Status().Reachable })
		if _, err := client.Recover(t.Context(), nil); err != nil {
			t.Fatal(err)
		}
		silent := nextAddr()
		silence(t, silent)
		firstHost.start(silent.String()).gen(2)
	})
}

// The voter's last grants are in no copy of the state. Their holders claim them, either during the rebuild or when they
// return.
func TestClaimsSurviveLogLoss(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 3)
		firstHost, client, away := nodes[0].start().fresh(), nodes[1].start(join[0]).fresh(), nodes[2].start(join[0]).fresh()
		for _, n := range nodes {
			n.must(attach(pool))
		}
		lease := client.block(pool)
		last := client.State().Index
		away.await("it has all", func() bool { return away.State().Index >= last })
		firstHost.kill()
		away.kill()
		claim := func(number uint64, block string) cluster.Claim {
			c := lease.Claim()
			c.Lease, c.Block = number, netip.MustParsePrefix(block)
			return c
		}
		lost, late, taken := claim(last+1, "10.1.1.0/29"), claim(last+2, "10.1.2.0/29"), claim(last+3, "10.1.1.0/28")
		client.kept[lost.Lease] = lost
		away.kept[late.Lease], away.kept[taken.Lease] = late, taken
		client.await("it notices", func() bool { return !client.Status().Reachable })
		if _, err := client.Recover(t.Context(), nil); err != nil {
			t.Fatal(err)
		}
		has := func(n *node, c cluster.Claim) bool {
			l, ok := client.State().Leases.Get(c.Lease), client.State().Leases.Has(c.Lease)
			return ok && l.Holder == n.id() && l.Block == c.Block
		}
		if !has(client, lost) {
			t.Errorf("leases %+v", client.State().Leases)
		}
		away.start(join...).gen(2)
		if !has(away, late) || has(away, taken) || !has(client, lost) {
			t.Errorf("leases %+v", client.State().Leases)
		}
	})
}

func TestBackupAndRestore(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 3)
		firstHost, client := nodes[0].start().fresh(), nodes[1].start(join[0]).fresh()
		for _, n := range nodes[:2] {
			n.must(attach(pool))
		}
		prefix := netip.MustParsePrefix(pool)
		network := firstHost.must(cluster.Command{AttachNetwork: &cluster.AttachNetwork{Pools: []cluster.PoolKey{{Prefix: prefix}}}}).Network
		firstHost.must(ofVersion(cluster.ShareVersion, cluster.Command{Share: &cluster.Share{
			Network: network.ID, ID: "x1", Template: cluster.Template{Name: "app", Subnets: []cluster.Subnet{{Prefix: prefix}}},
		}}))
		lease := client.block(pool)
		firstHost.await("it has all", func() bool { return firstHost.State().Index >= client.State().Index })
		var file bytes.Buffer
		if err := firstHost.Backup(t.Context(), &file); err != nil {
			t.Fatal(err)
		}
		if strings.Contains(file.String(), "secret") {
			t.Error("the backup has a secret")
		}
		from := func() io.Reader { return bytes.NewReader(file.Bytes()) }
		if _, err := client.Restore(t.Context(), from(), nil); err == nil || !strings.Contains(err.Error(), "the cluster still has a leader") {
			t.Errorf("restore while all is well: %v", err)
		}
		late := client.block(pool)
		firstHost.kill()
		client.await("it notices", func() bool { return !client.Status().Reachable })
		// The client's copy is newer than the backup.
		if _, err := client.Restore(t.Context(), from(), nil); err == nil || !strings.Contains(err.Error(), "the cluster state on host2 (") || !strings.Contains(err.Error(), "is newer than the backup") || !strings.Contains(err.Error(), "isthmus recover") {
			t.Errorf("restore over a newer copy: %v", err)
		}
		empty := nodes[2].start(join...)
		if _, err := empty.Restore(t.Context(), from(), nil); err == nil || !strings.Contains(err.Error(), "the cluster state on host2 (") || !strings.Contains(err.Error(), "is newer than the backup") {
			t.Errorf("restore beside a newer copy: %v", err)
		}
		if err := empty.Backup(t.Context(), io.Discard); err == nil {
			t.Error("a host without a cluster has a backup")
		}
		client.kill()
		// No member is left, so a new host can restore the backup.
		report, err := empty.Restore(t.Context(), from(), nil)
		if err != nil {
			t.Fatal(err)
		}
		if report.Base != "the backup" || report.Gen != 2 || len(report.Responded) != 1 || len(report.Fenced) != 2 {
			t.Errorf("report %+v", report)
		}
		empty.gen(2).holds(client, lease)
		if shared := empty.State().Shared(); len(shared) != 1 || shared[0].Shared.Name != "app" {
			t.Errorf("all hosts have %+v", shared)
		}
		// The old hosts return with copies that are newer than the backup, but of the older generation.
		client.start(join[2]).gen(2)
		empty.holds(client, lease, late)
		firstHost.start(join[2]).gen(2).must(grant(pool))
		if firstHost.ID() != empty.ID() || firstHost.Status().Role != Client {
			t.Errorf("status %+v", firstHost.Status())
		}
	})
}

// HasSteppedDown verifies a report about a leader by querying that leader.
func TestHasSteppedDown(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		lead, other := nodes[0].start().fresh(), nodes[1].start(join[0]).fresh()
		leader := Server{Host: lead.id(), Name: lead.name, Address: lead.addr}
		if other.peers.HasSteppedDown(t.Context(), leader) {
			t.Error("a leader has resigned")
		}
		lead.kill()
		if other.peers.HasSteppedDown(t.Context(), leader) {
			t.Error("a leader that does not answer has resigned")
		}
		lead.dir = t.TempDir()
		lead.start(nextAddr().String())
		lead.await("it says that it lost its state", func() bool { return other.peers.HasSteppedDown(t.Context(), leader) })
	})
}

func TestRestoreRefuses(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := newNode(t, "host1").start().fresh()
		n.must(attach(pool))
		var good bytes.Buffer
		if err := n.Backup(t.Context(), &good); err != nil {
			t.Fatal(err)
		}
		other := newNode(t, "host2").start()
		fresh := newNode(t, "host3").start(n.addr.String())
		fresh.await("it enters", fresh.Fresh)
		for _, tt := range []struct {
			name string
			on   *node
			file string
			says string
		}{
			{"garbage", other, "garbage", "is not a backup"},
			{"cut short", other, good.String()[:good.Len()/2], "truncated"},
			{"later format", other, strings.Replace(good.String(), `"format": 1`, `"format": 2`, 1), "the file has format 2"},
			{"changed", other, strings.Replace(good.String(), `10.1.0.0/16`, `10.2.0.0/16`, -1), "checksum"},
			{"other head", other, strings.Replace(good.String(), `"index": `, `"index": 1`, 1), "head"},
		} {
			_, err := tt.on.Restore(t.Context(), strings.NewReader(tt.file), nil)
			if err == nil || !strings.Contains(err.Error(), "restore the cluster state: ") || !strings.Contains(err.Error(), tt.says) {
				t.Errorf("%s: %v", tt.name, err)
			}
		}
		other.fresh()
		if _, err := other.Restore(t.Context(), bytes.NewReader(good.Bytes()), nil); err == nil || !strings.Contains(err.Error(), "this host belongs to cluster "+string(other.ID())) {
			t.Errorf("another cluster: %v", err)
		}
		if _, err := newNode(t, "host4").start().Recover(t.Context(), nil); err == nil || !strings.Contains(err.Error(), "does not belong to a cluster") {
			t.Errorf("recover without a cluster: %v", err)
		}
	})
}

// A voter's log contains an entry that was not known to be committed when the other voters were lost. Its sender may
// have received a success response, so the rebuild must apply it.
func TestRecoverAppliesLogTail(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := newNode(t, "host1").start().fresh()
		n.must(attach(pool))
		c := grant(pool)
		c.Host, c.Session, c.Request = n.id(), n.client.Session(), 1000
		lost := n.lateEntry(c)
		n.server.Rebuild <- n.self.Replica()
		n.gen(2)
		if got := n.State().LeasesOf(cluster.PoolKey{Prefix: netip.MustParsePrefix(pool)}, n.id()); len(got) != 1 || got[0].ID != lost {
			t.Errorf("leases %+v, want number %d", got, lost)
		}
	})
}

// lateEntry appends a command to the log without committing it, and returns its index.
func (n *node) lateEntry(c cluster.Command) uint64 {
	n.t.Helper()
	s := n.self.Replica().Store
	last, err := s.LastIndex()
	if err != nil {
		n.t.Fatal(err)
	}
	body, err := json.Marshal(c)
	if err != nil {
		n.t.Fatal(err)
	}
	if err := s.StoreLog(&raft.Log{Index: last + 1, Term: 1, Type: raft.LogCommand, Data: body}); err != nil {
		n.t.Fatal(err)
	}
	return last + 1
}

// A crash while a new log is being moved into place leaves either the old log or the new one.
func TestLogReplacementIsAtomic(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := newNode(t, "host1").start().fresh()
		n.must(attach(pool))
		n.kill()
		dir := n.cfg.Dir
		found := cluster.Command{Host: n.id(), Bootstrap: &cluster.Bootstrap{Cluster: "00000000c0ffee00"}}
		// Crash before the new log is complete.
		n.prepareLog(dir+".part", 1, &found)
		n.start().fresh().kill()
		// Crash after the new log is complete.
		next, _ := rules.Renew(n.State(), 2, []rules.HostClaims{{Host: n.State().Hosts[n.id()]}})
		n.prepareLog(dir+".next", 2, &cluster.Command{Host: n.id(), Rebuild: &cluster.Rebuild{State: next}})
		n.start().gen(2).must(grant(pool))
	})
}

// prepareLog writes a new log to dir without moving it into place.
func (n *node) prepareLog(dir string, gen uint64, first *cluster.Command) {
	n.t.Helper()
	aside := filepath.Join(n.t.TempDir(), "log")
	if err := errors.Join(storage.CreateLog(aside, n.id(), gen, first), os.Rename(aside, dir)); err != nil {
		n.t.Fatal(err)
	}
}
