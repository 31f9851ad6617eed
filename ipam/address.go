package ipam

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"

	docker "github.com/docker/go-plugins-helpers/ipam"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// RequestAddress allocates a gateway, an auxiliary address of a network that Docker is creating, or an endpoint
// address. The address is stored on disk before RequestAddress returns.
func (i *IPAM) RequestAddress(ctx context.Context, req *docker.RequestAddressRequest) (*docker.RequestAddressResponse, error) {
	id, err := parsePoolID(req.PoolID)
	if err != nil {
		return nil, err
	}

	limit := callTimeout
	if WaitsForDHCP(req) {
		limit = dhcpCallTimeout
	}

	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()

	p, creating, err := i.poolInUse(id)
	if err != nil {
		return nil, err
	}

	var requested netip.Addr
	if req.Address != "" {
		if requested, err = parseAddress(p.key.Prefix, req.Address); requested.IsValid() && err != nil {
			for _, q := range i.otherSubnets(p) { // The address may be from another subnet if p was full.
				if q.key.Prefix.Contains(requested) {
					p = q
					err = nil
				}
			}
		}

		if err != nil {
			return nil, err
		}
	}

	name := req.Options[endpointName]
	result := netip.PrefixFrom(requested, p.key.Prefix.Bits())
	isGateway := req.Options[requestType] == gatewayType
	isAuxiliary := requested.IsValid() && creating && name == ""

	switch {
	case isGateway:
		var gateway netip.Addr
		gateway, err = i.dockerGateway(ctx, p, id, requested)
		result = netip.PrefixFrom(gateway, p.key.Prefix.Bits())
	case isAuxiliary:
		err = i.reserveAuxiliary(ctx, p, requested)
	case id.dhcp:
		result, err = i.lan.obtain(ctx, p, Endpoint{Name: name, MAC: req.Options[endpointMAC], Want: requested}, i.allocateExact)
	case requested.IsValid():
		_, err = i.lan.allocateProbed(ctx, p, requested, func() (netip.Prefix, error) { return result, i.allocateExact(ctx, p, requested, name) })
	default:
		result, err = i.lan.allocateProbed(ctx, p, requested, func() (netip.Prefix, error) { return i.allocateInAny(ctx, p, id.within, name) })
	}

	if err != nil {
		return nil, err
	}

	if (isGateway || isAuxiliary) && p.key.Prefix.Addr().Is4() {
		i.creation.begin(ctx, p.key)
	}
	if !isGateway && i.cfg.Driver.Routed(p.key) {
		result = netip.PrefixFrom(result.Addr(), result.Addr().BitLen())
	}

	return &docker.RequestAddressResponse{Address: result.String(), Data: map[string]string{}}, nil
}

// WaitsForDHCP reports whether handling req may involve waiting for a DHCP server.
func WaitsForDHCP(req *docker.RequestAddressRequest) bool {
	id, err := parsePoolID(req.PoolID)
	return err == nil && id.dhcp && req.Address == "" && req.Options[requestType] != gatewayType
}

// ReleaseAddress releases an endpoint address. Releasing an unknown address is not an error. Gateway and auxiliary
// addresses are not released, because they belong to the pool on all hosts.
func (i *IPAM) ReleaseAddress(ctx context.Context, req *docker.ReleaseAddressRequest) error {
	id, err := parsePoolID(req.PoolID)
	if err != nil {
		return nil
	}

	a, err := netip.ParseAddr(req.Address)
	if err != nil {
		return nil
	}

	a = a.Unmap().WithZone("")
	key := i.poolOf(id.key, a)
	if a.Is6() && i.cfg.Driver.HasEndpoint(key, a) {
		// If a sysctl disables IPv6 in a container, Docker Engine 29 releases the IPv6 address while the container is
		// running, and does not notify the network driver. Keep the address for now; sweep releases it once the
		// endpoint is gone.
		return nil
	}

	err = i.Free(ctx, key, a)
	if err == nil && id.dhcp {
		err = i.lan.release(ctx, key, a) // Do not defer this: a restarting container requests the address next.
	}

	return err
}

