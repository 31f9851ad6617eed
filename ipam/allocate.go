package ipam

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// Docker tries the next subnet of a network only if it receives a sentinel error that a plugin cannot return (moby,
// endpoint.assignAddressVersion). This package therefore tries the other subnets itself. Docker records such an address
// under the PoolID of the first subnet.

// allocateInAny allocates an address from p or, if p is full, from another subnet of the same network.
func (i *IPAM) allocateInAny(ctx context.Context, p *pool, within netip.Prefix, name string) (netip.Prefix, error) {
	a, err := i.allocate(ctx, p, within, name)
	full := (*poolFullError)(nil)
	if err == nil || !errors.As(err, &full) {
		return netip.PrefixFrom(a, p.key.Prefix.Bits()), err
	}
	text := full.text
	temporary := problem.IsTemporary(err)
	for _, q := range i.otherSubnets(p) {
		for _, within := range locked(q, (*poolState).ranges) {
			a, err := i.allocate(ctx, q, within, name)
			if err == nil {
				return netip.PrefixFrom(a, q.key.Prefix.Bits()), nil
			}
			if !errors.As(err, &full) {
				return netip.Prefix{}, err
			}
			text += "; " + full.text
			temporary = temporary || problem.IsTemporary(err)
		}
	}
	if temporary {
		return netip.Prefix{}, problem.Temporary(&poolFullError{text, false})
	}
	return netip.Prefix{}, &poolFullError{text, false}
}

// otherSubnets returns the locally attached pools that share a network with p and have the same address family.
func (i *IPAM) otherSubnets(p *pool) []*pool {
	var keys []cluster.PoolKey
	for _, n := range i.cfg.Ledger.State().Networks {
		if slices.Contains(n.Pools, p.key) && n.HeldBy(i.cfg.Host) {
			keys = append(keys, n.Pools...)
		}
	}
	var out []*pool
	for _, key := range cluster.PoolSet(keys) {
		if q, ok := i.find(key); ok && q != p && key.Prefix.Addr().Is4() == p.key.Prefix.Addr().Is4() {
			out = append(out, q)
		}
	}
	return out
}

// allocate allocates any free address in a range to an endpoint.
func (i *IPAM) allocate(ctx context.Context, p *pool, within netip.Prefix, name string) (netip.Addr, error) {
	if err := i.blocks.awaitTrusted(ctx); err != nil {
		return netip.Addr{}, err
	}
	if a, ok, err := i.reuseByName(p, name); ok || err != nil {
		return a, err
	}
	manual := i.cfg.Driver.VPNGateway(p.key)
	a, err := p.allocate(within, name, false, manual)
	if !errors.Is(err, lease.ErrNoFreeAddress) {
		return a, err
	}
	a, err = i.allocateFromNewBlock(ctx, p, within, name)
	if err == nil {
		return a, nil
	}
	// As a last resort, use an address that is retained for an earlier --ip.
	if a, err := p.allocate(within, name, true, manual); err == nil {
		return a, nil
	}
	if full := (*poolFullError)(nil); errors.As(err, &full) {
		return netip.Addr{}, err
	}
	return netip.Addr{}, problem.Temporary(fmt.Errorf("this host has no free address in subnet %s and cannot lease more: %w", p.key, err))
}

// allocateFromNewBlock leases blocks until it can allocate an address.
func (i *IPAM) allocateFromNewBlock(ctx context.Context, p *pool, within netip.Prefix, name string) (netip.Addr, error) {
	done, err := i.blocks.lockProposals(ctx, p)
	if err != nil {
		return netip.Addr{}, err
	}
	defer done()
	for {
		if a, err := p.allocate(within, name, false, i.cfg.Driver.VPNGateway(p.key)); !errors.Is(err, lease.ErrNoFreeAddress) {
			return a, err
		}
		if err := i.blocks.leaseOrRecall(ctx, p, within); err != nil {
			return netip.Addr{}, err
		}
	}
}

// reuseByName reassigns the address that is still allocated to an endpoint of this name, provided that no live endpoint
// uses it. Such allocations remain when Docker does not release them because of an unclean shutdown.
func (i *IPAM) reuseByName(p *pool, name string) (netip.Addr, bool, error) {
	if name == "" {
		return netip.Addr{}, false, nil
	}
	old := p.filterUses(func(u lease.Use) bool { return u.Name == name && i.pastGracePeriod(u) })
	for _, a := range slices.SortedFunc(maps.Keys(old), netip.Addr.Compare) {
		if i.isLive(p, a) || a == i.cfg.Driver.VPNGateway(p.key) {
			continue
		}
		switch err := p.reassign(a, old[a].Seq, name); {
		case err == nil:
			return a, true, nil
		case !isContended(err):
			return a, false, err
		}
	}
	return netip.Addr{}, false, nil
}

