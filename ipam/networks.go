package ipam

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// Pools are reference counted by PoolID. Docker requests a pool once for each network that uses it, and releases it
// once for each network.

// addNetwork counts one more Docker network on the pool. It returns false if the host is not attached to the pool.
func (p *pool) addNetwork(id poolID) (bool, error) {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	return p.addNetworkLocked(id)
}

// addNetworkLocked is like addNetwork, but the caller must hold holdings.mu.
func (p *pool) addNetworkLocked(id poolID) (bool, error) {
	if p.checkAttached() != nil {
		return false, nil
	}

	rec := p.rec.withUses(id, +1)
	rec.Requested = p.holdings.cfg.Now()
	if err := p.setRecord(rec); err != nil {
		return false, err
	}
	p.creations++
	p.lastCreation = p.holdings.cfg.Now()
	return true, nil
}

// recordAttach records that the cluster has attached this host to the pool, and counts the new network. The caller must
// hold the pool's proposal lock.
func (p *pool) recordAttach(id poolID, res cluster.Result, auto bool) error {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	rec := record{Pool: res.Pool, Index: res.Index, Auto: auto}
	if p.rec != nil {
		rec = p.recordAfter(res)
	}
	if err := p.setRecord(rec); err != nil {
		return err
	}
	_, err := p.addNetworkLocked(id)
	return err
}

// reuseAny looks for a locally attached pool that satisfies the request. This is either the pool with the requested
// name, or an unused pool that the cluster chose automatically and that only this host holds. As a result, `compose
// down` followed by `compose up` does not depend on other hosts.
func (h *holdings) reuseAny(want poolRequest, avoid []netip.Prefix) (poolID, bool, error) {
	r := h.cfg.Ledger.State()
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, p := range h.sorted() {
		if p.rec == nil || p.key.Space != want.space || p.key.Prefix.Addr().Is6() != want.v6 {
			continue
		}
		def := p.definition(r)
		matches := want.name != "" && def.Name == want.name
		if want.name == "" {
			matches = p.rec.Auto && p.unused() && p.key.Prefix.Bits() == want.bits && slices.Equal(def.Holders, []cluster.HostID{h.cfg.Host}) &&
				!slices.ContainsFunc(avoid, p.key.Prefix.Overlaps)
		}
		if !matches {
			continue
		}
		id := poolID{key: p.key}
		if ok, err := p.addNetworkLocked(id); ok || err != nil {
			return id, ok, err
		}
	}
	return poolID{}, false, nil
}

// poolInUse returns the pool of an existing Docker network. If the pool was released by mistake, it counts the network
// again. The creating result reports whether Docker is still creating a network on the pool; if so, the call extends
// the creation window.
func (h *holdings) poolInUse(id poolID) (p *pool, creating bool, err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	p, ok := h.pools[id.key]
	if !ok || p.checkAttached() != nil {
		return nil, false, fmt.Errorf("pool %s is not known on this host; remove the Docker network and create it again", id.key)
	}
	now := h.cfg.Now()
	if creating = p.creating(now); creating {
		p.lastCreation = now
	}
	if p.rec.Uses[id.String()] == 0 {
		err = p.setRecord(p.rec.withUses(id, +1))
	}
	return p, creating, err
}

// finishCreation records that the network driver has created the pending networks on the pool.
func (p *pool) finishCreation() error {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()

	p.creations = 0
	if p.rec == nil || p.rec.Requested.IsZero() {
		return nil
	}

	rec := *p.rec
	rec.Requested = time.Time{}

	return p.setRecord(rec)
}

// release counts one Docker network less on the pool.
func (p *pool) release(id poolID) error {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	if p.rec == nil || p.rec.Uses[id.String()] == 0 {
		return nil
	}
	rec := p.rec.withUses(id, -1)
	rec.Requested = time.Time{}
	if rec.networks() == 0 {
		rec.UnusedSince = p.holdings.cfg.Now()
		rec.Auxiliary = nil
	}
	if err := p.setRecord(rec); err != nil {
		return err
	}
	p.creations = max(0, p.creations-1)
	if p.unused() {
		p.creations = 0
	}
	return nil
}

// forgetUses removes all networks from the pool and marks its retention period as expired.
func (p *pool) forgetUses() error {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	if p.rec == nil {
		return nil
	}
	rec := *p.rec
	rec.Uses, rec.UnusedSince = nil, p.holdings.cfg.Now().Add(-unusedPoolRetention)
	if err := p.setRecord(rec); err != nil {
		return err
	}
	p.creations = 0
	return nil
}

