package plugin

import (
	"context"
	"sync"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan/dhcp"
)

// dhcpPeers implements dhcp.Peers. Each address from a DHCP server is also leased from the cluster, so the cluster state
// shows which hosts have DHCP leases.
type dhcpPeers struct{ hosts hostClient }

func (p dhcpPeers) Use(key dhcp.Key) bool {
	lease, leased := p.hosts.ledger.State().Leases.Covering(poolOf(key.Group), key.Addr)
	return leased && lease.Holder != p.hosts.self
}

func (p dhcpPeers) Reclaim(ctx context.Context, group string) {
	pool := poolOf(group)

	holders := map[cluster.HostID]bool{}
	for _, lease := range p.hosts.ledger.State().LeasesOf(pool, "") {
		holders[lease.Holder] = true
	}

	var calls sync.WaitGroup
	for _, m := range p.hosts.gossip.Members() {
		if holders[m.ID] && m.ID != p.hosts.self && m.State == cluster.Alive {
			calls.Go(func() { _, _ = callHost[cluster.PoolKey, struct{}](ctx, p.hosts, m.ID, reclaimMethod, pool) })
		}
	}

	calls.Wait()
}