// allocateExact allocates the address that the user requested with --ip. It leases the address from the cluster if no
// local block covers it.
func (i *IPAM) allocateExact(ctx context.Context, p *pool, a netip.Addr, name string) error {
	if err := i.blocks.awaitTrusted(ctx); err != nil {
		return err
	}
	if err := i.allocateExactLocal(p, a, name); !errors.Is(err, lease.ErrUncovered) {
		return err
	}

	done, err := i.blocks.lockProposals(ctx, p)
	if err != nil {
		return err
	}
	defer done()

	for range 3 {
		// Another host may request the same address and recall it before it is allocated here, so retry.
		if err := i.blocks.leaseExact(ctx, p, a); err != nil && !errors.Is(err, lease.ErrReleased) {
			return err
		}
		if err := i.allocateExactLocal(p, a, name); !errors.Is(err, lease.ErrUncovered) {
			return err
		}
	}

	return fmt.Errorf("address %s: another host reclaimed the address before this host could assign it; try again", a)
}

// allocateExactLocal allocates a specific address from this host's active blocks. It returns lease.ErrUncovered if no
// active block covers the address.
func (i *IPAM) allocateExactLocal(p *pool, a netip.Addr, name string) error {
	for {
		user, err := p.allocateExact(a, name)
		if !errors.Is(err, lease.ErrInUse) {
			return err
		}

		if i.isLive(p, a) {
			return i.errInUse(p, a, user.Name)
		}

		isOtherContainer := name != "" && user.Name != "" && name != user.Name
		if isOtherContainer && !i.pastGracePeriod(user) {
			return i.errInUse(p, a, user.Name)
		}

		// Either Docker repeated the request, or the allocation is left over from an unclean shutdown.
		if err := p.reassign(a, user.Seq, name); !isContended(err) {
			return err
		}
	}
}

// isContended reports whether err means that an address has been, or is about to be, assigned to another user.
func isContended(err error) bool {
	return errors.Is(err, lease.ErrInUse) || errors.Is(err, lease.ErrUncovered) || errors.Is(err, lease.ErrBusy)
}

// errInUse returns the error for an address that is already in use. The error names the user that gossip reports, or
// else the user that this host has recorded.
func (i *IPAM) errInUse(p *pool, a netip.Addr, name string) error {
	if name == HostEndpointName {
		return fmt.Errorf("address %s of subnet %s is this host's own address in the network; choose another address", a, p.key)
	}

	who := i.cfg.Driver.AddressOwner(p.key, a)
	if who == "" {
		who = "this host"
		if name != "" {
			who = name + " on this host"
		}
	}

	return errUsedBy(p, a, who)
}

func errUsedBy(p *pool, a netip.Addr, who string) error {
	return fmt.Errorf("address %s of subnet %s is in use by %s; choose another address or release this one first", a, p.key, who)
}

// isLive reports whether an allocated address has an endpoint. The network driver cannot see endpoints in the networks
// of other drivers, so their addresses always count as live.
func (i *IPAM) isLive(p *pool, a netip.Addr) bool {
	return i.cfg.Driver.AddressInUse(p.key, a) || !i.knowsEndpoints(p)
}

// knowsEndpoints reports whether the network driver knows all endpoints in a pool. This is the case if the driver has a
// network on the pool, or if no Docker network uses the pool.
func (i *IPAM) knowsEndpoints(p *pool) bool { return i.cfg.Driver.UsesPool(p.key) || !i.Holds(p.key) }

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

// UsesDHCP reports whether a local Docker network was created on the pool with --ipam-opt dhcp=on. IPv6 pools never use
// DHCP; for them, it reports whether the most recent request for the pool had the option.
func (h *holdings) UsesDHCP(key cluster.PoolKey) bool {
	h.mu.Lock()
	defer h.mu.Unlock()

	p, ok := h.pools[key]
	return ok && (p.wantsDHCP || slices.ContainsFunc(p.networks(), func(id poolID) bool { return id.dhcp }))
}
