package ipam

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// listingDelay is how long Docker may take to list a new network after it has requested an auxiliary address.
const listingDelay = time.Minute

// PrepareUnreserve stores the definition of a pool as of the given Raft index or later. From then on, even after a crash,
// no new network on this host relies on a reservation that cluster.Unreserve had marked at that index.
//
// The caller must check the existing networks afterward. PrepareUnreserve fails if that check could miss a network that
// Docker is still creating with the auxiliary address a.
func (i *IPAM) PrepareUnreserve(ctx context.Context, key cluster.PoolKey, a netip.Addr, index uint64) error {
	if err := i.cfg.Ledger.Await(ctx, index); err != nil {
		return fmt.Errorf("the local copy of the cluster state is behind (%w); try again", err)
	}

	state := i.cfg.Ledger.State()
	def, exists := state.Pools[key]

	p, isAttached := i.find(key)
	if !exists || !isAttached {
		return nil
	}
	if err := p.setResult(cluster.Result{Index: state.Index, Pool: def}); err != nil {
		return err
	}

	rec := locked(p, func(s *poolState) *record { return s.rec })
	if rec != nil && i.cfg.Now().Sub(rec.Auxiliary[a]) < listingDelay {
		return errors.New("a new network has requested the address with --aux-address; remove that network, or try again in a minute")
	}

	return nil
}

// reserveAuxiliary records the request before it reads the reservation, and PrepareUnreserve uses the opposite order. If
// both run at once, at least one of them therefore notices the other.
func (i *IPAM) reserveAuxiliary(ctx context.Context, p *pool, a netip.Addr) error {
	if err := p.recordAuxiliary(a); err != nil {
		return err
	}

	return i.reserve(ctx, p, a, "--aux-address")
}

func (p *pool) recordAuxiliary(a netip.Addr) error {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()

	if err := p.checkAttached(); err != nil {
		return err
	}

	rec := *p.rec
	rec.Auxiliary = map[netip.Addr]time.Time{}
	maps.Copy(rec.Auxiliary, p.rec.Auxiliary)
	rec.Auxiliary[a] = p.holdings.cfg.Now()

	return p.setRecord(rec)
}

// releaseCommand returns the command with which a user ends a reservation.
func releaseCommand(key cluster.PoolKey, a netip.Addr) string {
	command := "isthmus ipam release " + a.String()
	if key.Space != "" {
		command += " --space " + key.Space
	}

	return command
}
