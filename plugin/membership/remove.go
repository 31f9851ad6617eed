package membership

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// Remove permanently removes another host from the cluster.
func (r *Recovery) Remove(ctx context.Context, req report.RemoveRequest) (report.RemoveResult, error) {
	before := r.Ledger.State()
	h, err := findHost(before, r.Members(), req.What, req.Dead)
	if err != nil {
		return report.RemoveResult{}, report.BadRequest(fmt.Errorf("remove host: %w", err))
	}
	if h.ID == r.Self {
		return report.RemoveResult{}, report.BadRequest(fmt.Errorf("remove host %s: a host cannot remove itself; use `isthmus leave`", h.Name))
	}

	if req.Dead && !req.Force {
		if err := r.checkDead(ctx, h); err != nil {
			return report.RemoveResult{}, fmt.Errorf("remove host %s: %w", h.Name, err)
		}
	}

	res, err := r.forgetHost(ctx, cluster.Forget{Host: h.ID, Dead: req.Dead})
	if err != nil {
		return report.RemoveResult{}, fmt.Errorf("remove host %s: %w", h.Name, err)
	}

	done := report.RemoveResult{Host: h.ID, Name: h.Name, Freed: []cluster.Lease{}, Quarantine: report.NonNil(res.Leases)}
	for l := range before.Leases.OfHost(h.ID) {
		if !slices.ContainsFunc(res.Leases, func(k cluster.Lease) bool { return k.ID == l.ID }) {
			done.Freed = append(done.Freed, l)
		}
	}

	slices.SortFunc(done.Freed, func(a, b cluster.Lease) int { return a.Block.Addr().Compare(b.Block.Addr()) })
	r.Log.WithField("peer", h.Name).WithField("id", h.ID).Warn("host removed from the cluster")

	return done, nil
}

// forgetHost removes a host from the cluster state, and keeps the shared networks that only that host has.
func (r *Recovery) forgetHost(ctx context.Context, forget cluster.Forget) (res cluster.Result, err error) {
	err = retryWhileInUse(ctx, func() error {
		if err := r.InheritShared(ctx, forget.Host); err != nil {
			return err
		}

		r.Log.WithField("id", forget.Host).Info("removing a host from the cluster")
		res, err = r.Ledger.Propose(ctx, cluster.Command{Forget: &forget})

		return err
	})

	return res, err
}

// findHost looks up a host by name or ID, preferring members over removed hosts. If several removed hosts match, it
// returns any of them, because removing a host again has no effect. The exception is dead, which frees the addresses
// reserved for that host and therefore requires a unique match.
func findHost(state *cluster.State, members []cluster.Member, what string, dead bool) (cluster.Host, error) {
	if what == "" {
		return cluster.Host{}, errors.New("specify a host by name or ID")
	}

	found := state.HostsByCurrentName(what, members)
	if len(found) == 1 {
		return found[0], nil
	}

	if len(found) > 1 {
		hasOneMember := found[0].Tombstone != found[1].Tombstone
		hasNoEffect := found[0].Tombstone && !dead
		if hasOneMember || hasNoEffect {
			return found[0], nil
		}

		return cluster.Host{}, fmt.Errorf("%s is ambiguous: it matches %s and %s; specify the host ID", what, describeHost(found[0], members), describeHost(found[1], members))
	}

	if slices.ContainsFunc(members, func(m cluster.Member) bool {
		return m.State == cluster.Left && slices.Contains([]string{m.Info.Name, string(m.ID), m.ID.Short()}, what)
	}) {
		return cluster.Host{}, fmt.Errorf("%s has already left the cluster, so there is nothing to remove; `isthmus members` lists it for reference", what)
	}

	var names []string
	for _, h := range state.Hosts {
		if !h.Tombstone && h.Replaced == "" {
			names = append(names, h.Name)
		}
	}

	slices.Sort(names)

	return cluster.Host{}, fmt.Errorf("unknown host %s; the cluster has these hosts: %s", what, strings.Join(names, ", "))
}

// describeHost returns the ID and address of a host, to distinguish it from another host with the same name.
func describeHost(h cluster.Host, members []cluster.Member) string {
	if i := slices.IndexFunc(members, func(m cluster.Member) bool { return m.ID == h.ID }); i >= 0 {
		return fmt.Sprintf("%s (%s)", h.ID, members[i].Address.Addr())
	}
	return string(h.ID)
}
