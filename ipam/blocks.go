package ipam

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// blocks has the cluster lease blocks to this host, and gives them back. It proposes to the
// log, and asks other hosts.
type blocks struct {
	cfg  *Config
	held *holdings
	news notify.Broadcast // of the registry
}

const (
	awaitCopyTime      = 2 * time.Second // that a granted block waits for the copy to include it
	recallRounds       = 3               // of asking others: a third host may lease what one gave back
	claimConflictTries = 3               // of asking for another block if a host claims the one granted
)

// takeTurn waits until nobody else proposes for a pool, so that one request for a block is
// outstanding at a time.
func (b *blocks) takeTurn(ctx context.Context, p *pool) (done func(), err error) {
	select {
	case p.turn <- struct{}{}:
		return func() { <-p.turn }, nil
	case <-ctx.Done():
		err := ctx.Err()
		if why := locked(p, func(s *poolState) string { return s.problem }); why != "" {
			err = errors.New(why)
		}
		return nil, fmt.Errorf("wait for an earlier request on pool %s: %w", p.key, err)
	}
}

func (b *blocks) propose(ctx context.Context, c cluster.Command) (cluster.Result, error) {
	ctx, cancel := context.WithTimeout(ctx, proposeTime)
	defer cancel()
	return b.cfg.Ledger.Propose(ctx, c)
}

// proposeIn proposes a command on a pool that this host is attached to. The caller has
// the turn of the pool.
func (b *blocks) proposeIn(ctx context.Context, p *pool, c cluster.Command) (cluster.Result, error) {
	return b.inAttachedPool(ctx, p, func() (cluster.Result, error) { return b.propose(ctx, c) })
}

// inAttachedPool proposes something on a pool that this host is attached to. If
// the cluster lost the pool, it attaches the host again first. The caller has the
// turn of the pool.
func (b *blocks) inAttachedPool(ctx context.Context, p *pool, propose func() (cluster.Result, error)) (cluster.Result, error) {
	res, err := propose()
	if _, ok := refused(err, cluster.UnknownPool); ok {
		if err := b.reattach(ctx, p); err != nil {
			return res, err
		}
		res, err = propose()
	}
	return res, err
}

// reattach attaches this host again to a pool that the cluster does not list it
// for. The caller has the turn of the pool.
func (b *blocks) reattach(ctx context.Context, p *pool) error {
	rec := locked(p, func(s *poolState) *record { return s.rec })
	if rec == nil {
		return nil
	}
	res, err := b.attach(ctx, p.key, rec.Pool.Name)
	if err != nil {
		return err
	}
	return p.setResult(res)
}

// attach proposes to attach the host to a pool. If unused pools overlap it, their
// hosts are asked to give them up.
func (b *blocks) attach(ctx context.Context, key cluster.PoolKey, name string) (cluster.Result, error) {
	c := cluster.Command{AttachPool: &cluster.AttachPool{Space: key.Space, Prefix: key.Prefix, Name: name, V6: key.Prefix.Addr().Is6()}}
	res, err := b.propose(ctx, c)
	if _, ok := refused(err, cluster.Overlap); !ok || !b.makeRoom(ctx, key) {
		return res, err
	}
	return b.propose(ctx, c)
}

// makeRoom tries to free the pools that overlap a wanted one, and reports whether
// any may be free now.
func (b *blocks) makeRoom(ctx context.Context, wanted cluster.PoolKey) bool {
	r := b.cfg.Ledger.Registry()
	moved := false
	for key := range r.Pools {
		if key.Space != wanted.Space || key == wanted || !key.Prefix.Overlaps(wanted.Prefix) || networked(r, key) {
			continue
		}
		if p, ok := b.held.find(key); ok && b.releasePool(ctx, p) == nil {
			moved = true
		}
		if b.recallAll(ctx, key, holders(r, key)) {
			moved = true
		}
	}
	return moved
}

// networked reports whether some host has a network on the pool.
func networked(r *cluster.Registry, key cluster.PoolKey) bool {
	for _, n := range r.Networks {
		if len(n.Holders) > 0 && slices.Contains(n.Pools, key) {
			return true
		}
	}
	return false
}

// holders lists the hosts that are attached to a pool or have a lease of it.
func holders(r *cluster.Registry, key cluster.PoolKey) []cluster.HostID {
	out := slices.Clone(r.Pools[key].Holders)
	for _, l := range r.LeasesOf(key, "") {
		out = append(out, l.Holder)
	}
	slices.Sort(out)
	return slices.Compact(out)
}

// leaseOrRecall leases a block for a caller that waits: if the pool is full, it
// asks the other hosts for what they do not use. The caller has the turn of the pool.
func (b *blocks) leaseOrRecall(ctx context.Context, p *pool, within netip.Prefix) error {
	err := b.lease(ctx, p, within, locked(p, func(s *poolState) int { return s.Want() }))
	var silent []cluster.HostID
	for range recallRounds {
		if _, ok := refused(err, cluster.Full); !ok {
			return err
		}
		var moved bool
		if moved, silent = b.recallUntilOne(ctx, p.key, p.otherHolders(within)); !moved {
			break
		}
		err = b.lease(ctx, p, within, 1) // no more than needed: others need addresses too
	}
	if _, ok := refused(err, cluster.Full); ok {
		return p.fullError(within, silent)
	}
	return err
}

