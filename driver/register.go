package driver

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// checkExternalVXLAN validates a network's options for external VTEPs against the local copy of the cluster state.
func (r *registrar) checkExternalVXLAN(n intent.Network) error {
	agreed, _ := r.ledger.State().NetworkOf(n.Pools)
	if !r.store.Intent().HasNetwork(n.Pools) && !r.neededByOthers(agreed) {
		agreed = cluster.Network{} // no host uses the old definition, so it does not apply
	}
	return n.Options.CheckExternalVXLAN(n.Pools, agreed.Def, r.driver.hostName(agreed.Creator))
}

// expectedDefinition predicts the definition that the network will have, based on the local copy of the cluster state.
// For a LAN network, that is the cluster's existing definition unless the request conflicts with it.
func (r *registrar) expectedDefinition(pools []cluster.PoolKey, requested cluster.Definition) cluster.Definition {
	agreed, known := r.ledger.State().NetworkOf(pools)
	if known && len(agreed.Holders) > 0 && agreed.Def.Mode == requested.Mode && !intent.Contradicts(requested, agreed.Def) && intent.KindOf(requested.Mode) == intent.LAN {
		return agreed.Def
	}
	return requested
}

// register adds the network to the cluster state and returns the cluster's record of it. It contacts no other host if
// the local copy of the cluster state is conclusive. If no host uses the network anymore, the old definition is kept
// only if the request matches it.
func (r *registrar) register(ctx context.Context, n intent.Network, requested cluster.Definition) (cluster.Network, error) {
	if n.Options.Everywhere {
		r.awaitRemoval(ctx, n, requested)
	}
	if err := checkWeakerCopy(n, r.ledger.State()); err != nil {
		return cluster.Network{}, err
	}

	agreed, known := r.ledger.State().NetworkOf(n.Pools)
	for _, local := range r.store.Intent().Networks {
		if !slices.Equal(local.Pools, agreed.Pools) {
			continue
		}
		if err := checkProtection(local, agreed.Def, local.Options); err != nil {
			return agreed, fmt.Errorf("network %s has the same subnets, and %w; use that network, or choose other subnets", cluster.ShortID(local.ID), err)
		}
	}

	if err := r.checkNewRoutes(agreed, cluster.Network{Pools: n.Pools, Def: requested}); err != nil {
		return cluster.Network{}, err
	}

	before := agreed
	others := r.neededByOthers(agreed)
	switch {
	case !known:
	case others || r.store.Intent().HasNetwork(agreed.Pools):
		if !intent.Contradicts(requested, agreed.Def) {
			return agreed, nil
		}
	case intent.Complete(requested, agreed.Def) == agreed.Def:
		return agreed, nil
	case len(agreed.Holders) > 0:
		// This host has removed the network, but the cluster state does not reflect that yet.
		if err := r.detach(ctx, cluster.Command{DetachNetwork: &cluster.DetachNetwork{Network: agreed.ID}}); err != nil {
			return agreed, fmt.Errorf("redefine network %s: %w", intent.PoolText(n.Pools), err)
		}
	}
	if !others && intent.KindOf(requested.Mode) == intent.LAN {
		requested = intent.Complete(requested, cluster.Definition{Encrypt: requested.Encrypt})
	}
	agreed, err := r.attach(ctx, n, requested)
	if refusal, refused := errors.AsType[*cluster.Refusal](err); refused && refusal.Code == cluster.Overlap {
		return r.replaceUnused(ctx, n, requested, refusal)
	} else if refused && refusal.Code == cluster.Contradiction {
		err = cmp.Or(r.conflictError(n, requested, refusal.Holders), vpnConflict(n), err)
	}
	if err != nil {
		return agreed, err
	}

	return agreed, r.checkNewRoutes(before, agreed) // Another call may have registered a connected network meanwhile.
}

// neededByOthers reports whether other hosts have the network or will create it, so that its definition must not change.
func (r *registrar) neededByOthers(n cluster.Network) bool {
	return n.Shared != nil || slices.ContainsFunc(n.Holders, func(h cluster.HostID) bool { return h != r.host })
}

// removalTimeout is how long the creation of a network with changed options or subnets waits for all hosts to remove
// the previous network.
const removalTimeout = 4 * time.Second

// awaitRemoval waits up to removalTimeout for other hosts to remove a conflicting network. When a network's
// configuration changes, Compose removes the network and immediately recreates it.
func (r *registrar) awaitRemoval(ctx context.Context, n intent.Network, requested cluster.Definition) {
	ctx, cancel := context.WithTimeout(ctx, removalTimeout)
	defer cancel()
	for !r.store.Intent().HasNetwork(n.Pools) {
		agreed, _ := r.ledger.State().NetworkOf(n.Pools)
		isContradicted := r.neededByOthers(agreed) && intent.Contradicts(requested, agreed.Def)
		isWeaker := checkWeakerCopy(n, r.ledger.State()) != nil
		isBlocked := isContradicted || isWeaker || r.checkNewRoutes(agreed, cluster.Network{Pools: n.Pools, Def: requested}) != nil

		if !isBlocked || !notify.Wait(ctx, nil, removalTimeout/80) {
			return
		}
	}
}

