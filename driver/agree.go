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
)

// checkExternalVXLAN validates a network's options for external VTEPs against the local copy of the cluster state.
func (r *registrar) checkOthers(n intent.Network) error {
	agreed, _ := r.ledger.Registry().NetworkOf(n.Pools)
	if !r.store.Intent().HasNetwork(n.Pools) && !slices.ContainsFunc(agreed.Holders, func(h cluster.HostID) bool { return h != r.host }) {
		agreed = cluster.Network{} // no host uses the old definition, so it does not apply
	}
	return n.Options.CheckOthers(n.Pools, agreed.Def, r.driver.hostName(agreed.Creator))
}

// expectedDefinition predicts the definition that the network will have, based on the local copy of the cluster state.
// For a LAN network, that is the cluster's existing definition unless the request conflicts with it.
func (r *registrar) expected(pools []cluster.PoolKey, asked cluster.Definition) cluster.Definition {
	agreed, known := r.ledger.Registry().NetworkOf(pools)
	if known && len(agreed.Holders) > 0 && agreed.Def.Mode == asked.Mode && !intent.Contradicts(asked, agreed.Def) && intent.KindOf(asked.Mode) == intent.LAN {
		return agreed.Def
	}
	return asked
}

// register adds the network to the cluster state and returns the cluster's record of it. It contacts no other host if
// the local copy of the cluster state is conclusive. If no host uses the network anymore, the old definition is kept
// only if the request matches it.
func (r *registrar) agreeOn(ctx context.Context, n intent.Network, asked cluster.Definition) (cluster.Network, error) {
	if n.Options.Everywhere {
		r.awaitRemoval(ctx, n, asked)
	}
	agreed, known := r.ledger.Registry().NetworkOf(n.Pools)
	others := r.heldByOthers(agreed)
	switch {
	case !known:
	case others || r.store.Intent().HasNetwork(agreed.Pools):
		if !intent.Contradicts(asked, agreed.Def) {
			return agreed, nil
		}
	case intent.Complete(asked, agreed.Def) == agreed.Def:
		return agreed, nil
	case len(agreed.Holders) > 0:
		// This host has removed the network, but the cluster state does not reflect that yet.
		if err := r.detach(ctx, cluster.Command{DetachNetwork: &cluster.DetachNetwork{Network: agreed.ID}}); err != nil {
			return agreed, fmt.Errorf("redefine network %s: %w", intent.PoolText(n.Pools), err)
		}
	}
	if !others && intent.KindOf(asked.Mode) == intent.LAN {
		asked = intent.Complete(asked, cluster.Definition{Encrypt: asked.Encrypt})
	}
	agreed, err := r.attach(ctx, n, asked)
	if why, refused := errors.AsType[*cluster.Refusal](err); refused && why.Code == cluster.Overlap {
		return r.replace(ctx, n, asked, why)
	} else if refused && why.Code == cluster.Contradiction {
		err = cmp.Or(r.contradiction(n, asked, why.Holders), err)
	}
	return agreed, err
}

func (r *registrar) heldByOthers(n cluster.Network) bool {
	return slices.ContainsFunc(n.Holders, func(h cluster.HostID) bool { return h != r.host })
}

// removalTimeout is how long the creation of a network with changed options or subnets waits for all hosts to remove
// the previous network.
const removalTime = 4 * time.Second

// awaitRemoval waits up to removalTimeout for other hosts to remove a conflicting network. When a network's
// configuration changes, Compose removes the network and immediately recreates it.
func (r *registrar) awaitRemoval(ctx context.Context, n intent.Network, asked cluster.Definition) {
	ctx, cancel := context.WithTimeout(ctx, removalTime)
	defer cancel()
	for !r.store.Intent().HasNetwork(n.Pools) {
		agreed, _ := r.ledger.Registry().NetworkOf(n.Pools)
		if !r.heldByOthers(agreed) || !intent.Contradicts(asked, agreed.Def) || !notify.Wait(ctx, nil, removalTime/80) {
			return
		}
	}
}