// lease leases a block of at most want addresses inside a range. The caller has
// the turn of the pool.
func (b *blocks) lease(ctx context.Context, p *pool, within netip.Prefix, want int) error {
	err := b.acquire(ctx, p, cluster.Command{Grant: &cluster.Grant{Pool: p.key, Range: within, Want: want}})
	p.setProblem(err)
	return err
}

// leaseExact leases one address. If it lies in the block of another host, that
// one is asked to give it back. The caller has the turn of the pool.
func (b *blocks) leaseExact(ctx context.Context, p *pool, a netip.Addr) error {
	if err := b.releaseDrained(ctx, p); err != nil {
		return problem.Temporary(fmt.Errorf("address %s: %w", a, err))
	}
	c := cluster.Command{GrantExact: &cluster.GrantExact{Pool: p.key, Addr: a}}
	err := b.acquire(ctx, p, c)
	if held, ok := refused(err, cluster.Held); ok && len(held.Holders) > 0 {
		if err := b.recallExact(ctx, p, a, held.Holders[0]); err != nil {
			return err
		}
		err = b.acquire(ctx, p, c)
	}
	if isRefusal(err) {
		return err
	}
	if conflict := (*claimConflictError)(nil); errors.As(err, &conflict) {
		return fmt.Errorf("address %s: %w", a, conflict)
	}
	if err != nil {
		return problem.Temporary(fmt.Errorf("address %s is outside this host's blocks and cannot be leased: %w", a, err))
	}
	return nil
}

// leaseFree leases one address, unless another host has it.
func (b *blocks) leaseFree(ctx context.Context, p *pool, a netip.Addr) error {
	done, err := b.takeTurn(ctx, p)
	if err != nil {
		return err
	}
	defer done()
	if err := b.releaseDrained(ctx, p); err != nil {
		return err
	}
	return b.acquire(ctx, p, cluster.Command{GrantExact: &cluster.GrantExact{Pool: p.key, Addr: a}})
}

// acquire asks for a lease and adds the block (rule H2). If another host claims
// the block (rule H7), it is given back, and another one is asked for. The caller has
// the turn of the pool.
func (b *blocks) acquire(ctx context.Context, p *pool, c cluster.Command) error {
	var conflict *lease.ClaimConflict
	for range claimConflictTries {
		if err := b.acquireOnce(ctx, p, c); !errors.As(err, &conflict) {
			return err
		}
		if c.GrantExact != nil {
			break // there is no other block with this address
		}
	}
	return &claimConflictError{fmt.Sprintf("host %s still claims block %s of subnet %s, so this host does not use the overlapping block that the cluster granted to it; see the alarm in isthmus status",
		b.cfg.Ledger.Registry().HostName(conflict.Host), conflict.Claim.Block, p.key)}
}

func (b *blocks) acquireOnce(ctx context.Context, p *pool, c cluster.Command) error {
	var request uint64
	res, err := b.inAttachedPool(ctx, p, func() (res cluster.Result, err error) {
		request, res, err = b.ask(ctx, c)
		return res, err
	})
	if err != nil {
		return err
	}
	// After a crash, other hosts ask this one what it knows: its copy must include
	// the lease of every block that it uses.
	if err := b.awaitCopy(ctx, res.Lease); err != nil {
		b.held.abandon(request)
		return err
	}
	var conflict *lease.ClaimConflict
	if c, ok := b.findClaimConflicts(ctx, res.Lease.Claim())[res.Lease.ID]; ok { // asks other hosts
		conflict = &c
	}
	send, err := p.granted(request, res, conflict)
	if len(send) > 0 {
		err = errors.Join(err, b.send(ctx, send))
	}
	return err
}

// awaitCopy waits until the copy of the registry includes a lease. If that takes
// too long, Run adds the block later.
func (b *blocks) awaitCopy(ctx context.Context, l cluster.Lease) error {
	ctx, cancel := context.WithTimeout(ctx, awaitCopyTime)
	defer cancel()
	if err := b.cfg.Ledger.Await(ctx, l.ID); err != nil {
		return fmt.Errorf("use newly leased block %s of subnet %s: the local copy of the cluster state is behind (%w); try again", l.Block, l.Pool, err)
	}
	return nil
}

// ask proposes a numbered command. Without an answer the request is abandoned:
// the registry will show what the command did.
func (b *blocks) ask(ctx context.Context, c cluster.Command) (uint64, cluster.Result, error) {
	msg := b.held.ask(c)
	res, err := b.propose(ctx, msg.Command)
	if err != nil {
		b.held.abandon(msg.Request)
	}
	return msg.Request, res, err
}

