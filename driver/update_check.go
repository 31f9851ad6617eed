package driver

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// UpdateCheck describes this host's copy of a shared network that is about to be updated.
type UpdateCheck struct {
	HasNetwork bool `json:"hasNetwork,omitempty"`
	Disagrees  bool `json:"disagrees,omitempty"` // the host refuses the current options, so even an update without changes matters
	GetsLists  bool `json:"-"`                   // the update sets a default list, which not every engine supports

	Recreated []string `json:"recreated,omitempty"` // the containers that get a new interface
}

// Check returns an error if this host cannot change a shared network from current to proposed.
func (u *Updates) Check(ctx context.Context, current, proposed cluster.Network) (UpdateCheck, error) {
	if err := u.registrar.checkUpdatedRoutes(current, proposed); err != nil {
		return UpdateCheck{}, err
	}

	local, err := u.localCopy(current)
	if err != nil {
		return UpdateCheck{}, err
	}
	if err := u.checkInternalRoutes(current, proposed); err != nil {
		return UpdateCheck{}, err
	}
	if err := u.checkEnforceable(proposed); err != nil || local.ID == "" {
		return UpdateCheck{}, err
	}

	_, disagreement := updatedCopy(local, current)
	found := UpdateCheck{HasNetwork: true, Disagrees: disagreement != nil}

	next, err := updatedCopy(local, proposed)
	if err != nil {
		return found, err
	}

	isNamed := func(option string) bool { return proposed.Shared.NamedAt[option] > current.Shared.NamedAt[option] }
	if err := next.CheckRestrictions(isNamed); err != nil {
		found.Disagrees = true // nat=on is no change for the cluster, but this host would not apply it.

		return found, err
	}

	found.GetsLists = !next.Options.Allow.Without(local.Options.Allow).IsZero()
	found.Recreated = u.recreatedContainers(local, next)

	// An existing fault, such as a missing parent interface, must not prevent a change of the lists or the services.
	if err := u.checks.checkFeatures(next); err != nil || next.Def == local.Def {
		return found, err
	}

	site, err := u.checks.site(ctx, next)
	if err != nil {
		return found, err
	}

	return found, u.checks.checkDefinition(ctx, next, site)
}

// localCopy returns this host's copy of a shared network, which is zero if there is none. It fails if another Docker
// network has the same subnets, because the containers of that network would keep their options.
func (u *Updates) localCopy(n cluster.Network) (found intent.Network, err error) {
	for _, local := range u.store.Intent().Networks {
		if !slices.Equal(local.Pools, n.Pools) {
			continue
		}
		if !local.Options.Everywhere || found.ID != "" {
			return intent.Network{}, errors.New("a Docker network that is not shared has the same subnets, and would keep its options; " +
				"find that network with `isthmus networks`, and remove it first")
		}

		found = local
	}

	return found, nil
}

// checkInternalRoutes refuses a change of route_to that involves a local internal network.
func (u *Updates) checkInternalRoutes(current, proposed cluster.Network) error {
	before := intent.SplitPrefixes(current.Def.RouteTo)
	after := intent.SplitPrefixes(proposed.Def.RouteTo)
	if slices.Equal(before, after) {
		return nil
	}

	isAffected := func(p cluster.PoolKey) bool {
		isTarget := p.Space == current.Pools[0].Space && slices.Contains(before, p.Prefix) != slices.Contains(after, p.Prefix)
		return isTarget || slices.Contains(current.Pools, p)
	}

	for _, n := range u.store.Intent().Networks {
		if n.Options.Internal && slices.ContainsFunc(n.Pools, isAffected) {
			return fmt.Errorf("route_to cannot change, because the containers of the internal network %s get their routes only when they start; "+
				"recreate the network with the new route_to", intent.PoolText(n.Pools))
		}
	}

	return nil
}

// checkEnforceable returns an error if a running container would escape the default lists of a shared network.
func (u *Updates) checkEnforceable(shared cluster.Network) error {
	n, err := intent.FromShared(shared)
	if err != nil || n.Options.Allow.IsZero() {
		return err
	}
	if u.inventory.holdsNetwork(n.Cluster) {
		return errors.New("the network may have containers that isthmus has no record of, which would not get the allow lists; see `isthmus status` there")
	}

	in := u.store.Intent()
	for _, e := range in.Endpoints {
		if in.Networks[e.Network].Cluster != n.Cluster {
			continue
		}

		e.Allow = n.Options.Allow
		if err := (allowLists{}).checkSandbox(in, e, e.Sandbox); err != nil {
			return err
		}
	}

	return nil
}
