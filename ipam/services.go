package ipam

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// serviceRole describes a service address in errors.
const serviceRole = "service address"

// Hosts that create a network at the same time refuse each other's recalls until one of them has reserved the address.
const (
	serviceAttempts = 5
	servicePause    = 250 * time.Millisecond
)

// ReserveServices excludes service addresses from allocation on all hosts. A reservation lasts as long as its pool, so the
// first address is reserved only after all addresses were found to be free. Existing reservations need no quorum.
func (i *IPAM) ReserveServices(ctx context.Context, addrs map[netip.Addr]cluster.PoolKey) error {
	for attempt := 1; ; attempt++ {
		err := i.reserveServices(ctx, addrs)
		if _, isHeld := asRefusal(err, cluster.Held); !isHeld || attempt == serviceAttempts || !notify.Wait(ctx, nil, servicePause) {
			return err
		}
	}
}

func (i *IPAM) reserveServices(ctx context.Context, addrs map[netip.Addr]cluster.PoolKey) error {
	sorted := slices.SortedFunc(maps.Keys(addrs), netip.Addr.Compare)

	for _, a := range sorted {
		if err := i.vacate(ctx, i.get(addrs[a]), a); err != nil {
			return err
		}
	}

	for _, a := range sorted {
		if err := i.reserve(ctx, i.get(addrs[a]), a, serviceRole); err != nil {
			return fmt.Errorf("reserve service address %s: %w", a, err)
		}
	}

	return nil
}

// vacate checks that an address can be reserved, and recalls it if it is in the block of another host.
func (i *IPAM) vacate(ctx context.Context, p *pool, a netip.Addr) error {
	if lease.IsSubnetAddress(p.key.Prefix, a) {
		return fmt.Errorf("service address %s is the network or broadcast address of subnet %s; choose another address", a, p.key)
	}
	if done, err := p.isReserved(a, serviceRole); done || err != nil {
		return err
	}
	if err := locked(p, func(s *poolState) error { return s.checkUnused(a, serviceRole) }); err != nil {
		return err
	}

	if l, ok := i.cfg.Ledger.State().Leases.Covering(p.key, a); ok && l.Holder != i.cfg.Host {
		return i.blocks.recallExact(ctx, p, a, l.Holder)
	}

	return nil
}