// send proposes releases one after the other, and applies the answers.
func (b *blocks) send(ctx context.Context, releases []cluster.Command) error {
	var errs []error
	for _, c := range releases {
		msg := b.held.ask(c)
		res, err := b.propose(ctx, msg.Command)
		refusal, isRefused := refused(err, cluster.NotHeld)
		if isRefused {
			res.Refused, err = refusal, nil
		}
		if err != nil {
			b.held.abandon(msg.Request)
		} else {
			err = b.held.released(msg.Request, res)
		}
		if err != nil {
			errs = append(errs, err)
			if !isRefusal(err) {
				break // the cluster is out of reach: the next would wait as long
			}
		}
	}
	return errors.Join(errs...)
}

// releaseDrained sends all releases of a pool that the cluster may not know yet.
func (b *blocks) releaseDrained(ctx context.Context, p *pool) error {
	return b.send(ctx, p.releases())
}

// What follows is what holdings does with blocks; type blocks asks the cluster.

// ask gives a number to a command that is sent now.
func (h *holdings) ask(c cluster.Command) lease.Message {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.keeper.Ask(c)
}

// abandon gives up a command that got no answer.
func (h *holdings) abandon(request uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.keeper.Abandon(request)
}

// released takes in the answer to a release.
func (h *holdings) released(request uint64, res cluster.Result) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	step, err := h.keeper.Answered(request, res, nil)
	if err != nil {
		return err
	}
	return h.commit(step)
}

// granted adds a block that was granted. If another host claims it, the block is not used,
// and the result is to be sent.
func (p *pool) granted(request uint64, res cluster.Result, conflict *lease.ClaimConflict) ([]cluster.Command, error) {
	h := p.held
	r := h.cfg.Ledger.Registry()
	h.mu.Lock()
	defer h.mu.Unlock()
	if p.rec == nil {
		h.keeper.Abandon(request)
		return nil, p.errGone()
	}
	// The pool is stored together with the block: the block may contain a gateway
	// or a reserved address that is newer than the stored pool.
	rec := p.recordAfter(res)
	step, err := h.keeper.Answered(request, res, conflict)
	if stored := h.commit(step, put(poolBucket, poolKey(p.key), rec)); stored != nil {
		err = errors.Join(err, stored)
	} else {
		p.rec = &rec
	}
	if conflict != nil {
		p.reportClaimConflict(r, res.Lease, *conflict)
	}
	return step.Send, err
}

// releases lists all releases that the cluster may not know yet.
func (p *pool) releases() []cluster.Command {
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	return p.held.keeper.Releases(p.key)
}

// drain begins to give back blocks, which must be empty: none of their addresses
// is handed out any more. The caller holds holdings.mu.
func (p *pool) drain(leases []uint64) error {
	if len(leases) == 0 {
		return nil
	}
	s, err := p.held.keeper.Drain(p.key, leases...)
	if err != nil {
		return err
	}
	return p.held.commit(s)
}

// drainAddress begins to give back one address of a block. The caller holds holdings.mu.
func (p *pool) drainAddress(r *cluster.Registry, a netip.Addr) error {
	s, err := p.held.keeper.DrainAddress(p.key, p.scope(r, netip.Prefix{}), a)
	if err != nil {
		return err
	}
	return p.held.commit(s)
}

// drainAll begins to give back all blocks.
func (p *pool) drainAll() error {
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	return p.drain(slices.Collect(maps.Keys(p.Blocks)))
}

// drainSpare begins to give back the empty blocks, else one free address, for another host. It
// reports false if all is needed here.
func (p *pool) drainSpare() (bool, error) {
	r := p.held.cfg.Ledger.Registry()
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	var empty []uint64
	for _, b := range p.Sorted() {
		if p.Empty(b) {
			empty = append(empty, b.Lease)
		}
	}
	spare, some := p.LeastNeeded(p.scope(r, netip.Prefix{}))
	if len(empty) == 0 && !some {
		return false, nil
	}
	p.leaseAheadAfter = p.held.cfg.Now().Add(leaseAheadPause)
	if len(empty) > 0 {
		return true, p.drain(empty)
	}
	return true, p.drainAddress(r, spare)
}

// drainAsked begins to give back an address that another host asks for, unless it is in use.
func (p *pool) drainAsked(a netip.Addr) error {
	r, host := p.held.cfg.Ledger.Registry(), p.held.cfg.Host
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	u, used := p.Used[a]
	switch b, ok := p.Covering(a); {
	case !ok || b.Draining:
		return nil // it may be on its way
	case used && u.Name == HostName:
		return refuseRecall(host, fmt.Errorf("address %s of subnet %s is the address of host %s in the network; choose another address", a, p.key, r.HostName(host)))
	case used:
		who := "a container"
		if u.Name != "" {
			who = u.Name
		}
		return refuseRecall(host, usedBy(p, a, who+" on "+r.HostName(host)))
	case p.Taken(a):
		return refuseRecall(host, fmt.Errorf("address %s of subnet %s is being assigned to a container or a gateway on %s; choose another address", a, p.key, r.HostName(host)))
	}
	return p.drainAddress(r, a)
}