// poolFullError reports that a pool has no free address.
type poolFullError struct {
	text            string
	noUsableAddress bool // the pool has no usable address for containers at all
}

func (e *poolFullError) Error() string { return e.text }

// fullError returns the error for a full pool. The error lists how many addresses each host holds, and which hosts did
// not respond to the recall.
func (p *pool) fullError(within netip.Prefix, unresponsive []cluster.HostID) error {
	r, own := p.holdings.cfg.Ledger.State(), p.holdings.cfg.Host
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	s := p.scope(r, within)
	held := map[string]int{}
	for _, l := range r.LeasesOf(p.key, "") {
		if l.Holder != own {
			held[r.HostName(l.Holder)] += countLeased(s, l)
		}
	}
	for a := range p.Used {
		if s.Within.Contains(a) {
			held[r.HostName(own)]++
		}
	}
	var hosts []string
	for name, n := range held {
		if n > 0 {
			hosts = append(hosts, fmt.Sprintf("%s %d", name, n))
		}
	}
	slices.Sort(hosts)
	what := "subnet " + p.key.Prefix.String()
	if s.Within != p.key.Prefix {
		what = fmt.Sprintf("range %s of %s", s.Within, what)
	}
	if p.key.Space != "" {
		what += " in space " + p.key.Space
	}
	if len(hosts) == 0 {
		return &poolFullError{what + " has no usable address for containers; create a larger network", true}
	}
	text := fmt.Sprintf("%s is full: all %d addresses are allocated (per host: %s); release an address or create a larger network", what, s.Size(s.Within), strings.Join(hosts, ", "))
	if len(unresponsive) > 0 {
		var names []string
		for _, id := range unresponsive {
			names = append(names, r.HostName(id))
		}
		slices.Sort(names)
		verb, possessive := "is", "its"
		if len(names) > 1 {
			verb, possessive = "are", "their"
		}
		text += fmt.Sprintf(" (%s %s not responding, so %s unused addresses cannot be reclaimed now; `isthmus node rm` releases the addresses of a host that is permanently gone)", strings.Join(names, ", "), verb, possessive)

		return problem.Temporary(&poolFullError{text, false})
	}
	return &poolFullError{text, false}
}

// hasUsableAddress reports whether a block contains any address that an endpoint can use. The cluster automatically
// ends a lease that has none.
func (p *poolState) hasUsableAddress(r *cluster.State, b lease.Block) bool {
	return countLeased(p.scope(r, netip.Prefix{}), cluster.Lease{Block: b.Prefix, Without: b.Holes}) > 0
}

// countLeased returns the number of usable addresses in s that l covers.
func countLeased(s lease.Scope, l cluster.Lease) int {
	n := s.Size(lease.Intersect(l.Block, s.Within))
	for _, a := range l.Without {
		if s.Within.Contains(a) && s.Usable(a) {
			n--
		}
	}
	return n
}

// allocate allocates a free address from the active blocks. If exact is set, it may also use blocks that are retained
// for an earlier --ip. It skips the address in except, if there is one.
func (p *pool) allocate(within netip.Prefix, name string, exact bool, except netip.Addr) (netip.Addr, error) {
	h := p.holdings
	h.mu.Lock()
	if err := p.checkAttached(); err != nil {
		h.mu.Unlock()
		return netip.Addr{}, err
	}
	scope := p.scope(h.cfg.Ledger.State(), within)
	scope.Highest = name == HostEndpointName
	if except.IsValid() {
		scope.Reserved = append(slices.Clip(scope.Reserved), except)
	}
	s, a, err := h.keeper.Allocate(p.key, scope, name, exact, h.cfg.Now())
	if err != nil {
		h.mu.Unlock()
		return a, err
	}
	return a, p.commitAllocation(a, s)
}

