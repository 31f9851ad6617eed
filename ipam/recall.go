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

const recallTimeout = 2 * time.Second

// errNotResponding is part of the error of a recall that got no response.
var errNotResponding = errors.New("not responding")

// otherHolders returns the other hosts that hold a lease in a range, in descending order of their number of addresses.
// Removed hosts are omitted because they cannot be contacted.
func (p *pool) otherHolders(within netip.Prefix) []cluster.HostID {
	r := p.holdings.cfg.Ledger.State()
	s := locked(p, func(s *poolState) lease.Scope { return s.scope(r, within) })
	held := map[cluster.HostID]int{}
	for _, l := range r.LeasesOf(p.key, "") {
		if l.Block.Overlaps(s.Within) && l.Holder != p.holdings.cfg.Host && !r.Hosts[l.Holder].Tombstone {
			held[l.Holder] += countLeased(s, l)
		}
	}
	return slices.SortedFunc(maps.Keys(held), func(a, b cluster.HostID) int {
		return cmp.Or(cmp.Compare(held[b], held[a]), strings.Compare(string(a), string(b)))
	})
}

// recallAll asks all the given hosts concurrently to release their unused addresses in a pool. It reports whether any
// host did.
func (b *blockManager) recallAll(ctx context.Context, key cluster.PoolKey, hosts []cluster.HostID) bool {
	ctx, cancel := context.WithTimeout(ctx, recallTimeout)
	defer cancel()
	var wg sync.WaitGroup
	var released atomic.Bool
	for _, host := range hosts {
		if host != b.cfg.Host {
			wg.Go(func() {
				if b.recallOne(ctx, host, key) == nil {
					released.Store(true)
				}
			})
		}
	}
	wg.Wait()
	return released.Load()
}

func (b *blockManager) recallOne(ctx context.Context, host cluster.HostID, key cluster.PoolKey) error {
	err := b.cfg.Peers.Recall(ctx, host, key, netip.Addr{})
	if err != nil {
		b.cfg.Log.WithFields(map[string]any{"pool": key.String(), "peer": host.Short()}).WithError(err).Debug("another host did not release any addresses of the pool")
	}
	return err
}

// recallUntilOne asks the given hosts, in order, to release addresses of a full pool, and stops when one host does. It
// moves on to the next host when a host refuses, or after an equal share of the first half of recallTimeout. Hosts that
// are down therefore cause little delay, and few blocks are fragmented. The unresponsive result lists the hosts that
// did not respond.
func (b *blockManager) recallUntilOne(ctx context.Context, key cluster.PoolKey, hosts []cluster.HostID) (released bool, unresponsive []cluster.HostID) {
	if len(hosts) == 0 {
		return false, nil
	}
	ctx, cancel := context.WithTimeout(ctx, recallTimeout)
	defer cancel()
	type answer struct {
		host cluster.HostID
		err  error
	}
	answers := make(chan answer, len(hosts))
	next := time.NewTicker(recallTimeout / time.Duration(2*len(hosts)))
	defer next.Stop()
	asked, waiting := 0, map[cluster.HostID]bool{}
	askNext := func() {
		if asked < len(hosts) {
			host := hosts[asked]
			asked++
			waiting[host] = true
			go func() { answers <- answer{host, b.recallOne(ctx, host, key)} }()
		}
	}
	for askNext(); len(waiting) > 0; {
		select {
		case a := <-answers:
			delete(waiting, a.host)
			if a.err == nil {
				return true, nil
			}
			if !isRefusal(a.err) {
				unresponsive = append(unresponsive, a.host)
			}
			askNext()
		case <-next.C:
			askNext()
		}
	}
	return false, unresponsive
}

// recallExact asks the host whose block contains an address to release that address. An error names the user of the
// address, or the host that did not respond.
func (b *blockManager) recallExact(ctx context.Context, p *pool, a netip.Addr, holder cluster.HostID) error {
	if err := b.checkNoOwner(p, a); err != nil && !b.cfg.Driver.IsRemoteHostAddr(p.key, a) {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, recallTimeout)
	defer cancel()

	return b.explainRecall(p, a, holder, b.cfg.Peers.Recall(ctx, holder, p.key, a))
}

