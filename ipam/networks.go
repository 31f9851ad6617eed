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

// Docker's networks on a pool are counted, by PoolID: it requests a pool for each
// of them, and releases it once for each.

// reuse counts one more Docker network on the pool, if the host is attached to it.
func (p *pool) reuse(id poolID) (bool, error) {
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	return p.count(id)
}

// count is reuse for a caller that holds holdings.mu.
func (p *pool) count(id poolID) (bool, error) {
	if p.errGone() != nil {
		return false, nil
	}
	if err := p.setRecord(p.rec.withUses(id, +1)); err != nil {
		return false, err
	}
	p.creations++
	p.lastCreation = p.held.cfg.Now()
	return true, nil
}

// attached stores that the cluster attached this host to the pool. Call with the
// pool locked.
func (p *pool) attached(id poolID, res cluster.Result, auto bool) error {
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	rec := record{Pool: res.Pool, Index: res.Index, Auto: auto}
	if p.rec != nil {
		rec = p.recordAfter(res)
	}
	if err := p.setRecord(rec); err != nil {
		return err
	}
	_, err := p.count(id)
	return err
}

// reuseAny finds a suitable pool in the local copy: the one with the asked name,
// or an unused one that the cluster once picked for this host alone. So `compose
// down` and `up` need no other host.
func (h *holdings) reuseAny(ask poolRequest, avoid []netip.Prefix) (poolID, bool, error) {
	r := h.cfg.Ledger.Registry()
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, p := range h.sorted() {
		if p.rec == nil || p.key.Space != ask.space || p.key.Prefix.Addr().Is6() != ask.v6 {
			continue
		}
		def := p.definition(r)
		suits := ask.name != "" && def.Name == ask.name
		if ask.name == "" {
			suits = p.rec.Auto && p.unused() && p.key.Prefix.Bits() == ask.bits && slices.Equal(def.Holders, []cluster.HostID{h.cfg.Host}) &&
				!slices.ContainsFunc(avoid, p.key.Prefix.Overlaps)
		}
		if !suits {
			continue
		}
		id := poolID{key: p.key}
		if ok, err := p.count(id); ok || err != nil {
			return id, ok, err
		}
	}
	return poolID{}, false, nil
}