// conflictError returns an error that lists the hosts that use the network with different options, and explains how to
// either join that network or change its options. It returns nil if no option differs.
func (r *registrar) conflictError(n intent.Network, requested cluster.Definition, holders []cluster.HostID) error {
	agreed, _ := r.ledger.State().NetworkOf(n.Pools)
	var has, asks, remedies, hosts []string
	canUpdate := agreed.IsUpdatable()
	for _, d := range agreed.Def.Differences(requested) {
		has, asks, remedies = append(has, d.Option+"="+d.Actual), append(asks, d.Option+"="+d.Requested), append(remedies, intent.JoinRemedy(requested, d))
		if _, err := intent.UpdatableKey(d.Option); err != nil {
			canUpdate = false
		}
	}
	for _, h := range holders {
		if h != r.host || r.store.Intent().HasNetwork(n.Pools) {
			hosts = append(hosts, r.driver.hostName(h))
		}
	}
	if len(has) == 0 || len(hosts) == 0 {
		return nil
	}
	const most = 5
	if slices.Sort(hosts); len(hosts) > most {
		hosts = append(hosts[:most], fmt.Sprintf("%d more", len(hosts)-most))
	}
	// Compose has already disconnected its containers at this point, and would start them without the network unless
	// they are recreated.
	change := "first remove the network on those hosts. With Compose, run `docker compose up -d --force-recreate --no-deps SERVICE...` on this host afterwards"
	if canUpdate {
		change = "run " + problem.UpdateCommand(agreed, strings.Join(asks, " "))
	}
	return fmt.Errorf("network %s uses %s on %s, but this request specifies %s; to join the existing network, %s; to change the options, %s",
		intent.PoolText(n.Pools), strings.Join(has, " "), strings.Join(hosts, ", "), strings.Join(asks, " "), strings.Join(remedies, ", "), change)
}

// replaceUnused registers a network in place of older networks that share some of its subnets and that no host uses
// anymore. The cluster keeps such networks for a day. Hosts that still hold addresses in them are asked to release the
// addresses.
func (r *registrar) replaceUnused(ctx context.Context, n intent.Network, requested cluster.Definition, refusal *cluster.Refusal) (cluster.Network, error) {
	reg := r.ledger.State()
	var forget []string
	for _, id := range slices.Sorted(maps.Keys(reg.Networks)) {
		old := reg.Networks[id]
		if slices.Equal(old.Pools, n.Pools) || !slices.ContainsFunc(old.Pools, func(p cluster.PoolKey) bool { return slices.Contains(n.Pools, p) }) {
			continue
		}
		if r.neededByOthers(old) || r.store.Intent().HasNetwork(old.Pools) {
			return cluster.Network{}, refusal
		}
		if len(old.Holders) > 0 { // this host removed it, but the cluster state does not reflect that yet
			if err := r.detach(ctx, cluster.Command{DetachNetwork: &cluster.DetachNetwork{Network: id}}); err != nil {
				return cluster.Network{}, fmt.Errorf("replace network %s: %w", intent.PoolText(old.Pools), err)
			}
		}
		forget = append(forget, fmt.Sprintf("`isthmus networks forget %s`", old.Pools[0].Prefix))
	}
	err := r.addresses.Redefine(ctx, n.Pools)
	agreed, failed := r.attachWithRetry(ctx, n, requested)
	if failed == nil {
		return agreed, nil
	}
	if err == nil {
		err = failed
		refusal, _ = errors.AsType[*cluster.Refusal](err)
	}
	if refusal == nil || len(forget) == 0 {
		return cluster.Network{}, err
	}
	var hosts []string
	for _, h := range refusal.Holders {
		if h != r.host || len(refusal.Holders) == 1 { // this host releases its own addresses automatically
			hosts = append(hosts, r.driver.hostName(h))
		}
	}
	return cluster.Network{}, fmt.Errorf("%w; no host uses that network anymore, but its addresses stay reserved for a day; to release them now, run %s on %s",
		refusal, strings.Join(forget, " and "), strings.Join(hosts, ", "))
}

// attachWithRetry attaches a network, retrying while overlapping networks still exist. A host that is creating the same
// network concurrently does not release its addresses on request, but does so on its own a moment later.
func (r *registrar) attachWithRetry(ctx context.Context, n intent.Network, requested cluster.Definition) (cluster.Network, error) {
	for begun := time.Now(); ; {
		agreed, err := r.attach(ctx, n, requested)
		refusal, refused := errors.AsType[*cluster.Refusal](err)
		if !refused || refusal.Code != cluster.Overlap || time.Since(begun) > removalTimeout || !notify.Wait(ctx, nil, removalTimeout/16) {
			return agreed, err
		}
	}
}