// conflictError returns an error that lists the hosts that use the network with different options, and explains how to
// either join that network or change its options. It returns nil if no option differs.
func (r *registrar) contradiction(n intent.Network, asked cluster.Definition, holders []cluster.HostID) error {
	agreed, _ := r.ledger.Registry().NetworkOf(n.Pools)
	var has, asks, remedies, hosts []string
	for _, d := range agreed.Def.Differences(asked) {
		has, asks, remedies = append(has, d.Option+"="+d.Has), append(asks, d.Option+"="+d.Asks), append(remedies, d.Remedy())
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
	return fmt.Errorf("network %s uses %s on %s, but this request specifies %s; to join the existing network, %s; to change the options, first remove the network on those hosts. "+
		"With Compose, run `docker compose up -d --force-recreate` on this host afterwards",
		intent.PoolText(n.Pools), strings.Join(has, " "), strings.Join(hosts, ", "), strings.Join(asks, " "), strings.Join(remedies, ", "))
}

// replaceUnused registers a network in place of older networks that share some of its subnets and that no host uses
// anymore. The cluster keeps such networks for a day. Hosts that still hold addresses in them are asked to release the
// addresses.
func (r *registrar) replace(ctx context.Context, n intent.Network, asked cluster.Definition, why *cluster.Refusal) (cluster.Network, error) {
	reg := r.ledger.Registry()
	var forget []string
	for _, id := range slices.Sorted(maps.Keys(reg.Networks)) {
		old := reg.Networks[id]
		if slices.Equal(old.Pools, n.Pools) || !slices.ContainsFunc(old.Pools, func(p cluster.PoolKey) bool { return slices.Contains(n.Pools, p) }) {
			continue
		}
		others := slices.ContainsFunc(old.Holders, func(h cluster.HostID) bool { return h != r.host })
		if others || r.store.Intent().HasNetwork(old.Pools) {
			return cluster.Network{}, why
		}
		if len(old.Holders) > 0 { // this host removed it, but the cluster state does not reflect that yet
			if err := r.detach(ctx, cluster.Command{DetachNetwork: &cluster.DetachNetwork{Network: id}}); err != nil {
				return cluster.Network{}, fmt.Errorf("replace network %s: %w", intent.PoolText(old.Pools), err)
			}
		}
		forget = append(forget, fmt.Sprintf("`isthmus networks forget %s`", old.Pools[0].Prefix))
	}
	err := r.addresses.Redefine(ctx, n.Pools)
	agreed, failed := r.attachSoon(ctx, n, asked)
	if failed == nil {
		return agreed, nil
	}
	if err == nil {
		err = failed
		why, _ = errors.AsType[*cluster.Refusal](err)
	}
	if why == nil || len(forget) == 0 {
		return cluster.Network{}, err
	}
	var who []string
	for _, h := range why.Holders {
		if h != r.host || len(why.Holders) == 1 { // this host releases its own addresses automatically
			who = append(who, r.driver.hostName(h))
		}
	}
	return cluster.Network{}, fmt.Errorf("%w; no host uses that network anymore, but its addresses stay reserved for a day; to release them now, run %s on %s",
		why, strings.Join(forget, " and "), strings.Join(who, ", "))
}

// attachWithRetry attaches a network, retrying while overlapping networks still exist. A host that is creating the same
// network concurrently does not release its addresses on request, but does so on its own a moment later.
func (r *registrar) attachSoon(ctx context.Context, n intent.Network, asked cluster.Definition) (cluster.Network, error) {
	for begun := time.Now(); ; {
		agreed, err := r.attach(ctx, n, asked)
		why, refused := errors.AsType[*cluster.Refusal](err)
		if !refused || why.Code != cluster.Overlap || time.Since(begun) > removalTime || !notify.Wait(ctx, nil, removalTime/16) {
			return agreed, err
		}
	}
}
