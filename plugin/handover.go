package plugin

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// inheritTimeout limits the wait for one host, so that other hosts can still be asked.
const inheritTimeout = 10 * time.Second

func (n *instance) serveInherit(ctx context.Context, from cluster.HostID, _ struct{}) (struct{}, error) {
	if !n.ledger.Knows(from) {
		return struct{}{}, errors.New("only a member can hand over networks")
	}
	if err := n.ledger.Sync(ctx); err != nil {
		return struct{}{}, err
	}

	return struct{}{}, n.driver.InheritShared(ctx, from)
}

// handOverShared makes another host keep the shared networks that the cluster would lose together with this host.
func (n *instance) handOverShared(ctx context.Context) error {
	state := n.ledger.State()
	networks := state.SharedDependingOn(n.id)
	if len(networks) == 0 || state.IsOnlyMember(n.id) {
		return nil
	}

	err := errors.New("no other host is reachable")
	for _, m := range n.gossip.Members() {
		if m.ID == n.id || m.State != cluster.Alive {
			continue
		}

		callCtx, cancel := context.WithTimeout(ctx, inheritTimeout)
		_, err = callHost[struct{}, struct{}](callCtx, n.hosts, m.ID, inheritMethod, struct{}{})
		cancel()

		if err == nil {
			return nil
		}
	}

	return cluster.Refuse(cluster.InUse, "the cluster would lose the network %q, which has everywhere=on and exists only on this host (%v); "+
		"start or upgrade another host, or remove the network if no host needs it", networks[0].Shared.Name, err)
}

// detachNetworks removes this host from the holders of all networks.
func (n *instance) detachNetworks(ctx context.Context) error {
	if err := n.handOverShared(ctx); err != nil {
		return err
	}

	for _, network := range n.ledger.State().Networks {
		if !network.HeldBy(n.id) {
			continue
		}
		if _, err := n.ledger.Propose(ctx, cluster.Command{DetachNetwork: &cluster.DetachNetwork{Network: network.ID}}); err != nil {
			return fmt.Errorf("release the network on %s: %w", network.Pools[0], err)
		}
	}

	n.log.Info("released the networks of this host")

	return nil
}

// retryWhileInUse repeats a removal of a host for up to leaveTimeout while the cluster still needs that host. The
// holders of a network can change at any time, for example if several hosts leave at once.
func retryWhileInUse(ctx context.Context, try func() error) error {
	for start := time.Now(); ; {
		err := try()

		why, refused := errors.AsType[*cluster.Refusal](err)
		if !refused || why.Code != cluster.InUse || time.Since(start) > leaveTimeout {
			return err
		}
		if !notify.Wait(ctx, nil, leaveRetryInterval) {
			return err
		}
	}
}
