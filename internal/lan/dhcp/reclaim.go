package dhcp

import (
	"context"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/notify"
)

// A server that assigns the address of a running container to another client has lost its leases, as many home routers
// do when they restart. All hosts then request their addresses again, instead of waiting for the next renewal.

const (
	// reclaimTimeout is how long a starting container waits for the hosts to request their addresses again.
	reclaimTimeout = 8 * time.Second
	reclaimPoll    = 20 * time.Millisecond
)

// Peers are the other hosts of the cluster.
type Peers interface {
	// Use reports whether another host or one of its containers uses an address.
	Use(Key) bool
	// Reclaim calls Keeper.Reclaim on the other hosts that have leases in a group, and ignores failures.
	Reclaim(ctx context.Context, group string)
}

func (k *Keeper) reclaimEverywhere(ctx context.Context, group string) {
	k.cfg.Log.WithField("pool", group).Warn("the DHCP server assigned an address that is in use; requesting the existing leases again")

	ctx, cancel := context.WithTimeout(ctx, reclaimTimeout)
	defer cancel()

	var peers sync.WaitGroup
	if k.cfg.Peers != nil {
		peers.Go(func() { k.cfg.Peers.Reclaim(ctx, group) })
	}

	k.Reclaim(ctx, group)
	peers.Wait()
}

// Reclaim requests all addresses of a group that are in use from the server again. It waits for the exchanges, which
// continue if ctx is done first.
func (k *Keeper) Reclaim(ctx context.Context, group string) {
	k.markForgotten(group)

	for k.hasForgotten(group) && ctx.Err() == nil {
		notify.Wait(ctx, nil, reclaimPoll)
	}
}

func (k *Keeper) markForgotten(group string) {
	k.writing.Lock()
	defer k.writing.Unlock()

	for _, s := range k.Status() {
		h, _ := k.get(s.Key)
		if s.Key.Group != group || s.Idle || h.forgotten {
			continue
		}

		h.forgotten = true
		k.replace(s.Key, &h)
	}
}

// hasForgotten reports whether Run has yet to reclaim a lease of a group. Run skips the clients that are in Obtain.
func (k *Keeper) hasForgotten(group string) bool {
	k.mu.Lock()
	defer k.mu.Unlock()

	for key, h := range k.leases {
		isObtaining := k.waiting[client{group, string(h.ClientID)}] > 0
		if key.Group == group && h.forgotten && !h.idle() && !isObtaining {
			return true
		}
	}

	return false
}
