package ipam

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

const leaseAheadPause = time.Minute // after the pool was found full or another host recalled addresses

// tasks describes the background work that a pool needs.
type tasks struct {
	attach       bool           // the cluster state does not list this host as attached
	sendReleases bool           // drained blocks or addresses have not been released yet
	release      bool           // the pool's retention period has expired
	forget       bool           // the pool is unused, and the cluster state no longer lists it for this host
	cover        []netip.Addr   // addresses that are in use without a lease
	lease        []netip.Prefix // ranges that are low on free addresses
	want         int            // number of addresses to lease in each of those ranges
}

// findTasks determines the background work that the pool needs. It also drains surplus blocks.
func (p *pool) findTasks(r *cluster.State, fresh bool) (tasks, error) {
	h, now := p.holdings, p.holdings.cfg.Now()
	h.mu.Lock()
	defer h.mu.Unlock()
	var c tasks
	if h.keeper.CheckTrusted() != nil {
		return c, nil
	}
	if p.rec == nil {
		c.sendReleases = len(h.keeper.Releases(p.key)) > 0
		return c, nil
	}
	gone := fresh && r.Index >= p.rec.Index && !r.Pools[p.key].HeldBy(h.cfg.Host)
	if p.unused() {
		c.release = now.Sub(p.rec.UnusedSince) >= unusedPoolRetention
		c.forget = gone && len(p.Blocks) == 0
		p.problem = ""
	} else {
		p.Peak = p.Peak.Observe(now, len(p.Used))
		c.attach = gone
		ranges := p.ranges()
		low, free := p.lowRanges(r, ranges, now)
		if len(low) == 0 || free {
			p.problem = "" // The addresses that could not be leased are no longer needed.
		}
		if len(low) > 0 && !p.creating(now) && !now.Before(p.leaseAheadAfter) {
			c.lease, c.want = low, p.NextBlockSize()
		}
		// While the proposal lock is held, its holder may be about to use a new block.
		if len(c.lease) == 0 && len(p.proposalLock) == 0 {
			var scopes []lease.Scope
			for _, within := range ranges {
				scopes = append(scopes, p.scope(r, within))
			}
			if err := p.drain(p.Surplus(scopes, len(p.definition(r).Holders), now)); err != nil {
				return c, err
			}
		}
		if fresh && h.keeper.Confirmed && !now.Before(p.coverAfter) {
			c.cover = p.Uncovered()
		}
	}
	c.sendReleases = len(h.keeper.Releases(p.key)) > 0
	return c, nil
}

// lowRanges returns the ranges that have too few free addresses past their cooldown. It also reports whether every
// range has at least one free address, including addresses that are still cooling down.
func (p *poolState) lowRanges(r *cluster.State, ranges []netip.Prefix, now time.Time) (low []netip.Prefix, free bool) {
	free = true
	for _, within := range ranges {
		s := p.scope(r, within)
		if p.Low(s, len(p.definition(r).Holders), now) {
			low = append(low, within)
		}
		some, _ := p.Count(s, now)
		free = free && some > 0
	}
	return low, free
}

