package driver

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// lostOptionsError says that the cluster state has lost options which protect this host's copy of a shared network.
type lostOptionsError struct {
	settings string // arguments of isthmus networks update that restore the options
}

func (e lostOptionsError) Error() string {
	return "the cluster's options are less secure than this host's, and an update must confirm or replace " + e.settings
}

// updatedCopy returns a local copy of a shared network with the cluster's options.
func updatedCopy(local intent.Network, shared cluster.Network) (intent.Network, error) {
	next, lost, err := local.UpdatedTo(shared)
	if len(lost) == 0 {
		return next, err
	}

	var settings []string
	for _, option := range lost {
		settings = append(settings, problem.Setting(option, local.Updatable()[option]))
	}

	return local, lostOptionsError{strings.Join(settings, " ")}
}

// adoptAll gives the local copies of shared networks their current options. It returns the errors that a retry can
// resolve.
func (u *Updates) adoptAll(ctx context.Context, state *cluster.State) (failed error) {
	outdated := map[uint32]error{}

	for id, local := range u.store.Intent().Networks {
		n := state.Networks[local.Cluster]
		if n.Shared == nil {
			continue
		}

		wasUpdated := n.Shared.Revision != 0 || local.Revision != 0
		if !wasUpdated || u.sharedID(id) != n.Shared.ID {
			continue
		}

		err := u.adopt(ctx, local, n)
		if err != nil {
			outdated[n.ID] = err
		}
		if !needsUser(err) {
			failed = errors.Join(failed, err)
		}
	}

	u.mu.Lock()
	defer u.mu.Unlock()

	u.outdated = outdated

	return failed
}

// needsUser reports whether an error of adopt persists until a user acts.
func needsUser(err error) bool {
	isUnsupported := errors.As(err, new(unsupportedListsError)) && !errors.Is(err, errEngineUnknown)

	return isUnsupported || errors.As(err, new(lostOptionsError)) || errors.As(err, new(intent.NotUpdatableError))
}

// adopt gives a local copy the cluster's options. If it keeps the default lists, it still adopts the other options,
// on which the traffic with other hosts depends.
func (u *Updates) adopt(ctx context.Context, local intent.Network, n cluster.Network) error {
	next, err := updatedCopy(local, n)
	if err != nil {
		return err
	}

	unsupported := u.checkNewLists(ctx, local, next)
	if unsupported != nil {
		next.Options.Allow = local.Options.Allow
	}

	if next.Revision == local.Revision && next.Options == local.Options {
		return unsupported
	}

	if err := u.storeUpdate(n.Shared.Name, next); err != nil {
		return err
	}

	return unsupported
}

// storeUpdate stores the options, the definition and the lists of the endpoints in one transaction.
func (u *Updates) storeUpdate(name string, next intent.Network) error {
	err := u.store.Edit(func(in *intent.Intent) error {
		stored, exists := in.Networks[next.ID]
		if !exists {
			return nil
		}

		stored.Options = next.Options
		stored.Def = next.Def
		stored.Revision = next.Revision
		in.Update(stored)

		return nil
	})
	if err != nil {
		return err
	}

	u.log.WithField("network", name).WithField("revision", next.Revision).Info("stored the current options of a shared network")

	u.loop.Wake() // The reconcile publishes new service addresses, which wakes service discovery.

	return nil
}

// whyOutdated returns the error of the last attempt to adopt the options of a network.
func (u *Updates) whyOutdated(network uint32) error {
	u.mu.Lock()
	defer u.mu.Unlock()

	return u.outdated[network]
}

// Await waits until the kernel, the fast path and the network policies use the options that a shared network has
// in the local copy of the cluster state.
func (u *Updates) Await(ctx context.Context, network uint32) error {
	const poll = 20 * time.Millisecond

	u.registrar.wake()

	for err := u.checkAdopted(network); err != nil; err = u.checkAdopted(network) {
		if !notify.Wait(ctx, nil, poll) {
			return err
		}
	}

	// Errors in routes and in the interfaces of containers are not attributed to a network, so every error counts.
	in := u.store.Intent()
	if err := u.loop.Sync(ctx, 0); err != nil {
		return err
	}

	u.fast.apply(ctx)

	for id, e := range in.Endpoints {
		if in.Networks[e.Network].Cluster != network || !e.Joined() || !e.MayHaveTables() {
			continue
		}

		if err := u.enforcer.Status(id).Err; err != nil && u.store.Intent().Endpoints[id].Joined() {
			return fmt.Errorf("update the allow lists of container %s: %w", u.containerName(e), err)
		}
	}

	return ctx.Err()
}

// checkAdopted returns an error unless the next reconcile applies the current options of a shared network completely.
func (u *Updates) checkAdopted(network uint32) error {
	n := u.state().Networks[network]
	if n.Shared == nil {
		return errors.New("the network has been removed")
	}
	if !u.converged() { // Until then, the kernel keeps the routes and the permissions of remote containers.
		return errors.New("the plugin has not received the containers of all other hosts yet")
	}
	if err := u.checkEnforceable(n); err != nil {
		return err
	}

	local, err := u.localCopy(n)
	if err != nil || local.ID == "" {
		return err
	}

	next, err := updatedCopy(local, n)
	if err != nil {
		return err
	}
	if next.Revision != local.Revision || !maps.Equal(next.Updatable(), local.Updatable()) {
		return cmp.Or(u.whyOutdated(network), errors.New("the new options are not stored yet; see `isthmus status` there"))
	}

	return u.checks.checkFeatures(local) // A host that was absent during a forced update has not checked it.
}
