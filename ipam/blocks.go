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

// blockManager leases blocks from the cluster and releases them. It makes all Raft proposals and all requests to other
// hosts.
type blockManager struct {
	cfg          *Config
	holdings     *holdings
	stateChanged notify.Broadcast // notified when the cluster state may have changed
	scanner      claimScanner     // used only by checkClaims
}

const (
	localCopyTimeout   = 2 * time.Second // wait for a new lease to appear in the local copy
	recallRounds       = 3               // recalls are repeated because a third host may lease the released addresses
	claimConflictTries = 3               // blocks to request if other hosts claim the granted ones
)

// lockProposals acquires the proposal lock of a pool and returns the function that releases it. The lock ensures that
// only one block request per pool is outstanding at a time.
func (b *blockManager) lockProposals(ctx context.Context, p *pool) (done func(), err error) {
	select {
	case p.proposalLock <- struct{}{}:
		return func() { <-p.proposalLock }, nil
	case <-ctx.Done():
		err := ctx.Err()
		if why := locked(p, func(s *poolState) string { return s.problem }); why != "" {
			err = errors.New(why)
		}
		return nil, problem.Temporary(fmt.Errorf("wait for an earlier request on pool %s: %w", p.key, err))
	}
}

func (b *blockManager) propose(ctx context.Context, c cluster.Command) (cluster.Result, error) {
	ctx, cancel := context.WithTimeout(ctx, proposeTimeout)
	defer cancel()
	return b.cfg.Ledger.Propose(ctx, c)
}

// proposeIn proposes a command on a pool that this host is attached to. The caller must hold the pool's proposal lock.
func (b *blockManager) proposeIn(ctx context.Context, p *pool, c cluster.Command) (cluster.Result, error) {
	return b.inAttachedPool(ctx, p, func() (cluster.Result, error) { return b.propose(ctx, c) })
}

// inAttachedPool calls propose for a pool that this host is attached to. If the cluster no longer knows the pool, it
// reattaches the host and calls propose again. The caller must hold the pool's proposal lock.
func (b *blockManager) inAttachedPool(ctx context.Context, p *pool, propose func() (cluster.Result, error)) (cluster.Result, error) {
	res, err := propose()
	if _, ok := asRefusal(err, cluster.UnknownPool); ok {
		if err := b.reattach(ctx, p); err != nil {
			return res, err
		}
		res, err = propose()
	}
	return res, err
}

