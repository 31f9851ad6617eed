package membership

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// inheritMethod is the RPC that makes a host keep the shared networks that only the calling host has.
const inheritMethod = "networks.inherit"

// inheritTimeout limits the wait for one host, so that other hosts can still be asked.
const inheritTimeout = 10 * time.Second

// Serve registers the handler for the calls of other hosts that are leaving.
func (d *Departure) Serve(t *transport.Transport) { t.Handle(inheritMethod, d.serveInherit) }

func (d *Departure) serveInherit(ctx context.Context, from cluster.HostID, _ struct{}) (struct{}, error) {
	if !d.Ledger.Knows(from) {
		return struct{}{}, errors.New("only a member can hand over networks")
	}
	if err := d.Ledger.Sync(ctx); err != nil {
		return struct{}{}, err
	}

	return struct{}{}, d.Driver.InheritShared(ctx, from)
}

// handOverShared makes another host keep the shared networks that the cluster would lose together with this host.
func (d *Departure) handOverShared(ctx context.Context) error {
	state := d.Ledger.State()
	networks := state.SharedDependingOn(d.Self)
	if len(networks) == 0 || state.IsOnlyMember(d.Self) {
		return nil
	}

	err := errors.New("no other host is reachable")
	for _, m := range d.Gossip.Members() {
		if m.ID == d.Self || m.State != cluster.Alive {
			continue
		}

		callCtx, cancel := context.WithTimeout(ctx, inheritTimeout)
		err = d.Hosts.Call(callCtx, m.ID, inheritMethod, struct{}{}, nil)
		cancel()

		if err == nil {
			return nil
		}
	}

	return cluster.Refuse(cluster.InUse, "the cluster would lose the network %q, which has everywhere=on and exists only on this host (%v); "+
		"start or upgrade another host, or remove the network if no host needs it", networks[0].Shared.Name, err)
}

// detachNetworks removes this host from the holders of all networks.
func (d *Departure) detachNetworks(ctx context.Context) error {
	if err := d.handOverShared(ctx); err != nil {
		return err
	}

	for _, network := range d.Ledger.State().Networks {
		if !network.HeldBy(d.Self) {
			continue
		}
		if _, err := d.Ledger.Propose(ctx, cluster.Command{DetachNetwork: &cluster.DetachNetwork{Network: network.ID}}); err != nil {
			return fmt.Errorf("release the network on %s: %w", network.Pools[0], err)
		}
	}

	d.Log.Info("released the networks of this host")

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
