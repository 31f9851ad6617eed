package ipam

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// HostEndpointName is recorded in place of a container name for addresses that belong to the host itself. It is not a
// valid container name.
const HostEndpointName = "this host"

// HostAddress allocates an address of a pool for the host itself. It chooses the highest free address, because users
// tend to assign low addresses to containers.
//
// The address stays allocated until ReleaseHostAddress is called, or until Driver.AddressInUse has reported it as unused for a
// minute. If the host already has an address that is not live, HostAddress returns that address again. If the pool is
// full, the address may come from another subnet of the same network.
func (i *IPAM) HostAddress(ctx context.Context, key cluster.PoolKey) (netip.Addr, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	p, ok := i.find(key)
	if !ok || !i.Holds(key) {
		return netip.Addr{}, fmt.Errorf("pool %s is not used by any network on this host", key)
	}

	full := (*poolFullError)(nil)
	var result netip.Prefix
	var err error

	for _, id := range locked(p, (*poolState).networks) {
		if id.dhcp {
			result, err = i.lan.obtain(ctx, p, Endpoint{Name: HostEndpointName}, i.allocateExact)
		} else {
			result, err = i.lan.allocateProbed(ctx, p, netip.Addr{}, func() (netip.Prefix, error) { return i.allocateForHost(ctx, p, id.within) })
		}

		if err == nil || !errors.As(err, &full) {
			break
		}
	}

	return result.Addr(), err
}

// allocateForHost allocates a host address from the top of a range. If no such address can be leased, it falls back to
// this host's blocks, so that a network can be re-created while no other host is reachable.
func (i *IPAM) allocateForHost(ctx context.Context, p *pool, within netip.Prefix) (netip.Prefix, error) {
	if err := i.blocks.awaitTrusted(ctx); err != nil {
		return netip.Prefix{}, err
	}

	a, ok, err := i.reuseByName(p, HostEndpointName)
	if ok || err != nil {
		return netip.PrefixFrom(a, p.key.Prefix.Bits()), err
	}
	if a, err = i.allocateHighest(ctx, p, within); err == nil {
		return netip.PrefixFrom(a, p.key.Prefix.Bits()), nil
	}

	i.cfg.Log.WithField("pool", p.key.String()).WithError(err).Info("cannot lease a host address from the top of the range; allocating from this host's blocks instead")

	return i.allocateInAny(ctx, p, within, HostEndpointName)
}

// allocateHighest allocates the highest address that is not leased to another host. All hosts may compete for that
// address at the same time, so after each lost attempt a host picks at random from a larger set of candidates.
func (i *IPAM) allocateHighest(ctx context.Context, p *pool, within netip.Prefix) (netip.Addr, error) {
	ctx, cancel := context.WithTimeout(ctx, taskTimeout)
	defer cancel()

	const maxCandidates = 4096
	lost := map[netip.Addr]bool{}
	for candidates := 1; ; candidates = min(4*candidates, maxCandidates) {
		free := p.hostCandidates(within, candidates, lost)
		if len(free) == 0 {
			return netip.Addr{}, errors.New("all free addresses are leased to other hosts")
		}

		a := free[rand.IntN(len(free))]
		_, err := p.allocateExact(a, HostEndpointName)
		if errors.Is(err, lease.ErrUncovered) {
			if err = i.blocks.leaseFree(ctx, p, a); err == nil {
				_, err = p.allocateExact(a, HostEndpointName)
			}
		}

		if _, held := asRefusal(err, cluster.Held); !held && !isContended(err) {
			return a, err
		}

		lost[a] = true
	}
}

// hostCandidates returns up to n candidate host addresses from the top of a range. If the host still holds the lease on
// its previous address, that address is the only candidate.
func (p *pool) hostCandidates(within netip.Prefix, n int, lost map[netip.Addr]bool) []netip.Addr {
	r := p.holdings.cfg.Ledger.State()
	foreign := slices.DeleteFunc(r.LeasesOf(p.key, ""), func(l cluster.Lease) bool { return l.Holder == p.holdings.cfg.Host })

	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()

	s := p.scope(r, within)
	taken := func(a netip.Addr) bool { return lost[a] || p.Taken(a) }
	for _, b := range p.Active(true) {
		a := b.Prefix.Addr()
		wasHostAddr := b.Exact && p.Freed[a].Name == HostEndpointName

		if wasHostAddr && s.Within.Contains(a) && s.Usable(a) && !taken(a) {
			return []netip.Addr{a}
		}
	}

	return s.HighestOutside(foreign, n, taken)
}

// ReleaseHostAddress releases an address that HostAddress returned. It ignores any other address.
func (i *IPAM) ReleaseHostAddress(ctx context.Context, key cluster.PoolKey, a netip.Addr) error {
	if i.NameOf(key, a) != HostEndpointName {
		return nil
	}
	if err := i.Free(ctx, key, a); err != nil {
		return err
	}

	// Docker releases the pool before it deletes the network, so ReleasePool has skipped this address.
	if i.cfg.DHCP != nil && !i.Holds(key) {
		defer i.cfg.DHCP.ReleaseIdle(ctx, key)
	}

	return i.lan.release(ctx, key, a)
}

// takeFromHost calls take, which claims an address that a user has specified. If the host itself has that address, it moves
// to another one, and take is repeated. The move is completed even if the caller stops waiting, so that a second attempt succeeds.
func (i *IPAM) takeFromHost(ctx context.Context, key cluster.PoolKey, a netip.Addr, take func() error) error {
	if err := take(); err == nil || i.NameOf(key, a) != HostEndpointName {
		return err
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), proposeTimeout)
	defer cancel()

	i.hostMove.Lock()
	defer i.hostMove.Unlock()

	if err := i.cfg.Driver.VacateHostAddr(ctx, key, a); err != nil {
		return fmt.Errorf("address %s is the address of host %s, which cannot move to another one: %w", a, i.cfg.Ledger.State().HostName(i.cfg.Host), err)
	}

	return take()
}
