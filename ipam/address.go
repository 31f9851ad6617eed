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

// RequestAddress hands out an address: a gateway, an auxiliary address of a
// network that Docker is creating, or an endpoint's. The address is on disk
// before this returns.
func (i *IPAM) RequestAddress(ctx context.Context, req *docker.RequestAddressRequest) (*docker.RequestAddressResponse, error) {
	id, err := parsePoolID(req.PoolID)
	if err != nil {
		return nil, err
	}
	limit := callTime
	if WaitsForDHCP(req) {
		limit = dhcpCallTime
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	p, creating, err := i.poolInUse(id)
	if err != nil {
		return nil, err
	}
	var asked netip.Addr
	if req.Address != "" {
		if asked, err = parseAddress(p.key.Prefix, req.Address); asked.IsValid() && err != nil {
			for _, q := range i.otherSubnets(p) { // p was full when it was handed out
				if q.key.Prefix.Contains(asked) {
					p, err = q, nil
				}
			}
		}
		if err != nil {
			return nil, err
		}
	}
	name := req.Options[endpointName]
	answer := netip.PrefixFrom(asked, p.key.Prefix.Bits())
	isGateway := req.Options[requestType] == gatewayType
	isAuxiliary := asked.IsValid() && creating && name == ""
	switch {
	case isGateway:
		var gateway netip.Addr
		gateway, err = i.dockerGateway(ctx, p, id, asked)
		answer = netip.PrefixFrom(gateway, p.key.Prefix.Bits())
	case isAuxiliary:
		err = i.reserve(ctx, p, asked)
	case id.dhcp:
		answer, err = i.lan.obtain(ctx, p, Endpoint{Name: name, MAC: req.Options[endpointMAC], Want: asked}, i.takeExact)
	case asked.IsValid():
		_, err = i.lan.probed(ctx, p, asked, func() (netip.Prefix, error) { return answer, i.takeExact(ctx, p, asked, name) })
	default:
		answer, err = i.lan.probed(ctx, p, asked, func() (netip.Prefix, error) { return i.allocateInAny(ctx, p, id.within, name) })
	}
	if err != nil {
		return nil, err
	}
	if (isGateway || isAuxiliary) && p.key.Prefix.Addr().Is4() {
		i.creation.begin(ctx, p.key)
	}
	if !isGateway && i.cfg.Driver.Routed(p.key) {
		answer = netip.PrefixFrom(answer.Addr(), answer.Addr().BitLen())
	}
	return &docker.RequestAddressResponse{Address: answer.String(), Data: map[string]string{}}, nil
}

// WaitsForDHCP reports whether the answer to a request may have to wait for a DHCP server.
func WaitsForDHCP(req *docker.RequestAddressRequest) bool {
	id, err := parsePoolID(req.PoolID)
	return err == nil && id.dhcp && req.Address == "" && req.Options[requestType] != gatewayType
}

// ReleaseAddress frees an address; an unknown one is no error. Gateway and
// auxiliary addresses belong to the pool on all hosts, and stay.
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
		// Engine 29 gives back the IPv6 address of a container that has IPv6 switched off by a
		// sysctl, while it runs, and does not tell the network driver. sweep frees it afterwards.
		return nil
	}
	err = i.Free(ctx, key, a)
	if err == nil && id.dhcp {
		err = i.lan.release(ctx, key, a) // At once: a container that restarts requests it next.
	}
	return err
}

// takeExact hands out the address that the user asked for with --ip.
func (i *IPAM) takeExact(ctx context.Context, p *pool, a netip.Addr, name string) error {
	if err := i.blocks.awaitTrusted(ctx); err != nil {
		return err
	}
	if err := i.takeHeld(p, a, name); !errors.Is(err, lease.ErrUncovered) {
		return err
	}
	done, err := i.blocks.takeTurn(ctx, p)
	if err != nil {
		return err
	}
	defer done()
	for range 3 {
		// Another host may ask for the same address, and recall it from here.
		if err := i.blocks.leaseExact(ctx, p, a); err != nil && !errors.Is(err, lease.ErrGivenBack) {
			return err
		}
		if err := i.takeHeld(p, a, name); !errors.Is(err, lease.ErrUncovered) {
			return err
		}
	}
	return fmt.Errorf("address %s: another host reclaimed the address before this host could assign it; try again", a)
}

// takeHeld hands out a certain address if an active block of this host covers
// it; otherwise the error is lease.ErrUncovered.
func (i *IPAM) takeHeld(p *pool, a netip.Addr, name string) error {
	for {
		user, err := p.take(a, name)
		if !errors.Is(err, lease.ErrInUse) {
			return err
		}
		if i.live(p, a) || !i.started(user) && name != "" && user.Name != "" && name != user.Name {
			return i.errInUse(p, a, user.Name)
		}
		// Asked again, or left over by an unclean shutdown.
		if err := p.renew(a, user.Seq, name); !changedHands(err) {
			return err
		}
	}
}

// changedHands reports whether an address has a new user, or is about to have
// one.
func changedHands(err error) bool {
	return errors.Is(err, lease.ErrInUse) || errors.Is(err, lease.ErrUncovered) || errors.Is(err, lease.ErrBusy)
}

// errInUse is the error for an address that somebody uses, as gossip says or else
// this host.
func (i *IPAM) errInUse(p *pool, a netip.Addr, name string) error {
	if name == HostName {
		return fmt.Errorf("address %s of subnet %s is this host's own address in the network; choose another address", a, p.key)
	}
	who := i.cfg.Driver.WhoHolds(p.key, a)
	if who == "" {
		if who = "this host"; name != "" {
			who = name + " on this host"
		}
	}
	return usedBy(p, a, who)
}

