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

const leaseAheadPause = time.Minute // after the pool was full, or others recalled addresses

// tasks says what to do for a pool in the background.
type tasks struct {
	attach       bool           // the cluster does not list this host
	sendReleases bool           // drained blocks or addresses wait
	release      bool           // unused for too long
	forget       bool           // unused, and gone from the cluster
	cover        []netip.Addr   // in use without a lease
	lease        []netip.Prefix // ranges that run low
	want         int            // addresses to lease for each
}

// findTasks decides what the pool needs, and drains surplus blocks.
func (p *pool) findTasks(r *cluster.Registry, fresh bool) (tasks, error) {
	h, now := p.held, p.held.cfg.Now()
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
		c.release = now.Sub(p.rec.UnusedSince) >= unusedTime
		c.forget = gone && len(p.Blocks) == 0
		p.problem = ""
	} else {
		p.Peak = p.Peak.Step(now, len(p.Used))
		c.attach = gone
		ranges := p.ranges()
		low, free := p.lowRanges(r, ranges, now)
		if len(low) == 0 || free {
			p.problem = "" // what could not be leased is not needed any more
		}
		if len(low) > 0 && !p.creating(now) && !now.Before(p.leaseAheadAfter) {
			c.lease, c.want = low, p.Want()
		}
		// While the pool is locked, somebody may be about to use a new block.
		if len(c.lease) == 0 && len(p.turn) == 0 {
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

// lowRanges lists the ranges in which too few cool addresses are free, and reports whether an
// endpoint would get an address of each range at once, cool or not.
func (p *poolState) lowRanges(r *cluster.Registry, ranges []netip.Prefix, now time.Time) (low []netip.Prefix, free bool) {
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

// maintain runs the tasks of all pools. It stops at the first error that says
// that the cluster is out of reach, and returns it.
func (i *IPAM) maintain(ctx context.Context) error {
	r, fresh := i.blocks.registry()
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
	ctx, cancel := context.WithTimeout(ctx, taskTime)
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
	case p.turn <- struct{}{}:
		defer func() { <-p.turn }()
	default:
		return nil // somebody proposes for it now, and wakes Run then
	}
	if c.forget {
		return p.forget()
	}
	if c.attach {
		if err := i.blocks.reattach(ctx, p); err != nil {
			return err
		}
	}
	if err := i.coverUsed(ctx, p, c.cover); err != nil {
		return err
	}
	return i.leaseAhead(ctx, p, c.lease, c.want)
}

// leaseAhead leases the next blocks before anybody waits for them (rule H6). The caller
// has the turn of the pool.
func (i *IPAM) leaseAhead(ctx context.Context, p *pool, ranges []netip.Prefix, want int) error {
	for _, within := range ranges {
		err := i.blocks.lease(ctx, p, within, want)
		_, full := refused(err, cluster.Full)
		_, unheard := refused(err, cluster.Unheard)
		if full || unheard {
			p.pauseLeasing(full)
			return nil
		}
		if err != nil {
			return err
		}
	}
	if len(ranges) > 0 {
		i.wake() // one block may not be enough
	}
	return nil
}

// pauseLeasing ends leasing ahead for a moment. That a pool is full is no problem: nobody waits for it.
func (p *pool) pauseLeasing(full bool) {
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	p.leaseAheadAfter = p.held.cfg.Now().Add(leaseAheadPause)
	if full {
		p.problem = ""
	}
}

// coverUsed leases addresses that are in use here without a lease: after the disk
// was set back, or after the cluster took a block. If another host has one, it
// raises an alarm. The caller has the turn of the pool.
func (i *IPAM) coverUsed(ctx context.Context, p *pool, addrs []netip.Addr) error {
	for _, a := range addrs {
		err := i.blocks.acquire(ctx, p, cluster.Command{GrantExact: &cluster.GrantExact{Pool: p.key, Addr: a}})
		if err != nil && !isRefusal(err) && !errors.As(err, new(*claimConflictError)) {
			return err
		}
		p.reportUncovered(a, err)
	}
	return nil
}

// reportUncovered raises an alarm if no block of this host covers an address in use.
func (p *pool) reportUncovered(a netip.Addr, err error) {
	now := p.held.cfg.Now()
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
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

// Leave gives back all leases and pools of this host. While a Docker network or
// an endpoint needs one, it changes nothing, and the error names them. After any
// other error, Run or another Leave goes on with the rest.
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
		return fmt.Errorf("release the addresses of this host: %w (%s); remove its containers and networks first", lease.ErrInUse, strings.Join(users, "; "))
	}
	var errs []error
	for _, p := range pools {
		errs = append(errs, i.blocks.leavePool(ctx, p))
	}
	return errors.Join(errs...)
}

// Drain ends the use of all blocks, and asks nobody: for a host that is about to leave the cluster with all its leases. Pools
// with an address in use stay as they are.
func (i *IPAM) Drain() error {
	var errs []error
	for _, p := range i.all() {
		errs = append(errs, i.blocks.freeIdle(p), p.drainAll())
	}
	return errors.Join(errs...)
}

// neededBy says who needs the pool, or "".
func (p *poolState) neededBy() string {
	switch {
	case p.rec != nil && p.rec.networks() > 0:
		return fmt.Sprintf("subnet %s is used by a Docker network on this host", p.key)
	case len(p.Used)+len(p.Pinned) > 0:
		return fmt.Sprintf("subnet %s has %s", p.key, p.userList())
	}
	return ""
}

func (b *blocks) leavePool(ctx context.Context, p *pool) error {
	done, err := b.takeTurn(ctx, p)
	if err != nil {
		return err
	}
	defer done()
	if err := b.detach(ctx, p, 0); err != nil {
		return err
	}
	// After a lost answer there may be blocks although the host is not attached.
	if err := p.drainAll(); err != nil {
		return err
	}
	return b.releaseDrained(ctx, p)
}

// releasePool gives an unused pool back to the cluster. Other pools of the same
// network go with it if no host has that network any more, since the cluster
// drops the pools of a network only together.
func (b *blocks) releasePool(ctx context.Context, p *pool) error {
	errs := []error{b.releaseOnePool(ctx, p)}
	for _, n := range b.cfg.Ledger.Registry().Networks {
		if len(n.Holders) > 0 || !slices.Contains(n.Pools, p.key) {
			continue
		}
		for _, key := range n.Pools {
			if q, ok := b.held.find(key); ok && q != p {
				if err := b.releaseOnePool(ctx, q); !errors.Is(err, lease.ErrInUse) {
					errs = append(errs, err)
				}
			}
		}
	}
	return errors.Join(errs...)
}

func (b *blocks) releaseOnePool(ctx context.Context, p *pool) error {
	// Checked before the pool is locked: a request on a pool in use may hold that
	// lock, and wait for the very host that recalls. An unused pool that has a
	// network but no blocks belongs to another IPAM.
	networked := b.cfg.Driver.Networked(p.key)
	if locked(p, func(s *poolState) bool { return s.rec != nil && (!s.unused() || networked && len(s.Blocks) == 0) }) {
		return p.errInUse()
	}
	done, err := b.takeTurn(ctx, p)
	if err != nil {
		return err
	}
	defer done()
	return b.detach(ctx, p, 0)
}

// detach releases all blocks of a pool that has at most that many uses and no
// address in use, and detaches the host from it. The caller has the turn of the pool.
func (b *blocks) detach(ctx context.Context, p *pool, uses int) error {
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
	return p.detached(res.Index, uses)
}

// freeIdle frees the addresses that are stored as used but have no endpoint.
func (b *blocks) freeIdle(p *pool) error {
	var errs []error
	for a := range p.usesThat(b.held.started) {
		if !b.cfg.Driver.Live(p.key, a) { // no network of another driver is on it
			errs = append(errs, p.free(a))
		}
	}
	return errors.Join(errs...)
}

func (p *pool) errInUse() error {
	return fmt.Errorf("release pool %s: %w by a network on this host", p.key, lease.ErrInUse)
}

// beginDetach drains all blocks, and lets nobody use the pool until endDetach. It reports false
// if the host is not attached, or with an error if it needs the pool.
func (p *pool) beginDetach(uses int) (bool, error) {
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	switch {
	case p.rec == nil:
		return false, nil
	case p.rec.networks() > uses:
		return false, p.errInUse()
	case len(p.Used) > 0 || len(p.Pinned) > 0:
		return false, fmt.Errorf("release pool %s: %w (%s)", p.key, lease.ErrInUse, p.userList())
	}
	if err := p.drain(slices.Collect(maps.Keys(p.Blocks))); err != nil {
		return false, err
	}
	p.detaching = true
	return true, nil
}

func (p *pool) endDetach() {
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	p.detaching = false
}

// detached takes in that the cluster does not list this host for the pool since an index of the log.
func (p *pool) detached(index uint64, uses int) error {
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	p.detachedAt = index
	if p.rec == nil || p.rec.networks() > uses {
		return nil // requested again meanwhile: Run attaches it anew
	}
	return p.deleteRecord()
}

// forget deletes the record of a pool that is unused, and gone from the cluster.
func (p *pool) forget() error {
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	if !p.unused() || len(p.Blocks) > 0 {
		return nil
	}
	return p.deleteRecord()
}

// deleteRecord deletes the record of a pool that this host was detached from. The
// caller holds holdings.mu.
func (p *pool) deleteRecord() error {
	if err := p.held.commit(p.held.keeper.ForgetFreed(p.key), del(poolBucket, poolKey(p.key))); err != nil {
		return err
	}
	p.rec, p.problem = nil, ""
	clear(p.alarms)
	return nil
}
