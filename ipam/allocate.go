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

// Docker tries the next subnet of a network only after an error value that a
// plugin cannot return (moby, endpoint.assignAddressVersion). So this package tries
// the other subnets itself. Docker stores such an address under the PoolID of the
// first one.

// allocateInAny hands out an address of a pool or, if that is full, of another
// subnet of the network.
func (i *IPAM) allocateInAny(ctx context.Context, p *pool, within netip.Prefix, name string) (netip.Prefix, error) {
	a, err := i.allocate(ctx, p, within, name)
	full := (*poolFullError)(nil)
	if err == nil || !errors.As(err, &full) {
		return netip.PrefixFrom(a, p.key.Prefix.Bits()), err
	}
	text := full.text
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
		}
	}
	return netip.Prefix{}, &poolFullError{text, false}
}

// otherSubnets lists the other pools of the networks on a pool that have the same
// address family and are in use here.
func (i *IPAM) otherSubnets(p *pool) []*pool {
	var keys []cluster.PoolKey
	for _, n := range i.cfg.Ledger.Registry().Networks {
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

// allocate hands out any address of a range to an endpoint.
func (i *IPAM) allocate(ctx context.Context, p *pool, within netip.Prefix, name string) (netip.Addr, error) {
	if err := i.blocks.awaitTrusted(ctx); err != nil {
		return netip.Addr{}, err
	}
	if a, ok, err := i.reuseByName(p, name); ok || err != nil {
		return a, err
	}
	a, err := p.allocate(within, name, false)
	if !errors.Is(err, lease.ErrNone) {
		return a, err
	}
	a, err = i.allocateFromNewBlock(ctx, p, within, name)
	if err == nil {
		return a, nil
	}
	// Rather than fail, use what is kept for the return of some --ip.
	if a, err := p.allocate(within, name, true); err == nil {
		return a, nil
	}
	if full := (*poolFullError)(nil); errors.As(err, &full) {
		return netip.Addr{}, err
	}
	return netip.Addr{}, problem.Temporary(fmt.Errorf("this host has no free address in subnet %s and cannot lease more: %w", p.key, err))
}

// allocateFromNewBlock leases blocks until one of them has a free address.
func (i *IPAM) allocateFromNewBlock(ctx context.Context, p *pool, within netip.Prefix, name string) (netip.Addr, error) {
	done, err := i.blocks.takeTurn(ctx, p)
	if err != nil {
		return netip.Addr{}, err
	}
	defer done()
	for {
		if a, err := p.allocate(within, name, false); !errors.Is(err, lease.ErrNone) {
			return a, err
		}
		if err := i.blocks.leaseOrRecall(ctx, p, within); err != nil {
			return netip.Addr{}, err
		}
	}
}

// reuseByName hands out the address that an endpoint of this name had, if no live
// endpoint has it: Docker forgot it in an unclean shutdown.
func (i *IPAM) reuseByName(p *pool, name string) (netip.Addr, bool, error) {
	if name == "" {
		return netip.Addr{}, false, nil
	}
	old := p.usesThat(func(u lease.Use) bool { return u.Name == name && i.started(u) })
	for _, a := range slices.SortedFunc(maps.Keys(old), netip.Addr.Compare) {
		if i.live(p, a) {
			continue
		}
		switch err := p.renew(a, old[a].Seq, name); {
		case err == nil:
			return a, true, nil
		case !changedHands(err):
			return a, false, err
		}
	}
	return netip.Addr{}, false, nil
}

// poolFullError is the error of a pool without a free address.
type poolFullError struct {
	text  string
	never bool // it has no address for containers at all
}

func (e *poolFullError) Error() string { return e.text }

// fullError says which hosts have the addresses of a full pool, and which did not
// answer.
func (p *pool) fullError(within netip.Prefix, silent []cluster.HostID) error {
	r, own := p.held.cfg.Ledger.Registry(), p.held.cfg.Host
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	s := p.scope(r, within)
	held := map[string]int{}
	for _, l := range r.LeasesOf(p.key, "") {
		if l.Holder != own {
			held[r.HostName(l.Holder)] += leased(s, l)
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
	if len(silent) > 0 {
		var names []string
		for _, id := range silent {
			names = append(names, r.HostName(id))
		}
		slices.Sort(names)
		verb, possessive := "is", "its"
		if len(names) > 1 {
			verb, possessive = "are", "their"
		}
		text += fmt.Sprintf(" (%s %s not responding, so %s unused addresses cannot be reclaimed now; `isthmus node rm` releases the addresses of a host that is permanently gone)", strings.Join(names, ", "), verb, possessive)
	}
	return &poolFullError{text, false}
}

// useful reports whether a block has any address for an endpoint. A lease without
// one ends by itself.
func (p *poolState) useful(r *cluster.Registry, b lease.Block) bool {
	return leased(p.scope(r, netip.Prefix{}), cluster.Lease{Block: b.Prefix, Without: b.Holes}) > 0
}

// leased counts the addresses of a scope that a lease covers.
func leased(s lease.Scope, l cluster.Lease) int {
	n := s.Size(lease.Common(l.Block, s.Within))
	for _, a := range l.Without {
		if s.Within.Contains(a) && s.Usable(a) {
			n--
		}
	}
	return n
}

// allocate hands out a free address of the active blocks. With exact it may use blocks
// that are kept for the return of some --ip.
func (p *pool) allocate(within netip.Prefix, name string, exact bool) (netip.Addr, error) {
	h := p.held
	h.mu.Lock()
	if err := p.errGone(); err != nil {
		h.mu.Unlock()
		return netip.Addr{}, err
	}
	scope := p.scope(h.cfg.Ledger.Registry(), within)
	scope.Highest = name == HostName
	s, a, err := h.keeper.Allocate(p.key, scope, name, exact, h.cfg.Now())
	if err != nil {
		h.mu.Unlock()
		return a, err
	}
	return a, p.use(a, s)
}

// take hands out a certain address if an active block of this host covers it; otherwise the
// error is lease.ErrUncovered. With lease.ErrInUse comes the present use.
func (p *pool) take(a netip.Addr, name string) (lease.Use, error) {
	h := p.held
	h.mu.Lock()
	for {
		err := p.errGone()
		if err == nil {
			err = p.assignable(h.cfg.Ledger.Registry(), a)
		}
		var s lease.Step
		if err == nil {
			s, err = h.keeper.Take(p.key, a, name, h.cfg.Now())
		}
		switch {
		case err == nil:
			return lease.Use{}, p.use(a, s)
		case errors.Is(err, lease.ErrBusy):
			h.stepDone.Wait()
		default:
			defer h.mu.Unlock()
			return p.Used[a], err
		}
	}
}

// renew hands an address that is in use to its next user, unless the use that the
// caller saw (seq) has ended.
func (p *pool) renew(a netip.Addr, seq uint64, name string) error {
	h := p.held
	h.mu.Lock()
	s, err := h.keeper.Renew(p.key, a, seq, name, h.cfg.Now())
	if err != nil {
		h.mu.Unlock()
		return err
	}
	return p.use(a, s)
}

// use stores a step that hands out an address, and checks that the cluster did not take
// the block meanwhile. The caller holds holdings.mu, which this releases.
func (p *pool) use(a netip.Addr, s lease.Step) error {
	if err := p.held.storeAndUnlock(s); err != nil {
		return err
	}
	p.held.mu.Lock()
	b, ok := p.Covering(a)
	p.held.mu.Unlock()
	if !ok || b.Draining {
		return errors.Join(fmt.Errorf("address %s: this host lost the lease on the block during the allocation; try again", a), p.free(a))
	}
	return nil
}

// free ends the use of an address; one that is not in use is no error. It is off
// the disk before this returns, and before anybody else can get it.
func (p *pool) free(a netip.Addr) error {
	_, err := p.freeIf(a, func(lease.Use) bool { return true })
	return err
}

// freeIf is free for a certain use. It reports whether there was one.
func (p *pool) freeIf(a netip.Addr, is func(lease.Use) bool) (bool, error) {
	h := p.held
	h.mu.Lock()
	for p.Busy(a) {
		h.stepDone.Wait()
	}
	if u, ok := p.Used[a]; !ok || !is(u) {
		h.mu.Unlock()
		return false, nil
	}
	s, _ := h.keeper.Free(p.key, a, h.cfg.Now())
	return true, h.storeAndUnlock(s)
}

// usesThat copies the uses that match.
func (p *pool) usesThat(match func(lease.Use) bool) map[netip.Addr]lease.Use {
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	out := map[netip.Addr]lease.Use{}
	for a, u := range p.Used {
		if match(u) {
			out[a] = u
		}
	}
	return out
}

// started reports whether an address was handed out so long ago that the driver must know
// its endpoint by now.
func (h *holdings) started(u lease.Use) bool {
	return u.Seq == 0 || h.cfg.Now().Sub(u.Since) >= startTime
}

// Free ends the use of an address; one that is not in use is no error. It is off
// the disk before this returns, and before anybody else can get it.
func (h *holdings) Free(_ context.Context, key cluster.PoolKey, a netip.Addr) error {
	h.mu.Lock()
	p, ok := h.pools[key]
	h.mu.Unlock()
	if !ok {
		return nil
	}
	return p.free(a)
}

// Adopt marks an address as used that was found in a running container but not on
// disk, because the disk was set back. name is for people. If no block of this
// host covers the address, it is leased as soon as possible, with an alarm until
// then.
func (h *holdings) Adopt(key cluster.PoolKey, a netip.Addr, name string) error {
	if !key.Prefix.Contains(a) {
		return fmt.Errorf("adopt address %s: not in subnet %s", a, key)
	}
	h.mu.Lock()
	p := h.pool(key)
	s, ok := h.keeper.Adopt(key, a, name, h.cfg.Now())
	if !ok {
		h.mu.Unlock()
		return nil // it is known
	}
	p.unconfirmed[a] = !h.keeper.Confirmed
	b, covered := p.Covering(a)
	p.alarm(problem.New(problem.AddressFound, problem.Facts{Address: a.String()}), h.cfg.Now(), a)
	h.cfg.Log.WithFields(map[string]any{"pool": key.String(), "address": a.String(), "name": name, "covered": covered && !b.Draining}).
		Error("a running container uses an address that this host has no record of")
	return h.storeAndUnlock(s)
}
