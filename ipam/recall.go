package ipam

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

const recallTime = 2 * time.Second

// otherHolders lists the other hosts with a lease in a range, the one with the
// most addresses first. Forgotten hosts are left out: they cannot be asked.
func (p *pool) otherHolders(within netip.Prefix) []cluster.HostID {
	r := p.held.cfg.Ledger.Registry()
	s := locked(p, func(s *poolState) lease.Scope { return s.scope(r, within) })
	held := map[cluster.HostID]int{}
	for _, l := range r.LeasesOf(p.key, "") {
		if l.Block.Overlaps(s.Within) && l.Holder != p.held.cfg.Host && !r.Hosts[l.Holder].Tombstone {
			held[l.Holder] += leased(s, l)
		}
	}
	return slices.SortedFunc(maps.Keys(held), func(a, b cluster.HostID) int {
		return cmp.Or(cmp.Compare(held[b], held[a]), strings.Compare(string(a), string(b)))
	})
}

// recallAll asks other hosts, all at once, to give back what they do not use of a
// pool, and reports whether any did.
func (b *blocks) recallAll(ctx context.Context, key cluster.PoolKey, hosts []cluster.HostID) bool {
	ctx, cancel := context.WithTimeout(ctx, recallTime)
	defer cancel()
	var wg sync.WaitGroup
	var moved atomic.Bool
	for _, host := range hosts {
		if host != b.cfg.Host {
			wg.Go(func() {
				if b.recallOne(ctx, host, key) == nil {
					moved.Store(true)
				}
			})
		}
	}
	wg.Wait()
	return moved.Load()
}

func (b *blocks) recallOne(ctx context.Context, host cluster.HostID, key cluster.PoolKey) error {
	err := b.cfg.Others.Recall(ctx, host, key, netip.Addr{})
	if err != nil {
		b.cfg.Log.WithFields(map[string]any{"pool": key.String(), "peer": host.Short()}).WithError(err).Debug("another host did not release any addresses of the pool")
	}
	return err
}

// recallUntilOne asks other hosts to give back something of a full pool, until
// one does. It asks the next one when one refuses, or when its share of the time
// is over, of the first half of recallTime. So hosts that are down cost little time, and few blocks are split.
// silent lists the hosts that did not answer.
func (b *blocks) recallUntilOne(ctx context.Context, key cluster.PoolKey, hosts []cluster.HostID) (moved bool, silent []cluster.HostID) {
	if len(hosts) == 0 {
		return false, nil
	}
	ctx, cancel := context.WithTimeout(ctx, recallTime)
	defer cancel()
	type answer struct {
		host cluster.HostID
		err  error
	}
	answers := make(chan answer, len(hosts))
	next := time.NewTicker(recallTime / time.Duration(2*len(hosts)))
	defer next.Stop()
	asked, waiting := 0, map[cluster.HostID]bool{}
	ask := func() {
		if asked < len(hosts) {
			host := hosts[asked]
			asked++
			waiting[host] = true
			go func() { answers <- answer{host, b.recallOne(ctx, host, key)} }()
		}
	}
	for ask(); len(waiting) > 0; {
		select {
		case a := <-answers:
			delete(waiting, a.host)
			if a.err == nil {
				return true, nil
			}
			if !isRefusal(a.err) {
				silent = append(silent, a.host)
			}
			ask()
		case <-next.C:
			ask()
		}
	}
	return false, silent
}

// recallExact asks the host whose block contains an address to give it back. The
// error names who uses the address, or the host that does not answer.
func (b *blocks) recallExact(ctx context.Context, p *pool, a netip.Addr, holder cluster.HostID) error {
	if who := b.cfg.Driver.WhoHolds(p.key, a); who != "" {
		return usedBy(p, a, who)
	}
	ctx, cancel := context.WithTimeout(ctx, recallTime)
	defer cancel()
	err := b.cfg.Others.Recall(ctx, holder, p.key, a)
	if err == nil || isRefusal(err) {
		return err
	}
	name := b.cfg.Ledger.Registry().HostName(holder)
	return fmt.Errorf("address %s of subnet %s is in a block of host %s, which is not responding (%w); choose another address or bring %s back online; if the host is permanently gone, `isthmus node rm %s --dead` releases its addresses",
		a, p.key, name, err, name, name)
}

// Recalled answers another host that needs addresses. If a is valid, it gives
// back that address. Otherwise it gives back the whole pool if it is unused here,
// else the empty blocks, else one free address. What is in use stays: the error
// is a *cluster.Refusal that names the user.
func (i *IPAM) Recalled(ctx context.Context, key cluster.PoolKey, a netip.Addr) error {
	ctx, cancel := context.WithTimeout(ctx, callTime)
	defer cancel()
	err := i.giveBack(ctx, key, a)
	if err == nil || isRefusal(err) {
		return err
	}
	return refuseRecall(i.cfg.Host, err) // else it would count as no answer
}

