package networks

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// Driver removes networks from the kernel.
type Driver interface {
	Forget(ctx context.Context, selector string) ([]cluster.PoolKey, error)
}

// IPAM releases pools.
type IPAM interface {
	Forget(ctx context.Context, key cluster.PoolKey) error
	UnneededPools() []cluster.PoolKey
}

// Ledger reads and changes the cluster state.
type Ledger interface {
	State() *cluster.State
	Propose(ctx context.Context, c cluster.Command) (cluster.Result, error)
}

// Forgetter removes networks without the help of Docker.
type Forgetter struct {
	Self   cluster.HostID
	Driver Driver
	IPAM   IPAM
	Ledger Ledger
}

// ForgetID is like Forget for the ID of a Docker network.
func (f *Forgetter) ForgetID(ctx context.Context, id string) error {
	_, err := f.Forget(ctx, report.ForgetRequest{What: id})
	return err
}

// Forget removes a network that no longer exists in Docker, along with its addresses. It also removes the spare pools
// that are retained in case a removed network is created again.
func (f *Forgetter) Forget(ctx context.Context, req report.ForgetRequest) (report.ForgetResult, error) {
	if req.What == "" {
		return report.ForgetResult{}, report.BadRequest(errors.New("forget network: specify a Docker network ID, VNI or subnet"))
	}

	pools, err := f.Driver.Forget(ctx, req.What)
	if errors.Is(err, driver.ErrNoNetwork) {
		pools, err = f.forgetAbsent(ctx, req.What, err)
	}

	if err != nil {
		return report.ForgetResult{}, err
	}

	var errs []error
	for _, p := range pools {
		errs = append(errs, f.IPAM.Forget(ctx, p))
	}

	return report.ForgetResult{Pools: report.NonNil(pools)}, errors.Join(errs...)
}

// forgetAbsent handles a subnet for which this host has no network, and returns the pools to release. If this host keeps
// a shared network that no engine has, the network is removed from the cluster, because `docker network rm` cannot do
// that. forgetAbsent returns notFound if nothing matches.
func (f *Forgetter) forgetAbsent(ctx context.Context, subnet string, notFound error) ([]cluster.PoolKey, error) {
	state := f.Ledger.State()

	for _, network := range state.SharedDependingOn(f.Self) {
		// A prefix without its address space could match the networks of several spaces.
		if !slices.ContainsFunc(network.Pools, func(p cluster.PoolKey) bool { return p.String() == subnet }) {
			continue
		}

		unshare := cluster.Command{Version: cluster.ShareVersion, Unshare: &cluster.Unshare{ID: network.Shared.ID}}
		if _, err := f.Ledger.Propose(ctx, unshare); err != nil {
			return nil, fmt.Errorf("forget network %s: %w", subnet, err)
		}

		return network.Pools, nil
	}

	spare := f.IPAM.UnneededPools()

	selected, err := qualifySubnet(spare, subnet)
	if err != nil {
		return nil, err
	}

	pools := relatedSparePools(spare, state, func(p cluster.PoolKey) bool { return p.String() == selected })
	if len(pools) == 0 {
		return nil, notFound
	}

	return pools, nil
}

// qualifySubnet returns the full name of the one pool that subnet refers to, or "". A subnet without an address space refers to the
// default space if possible, because that space has no name.
func qualifySubnet(pools []cluster.PoolKey, subnet string) (string, error) {
	var matches []string
	for _, p := range pools {
		if p.String() == subnet {
			return subnet, nil
		}
		if p.Prefix.String() == subnet {
			matches = append(matches, p.String())
		}
	}

	if len(matches) > 1 {
		return "", fmt.Errorf("forget network %s: several address spaces have this subnet; specify one of %q", subnet, matches)
	}

	return cmp.Or(matches...), nil
}

// relatedSparePools returns the spare pools that match, plus the other spare pools of the same networks.
func relatedSparePools(spare []cluster.PoolKey, r *cluster.State, match func(cluster.PoolKey) bool) []cluster.PoolKey {
	found := slices.DeleteFunc(slices.Clone(spare), func(p cluster.PoolKey) bool { return !match(p) })
	all := slices.Clone(found)
	for _, net := range r.Networks {
		if !slices.ContainsFunc(net.Pools, func(p cluster.PoolKey) bool { return slices.Contains(found, p) }) {
			continue
		}

		for _, p := range net.Pools {
			if slices.Contains(spare, p) {
				all = append(all, p)
			}
		}
	}

	return cluster.PoolSet(all)
}
