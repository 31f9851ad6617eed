package ledger

import (
	"errors"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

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