// maintain runs the background tasks of all pools. It stops at the first error that indicates that the cluster is
// unreachable, and returns that error.
func (i *IPAM) maintain(ctx context.Context) error {
	r, fresh := i.blocks.clusterState()
	for _, p := range i.all() {
		c, err := p.findTasks(r, fresh)
		if err == nil {
			err = i.runTasks(ctx, p, c)
		}
		if errors.Is(err, lease.ErrInUse) || isRefusal(err) || errors.As(err, new(*claimConflictError)) {
			p.setProblem(err)
			i.cfg.Log.WithField("pool", p.key.String()).WithError(err).Debug("background task for the pool was rejected")
			continue
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (i *IPAM) runTasks(ctx context.Context, p *pool, c tasks) error {
	proposes := c.attach || c.forget || len(c.lease)+len(c.cover) > 0
	if !proposes && !c.release && !c.sendReleases {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, taskTimeout)
	defer cancel()
	if c.release {
		return i.blocks.releasePool(ctx, p)
	}
	if c.sendReleases {
		if err := i.blocks.releaseDrained(ctx, p); err != nil {
			return err
		}
	}
	if !proposes {
		return nil
	}
	select {
	case p.proposalLock <- struct{}{}:
		defer func() { <-p.proposalLock }()
	default:
		return nil // Another goroutine is proposing for this pool and wakes Run afterward.
	}
	if c.forget {
		return p.forget()
	}
	if c.attach {
		if err := i.blocks.reattach(ctx, p); err != nil {
			return err
		}
	}
	if err := i.leaseUncovered(ctx, p, c.cover); err != nil {
		return err
	}
	return i.leaseAhead(ctx, p, c.lease, c.want)
}

// leaseAhead leases the next blocks before any caller needs them (rule H6). The caller must hold the pool's proposal
// lock.
func (i *IPAM) leaseAhead(ctx context.Context, p *pool, ranges []netip.Prefix, want int) error {
	for _, within := range ranges {
		err := i.blocks.lease(ctx, p, within, want)
		_, full := asRefusal(err, cluster.Full)
		_, unheard := asRefusal(err, cluster.AwaitingHello)
		if full || unheard {
			p.pauseLeasing(full)
			return nil
		}
		if err != nil {
			return err
		}
	}
	if len(ranges) > 0 {
		i.wake() // One block may not be enough.
	}
	return nil
}

// pauseLeasing suspends leasing ahead for leaseAheadPause. A full pool is not reported as a problem, because no caller
// is waiting for an address.
func (p *pool) pauseLeasing(full bool) {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	p.leaseAheadAfter = p.holdings.cfg.Now().Add(leaseAheadPause)
	if full {
		p.problem = ""
	}
}

// leaseUncovered leases addresses that are in use on this host without a lease, which happens after a disk rollback or
// after the host has lost a block. It raises an alarm for each address that another host holds. The caller must hold
// the pool's proposal lock.
func (i *IPAM) leaseUncovered(ctx context.Context, p *pool, addrs []netip.Addr) error {
	for _, a := range addrs {
		err := i.blocks.acquire(ctx, p, cluster.Command{GrantExact: &cluster.GrantExact{Pool: p.key, Addr: a}})
		if err != nil && !isRefusal(err) && !errors.As(err, new(*claimConflictError)) {
			return err
		}
		p.reportUncovered(a, err)
	}
	return nil
}

// reportUncovered raises an alarm if no local block covers an allocated address.
func (p *pool) reportUncovered(a netip.Addr, err error) {
	now := p.holdings.cfg.Now()
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	if b, ok := p.Covering(a); ok && !b.Draining {
		return
	}
	p.coverAfter = now.Add(leaseAheadPause)
	why := ""
	if err != nil {
		why = ": " + err.Error()
	}
	p.alarm(problem.New(problem.AddressUnleased, problem.Facts{Address: a.String(), Words: problem.Words{"why": why}}), now, a)
}

// Leave releases all leases and pools of this host. If a Docker network or an endpoint still needs one of them, Leave
// changes nothing and returns an error that lists the users. After any other error, Run or another call of Leave
// continues with the remaining pools.
func (i *IPAM) Leave(ctx context.Context) error {
	pools := i.all()
	var users []string
	for _, p := range pools {
		if err := i.blocks.freeIdle(p); err != nil {
			return err
		}
		if s := locked(p, (*poolState).neededBy); s != "" {
			users = append(users, s)
		}
	}
	if len(users) > 0 {
		return fmt.Errorf("release the addresses of this host: %w (%s); remove those containers and networks first", lease.ErrInUse, strings.Join(users, "; "))
	}
	var errs []error
	for _, p := range pools {
		errs = append(errs, i.blocks.leavePool(ctx, p))
	}
	return errors.Join(errs...)
}

// Drain stops using all blocks without contacting the cluster. It is intended for a host that is about to leave the
// cluster together with all its leases. Pools that have an address in use are left unchanged.
func (i *IPAM) Drain() error {
	var errs []error
	for _, p := range i.all() {
		errs = append(errs, i.blocks.freeIdle(p), p.drainAll())
	}
	return errors.Join(errs...)
}

// neededBy describes what still uses the pool, or returns "" if nothing does.
func (p *poolState) neededBy() string {
	switch {
	case p.rec != nil && p.rec.networks() > 0:
		return fmt.Sprintf("subnet %s is used by a Docker network on this host", p.key)
	case len(p.Used)+len(p.Pinned) > 0:
		return fmt.Sprintf("subnet %s has %s in use", p.key, p.userList())
	}
	return ""
}

func (b *blockManager) leavePool(ctx context.Context, p *pool) error {
	done, err := b.lockProposals(ctx, p)
	if err != nil {
		return err
	}
	defer done()
	if err := b.detach(ctx, p, 0); err != nil {
		return err
	}
	// After a lost response, the host may have blocks even though it is not attached.
	if err := p.drainAll(); err != nil {
		return err
	}
	return b.releaseDrained(ctx, p)
}

// releasePool releases an unused pool to the cluster. If no host has the pool's network any longer, it also releases
// the other pools of that network, because the cluster drops the pools of a network only together.
func (b *blockManager) releasePool(ctx context.Context, p *pool) error {
	errs := []error{b.releaseOnePool(ctx, p)}
	for _, n := range b.cfg.Ledger.State().Networks {
		if len(n.Holders) > 0 || !slices.Contains(n.Pools, p.key) {
			continue
		}
		for _, key := range n.Pools {
			if q, ok := b.holdings.find(key); ok && q != p {
				if err := b.releaseOnePool(ctx, q); !errors.Is(err, lease.ErrInUse) {
					errs = append(errs, err)
				}
			}
		}
	}
	return errors.Join(errs...)
}

func (b *blockManager) releaseOnePool(ctx context.Context, p *pool) error {
	// Check this before taking the proposal lock. A request on a pool in use may hold that lock while it waits for the
	// same host that sent this recall. An unused pool that has a network but no blocks belongs to another IPAM driver.
	networked := b.cfg.Driver.UsesPool(p.key)
	isInUse := locked(p, func(s *poolState) bool {
		hasOtherIPAM := networked && len(s.Blocks) == 0
		return s.rec != nil && (!s.unused() || hasOtherIPAM)
	})
	if isInUse {
		return p.errInUse()
	}
	done, err := b.lockProposals(ctx, p)
	if err != nil {
		return err
	}
	defer done()
	return b.detach(ctx, p, 0)
}

// detach releases all blocks of a pool and detaches the host from the pool. It fails if the pool has more networks than
// uses, or if any address is in use. The caller must hold the pool's proposal lock.
func (b *blockManager) detach(ctx context.Context, p *pool, uses int) error {
	if locked(p, func(s *poolState) bool { return s.rec != nil && s.rec.networks() > uses }) {
		return p.errInUse()
	}
	if err := b.freeIdle(p); err != nil {
		return err
	}
	if attached, err := p.beginDetach(uses); !attached {
		return err
	}
	defer p.endDetach()
	if err := b.releaseDrained(ctx, p); err != nil {
		return err
	}
	res, err := b.propose(ctx, cluster.Command{DetachPool: &cluster.DetachPool{Pool: p.key}})
	if err != nil {
		return err
	}
	return p.recordDetach(res.Index, uses)
}

// freeIdle releases the addresses that are recorded as allocated but have no endpoint.
func (b *blockManager) freeIdle(p *pool) error {
	var errs []error
	for a := range p.filterUses(b.holdings.pastGracePeriod) {
		if !b.cfg.Driver.AddressInUse(p.key, a) { // no network of another driver uses the pool
			errs = append(errs, p.free(a))
		}
	}
	return errors.Join(errs...)
}

func (p *pool) errInUse() error {
	return fmt.Errorf("release pool %s: %w by a network on this host", p.key, lease.ErrInUse)
}

// beginDetach drains all blocks and prevents any use of the pool until endDetach is called. It returns false if the
// host is not attached, and false with an error if the host still needs the pool.
func (p *pool) beginDetach(uses int) (bool, error) {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	switch {
	case p.rec == nil:
		return false, nil
	case p.rec.networks() > uses:
		return false, p.errInUse()
	case len(p.Used) > 0 || len(p.Pinned) > 0:
		return false, fmt.Errorf("release pool %s: addresses are %w: %s", p.key, lease.ErrInUse, p.userList())
	}
	if err := p.drain(slices.Collect(maps.Keys(p.Blocks))); err != nil {
		return false, err
	}
	p.detaching = true
	return true, nil
}

func (p *pool) endDetach() {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	p.detaching = false
}

// recordDetach records that the cluster detached this host from the pool at the given Raft index.
func (p *pool) recordDetach(index uint64, uses int) error {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	p.detachedAt = index
	if p.rec == nil || p.rec.networks() > uses {
		return nil // The pool was requested again in the meantime, so Run reattaches it.
	}
	return p.deleteRecord()
}

// forget deletes the record of an unused pool that the cluster no longer lists for this host.
func (p *pool) forget() error {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	if !p.unused() || len(p.Blocks) > 0 {
		return nil
	}
	return p.deleteRecord()
}

// deleteRecord deletes the record of a pool that this host was detached from. The caller must hold holdings.mu.
func (p *pool) deleteRecord() error {
	if err := p.holdings.commit(p.holdings.keeper.ForgetFreed(p.key), del(poolBucket, poolKey(p.key))); err != nil {
		return err
	}
	p.rec, p.problem = nil, ""
	clear(p.alarms)
	return nil
}