func (i *IPAM) giveBack(ctx context.Context, key cluster.PoolKey, a netip.Addr) error {
	if err := i.blocks.awaitTrusted(ctx); err != nil {
		return err
	}
	p, ok := i.find(key)
	if !ok {
		return nil
	}
	if a.IsValid() {
		if err := p.drainAsked(a); err != nil {
			return err
		}
		return i.blocks.releaseDrained(ctx, p)
	}
	err := i.blocks.releasePool(ctx, p)
	if !errors.Is(err, lease.ErrInUse) {
		return err
	}
	switch some, failed := p.drainSpare(); {
	case failed != nil:
		return failed
	case !some:
		return err
	}
	return i.blocks.releaseDrained(ctx, p)
}

// refuseRecall is the answer to a recall that this host refuses.
func refuseRecall(host cluster.HostID, err error) *cluster.Refusal {
	why := cluster.Refuse(cluster.Held, "%v", err)
	why.Holders = []cluster.HostID{host}
	return why
}

const claimTime = time.Second // in which a host must answer whether it keeps a block

// findClaimConflicts looks for other hosts that claim blocks which the cluster
// granted to this one (rule H7), and returns them by lease. It takes the claims that gossip
// knows, and asks their hosts. One that does not answer counts as claiming the block.
func (b *blocks) findClaimConflicts(ctx context.Context, own ...cluster.Claim) map[uint64]lease.ClaimConflict {
	if len(own) == 0 {
		return nil
	}
	byPool := map[cluster.PoolKey][]cluster.Claim{}
	for _, c := range own {
		byPool[c.Pool] = append(byPool[c.Pool], c)
	}
	heard := map[cluster.Claim][]lease.ClaimConflict{}
	for host, theirs := range b.cfg.Others.Claims() {
		for _, c := range byPool[theirs.Pool] {
			if host != b.cfg.Host && theirs.Overlaps(c) {
				heard[c] = append(heard[c], lease.ClaimConflict{Host: host, Claim: theirs})
			}
		}
	}
	conflicts := map[uint64]lease.ClaimConflict{}
	for _, c := range own {
		if len(heard[c]) == 0 {
			continue
		}
		ctx, cancel := context.WithTimeout(ctx, claimTime)
		for _, conflict := range heard[c] {
			if still, err := b.cfg.Others.StillClaims(ctx, conflict.Host, c); err != nil || still {
				conflicts[c.Lease] = conflict
				break
			}
		}
		cancel()
	}
	return conflicts
}

// checkClaims raises an alarm for each block of this host that another one claims
// as well. That happens when the log lost its end, and one of the two leases with
// it.
func (b *blocks) checkClaims(ctx context.Context) {
	claims := b.held.Claims()
	conflicts := b.findClaimConflicts(ctx, claims...)
	for _, own := range claims {
		if c, ok := conflicts[own.Lease]; ok {
			b.held.get(own.Pool).reportDoubleClaim(own, c)
		}
	}
}

// reportDoubleClaim raises an alarm for a block of this host that another one keeps as well.
func (p *pool) reportDoubleClaim(own cluster.Claim, c lease.ClaimConflict) {
	name := p.held.cfg.Ledger.Registry().HostName(c.Host)
	what := problem.New(problem.BlockTwice, problem.Facts{Hosts: []problem.Host{{ID: c.Host, Name: name}}, Address: own.Block.String()})
	if locked(p, func(s *poolState) bool { return s.alarm(what, p.held.cfg.Now(), netip.Addr{}) }) {
		p.held.cfg.Log.WithFields(map[string]any{"pool": own.Pool.String(), "block": own.Block.String(), "peer": name, "lease": c.Claim.Lease}).
			Error("another host claims an address block of this host")
	}
}

// reportClaimConflict raises an alarm for a granted block that another host keeps. The caller
// holds holdings.mu.
func (p *pool) reportClaimConflict(r *cluster.Registry, l cluster.Lease, c lease.ClaimConflict) {
	what := problem.New(problem.BlockRefused, problem.Facts{Hosts: []problem.Host{{ID: c.Host, Name: r.HostName(c.Host)}}, Address: l.Block.String()})
	if p.alarm(what, p.held.cfg.Now(), netip.Addr{}) {
		p.held.cfg.Log.WithFields(map[string]any{"pool": l.Pool.String(), "block": l.Block.String(), "peer": r.HostName(c.Host), "lease": c.Claim.Lease}).
			Error("the cluster granted an address block that another host still claims")
	}
}

// claimConflictError says that another host claims a block that was granted.
type claimConflictError struct{ text string }

func (e *claimConflictError) Error() string { return e.text }

const orphanTime = time.Minute // until a pool that is unknown here counts as the result of a lost answer