// poolInUse returns the pool of a network that Docker has, and counts it as in
// use again if it was released by mistake. creating says whether Docker is creating a
// network on it: then it goes on with that.
func (h *holdings) poolInUse(id poolID) (p *pool, creating bool, err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	p, ok := h.pools[id.key]
	if !ok || p.errGone() != nil {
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

// created says that the network driver has the networks on the pool.
func (p *pool) created() {
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	p.creations = 0
}

// release ends one Docker network's use of the pool.
func (p *pool) release(id poolID) error {
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	if p.rec == nil || p.rec.Uses[id.String()] == 0 {
		return nil
	}
	rec := p.rec.withUses(id, -1)
	if rec.networks() == 0 {
		rec.UnusedSince = p.held.cfg.Now()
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

// forgetUses ends all uses of the pool, long ago.
func (p *pool) forgetUses() error {
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	if p.rec == nil {
		return nil
	}
	rec := *p.rec
	rec.Uses, rec.UnusedSince = nil, p.held.cfg.Now().Add(-unusedTime)
	if err := p.setRecord(rec); err != nil {
		return err
	}
	p.creations = 0
	return nil
}

// spare reports whether no Docker network uses the pool, or one was requested that may never
// have been created.
func (p *pool) spare() (unused, orphan bool) {
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	return p.unused(), p.rec != nil && len(p.Used) == 0 && !p.creating(p.held.cfg.Now())
}

// rangesWithoutBlock lists the ranges in use here that overlap no block of this
// host.
func (p *pool) rangesWithoutBlock() []netip.Prefix {
	r := p.held.cfg.Ledger.Registry()
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	blocks := p.Active(false)
	return slices.DeleteFunc(p.ranges(), func(within netip.Prefix) bool {
		s := p.scope(r, within)
		return slices.ContainsFunc(blocks, func(b lease.Block) bool { return s.Within.Overlaps(b.Prefix) })
	})
}

// setWantsDHCP notes what a request for the pool said of DHCP, for ByDHCP.
func (h *holdings) setWantsDHCP(key cluster.PoolKey, wants bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.pool(key).wantsDHCP = wants
}

// Redefine has the cluster drop the networks on these pools that no host has any more, and that are kept in case they return:
// a new network, for which Docker just requested the pools, has other subnets beside them. The pools keep their gateways and
// reserved addresses. It fails while another host does not answer, or has a network on a pool.
func (i *IPAM) Redefine(ctx context.Context, pools []cluster.PoolKey) error {
	for _, key := range pools {
		if p, ok := i.find(key); ok {
			if err := i.redefineWhole(ctx, p); err != nil {
				return err
			}
		}
	}
	return nil
}

func (i *IPAM) redefineWhole(ctx context.Context, p *pool) error {
	done, err := i.blocks.takeTurn(ctx, p)
	if err != nil {
		return err
	}
	defer done()
	r := i.cfg.Ledger.Registry()
	was := locked(p, func(s *poolState) cluster.Pool { return s.definition(r) })
	if err := i.redefine(ctx, p); err != nil {
		return err
	}
	var again []cluster.Command
	if was.Gateway.IsValid() {
		again = append(again, cluster.Command{SetGateway: &cluster.SetGateway{Pool: p.key, Addr: was.Gateway}})
	}
	for _, a := range was.Reserved {
		again = append(again, cluster.Command{Reserve: &cluster.Reserve{Pool: p.key, Addr: a}})
	}
	for _, c := range again {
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

// redefine drops what the cluster knows of a pool that was unused here, so that a
// new network can define it anew, with another gateway. It fails while any other
// host has a network on the pool. The caller has the turn of the pool.
func (i *IPAM) redefine(ctx context.Context, p *pool) error {
	r := i.cfg.Ledger.Registry()
	if networked(r, p.key) {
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
					_ = i.blocks.releaseOnePool(ctx, q) // if it is in use, the proposal below fails
				}
			}
		}
	}
	i.blocks.recallAll(ctx, p.key, holders(r, p.key))
	res, err := i.blocks.attach(ctx, p.key, old.Pool.Name)
	if err != nil {
		return err
	}
	return p.replaceRecord(record{Pool: res.Pool, Index: res.Index, Auto: old.Auto, Uses: old.Uses})
}

// A network with --ipv6 and no IPv6 subnet gets the same one on all hosts: that of its IPv4 subnet. Docker does not say for
// which network it requests a pool. But it asks for the IPv6 pool right after the gateway and the auxiliary addresses of the
// IPv4 one (moby, daemon/libnetwork/network.go, ipamAllocate). Compose creates several networks at once, so only one of them
// at a time gets such an answer, and the next request for any IPv6 pool is its own. A network without IPv4 waits like the
// others, at the call before.

// followTime is how long others wait for Docker to go on with a network. It passes in full before each further IPv4 subnet
// of the same network, which looks like another one.
const followTime = 2 * time.Second

// creation is the IPv4 pool of the network that Docker goes on with.
type creation struct {
	mu    sync.Mutex
	pool  cluster.PoolKey // zero: it has no IPv4
	since time.Time       // zero: there is none
	ended notify.Broadcast
}

// begin waits until Docker has gone on with the network before, or ctx ends.
func (c *creation) begin(ctx context.Context, pool cluster.PoolKey) {
	for {
		c.mu.Lock()
		ended, left := c.ended.Changed(), followTime-time.Since(c.since)
		if c.pool == pool && pool.Prefix.IsValid() || left <= 0 || ctx.Err() != nil {
			c.pool, c.since = pool, time.Now()
			c.mu.Unlock()
			return
		}
		c.mu.Unlock()
		notify.Wait(ctx, ended, left)
	}
}

// end ends the creation, if its pool is one that is meant, and returns the pool.
func (c *creation) end(meant func(cluster.PoolKey) bool) (cluster.PoolKey, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.since) > startTime || !meant(c.pool) {
		return cluster.PoolKey{}, false
	}
	c.since = time.Time{}
	c.ended.Notify()
	return c.pool, true
}

// AwaitIPv6Only returns when Docker may request the pools of a network without IPv4.
func (i *IPAM) AwaitIPv6Only(ctx context.Context) { i.creation.begin(ctx, cluster.PoolKey{}) }

// Requested says that Docker has all that it needs of these pools for a new network.
func (i *IPAM) Requested(pools []cluster.PoolKey) {
	i.creation.end(func(key cluster.PoolKey) bool { return slices.Contains(pools, key) })
}

// besideIPv4 completes a request for any IPv6 pool: by the one that the network on the IPv4 pool has, or by a name under which
// hosts that create it at once get the same.
func (i *IPAM) besideIPv4(ask poolRequest) poolRequest {
	// One that names its pool may be the second of some network, and says nothing about whose turn it is.
	open := !ask.prefix.IsValid() && ask.name == ""
	four, ok := i.creation.end(func(key cluster.PoolKey) bool { return !key.Prefix.IsValid() || open && key.Space == ask.space })
	if !ok || !four.Prefix.IsValid() {
		return ask
	}
	for _, n := range i.cfg.Ledger.Registry().Networks {
		six := slices.IndexFunc(n.Pools, func(key cluster.PoolKey) bool { return key.Prefix.Addr().Is6() })
		if six < 0 || !slices.Contains(n.Pools, four) {
			continue
		}
		// If the network is only kept for its return, another one may be about to take its pool.
		held, fits := len(n.Holders) > 0, n.Pools[six].Prefix.Bits() == ask.bits
		if held && (fits || !ask.sized) || !held && fits && !i.Holds(n.Pools[six]) {
			ask.prefix = n.Pools[six].Prefix
			return ask
		}
	}
	if p, ok := i.find(four); ok && locked(p, func(s *poolState) bool { return s.rec != nil && !s.rec.Auto }) {
		ask.name = fmt.Sprintf("%s+ipv6/%d", four.Prefix, ask.bits) // none that users can give
	}
	return ask
}