// idleState reports whether no Docker network uses the pool (unused), and whether the pool may have been requested for
// a network that was never created (orphan).
func (p *pool) idleState() (unused, orphan bool) {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	return p.unused(), p.rec != nil && len(p.Used) == 0 && !p.creating(p.holdings.cfg.Now())
}

// rangesWithoutBlock returns the ranges of the local networks in which this host has no block.
func (p *pool) rangesWithoutBlock() []netip.Prefix {
	r := p.holdings.cfg.Ledger.State()
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	blocks := p.Active(false)
	return slices.DeleteFunc(p.ranges(), func(within netip.Prefix) bool {
		s := p.scope(r, within)
		return slices.ContainsFunc(blocks, func(b lease.Block) bool { return s.Within.Overlaps(b.Prefix) })
	})
}

// setWantsDHCP records the dhcp option of the latest request for the pool, for UsesDHCP.
func (h *holdings) setWantsDHCP(key cluster.PoolKey, wants bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.pool(key).wantsDHCP = wants
}

// Redefine makes the cluster drop the networks on these pools that no host uses any longer, but that are retained in
// case they are re-created. This is necessary when Docker has just requested the pools for a new network that combines
// them with different subnets. The pools keep their gateways and reserved addresses. Redefine fails if another host has
// a network on one of the pools or does not respond.
func (i *IPAM) Redefine(ctx context.Context, pools []cluster.PoolKey) error {
	for _, key := range pools {
		if p, ok := i.find(key); ok {
			if err := i.redefineKeepingAddresses(ctx, p); err != nil {
				return err
			}
		}
	}
	return nil
}

