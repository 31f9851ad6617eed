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

// checkOthers compares a network with what the cluster agreed on, as far as this host knows, where others are in either.
func (r *registrar) checkOthers(n intent.Network) error {
	agreed, _ := r.ledger.Registry().NetworkOf(n.Pools)
	if !r.store.Intent().HasNetwork(n.Pools) && !slices.ContainsFunc(agreed.Holders, func(h cluster.HostID) bool { return h != r.host }) {
		agreed = cluster.Network{} // it defines nothing for anybody
	}
	return n.Options.CheckOthers(n.Pools, agreed.Def, r.driver.hostName(agreed.Creator))
}

// expected is the definition that the network will have, as far as this host knows. In a LAN
// that is what the cluster agreed on, where this host asks for nothing else.
func (r *registrar) expected(pools []cluster.PoolKey, asked cluster.Definition) cluster.Definition {
	agreed, known := r.ledger.Registry().NetworkOf(pools)
	if known && len(agreed.Holders) > 0 && agreed.Def.Mode == asked.Mode && !intent.Contradicts(asked, agreed.Def) && intent.KindOf(asked.Mode) == intent.LAN {
		return agreed.Def
	}
	return asked
}

// agreeOn has the cluster agree on the network. The local copy of the registry suffices where
// it leaves no question. If no host has the network any more, its old definition only counts
// where it is asked for again.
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
		// The cluster was not told yet that this host removed it.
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

// removalTime is how long a network with other options or subnets waits until all hosts have removed the one before.
const removalTime = 4 * time.Second

// awaitRemoval waits for that. Compose creates a network that has changed right after it removed it.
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

// contradiction says who has a network with other options, how to go on with these, and how to change them. It is nil if no
// option differs.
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
	// Compose has disconnected its containers by now, and would start them without the network.
	return fmt.Errorf("network %s uses %s on %s, but this request specifies %s; to join the existing network, %s; to change the options, first remove the network on those hosts. "+
		"With Compose, run `docker compose up -d --force-recreate` on this host afterwards",
		intent.PoolText(n.Pools), strings.Join(has, " "), strings.Join(hosts, ", "), strings.Join(asks, " "), strings.Join(remedies, ", "))
}

// replace has a network take the place of others that have some of its subnets, and that no host has any more: the cluster
// keeps those for a day. Hosts that keep addresses of them are asked to give them back.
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
		if len(old.Holders) > 0 { // the cluster was not told yet that this host removed it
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
		if h != r.host || len(why.Holders) == 1 { // it gives back its own by itself
			who = append(who, r.driver.hostName(h))
		}
	}
	return cluster.Network{}, fmt.Errorf("%w; no host uses that network anymore, but its addresses stay reserved for a day; to release them now, run %s on %s",
		why, strings.Join(forget, " and "), strings.Join(who, ", "))
}

// attachSoon attaches a network once those that overlap it are gone. A host that creates it at the same time gives back no
// addresses when it is asked, but by itself a moment later.
func (r *registrar) attachSoon(ctx context.Context, n intent.Network, asked cluster.Definition) (cluster.Network, error) {
	for begun := time.Now(); ; {
		agreed, err := r.attach(ctx, n, asked)
		why, refused := errors.AsType[*cluster.Refusal](err)
		if !refused || why.Code != cluster.Overlap || time.Since(begun) > removalTime || !notify.Wait(ctx, nil, removalTime/16) {
			return agreed, err
		}
	}
}
