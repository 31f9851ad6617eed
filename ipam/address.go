package ipam

import (
	"context"
	"errors"
	"fmt"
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
		allocate := func() error { return i.allocateExact(ctx, p, requested, name) }
		_, err = i.lan.allocateProbed(ctx, p, requested, func() (netip.Prefix, error) { return result, i.takeFromHost(ctx, p.key, requested, allocate) })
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
		isOtherUser := isOtherContainer || user.Name == HostEndpointName
		if isOtherUser && !i.pastGracePeriod(user) {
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

// UsesDHCP reports whether a local Docker network was created on the pool with --ipam-opt dhcp=on. IPv6 pools never use
// DHCP; for them, it reports whether the most recent request for the pool had the option.
func (h *holdings) UsesDHCP(key cluster.PoolKey) bool {
	h.mu.Lock()
	defer h.mu.Unlock()

	p, ok := h.pools[key]
	return ok && (p.wantsDHCP || slices.ContainsFunc(p.networks(), func(id poolID) bool { return id.dhcp }))
}