func (i *IPAM) redefineKeepingAddresses(ctx context.Context, p *pool) error {
	done, err := i.blocks.lockProposals(ctx, p)
	if err != nil {
		return err
	}
	defer done()
	r := i.cfg.Ledger.State()
	previous := locked(p, func(s *poolState) cluster.Pool { return s.definition(r) })
	if err := i.redefine(ctx, p); err != nil {
		return err
	}
	var restore []cluster.Command
	if previous.Gateway.IsValid() {
		restore = append(restore, cluster.Command{SetGateway: &cluster.SetGateway{Pool: p.key, Addr: previous.Gateway}})
	}
	for _, a := range previous.Reserved {
		restore = append(restore, cluster.Command{Reserve: &cluster.Reserve{Pool: p.key, Addr: a}})
	}
	for _, c := range restore {
		res, err := i.blocks.proposeIn(ctx, p, c)
		if err == nil {
			err = p.setResult(res)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// redefine removes the cluster's definition of a pool that was unused on this host, so that a new network can define
// the pool again, for example with a different gateway. It fails if any other host has a network on the pool. The
// caller must hold the pool's proposal lock.
func (i *IPAM) redefine(ctx context.Context, p *pool) error {
	r := i.cfg.Ledger.State()
	if hasNetwork(r, p.key) {
		return errors.New("a network in the cluster still uses the subnet")
	}
	old := locked(p, func(s *poolState) *record {
		if s.creations == 0 {
			return nil
		}
		return s.rec
	})
	if old == nil {
		return errors.New("a network on this host still uses the subnet")
	}
	if err := i.blocks.detach(ctx, p, 1); err != nil {
		return err
	}
	for _, n := range r.Networks {
		if slices.Contains(n.Pools, p.key) {
			for _, key := range n.Pools {
				if q, ok := i.find(key); ok && q != p {
					_ = i.blocks.releaseOnePool(ctx, q) // If the pool is in use, the proposal below fails.
				}
			}
		}
	}
	i.blocks.recallAll(ctx, p.key, holders(r, p.key))
	res, err := i.blocks.attach(ctx, p.key, old.Pool.Name)
	if err != nil {
		return err
	}
	return p.replaceRecord(record{Pool: res.Pool, Index: res.Index, Auto: old.Auto, Uses: old.Uses, Auxiliary: old.Auxiliary})
}

// A network that has --ipv6 but no explicit IPv6 subnet must get the same IPv6 subnet on all hosts, so that subnet is
// determined by the IPv4 subnet. Docker does not say which network a pool request is for. However, it requests the IPv6
// pool immediately after the gateway and the auxiliary addresses of the IPv4 pool (moby, daemon/libnetwork/network.go,
// ipamAllocate).
//
// Compose creates several networks concurrently. The IPAM therefore replies to the gateway and auxiliary address
// requests of only one network at a time, and attributes the next request for an automatic IPv6 pool to that network. A
// network without IPv4 waits in the same way, in the call that precedes its pool request (see AwaitIPv6Only).

// creationTurnTimeout is how long other networks wait for Docker to continue creating the current network. Each
// additional IPv4 subnet of the same network looks like a different network, and so waits for the full timeout.
const creationTurnTimeout = 2 * time.Second

// creation tracks the IPv4 pool of the network that Docker is currently creating.
type creation struct {
	mu    sync.Mutex
	pool  cluster.PoolKey // zero if the network has no IPv4 subnet
	since time.Time       // zero if no network is being created
	ended notify.Broadcast
}

// begin makes pool the current creation. It first waits until the previous creation has ended or timed out, or until
// ctx is done.
func (c *creation) begin(ctx context.Context, pool cluster.PoolKey) {
	for {
		c.mu.Lock()
		ended, left := c.ended.Changed(), creationTurnTimeout-time.Since(c.since)
		isCurrent := c.pool == pool && pool.Prefix.IsValid()
		if isCurrent || left <= 0 || ctx.Err() != nil {
			c.pool, c.since = pool, time.Now()
			c.mu.Unlock()
			return
		}
		c.mu.Unlock()
		notify.Wait(ctx, ended, left)
	}
}

// end ends the current creation if its pool satisfies match, and returns that pool.
func (c *creation) end(match func(cluster.PoolKey) bool) (cluster.PoolKey, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.since) > endpointGracePeriod || !match(c.pool) {
		return cluster.PoolKey{}, false
	}
	c.since = time.Time{}
	c.ended.Notify()
	return c.pool, true
}

// AwaitIPv6Only blocks until Docker may request the pools of a network that has no IPv4 subnet.
func (i *IPAM) AwaitIPv6Only(ctx context.Context) { i.creation.begin(ctx, cluster.PoolKey{}) }

// FinishRequests records that Docker has made all its requests on these pools for a new network, so that the next
// network can proceed.
func (i *IPAM) FinishRequests(pools []cluster.PoolKey) {
	i.creation.end(func(key cluster.PoolKey) bool { return slices.Contains(pools, key) })
}

// pairWithIPv4 completes a request for an automatic IPv6 pool. If the network on the current IPv4 pool already has an
// IPv6 pool, it selects that pool. Otherwise it derives a pool name from the IPv4 subnet, so that hosts that create the
// network concurrently get the same pool.
func (i *IPAM) pairWithIPv4(want poolRequest) poolRequest {
	// A request for a specific pool may be for the second IPv6 subnet of any network, so it does not identify the
	// current network.
	automatic := !want.prefix.IsValid() && want.name == ""
	v4Pool, ok := i.creation.end(func(key cluster.PoolKey) bool {
		isIPv6Only := !key.Prefix.IsValid()
		return isIPv6Only || (automatic && key.Space == want.space)
	})
	if !ok || !v4Pool.Prefix.IsValid() {
		return want
	}
	for _, n := range i.cfg.Ledger.State().Networks {
		v6Index := slices.IndexFunc(n.Pools, func(key cluster.PoolKey) bool { return key.Prefix.Addr().Is6() })
		if v6Index < 0 || !slices.Contains(n.Pools, v4Pool) {
			continue
		}
		// If no host has the network and it is merely retained, another network may be about to take its pool.
		held, fits := len(n.Holders) > 0, n.Pools[v6Index].Prefix.Bits() == want.bits
		var isReusable bool
		if held {
			isReusable = fits || !want.explicitBits
		} else {
			isReusable = fits && !i.Holds(n.Pools[v6Index])
		}

		if isReusable {
			want.prefix = n.Pools[v6Index].Prefix
			return want
		}
	}
	if p, ok := i.find(v4Pool); ok && locked(p, func(s *poolState) bool { return s.rec != nil && !s.rec.Auto }) {
		want.name = fmt.Sprintf("%s+ipv6/%d", v4Pool.Prefix, want.bits) // users cannot specify a name of this form
	}
	return want
}