// recallBatch is like recallExact for several addresses. The holder gets as much time as a proposal may take.
func (b *blockManager) recallBatch(ctx context.Context, p *pool, addrs []netip.Addr, holder cluster.HostID) error {
	for _, a := range addrs {
		if err := b.checkNoOwner(p, a); err != nil {
			return err
		}
	}

	ctx, cancel := context.WithTimeout(ctx, proposeTimeout)
	defer cancel()

	return b.explainRecall(p, addrs[0], holder, b.cfg.Peers.RecallBatch(ctx, holder, p.key, addrs))
}

// checkNoOwner returns an error if gossip shows that an address is in use.
func (b *blockManager) checkNoOwner(p *pool, a netip.Addr) error {
	if host := b.cfg.Driver.AddressOwner(p.key, a); host != "" {
		return fmt.Errorf("address %s of subnet %s is in use by host %s or one of its containers; choose another address", a, p.key, host)
	}

	return nil
}

// explainRecall adds a remedy to the error of a recall that got no response. A timeout alone does not show that the
// holder has failed, because either host may be overloaded.
func (b *blockManager) explainRecall(p *pool, a netip.Addr, holder cluster.HostID, err error) error {
	if err == nil || isRefusal(err) {
		return err
	}

	state := b.cfg.Ledger.State()
	name := state.HostName(holder)

	remedy := "one of the hosts may be overloaded, so try again, and run `isthmus status` if the error persists"
	if !b.cfg.Peers.IsAlive(holder) || state.Hosts[holder].Replaced != "" {
		remedy = fmt.Sprintf("choose another address or bring %s back online; if the host is permanently gone, `isthmus node rm %s --dead` releases its addresses", name, name)
	}

	return problem.Temporary(fmt.Errorf("address %s of subnet %s is in a block of host %s, which is %w (%w); %s", a, p.key, name, errNotResponding, err, remedy))
}

// HandleRecall handles a request from another host that needs addresses. If a is valid, it releases that address.
// Otherwise it releases the first of the following that is available: the whole pool if no local network uses it, the
// empty blocks, or one free address. The addresses of containers are never released; in that case the error is a *cluster.Refusal
// that names the user.
func (i *IPAM) HandleRecall(ctx context.Context, key cluster.PoolKey, a netip.Addr) error {
	if !a.IsValid() {
		return i.HandleRecallBatch(ctx, key, nil)
	}

	err := i.takeFromHost(ctx, key, a, func() error { return i.HandleRecallBatch(ctx, key, []netip.Addr{a}) })

	return i.recallAnswer(err)
}

// HandleRecallBatch is like HandleRecall for any number of addresses. If one of them is in use, even by the host, it releases none.
func (i *IPAM) HandleRecallBatch(ctx context.Context, key cluster.PoolKey, addrs []netip.Addr) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	return i.recallAnswer(i.releaseForRecall(ctx, key, addrs))
}

// recallAnswer turns an error into a refusal, because the other host would treat any other error as no response.
func (i *IPAM) recallAnswer(err error) error {
	if err == nil || isRefusal(err) {
		return err
	}

	return refuseRecall(i.cfg.Host, err)
}

