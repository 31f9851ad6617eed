package membership

import (
	"cmp"
	"context"
	"fmt"
	"slices"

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

	done := report.RemoveResult{Host: h.ID, Name: h.Name, Freed: []cluster.Lease{}}

	if req.Dead && !req.Force {
		if err := r.checkDead(ctx, h); err != nil {
			return report.RemoveResult{}, fmt.Errorf("remove host %s: %w", h.Name, err)
		}
	} else {
		done.Warning = r.removalWarning(h)
	}

	res, err := r.forgetHost(ctx, cluster.Forget{Host: h.ID, Dead: req.Dead})
	if err != nil {
		return report.RemoveResult{}, fmt.Errorf("remove host %s: %w", h.Name, err)
	}

	done.Quarantine = report.NonNil(res.Leases)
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

// removalWarning says which containers the removal of a host disconnects. It returns "" only if there are known to be none.
func (r *Recovery) removalWarning(h cluster.Host) string {
	if h.Tombstone {
		return ""
	}

	warning := fmt.Sprintf("Removing host %s disconnects any containers that run on it.", describeHost(h, r.Members()))

	streams := r.Streams()
	i := slices.IndexFunc(streams, func(s cluster.Stream) bool { return s.Owner == h.ID })
	if i < 0 {
		return warning
	}

	var names []string
	for _, record := range streams[i].Records {
		if record.Endpoint != (cluster.EndpointID{}) {
			names = append(names, cmp.Or(record.Name, cmp.Or(record.IPv4, record.IPv6).String()))
		}
	}

	if len(names) == 0 {
		return ""
	}

	slices.Sort(names)

	return fmt.Sprintf("%s The host last reported these containers: %s.", warning, cluster.FormatList(slices.Compact(names)))
}