// reconcile applies what a fresh registry says about this host's blocks (rule
// H4): new ones are added unless another host claims them, and missing ones are
// dropped. It returns false if it must run again later.
func (b *blocks) reconcile(ctx context.Context, r *cluster.Registry) bool {
	unused := slices.DeleteFunc(b.held.unknownPools(r), b.cfg.Driver.Networked)
	unknown, outdated := b.held.unknown(r)
	if outdated {
		return false
	}
	var claims []cluster.Claim
	for _, l := range unknown {
		claims = append(claims, l.Claim())
	}
	return b.held.settle(r, b.findClaimConflicts(ctx, claims...), unused)
}

// unknownPools lists the pools that this host holds according to the cluster, and of which it has no record.
func (h *holdings) unknownPools(r *cluster.Registry) (keys []cluster.PoolKey) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for key, def := range r.Pools {
		if p, ok := h.pools[key]; (!ok || p.rec == nil) && def.HeldBy(h.cfg.Host) {
			keys = append(keys, key)
		}
	}
	return keys
}

// unknown lists the leases of this host that it does not have, unless the registry is older
// than what the host knows.
func (h *holdings) unknown(r *cluster.Registry) (_ []cluster.Lease, outdated bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.keeper.Unknown(r), h.keeper.Outdated(r)
}

// settle stores what the registry says, given who else claims blocks. unused are the unknownPools on which the network driver has no network.
func (h *holdings) settle(r *cluster.Registry, conflicts map[uint64]lease.ClaimConflict, unused []cluster.PoolKey) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	confirmed := h.keeper.Confirmed
	step, errs := h.keeper.Reconcile(r, conflicts)
	for _, err := range errs {
		if !errors.As(err, new(*lease.ClaimConflict)) {
			h.cfg.Log.WithError(err).Error("cannot add an address block that is leased to this host")
		}
	}
	if err := h.commit(step); err != nil {
		h.cfg.Log.WithError(err).Error("cannot store the address blocks that the cluster state lists for this host")
		return false
	}
	if !confirmed && h.keeper.Confirmed {
		for _, p := range h.pools {
			clear(p.unconfirmed)
		}
		h.changed.Notify()
	}
	h.notifyTrust()
	h.report(r, step, conflicts)
	return h.adoptPools(r, unused)
}

// report logs and shows what a reconciliation changed. The caller holds h.mu.
func (h *holdings) report(r *cluster.Registry, s lease.Step, conflicts map[uint64]lease.ClaimConflict) {
	for _, b := range s.Taken {
		h.pool(b.Pool) // adoptPools looks for it
		h.cfg.Log.WithFields(map[string]any{"pool": b.Pool.String(), "block": b.Prefix.String(), "lease": b.Lease}).Info("added an address block that is leased to this host")
	}
	for _, b := range s.Dropped {
		p := h.pool(b.Pool)
		if c, ok := conflicts[b.Lease]; ok {
			p.reportClaimConflict(r, r.Leases.Get(b.Lease), c)
		} else if !b.Draining && p.rec != nil && !p.unused() && p.useful(r, b) {
			p.problem = "this host lost the lease on block " + b.Prefix.String()
			h.cfg.Log.WithFields(map[string]any{"pool": b.Pool.String(), "block": b.Prefix.String(), "lease": b.Lease}).
				Error("this host lost the lease on an address block")
		}
	}
	for _, a := range s.Lost {
		p := h.pool(a.Pool)
		if _, used := p.Used[a.Addr]; !used {
			continue // pool.use refuses it
		}
		p.alarm(problem.New(problem.AddressTaken, problem.Facts{Address: a.Addr.String()}), h.cfg.Now(), a.Addr)
		h.cfg.Log.WithFields(map[string]any{"pool": a.Pool.String(), "address": a.Addr.String()}).Error("an address in use is no longer leased to this host")
	}
}

// adoptPools stores the pools of this host that it does not know, because an
// answer was lost, as unused ones. A pool without blocks may just be in creation,
// or belong to a network with another IPAM, so it must be unknown for orphanTime.
// It returns false while there are such. The caller holds h.mu.
func (h *holdings) adoptPools(r *cluster.Registry, unused []cluster.PoolKey) bool {
	now := h.cfg.Now()
	orphans := map[cluster.PoolKey]time.Time{}
	for key, def := range r.Pools {
		p, ok := h.pools[key]
		if ok && p.rec != nil {
			continue
		}
		if leased := ok && len(p.Blocks) > 0; !leased {
			if !slices.Contains(unused, key) || ok && r.Index < p.detachedAt {
				continue
			}
			since, seen := h.orphans[key]
			if !seen {
				since = now
			}
			if now.Sub(since) < orphanTime {
				orphans[key] = since
				continue
			}
		}
		if err := h.pool(key).setRecord(record{Pool: def, Index: r.Index, UnusedSince: now}); err != nil {
			h.cfg.Log.WithField("pool", key.String()).WithError(err).Error("cannot store a pool that the cluster state lists for this host")
		}
	}
	h.orphans = orphans
	return len(orphans) == 0
}
