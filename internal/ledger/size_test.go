package ledger

import (
	"bytes"
	"context"
	"errors"
	"io"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/ledgertest"
	"github.com/isthmus-net/isthmus/internal/ledger/recovery"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
)

// restoreLarge has a host begin a cluster with a registry in which other hosts have networks.
func (n *node) restoreLarge(hosts, networks int) *node {
	n.t.Helper()
	var file bytes.Buffer
	err := recovery.WriteBackup(&file, *ledgertest.Large(hosts, networks))
	if err == nil {
		_, err = n.Restore(n.t.Context(), &file, nil)
	}
	if err != nil {
		n.t.Fatal(err)
	}
	return n.fresh()
}

// firstUpdates asks a leader as a follower would, up to the first update that is no piece.
func (n *node) firstUpdates(leader *node, req rpc.FollowRequest) (out []rpc.Update, bytes uint64) {
	n.t.Helper()
	tr := newNode(n.t, "asker").listen()
	ctx, cancel := context.WithCancel(n.t.Context())
	ended := make(chan error)
	go func() { ended <- tr.Run(ctx) }()
	defer func() { cancel(); <-ended }()
	req.Cluster, req.Version = n.ID(), rules.Version
	if err := rpc.Follow.Call(ctx, &rpc.Client{Transport: tr}, leader.addr, req, func(u rpc.Update) error {
		if out = append(out, u); u.Piece != nil && !u.Piece.Last {
			return nil
		}
		return io.EOF
	}); !errors.Is(err, io.EOF) {
		n.t.Fatal(err)
	}
	return out, tr.Traffic().Received
}

// A registry that is too large for an entry of raft reaches new hosts and new voters. A new leader does not send it again, and it
// is recovered from the newest copy, of which the others only say that they have it.
//
// The test is not parallel. It keeps every thread of the process busy, which makes the leaders in other tests miss heartbeats.
func TestLargeRegistry(t *testing.T) {
	nodes, join := hosts(t, 3)
	nodes[0].start(join...).restoreLarge(100, 60).must(attach(pool))
	size := rules.Size(nodes[0].Registry())
	nodes[0].kill()
	nodes[0].start(join...).fresh()
	for _, n := range nodes[1:] {
		n.start(join...).fresh().block(pool)
	}
	old := awaitVoters(t, nodes, 3)
	if first, err := old.self.Replica().Store.FirstIndex(); err != nil || first <= 2 {
		t.Errorf("the log begins at %d, with the whole registry: %v", first, err)
	}

	before := old.Registry()
	old.block(pool)
	rest := others(nodes, old)
	old.crash()
	rest[0].await("another one leads", func() bool { return rest[0].self.IsLeader() || rest[1].self.IsLeader() })
	lead := leaderOf(t, rest)
	req := rpc.FollowRequest{Gen: before.Gen, Index: before.Index, Pieces: true, GoesOn: true}
	if u, bytes := lead.firstUpdates(lead, req); u[0].Sum == nil || len(u[0].Entries) == 0 || bytes > 10_000 {
		t.Errorf("a host that lacks one lease gets %d bytes of %d, with the handshake; sum %v", bytes, size, u[0].Sum)
	}
	req.GoesOn = false
	u, _ := lead.firstUpdates(lead, req)
	first, _ := lead.self.Replica().Packed()
	lease := lead.block(pool)
	if again, _ := lead.self.Replica().Packed(); again != first || u[0].Piece == nil {
		t.Error("a whole copy is not packed once for all")
	}
	req.Pieces = false
	if u, _ := lead.firstUpdates(lead, req); u[0].State == nil || !u[0].State.Leases.Has(lease.ID) || u[0].Sum != nil {
		t.Error("a host of an earlier release gets no whole registry")
	}

	// The former leader knows least, and is the one that recovers.
	left := others(rest, lead)[0]
	left.await("it has the lease", func() bool { return left.Registry().Leases.Has(lease.ID) })
	left.kill()
	lead.kill()
	for _, n := range []*node{old, left} {
		if err := storage.DeleteLogs(n.cfg.Dir); err != nil {
			t.Fatal(err)
		}
		n.start(join...)
	}
	report, err := old.Recover(t.Context(), nil)
	if err != nil || report.Base != left.name || !old.Registry().Leases.Has(lease.ID) || old.Registry().Leases.Len() < 100*60 {
		t.Errorf("recovered %d leases from %q: %v", old.Registry().Leases.Len(), report.Base, err)
	}
}

// A copy that is not what the log made is not gone on from.
func TestCopyThatDiffers(t *testing.T) {
	t.Parallel()
	nodes := assemble(t, 2)
	lead := leaderOf(t, nodes)
	other := others(nodes, lead)[0]
	lead.must(attach(pool))
	lease := lead.block(pool)
	other.await("it has the lease", func() bool { return other.Registry().Leases.Has(lease.ID) })
	wrong := *other.Registry()
	wrong.Leases = wrong.Leases.Without(lease.ID)
	other.kill()
	other.startWith(func(c *Config) {
		if err := (storage.DB{DB: c.DB}).Save(storage.State, &wrong); err != nil {
			t.Fatal(err)
		}
	})
	if !other.fresh().Registry().Leases.Has(lease.ID) {
		t.Error("the lease is still missing")
	}
}