// reattach attaches this host to a pool again after the cluster has lost the attachment. The caller must hold the
// pool's proposal lock.
func (b *blockManager) reattach(ctx context.Context, p *pool) error {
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

// attach proposes to attach this host to a pool. If unused pools overlap the pool, it asks their hosts to release them
// and tries again.
func (b *blockManager) attach(ctx context.Context, key cluster.PoolKey, name string) (cluster.Result, error) {
	c := cluster.Command{AttachPool: &cluster.AttachPool{Space: key.Space, Prefix: key.Prefix, Name: name, V6: key.Prefix.Addr().Is6()}}
	res, err := b.propose(ctx, c)
	if _, ok := asRefusal(err, cluster.Overlap); !ok || !b.releaseOverlapping(ctx, key) {
		return res, err
	}
	return b.propose(ctx, c)
}

// releaseOverlapping tries to release the unused pools that overlap wanted, on this host and on other hosts. It reports
// whether any of them may have been released.
func (b *blockManager) releaseOverlapping(ctx context.Context, wanted cluster.PoolKey) bool {
	r := b.cfg.Ledger.State()
	released := false
	for key := range r.Pools {
		if key.Space != wanted.Space || key == wanted || !key.Prefix.Overlaps(wanted.Prefix) || hasNetwork(r, key) {
			continue
		}
		if p, ok := b.holdings.find(key); ok && b.releasePool(ctx, p) == nil {
			released = true
		}
		if b.recallAll(ctx, key, holders(r, key)) {
			released = true
		}
	}
	return released
}

// hasNetwork reports whether any host has a network on the pool.
func hasNetwork(r *cluster.State, key cluster.PoolKey) bool {
	for _, n := range r.Networks {
		if len(n.Holders) > 0 && slices.Contains(n.Pools, key) {
			return true
		}
	}
	return false
}

// holders returns the hosts that are attached to a pool or hold a lease in it.
func holders(r *cluster.State, key cluster.PoolKey) []cluster.HostID {
	out := slices.Clone(r.Pools[key].Holders)
	for _, l := range r.LeasesOf(key, "") {
		out = append(out, l.Holder)
	}
	slices.Sort(out)
	return slices.Compact(out)
}

// leaseOrRecall leases a block for a caller that is waiting for an address. If the pool is full, it recalls unused
// addresses from other hosts. The caller must hold the pool's proposal lock.
func (b *blockManager) leaseOrRecall(ctx context.Context, p *pool, within netip.Prefix) error {
	err := b.lease(ctx, p, within, locked(p, func(s *poolState) int { return s.NextBlockSize() }))
	var unresponsive []cluster.HostID
	for range recallRounds {
		if _, ok := asRefusal(err, cluster.Full); !ok {
			return err
		}
		var released bool
		if released, unresponsive = b.recallUntilOne(ctx, p.key, p.otherHolders(within)); !released {
			break
		}
		err = b.lease(ctx, p, within, 1) // only one, because other hosts are short of addresses as well
	}
	if _, ok := asRefusal(err, cluster.Full); ok {
		return p.fullError(within, unresponsive)
	}
	return err
}

// lease leases a block of at most want addresses within a range. The caller must hold the pool's proposal lock.
func (b *blockManager) lease(ctx context.Context, p *pool, within netip.Prefix, want int) error {
	err := b.acquire(ctx, p, cluster.Command{Grant: &cluster.Grant{Pool: p.key, Range: within, Want: want}})
	p.setProblem(err)
	return err
}

// leaseExact leases a single address. If the address is in another host's block, it recalls the address from that host.
// The caller must hold the pool's proposal lock.
func (b *blockManager) leaseExact(ctx context.Context, p *pool, a netip.Addr) error {
	if err := b.releaseDrained(ctx, p); err != nil {
		return problem.Temporary(fmt.Errorf("address %s: %w", a, err))
	}
	c := cluster.Command{GrantExact: &cluster.GrantExact{Pool: p.key, Addr: a}}
	err := b.acquire(ctx, p, c)

	for range recallRounds {
		held, ok := asRefusal(err, cluster.Held)
		if !ok || len(held.Holders) == 0 {
			break
		}
		if err := b.recallExact(ctx, p, a, held.Holders[0]); err != nil {
			return err
		}

		err = b.acquire(ctx, p, c)
	}

	if _, ok := asRefusal(err, cluster.AwaitingHello); ok {
		return problem.Temporary(err)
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

// leaseFree leases a single address. Unlike leaseExact, it fails if another host holds the address.
func (b *blockManager) leaseFree(ctx context.Context, p *pool, a netip.Addr) error {
	done, err := b.lockProposals(ctx, p)
	if err != nil {
		return err
	}
	defer done()
	if err := b.releaseDrained(ctx, p); err != nil {
		return err
	}
	return b.acquire(ctx, p, cluster.Command{GrantExact: &cluster.GrantExact{Pool: p.key, Addr: a}})
}

// acquire requests a lease and adds its block (rule H2). If another host claims the block (rule H7), acquire releases
// the block and requests a different one. It also requests a different block if a concurrent reconcile or recall has
// already released the granted one. The caller must hold the pool's proposal lock.
func (b *blockManager) acquire(ctx context.Context, p *pool, c cluster.Command) error {
	var err error
	for range claimConflictTries {
		err = b.acquireOnce(ctx, p, c)

		isUnusable := errors.As(err, new(*lease.ClaimConflict)) || errors.Is(err, lease.ErrReleased)
		if !isUnusable || c.GrantExact != nil { // No other block contains an exact address.
			break
		}
	}

	var conflict *lease.ClaimConflict
	if !errors.As(err, &conflict) {
		return err
	}

	return &claimConflictError{fmt.Sprintf("host %s still claims block %s of subnet %s, so this host does not use the overlapping block that the cluster granted to it; see the alarm in isthmus status",
		b.cfg.Ledger.State().HostName(conflict.Host), conflict.Claim.Block, p.key)}
}

func (b *blockManager) acquireOnce(ctx context.Context, p *pool, c cluster.Command) error {
	var request uint64
	res, err := b.inAttachedPool(ctx, p, func() (res cluster.Result, err error) {
		request, res, err = b.proposeTracked(ctx, c)
		return res, err
	})
	if err != nil {
		return err
	}
	// After a crash, other hosts rely on what this host's copy of the cluster state reports. The copy must therefore
	// contain the lease of every block that this host uses.
	if err := b.awaitLocalCopy(ctx, res.Lease); err != nil {
		b.holdings.abandonRequest(request)
		return err
	}
	var conflict *lease.ClaimConflict
	if c, ok := b.findClaimConflicts(ctx, res.Lease.Claim())[res.Lease.ID]; ok { // may query other hosts
		conflict = &c
	}
	send, err := p.handleGrant(request, res, conflict)
	if conflict != nil && errors.Is(err, lease.ErrReleased) {
		return errors.Join(conflict, b.releaseDrained(ctx, p)) // A concurrent reconcile has found the same conflict first.
	}
	if len(send) > 0 {
		err = errors.Join(err, b.send(ctx, send))
	}
	return err
}

// awaitLocalCopy waits until the local copy of the cluster state contains a lease. If the wait times out, Run adds the
// block later.
func (b *blockManager) awaitLocalCopy(ctx context.Context, l cluster.Lease) error {
	ctx, cancel := context.WithTimeout(ctx, localCopyTimeout)
	defer cancel()
	if err := b.cfg.Ledger.Await(ctx, l.ID); err != nil {
		return fmt.Errorf("use newly leased block %s of subnet %s: the local copy of the cluster state is behind (%w); try again", l.Block, l.Pool, err)
	}
	return nil
}

// proposeTracked proposes a command and returns its request number. If the proposal fails, the request is abandoned; a
// later cluster state shows whether the command was applied.
func (b *blockManager) proposeTracked(ctx context.Context, c cluster.Command) (uint64, cluster.Result, error) {
	msg := b.holdings.beginRequest(c)
	res, err := b.propose(ctx, msg.Command)
	if err != nil {
		b.holdings.abandonRequest(msg.Request)
	}
	return msg.Request, res, err
}

// send proposes releases and applies the responses.
func (b *blockManager) send(ctx context.Context, releases []cluster.Command) error {
	var errs []error
	for len(releases) > 0 {
		accepted, err := b.sendBatch(ctx, releases)
		releases = releases[accepted:]

		if err == nil {
			continue
		}

		errs = append(errs, err)
		if !isRefusal(err) {
			break // the cluster is unreachable, so the next proposal would time out as well
		}

		releases = releases[1:]
	}

	return errors.Join(errs...)
}

// sendBatch proposes releases together, and returns how many leading releases are complete.
func (b *blockManager) sendBatch(ctx context.Context, releases []cluster.Command) (int, error) {
	ctx, cancel := context.WithTimeout(ctx, proposeTimeout)
	defer cancel()

	var requests []uint64
	for _, c := range releases {
		request := b.holdings.beginRequest(c).Request
		requests = append(requests, request)

		defer b.holdings.abandonRequest(request) // This has no effect after a response.
	}

	accepted, latest, err := b.cfg.Ledger.ProposeAll(ctx, releases)
	if _, isNotHeld := asRefusal(err, cluster.NotHeld); isNotHeld { // This host has nothing left to release.
		latest.Index = max(latest.Index, b.cfg.Ledger.State().Index)
		accepted++
		err = nil
	}

	for n, request := range requests[:accepted] {
		if err := b.holdings.handleRelease(request, cluster.Result{Index: latest.Index}); err != nil {
			return n, err
		}
	}

	return accepted, err
}

// releaseDrained sends all releases of a pool that may not have reached the cluster yet. Calls run one at a time, because
// Run would otherwise repeat the releases that a recall is sending.
func (b *blockManager) releaseDrained(ctx context.Context, p *pool) error {
	if len(p.releases()) == 0 {
		return nil
	}

	select {
	case p.releaseLock <- struct{}{}:
		defer func() { <-p.releaseLock }()
	case <-ctx.Done():
		return fmt.Errorf("wait for an earlier release in pool %s: %w", p.key, ctx.Err())
	}

	return b.send(ctx, p.releases())
}

// The methods below update the local block state. The blockManager methods above communicate with the cluster.

// beginRequest assigns a request number to a command that is about to be sent.
func (h *holdings) beginRequest(c cluster.Command) lease.Message {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.keeper.BeginRequest(c)
}

// abandonRequest abandons a request that received no response.
func (h *holdings) abandonRequest(request uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.keeper.Abandon(request)
}

// handleRelease applies the response to a release.
func (h *holdings) handleRelease(request uint64, res cluster.Result) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	step, err := h.keeper.HandleResponse(request, res, nil)
	if err != nil {
		return err
	}
	return h.commit(step)
}

// handleGrant adds a granted block. If another host claims the block, it stays unused, and the caller must send the
// returned commands to release it.
func (p *pool) handleGrant(request uint64, res cluster.Result, conflict *lease.ClaimConflict) ([]cluster.Command, error) {
	h := p.holdings
	r := h.cfg.Ledger.State()
	h.mu.Lock()
	defer h.mu.Unlock()
	if p.rec == nil {
		h.keeper.Abandon(request)
		return nil, p.checkAttached()
	}
	// Store the pool together with the block, because the block may contain a gateway or a reserved address that the
	// stored pool does not list yet.
	rec := p.recordAfter(res)
	step, err := h.keeper.HandleResponse(request, res, conflict)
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

// releases returns all releases that may not have reached the cluster yet.
func (p *pool) releases() []cluster.Command {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	return p.holdings.keeper.Releases(p.key)
}

// drain starts releasing blocks, which must be empty. No address is allocated from them afterward. The caller must hold
// holdings.mu.
func (p *pool) drain(leases []uint64) error {
	if len(leases) == 0 {
		return nil
	}
	s, err := p.holdings.keeper.Drain(p.key, leases...)
	if err != nil {
		return err
	}
	return p.holdings.commit(s)
}

// drainAddress starts releasing addresses of one block. The caller must hold holdings.mu.
func (p *pool) drainAddress(r *cluster.State, a netip.Addr, more ...netip.Addr) error {
	s, err := p.holdings.keeper.DrainAddress(p.key, p.scope(r, netip.Prefix{}), a, more...)
	if err != nil {
		return err
	}
	return p.holdings.commit(s)
}

// drainAll starts releasing all blocks.
func (p *pool) drainAll() error {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	return p.drain(slices.Collect(maps.Keys(p.Blocks)))
}

// drainSpare starts releasing addresses that another host needs: all empty blocks or, if there are none, one free
// address. It returns false if this host has nothing to spare.
func (p *pool) drainSpare() (bool, error) {
	r := p.holdings.cfg.Ledger.State()
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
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
	p.leaseAheadAfter = p.holdings.cfg.Now().Add(leaseAheadPause)
	if len(empty) > 0 {
		return true, p.drain(empty)
	}
	return true, p.drainAddress(r, spare)
}

// drainRecalled starts releasing addresses that another host has recalled, with one write for each block. It returns a
// refusal if an address is in use.
func (p *pool) drainRecalled(addrs []netip.Addr) error {
	r := p.holdings.cfg.Ledger.State()

	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()

	byLease := map[uint64][]netip.Addr{}
	for _, a := range addrs {
		b, ok := p.Covering(a)
		if !ok || b.Draining {
			continue // the release may already be in progress
		}
		if err := p.checkRecallable(r, a); err != nil {
			return err
		}

		byLease[b.Lease] = append(byLease[b.Lease], a)
	}

	for _, inBlock := range byLease {
		// Leasing ahead could take the addresses back before the other host leases them.
		p.leaseAheadAfter = p.holdings.cfg.Now().Add(leaseAheadPause)

		if err := p.drainAddress(r, inBlock[0], inBlock[1:]...); err != nil {
			return err
		}
	}

	return nil
}

// checkRecallable returns a refusal that names the user of an address, if it has one. The caller must hold holdings.mu.
func (p *pool) checkRecallable(r *cluster.State, a netip.Addr) error {
	host := p.holdings.cfg.Host

	switch u, used := p.Used[a]; {
	case used && u.Name == HostEndpointName:
		return refuseRecall(host, fmt.Errorf("address %s of subnet %s is the address of host %s in the network; choose another address", a, p.key, r.HostName(host)))
	case used:
		who := "a container"
		if u.Name != "" {
			who = u.Name
		}
		return refuseRecall(host, errUsedBy(p, a, who+" on "+r.HostName(host)))
	case p.Taken(a):
		return refuseRecall(host, fmt.Errorf("address %s of subnet %s is being assigned to a container or a gateway on %s; choose another address", a, p.key, r.HostName(host)))
	}

	return nil
}
