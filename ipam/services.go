package ipam

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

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

// ReserveServices excludes service addresses from allocation on all hosts. Only a user can end a reservation, so the
// first address is reserved only after all addresses were found to be free. Existing reservations need no quorum.
func (i *IPAM) ReserveServices(ctx context.Context, addrs map[netip.Addr]cluster.PoolKey) error {
	for attempt := 1; ; attempt++ {
		err := i.reserveServices(ctx, addrs)
		if _, isHeld := asRefusal(err, cluster.Held); !isHeld || attempt == serviceAttempts || !notify.Wait(ctx, nil, servicePause) {
			return err
		}
	}
}

// CheckServices returns an error if this host knows that an address cannot become a service address. It reserves nothing.
func (i *IPAM) CheckServices(addrs map[netip.Addr]cluster.PoolKey) error {
	for _, a := range slices.SortedFunc(maps.Keys(addrs), netip.Addr.Compare) {
		if _, err := i.get(addrs[a]).checkService(a); err != nil {
			return err
		}
	}

	return nil
}

func (i *IPAM) reserveServices(ctx context.Context, addrs map[netip.Addr]cluster.PoolKey) error {
	missing := map[*pool][]netip.Addr{}
	for _, a := range slices.SortedFunc(maps.Keys(addrs), netip.Addr.Compare) {
		p := i.get(addrs[a])

		isReserved, err := p.checkService(a)
		if err != nil {
			return err
		}
		if !isReserved {
			missing[p] = append(missing[p], a)
		}
	}

	if err := i.vacate(ctx, missing); err != nil {
		return err
	}

	var refusal error
	for p, inPool := range missing {
		err := i.reserveBatch(ctx, p, i.leasedLast(p, inPool))
		if err == nil {
			continue
		}

		err = fmt.Errorf("reserve the service addresses in subnet %s: %w", p.key, err)
		if !isRefusal(err) {
			return fmt.Errorf("%w; another attempt continues with the remaining addresses", err)
		}

		refusal = err
	}

	return refusal
}

// leasedLast moves the addresses to the end that another host has leased since the recall. The other addresses are then
// reserved before the first refusal, so that host cannot lease them after the next recall.
func (i *IPAM) leasedLast(p *pool, addrs []netip.Addr) []netip.Addr {
	state := i.cfg.Ledger.State()

	var free, leased []netip.Addr
	for _, a := range addrs {
		if l, ok := state.Leases.Covering(p.key, a); ok && l.Holder != i.cfg.Host {
			leased = append(leased, a)
		} else {
			free = append(free, a)
		}
	}

	return append(free, leased...)
}

// checkService checks that an address can be a service address, and reports whether it is already reserved.
func (p *pool) checkService(a netip.Addr) (bool, error) {
	if lease.IsSubnetAddress(p.key.Prefix, a) {
		return false, fmt.Errorf("service address %s is the network or broadcast address of subnet %s; choose another address", a, p.key)
	}
	if err := locked(p, func(s *poolState) error { return s.checkUnused(a, serviceRole) }); err != nil {
		return false, err
	}

	return p.isReserved(a, serviceRole)
}

// vacate recalls the addresses that are in the blocks of other hosts, from all of those hosts at once.
func (i *IPAM) vacate(ctx context.Context, addrs map[*pool][]netip.Addr) error {
	state := i.cfg.Ledger.State()
	recalls, ctx := errgroup.WithContext(ctx)

	for p, inPool := range addrs {
		byHolder := map[cluster.HostID][]netip.Addr{}
		for _, a := range inPool {
			isMarked := state.Pools[p.key].Unreserving[a] != 0 // and therefore still reserved
			if l, ok := state.Leases.Covering(p.key, a); ok && l.Holder != i.cfg.Host && !isMarked {
				byHolder[l.Holder] = append(byHolder[l.Holder], a)
			}
		}

		for holder, held := range byHolder {
			recalls.Go(func() error { return i.blocks.recallBatch(ctx, p, held, holder) })
		}
	}

	return recalls.Wait()
}

// reserveBatch reserves service addresses of one pool together.
func (i *IPAM) reserveBatch(ctx context.Context, p *pool, addrs []netip.Addr) error {
	done, err := i.blocks.lockProposals(ctx, p)
	if err != nil {
		return err
	}
	defer done()

	var cmds []cluster.Command
	for _, a := range addrs {
		if err := locked(p, func(s *poolState) error { return s.pin(a, serviceRole) }); err != nil {
			return err
		}
		defer p.dropPin(a)

		cmds = append(cmds, cluster.Command{Reserve: &cluster.Reserve{Pool: p.key, Addr: a}})
	}

	latest, err := i.blocks.inAttachedPool(ctx, p, func() (cluster.Result, error) {
		_, latest, err := i.cfg.Ledger.ProposeAll(ctx, cmds)
		return latest, err
	})

	// Even after an error, the successful reservations must be stored before their pins are dropped.
	storeErr := p.setResult(latest)

	return cmp.Or(err, storeErr)
}