func usedBy(p *pool, a netip.Addr, who string) error {
	return fmt.Errorf("address %s of subnet %s is in use by %s; choose another address or release this one first", a, p.key, who)
}

// live reports whether an address in use has an endpoint. The driver does not
// know those in networks of other drivers, so they count as live.
func (i *IPAM) live(p *pool, a netip.Addr) bool {
	return i.cfg.Driver.Live(p.key, a) || !i.knowsEndpoints(p)
}

// knowsEndpoints reports whether the driver knows all endpoints on a pool: it has
// a network there, or Docker has none.
func (i *IPAM) knowsEndpoints(p *pool) bool { return i.cfg.Driver.Networked(p.key) || !i.Holds(p.key) }

// HostName stands for the host itself where an address has the name of a
// container. No container can have this name.
const HostName = "this host"

// HostAddress hands out an address of a pool to the host itself. It is the
// highest one that is free, since people give low ones to containers. It stays the host's
// until ReleaseHostAddress, or until Driver.Live has denied it for a minute. One
// that was handed out before and is not live is handed out again. If the pool is
// full, the address may be one of another subnet of the same network.
func (i *IPAM) HostAddress(ctx context.Context, key cluster.PoolKey) (netip.Addr, error) {
	ctx, cancel := context.WithTimeout(ctx, callTime)
	defer cancel()
	p, ok := i.find(key)
	if !ok || !i.Holds(key) {
		return netip.Addr{}, fmt.Errorf("pool %s is not used by any network on this host", key)
	}
	full := (*poolFullError)(nil)
	var answer netip.Prefix
	var err error
	for _, id := range locked(p, (*poolState).networks) {
		if id.dhcp {
			answer, err = i.lan.obtain(ctx, p, Endpoint{Name: HostName}, i.takeExact)
		} else {
			answer, err = i.lan.probed(ctx, p, netip.Addr{}, func() (netip.Prefix, error) { return i.allocateForHost(ctx, p, id.within) })
		}
		if err == nil || !errors.As(err, &full) {
			break
		}
	}
	return answer.Addr(), err
}

// allocateForHost hands out an address from the end of a range. Where that cannot be leased, one of this host's blocks
// has to do: a network can be created again without any other host.
func (i *IPAM) allocateForHost(ctx context.Context, p *pool, within netip.Prefix) (netip.Prefix, error) {
	if err := i.blocks.awaitTrusted(ctx); err != nil {
		return netip.Prefix{}, err
	}
	a, ok, err := i.reuseByName(p, HostName)
	if ok || err != nil {
		return netip.PrefixFrom(a, p.key.Prefix.Bits()), err
	}
	if a, err = i.takeHighest(ctx, p, within); err == nil {
		return netip.PrefixFrom(a, p.key.Prefix.Bits()), nil
	}
	i.cfg.Log.WithField("pool", p.key.String()).WithError(err).Info("cannot lease a host address from the top of the range; allocating from this host's blocks instead")
	return i.allocateInAny(ctx, p, within, HostName)
}

// takeHighest takes the highest address that no other host has leased. All hosts may want that at once, so those that lose
// draw among ever more.
func (i *IPAM) takeHighest(ctx context.Context, p *pool, within netip.Prefix) (netip.Addr, error) {
	ctx, cancel := context.WithTimeout(ctx, taskTime)
	defer cancel()
	const most = 4096
	lost := map[netip.Addr]bool{}
	for among := 1; ; among = min(4*among, most) {
		free := p.highest(within, among, lost)
		if len(free) == 0 {
			return netip.Addr{}, errors.New("all free addresses are leased to other hosts")
		}
		a := free[rand.IntN(len(free))]
		_, err := p.take(a, HostName)
		if errors.Is(err, lease.ErrUncovered) {
			if err = i.blocks.leaseFree(ctx, p, a); err == nil {
				_, err = p.take(a, HostName)
			}
		}
		if _, held := refused(err, cluster.Held); !held && !changedHands(err) {
			return a, err
		}
		lost[a] = true
	}
}

// highest lists up to n addresses for the host itself, from the end of a range. If it still leases one that it had, that is
// the only one.
func (p *pool) highest(within netip.Prefix, n int, lost map[netip.Addr]bool) []netip.Addr {
	r := p.held.cfg.Ledger.Registry()
	foreign := slices.DeleteFunc(r.LeasesOf(p.key, ""), func(l cluster.Lease) bool { return l.Holder == p.held.cfg.Host })
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	s := p.scope(r, within)
	taken := func(a netip.Addr) bool { return lost[a] || p.Taken(a) }
	for _, b := range p.Active(true) {
		if a := b.Prefix.Addr(); b.Exact && p.Freed[a].Name == HostName && s.Within.Contains(a) && s.Usable(a) && !taken(a) {
			return []netip.Addr{a}
		}
	}
	return s.HighestOutside(foreign, n, taken)
}

// ReleaseHostAddress frees an address of the host itself; another one is no
// error.
func (i *IPAM) ReleaseHostAddress(ctx context.Context, key cluster.PoolKey, a netip.Addr) error {
	if i.NameOf(key, a) != HostName {
		return nil
	}
	return i.Free(ctx, key, a)
}

// ByDHCP reports whether a Docker network here was created on the pool with
// --ipam-opt dhcp=on. DHCP serves no IPv6 pool; for those it reports what the
// newest request said.
func (h *holdings) ByDHCP(key cluster.PoolKey) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	p, ok := h.pools[key]
	return ok && (p.wantsDHCP || slices.ContainsFunc(p.networks(), func(id poolID) bool { return id.dhcp }))
}
