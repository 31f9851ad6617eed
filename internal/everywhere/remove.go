package everywhere

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// Docker does not tell the driver who removes a network. It also completes a removal whose request was canceled, even
// after the plugin has restarted. The loop therefore stores each of its own removals before it sends the request, and
// attributes all other removals to the user, unless the engine is pruning. A prune names no network and often runs
// unattended, so it must not delete the only record of a network's options.

// pruneQueryTimeout leaves time for the rest of Docker's request.
const pruneQueryTimeout = 5 * time.Second

// userRemoval describes the user's latest removal of a local network.
type userRemoval struct {
	at     time.Time
	pools  []cluster.PoolKey
	shared string // Shared.ID
}

// remove removes a local Docker network unless containers use it. duplicate is true if another network has the same
// name.
func (l *Loop) remove(ctx context.Context, n Network, duplicate bool) error {
	err := l.removeUnused(ctx, n, duplicate)
	if errors.Is(err, ErrInUse) && !duplicate && !l.Driver.HasNetwork(n.ID) {
		return errors.New("it belongs to the previous identity of this host and still has containers; remove only the containers, and isthmus replaces the network")
	}
	if errors.Is(err, ErrInUse) {
		l.mu.Lock()
		defer l.mu.Unlock()

		l.kept[n.ID] = l.state.Networks[n.ID].Shared // The next decision handles the kept network.

		return nil
	}
	if err != nil {
		return err
	}

	l.Log.WithField("network", n.Template.Name).Info("removed a network with everywhere=on from this host")

	return nil
}

// removeUnused removes a network unless containers use it, including stopped containers. The engine does not check for
// stopped containers, which refer to the network by ID and could never start again. The check is skipped if the driver
// does not know the network, because such a network is unusable anyway.
func (l *Loop) removeUnused(ctx context.Context, n Network, duplicate bool) error {
	if l.Driver.HasNetwork(n.ID) {
		byID, byName, err := l.Engine.NetworkUsed(ctx, n.ID, n.Template.Name)
		if err != nil {
			return err
		}
		if byID || (byName && !duplicate) {
			return ErrInUse
		}
	}

	return l.removeLocally(ctx, n.ID)
}

// removeLocally removes a network from this host only. If the result is unknown, the removal stays recorded, and the
// next decision repeats it.
func (l *Loop) removeLocally(ctx context.Context, id string) error {
	if err := l.update(func(m localState) { m.Removing[id] = true }); err != nil {
		return err
	}

	err := l.Engine.Remove(ctx, id)
	if errors.Is(err, ErrInUse) {
		return errors.Join(err, l.update(func(m localState) { delete(m.Removing, id) }))
	}

	return err
}

// NetworkRemoved records that a Docker network is being removed. If the user has asked for that, the network will be
// removed on all hosts. Otherwise, the loop creates it again as long as it is shared.
func (l *Loop) NetworkRemoved(ctx context.Context, network string) error {
	defer notify.Send(l.kick)

	isRequested := l.isRequestedByUser(ctx, network)

	return l.update(func(m localState) {
		own, known := m.Networks[network]
		delete(m.Networks, network)
		if !known || !isRequested {
			return
		}

		m.Removed[own.Shared] = removal{Name: own.Template.Name, Docker: network, Committed: own.Committed}
		l.userRemovals[own.Template.Name] = userRemoval{time.Now(), own.Template.Pools(), own.Shared}
		time.AfterFunc(l.grace, func() { notify.Send(l.kick) })
	})
}

// isRequestedByUser reports whether a network is being removed neither by the loop nor by a prune.
func (l *Loop) isRequestedByUser(ctx context.Context, network string) bool {
	l.mu.Lock()
	isOwn := l.state.Removing[network]
	l.mu.Unlock()

	if isOwn {
		return false
	}

	ctx, cancel := context.WithTimeout(ctx, pruneQueryTimeout)
	defer cancel()

	l.pruneQuery.Lock()
	defer l.pruneQuery.Unlock()

	isPruning, err := l.Engine.IsPruning(ctx)

	switch log := l.Log.WithField("network", cluster.ShortID(network)); {
	case err != nil:
		log.WithError(err).Warn("cannot ask Docker whether a prune removes a network with everywhere=on, so the network stays in the cluster; remove it again")
	case isPruning:
		log.Info("a prune has removed a network with everywhere=on from this host; it stays in the cluster, and is created again")
	}

	return err == nil && !isPruning
}

// AwaitRemovals waits briefly until the cluster has processed the user's removals of networks that no other host has.
// Compose creates a changed network immediately after it has removed the old one, and the old definition applies for as
// long as the network is shared.
func (l *Loop) AwaitRemovals(ctx context.Context) {
	for l.removalInProgress() {
		if !notify.Wait(ctx, nil, engineStepTime/100) {
			return
		}
	}
}

func (l *Loop) removalInProgress() bool {
	state := l.Ledger.State()

	l.mu.Lock()
	defer l.mu.Unlock()

	for _, r := range l.userRemovals {
		if time.Since(r.at) > engineStepTime {
			continue
		}
		if n, _ := state.NetworkOf(r.pools); len(n.Holders) == 1 && n.HeldBy(l.Host) {
			return true
		}
	}

	return false
}

// Pause waits for the loop's current actions, and prevents further actions until resume is called.
func (l *Loop) Pause(ctx context.Context) (resume func(), err error) {
	select {
	case l.acting <- struct{}{}:
	case <-ctx.Done():
		return nil, fmt.Errorf("wait for Docker to create or remove a network with everywhere=on: %w", ctx.Err())
	}

	return func() {
		<-l.acting
		notify.Send(l.kick)
	}, nil
}

// LocalNetworks returns the Docker IDs of the networks that the loop has recorded, including those whose removal is
// incomplete.
func (l *Loop) LocalNetworks() []string {
	l.mu.Lock()
	defer l.mu.Unlock()

	return l.state.dockerIDs()
}

// Withdraw removes networks from this host only, in preparation for leaving the cluster. The loop must be paused, and
// creates the networks again if it is resumed.
func (l *Loop) Withdraw(ctx context.Context, ids []string) error {
	for _, id := range ids {
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := l.removeLocally(ctx, id); err != nil {
			return fmt.Errorf("remove network %.12s: %w", id, err)
		}
	}

	return nil
}