// At its limit, a registry takes no more networks, and all else goes on.
func TestRegistryAtItsLimit(t *testing.T) {
	t.Parallel()
	n := newNode(t, "host1").startWith(func(c *Config) { c.MaxStateSize = 1000 }).fresh()
	n.must(attach(pool))
	for range 10 {
		n.block(pool)
	}
	_, err := n.Propose(t.Context(), attach("10.99.0.0/16"))
	if why := (*cluster.Refusal)(nil); !errors.As(err, &why) || !strings.Contains(why.Text, "the registry has reached its limit") {
		t.Errorf("one more network: %v", err)
	}
	n.must(attach(pool))
	n.block(pool)
}

// A host without a leader is told by the voter that is left, and does not ask again and again.
func TestCalmWithoutLeader(t *testing.T) {
	t.Parallel()
	nodes := assemble(t, 4)
	var voters []*node
	var client *node
	for _, n := range nodes {
		if slices.Contains(nodes[0].voting(), n.name) {
			voters = append(voters, n)
		} else {
			client = n
		}
	}
	voters[0].crash()
	voters[1].crash()
	// Each question takes a handshake of some kilobytes, and came three times a second.
	var since time.Time
	var sent uint64
	client.await("it is silent for three seconds", func() bool {
		if now := client.cfg.Transport.Traffic().Sent; now != sent || client.Status().Reachable {
			since, sent = time.Now(), now
		}
		return time.Since(since) > 3*time.Second
	})
	if s := client.Status(); s.Quorum.Reachable != 1 || s.Trouble != NoQuorum {
		t.Errorf("%+v", s)
	}
	voters[0].startHasty()
	client.await("it follows again", func() bool { return client.Status().Reachable })
	client.must(attach(pool))
}

// TestRestoreLarge: a restore takes as long as its backup needs, and tells its guard of the hosts that it does not hear.
func TestRestoreLarge(t *testing.T) {
	// The test is not parallel, for the same reason as TestLargeRegistry.
	n := newNode(t, "host1").start().fresh()
	n.must(attach(pool))
	r := *n.Registry()
	n.kill()
	r.Pools = maps.Clone(r.Pools)
	var leases []cluster.Lease
	for p := range 20 {
		key := cluster.PoolKey{Prefix: netip.PrefixFrom(netip.AddrFrom4([4]byte{11, byte(p), 0, 0}), 16)}
		r.Pools[key] = cluster.Pool{Key: key}
		for i := range 1000 {
			r.Index++
			block := netip.PrefixFrom(netip.AddrFrom4([4]byte{11, byte(p), byte(i / 32), byte(i % 32 * 8)}), 29)
			leases = append(leases, cluster.Lease{ID: r.Index, Pool: key, Holder: n.id(), Block: block})
		}
	}
	r.Leases = cluster.NewLeases(leases...)
	var file bytes.Buffer
	if err := recovery.WriteBackup(&file, r); err != nil {
		t.Fatal(err)
	}
	empty, no := newNode(t, "host2").start(n.addr.String()), errors.New("it may live")
	_, err := empty.Restore(t.Context(), bytes.NewReader(file.Bytes()), func(ctx context.Context, unheard []Server) error {
		if end, bounded := ctx.Deadline(); bounded {
			t.Errorf("it has to be done by %v, whatever its size", end)
		}
		if len(unheard) != 1 || unheard[0].Host != n.id() {
			t.Errorf("not heard: %v", unheard)
		}
		return no
	})
	if !errors.Is(err, no) || empty.ID() != "" {
		t.Fatalf("against its guard: %v, cluster %q", err, empty.ID())
	}
	if _, err := empty.Restore(t.Context(), &file, nil); err != nil || empty.Registry().Leases.Len() != r.Leases.Len() {
		t.Errorf("%d of %d leases: %v", empty.Registry().Leases.Len(), r.Leases.Len(), err)
	}
}

// Hosts that go on asking for what is refused write nothing into the log: neither one that
// was removed while it was off, nor one whose network contradicts that of the others.
func TestRefusalsCostTheLogNothing(t *testing.T) {
	t.Parallel()
	nodes, join := hosts(t, 3)
	founder := nodes[0].start().fresh()
	removed, member := nodes[1].start(join[0]).fresh(), nodes[2].start(join[0]).fresh()
	key := founder.must(attach(pool)).Pool.Key
	removed.must(attach(pool))
	network := func(mode string) cluster.Command {
		return cluster.Command{AttachNetwork: &cluster.AttachNetwork{Pools: []cluster.PoolKey{key}, Def: cluster.Definition{Mode: mode}}}
	}
	founder.must(network("vxlan"))
	removed.kill()
	founder.must(cluster.Command{Forget: &cluster.Forget{Host: removed.id()}})
	removed.start(join[0])
	refused := func(n *node, c cluster.Command, code cluster.Code) {
		t.Helper()
		var why *cluster.Refusal
		if _, err := n.Propose(t.Context(), c); !errors.As(err, &why) || why.Code != code {
			t.Fatalf("%s: %v, not refused as %s", n.name, err, code)
		}
	}
	refused(removed, network("vxlan"), cluster.Forgotten)
	member.await("it is up to date", func() bool { return member.Registry().Index == founder.Registry().Index })

	end := founder.self.Replica().LastIndex()
	changed := removed.Subscribe() // as the driver does, which tries again at any change
	calls := 0
	for until := time.Now().Add(3 * time.Second); time.Now().Before(until); calls++ {
		refused(removed, network("vxlan"), cluster.Forgotten)
		refused(member, network("host-gw"), cluster.Contradiction)
		select {
		case <-changed:
		case <-time.After(100 * time.Millisecond):
		}
	}
	if now := founder.self.Replica().LastIndex(); now != end {
		t.Errorf("%d refusals of each host grew the log by %d entries", calls, now-end)
	}
	member.must(attach(pool)) // its session goes on
}
