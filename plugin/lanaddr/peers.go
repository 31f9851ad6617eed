package lanaddr

import (
	"context"
	"sync"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan/dhcp"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// reclaimMethod is the RPC that makes a host request the DHCP leases of a pool again.
const reclaimMethod = "dhcp.reclaim"

// Serve registers the handler for the calls of Peers.
func (d *DHCP) Serve(t *transport.Transport) {
	t.Handle(reclaimMethod, func(ctx context.Context, _ cluster.HostID, pool cluster.PoolKey) (struct{}, error) {
		d.Keeper.Reclaim(ctx, groupOf(pool))
		return struct{}{}, nil
	})
}

// Hosts calls the other hosts.
type Hosts interface {
	Members() []cluster.Member
	Call(ctx context.Context, host cluster.HostID, method string, req, resp any) error
}

// Peers implements dhcp.Peers. Each address from a DHCP server is also leased from the cluster, so the cluster state shows
// which hosts have DHCP leases.
type Peers struct {
	Self  cluster.HostID
	Hosts Hosts
	State func() *cluster.State
}

// Use implements dhcp.Peers.
func (p Peers) Use(key dhcp.Key) bool {
	lease, leased := p.State().Leases.Covering(poolOf(key.Group), key.Addr)
	return leased && lease.Holder != p.Self
}

// Reclaim implements dhcp.Peers.
func (p Peers) Reclaim(ctx context.Context, group string) {
	pool := poolOf(group)

	holders := map[cluster.HostID]bool{}
	for _, lease := range p.State().LeasesOf(pool, "") {
		holders[lease.Holder] = true
	}

	var calls sync.WaitGroup
	for _, m := range p.Hosts.Members() {
		if holders[m.ID] && m.ID != p.Self && m.State == cluster.Alive {
			calls.Go(func() { _ = p.Hosts.Call(ctx, m.ID, reclaimMethod, pool, nil) })
		}
	}

	calls.Wait()
}