// allocateExact allocates a specific address from this host's active blocks. It returns lease.ErrUncovered if no active
// block covers the address. If the error is lease.ErrInUse, it also returns the current allocation.
func (p *pool) allocateExact(a netip.Addr, name string) (lease.Use, error) {
	h := p.holdings
	h.mu.Lock()
	for {
		err := p.checkAttached()
		if err == nil {
			err = p.checkAssignable(h.cfg.Ledger.State(), a)
		}
		var s lease.Step
		if err == nil {
			s, err = h.keeper.AllocateExact(p.key, a, name, h.cfg.Now())
		}
		switch {
		case err == nil:
			return lease.Use{}, p.commitAllocation(a, s)
		case errors.Is(err, lease.ErrBusy):
			h.stepDone.Wait()
		default:
			defer h.mu.Unlock()
			return p.Used[a], err
		}
	}
}

// reassign transfers an allocated address to a new user. It fails if the allocation that the caller observed,
// identified by seq, has ended in the meantime.
func (p *pool) reassign(a netip.Addr, seq uint64, name string) error {
	h := p.holdings
	h.mu.Lock()
	s, err := h.keeper.Reassign(p.key, a, seq, name, h.cfg.Now())
	if err != nil {
		h.mu.Unlock()
		return err
	}
	return p.commitAllocation(a, s)
}

// commitAllocation stores a step that allocates an address, and then checks that this host did not lose the block
// during the write. The caller must hold holdings.mu, which commitAllocation releases.
func (p *pool) commitAllocation(a netip.Addr, s lease.Step) error {
	if err := p.holdings.storeAndUnlock(s); err != nil {
		return err
	}
	p.holdings.mu.Lock()
	b, ok := p.Covering(a)
	p.holdings.mu.Unlock()
	if !ok || b.Draining {
		lost := fmt.Errorf("address %s: this host lost the lease on the block during the allocation; try again", a)
		return errors.Join(problem.Temporary(lost), p.free(a))
	}
	return nil
}

// free releases an address. It does nothing if the address is not allocated. The release is stored on disk before free
// returns and before the address can be allocated again.
func (p *pool) free(a netip.Addr) error {
	_, err := p.freeIf(a, func(lease.Use) bool { return true })
	return err
}

// freeIf is like free, but releases the address only if its allocation satisfies match. It reports whether the
// allocation matched.
func (p *pool) freeIf(a netip.Addr, match func(lease.Use) bool) (bool, error) {
	h := p.holdings
	h.mu.Lock()
	for p.Busy(a) {
		h.stepDone.Wait()
	}
	if u, ok := p.Used[a]; !ok || !match(u) {
		h.mu.Unlock()
		return false, nil
	}
	s, _ := h.keeper.Free(p.key, a, h.cfg.Now())
	return true, h.storeAndUnlock(s)
}

// filterUses returns a copy of the allocations that satisfy match.
func (p *pool) filterUses(match func(lease.Use) bool) map[netip.Addr]lease.Use {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	out := map[netip.Addr]lease.Use{}
	for a, u := range p.Used {
		if match(u) {
			out[a] = u
		}
	}
	return out
}

// pastGracePeriod reports whether an allocation is old enough that the network driver must know its endpoint by now.
func (h *holdings) pastGracePeriod(u lease.Use) bool {
	return u.Seq == 0 || h.cfg.Now().Sub(u.Since) >= endpointGracePeriod
}

// Free releases an address. It does nothing if the address is not allocated. The release is stored on disk before Free
// returns and before the address can be allocated again.
func (h *holdings) Free(_ context.Context, key cluster.PoolKey, a netip.Addr) error {
	h.mu.Lock()
	p, ok := h.pools[key]
	h.mu.Unlock()
	if !ok {
		return nil
	}
	return p.free(a)
}

// Adopt records an address that a running container uses but that is missing from the database, which happens after a
// disk rollback. The name is used only for display. If no local block covers the address, the address is leased as soon
// as possible, and an alarm is raised until then.
func (h *holdings) Adopt(key cluster.PoolKey, a netip.Addr, name string) error {
	if !key.Prefix.Contains(a) {
		return fmt.Errorf("adopt address %s: not in subnet %s", a, key)
	}
	h.mu.Lock()
	p := h.pool(key)
	s, ok := h.keeper.Adopt(key, a, name, h.cfg.Now())
	if !ok {
		h.mu.Unlock()
		return nil // already recorded
	}
	p.unconfirmed[a] = !h.keeper.Confirmed
	b, covered := p.Covering(a)
	p.alarm(problem.New(problem.AddressFound, problem.Facts{Address: a.String()}), h.cfg.Now(), a)
	h.cfg.Log.WithFields(map[string]any{"pool": key.String(), "address": a.String(), "name": name, "covered": covered && !b.Draining}).
		Error("a running container uses an address that this host has no record of")
	return h.storeAndUnlock(s)
}