func (i *IPAM) releaseForRecall(ctx context.Context, key cluster.PoolKey, addrs []netip.Addr) error {
	if err := i.blocks.awaitTrusted(ctx); err != nil {
		return err
	}
	p, ok := i.find(key)
	if !ok {
		return nil
	}
	if len(addrs) > 0 {
		if err := p.drainRecalled(addrs); err != nil {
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

// refuseRecall returns the error with which this host rejects a recall.
func refuseRecall(host cluster.HostID, err error) *cluster.Refusal {
	why := cluster.Refuse(cluster.Held, "%v", err)
	why.Holders = []cluster.HostID{host}
	return why
}

const claimTimeout = time.Second // how long to wait for a host to confirm its claim

// findClaimConflicts finds other hosts that claim blocks that the cluster granted to this host (rule H7). It returns
// the conflicts by lease ID. Each overlapping claim from gossip is verified with the host that published it. A host
// that does not respond is assumed to still claim the block.
func (b *blockManager) findClaimConflicts(ctx context.Context, own ...cluster.Claim) map[uint64]lease.ClaimConflict {
	if len(own) == 0 {
		return nil
	}

	return b.confirmOverlaps(ctx, own, new(claimScanner).scan(own, b.cfg.Peers.Streams()))
}

// confirmOverlaps returns the overlaps that the other hosts do not deny, by local lease ID.
func (b *blockManager) confirmOverlaps(ctx context.Context, own []cluster.Claim, overlapping overlaps) map[uint64]lease.ClaimConflict {
	conflicts := map[uint64]lease.ClaimConflict{}
	for _, c := range own {
		if len(overlapping[c]) == 0 {
			continue
		}
		ctx, cancel := context.WithTimeout(ctx, claimTimeout)
		for _, conflict := range overlapping[c] {
			if still, err := b.cfg.Peers.StillClaims(ctx, conflict.Host, c); err != nil || still {
				conflicts[c.Lease] = conflict
				break
			}
		}
		cancel()
	}
	return conflicts
}

// checkClaims raises an alarm for each local block that another host also claims. This happens when the last entries of
// the Raft log were lost, and one of the two leases was among them.
func (b *blockManager) checkClaims(ctx context.Context) {
	claims := b.holdings.Claims()
	conflicts := b.confirmOverlaps(ctx, claims, b.scanner.scan(claims, b.cfg.Peers.Streams()))
	for _, own := range claims {
		if c, ok := conflicts[own.Lease]; ok {
			b.holdings.get(own.Pool).reportDoubleClaim(own, c)
		}
	}
}

// reportDoubleClaim raises an alarm for a local block that another host also claims.
func (p *pool) reportDoubleClaim(own cluster.Claim, c lease.ClaimConflict) {
	name := p.holdings.cfg.Ledger.State().HostName(c.Host)
	what := problem.New(problem.BlockTwice, problem.Facts{Hosts: []problem.Host{{ID: c.Host, Name: name}}, Address: own.Block.String()})
	if locked(p, func(s *poolState) bool { return s.alarm(what, p.holdings.cfg.Now(), netip.Addr{}) }) {
		p.holdings.cfg.Log.WithFields(map[string]any{"pool": own.Pool.String(), "block": own.Block.String(), "peer": name, "lease": c.Claim.Lease}).
			Error("another host claims an address block of this host")
	}
}

// reportClaimConflict raises an alarm for a newly granted block that another host claims. The caller must hold
// holdings.mu.
func (p *pool) reportClaimConflict(r *cluster.State, l cluster.Lease, c lease.ClaimConflict) {
	what := problem.New(problem.BlockRefused, problem.Facts{Hosts: []problem.Host{{ID: c.Host, Name: r.HostName(c.Host)}}, Address: l.Block.String()})
	if p.alarm(what, p.holdings.cfg.Now(), netip.Addr{}) {
		p.holdings.cfg.Log.WithFields(map[string]any{"pool": l.Pool.String(), "block": l.Block.String(), "peer": r.HostName(c.Host), "lease": c.Claim.Lease}).
			Error("the cluster granted an address block that another host still claims")
	}
}

// claimConflictError reports that another host claims a newly granted block.
type claimConflictError struct{ text string }

func (e *claimConflictError) Error() string { return e.text }

const orphanPoolDelay = time.Minute // time after which an unknown pool is attributed to a lost response

// reconcile updates this host's blocks from a fresh cluster state (rule H4). It adds new blocks unless another host
// claims them, and drops blocks whose leases no longer exist. It returns false if it needs to run again later.
func (b *blockManager) reconcile(ctx context.Context, r *cluster.State) bool {
	unused := slices.DeleteFunc(b.holdings.unknownPools(r), b.cfg.Driver.UsesPool)
	unknown, outdated := b.holdings.unknownLeases(r)
	if outdated {
		return false
	}
	var claims []cluster.Claim
	for _, l := range unknown {
		claims = append(claims, l.Claim())
	}
	return b.holdings.applyReconcile(r, b.findClaimConflicts(ctx, claims...), unused)
}

// unknownPools returns the pools that this host is attached to according to the cluster state, but has no record of.
func (h *holdings) unknownPools(r *cluster.State) (keys []cluster.PoolKey) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for key, def := range r.Pools {
		if p, ok := h.pools[key]; (!ok || p.rec == nil) && def.HeldBy(h.cfg.Host) {
			keys = append(keys, key)
		}
	}
	return keys
}

// unknownLeases returns the leases of this host in r that are missing locally. It also reports whether r belongs to an
// older generation than this host has seen.
func (h *holdings) unknownLeases(r *cluster.State) (_ []cluster.Lease, outdated bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.keeper.UnknownLeases(r), h.keeper.Outdated(r)
}

// applyReconcile reconciles the local blocks with r and stores the result. The conflicts are the claims of other hosts
// on new blocks, and unused contains the unknownPools on which the network driver has no network.
func (h *holdings) applyReconcile(r *cluster.State, conflicts map[uint64]lease.ClaimConflict, unused []cluster.PoolKey) bool {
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
	h.reportReconcile(r, step, conflicts)
	return h.adoptPools(r, unused)
}

// reportReconcile logs the changes of a reconcile and raises the corresponding alarms. The caller must hold h.mu.
func (h *holdings) reportReconcile(r *cluster.State, s lease.Step, conflicts map[uint64]lease.ClaimConflict) {
	for _, b := range s.Added {
		h.pool(b.Pool) // creates the entry that adoptPools looks for
		h.cfg.Log.WithFields(map[string]any{"pool": b.Pool.String(), "block": b.Prefix.String(), "lease": b.Lease}).Info("added an address block that is leased to this host")
	}
	for _, b := range s.Dropped {
		p := h.pool(b.Pool)
		if c, ok := conflicts[b.Lease]; ok {
			p.reportClaimConflict(r, r.Leases.Get(b.Lease), c)
		} else if !b.Draining && p.rec != nil && !p.unused() && p.hasUsableAddress(r, b) {
			p.problem = "this host lost the lease on block " + b.Prefix.String()
			p.isFull = false
			h.cfg.Log.WithFields(map[string]any{"pool": b.Pool.String(), "block": b.Prefix.String(), "lease": b.Lease}).
				Error("this host lost the lease on an address block")
		}
	}
	for _, a := range s.Lost {
		p := h.pool(a.Pool)
		if _, used := p.Used[a.Addr]; !used {
			continue // commitAllocation rejects the pending allocation
		}
		p.alarm(problem.New(problem.AddressTaken, problem.Facts{Address: a.Addr.String()}), h.cfg.Now(), a.Addr)
		h.cfg.Log.WithFields(map[string]any{"pool": a.Pool.String(), "address": a.Addr.String()}).Error("an address in use is no longer leased to this host")
	}
}

// adoptPools stores, as unused pools, the pools that this host holds but has no record of because a response was lost.
// A pool without blocks may still be in the process of creation, or may belong to a network with another IPAM driver,
// so it is adopted only after orphanPoolDelay. The result is false while any pool is waiting for that delay. The caller
// must hold h.mu.
func (h *holdings) adoptPools(r *cluster.State, unused []cluster.PoolKey) bool {
	now := h.cfg.Now()
	orphans := map[cluster.PoolKey]time.Time{}
	for key, def := range r.Pools {
		p, ok := h.pools[key]
		if ok && p.rec != nil {
			continue
		}
		if leased := ok && len(p.Blocks) > 0; !leased {
			predatesDetach := ok && r.Index < p.detachedAt
			if !slices.Contains(unused, key) || predatesDetach {
				continue
			}
			since, seen := h.orphans[key]
			if !seen {
				since = now
			}
			if now.Sub(since) < orphanPoolDelay {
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
