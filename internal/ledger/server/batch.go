package server

import (
	"context"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/replica"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
)

func (s *Server) serveBatch(ctx context.Context, from cluster.HostID, req rpc.BatchRequest) (rpc.BatchReply, error) {
	r, err := s.Serving(req.Cluster)
	if err != nil {
		return rpc.BatchReply{}, err
	}

	return s.CommitBatch(ctx, r, from, req.Commands)
}

// CommitBatch commits the commands of one host through r, which must be the leader. Each command is an ordinary log entry,
// so hosts of all releases can apply them. Only Reserve and Release are allowed, because they are idempotent and need
// none of the checks in Commit.
func (s *Server) CommitBatch(ctx context.Context, r *replica.Replica, from cluster.HostID, cmds []cluster.Command) (reply rpc.BatchReply, err error) {
	isForbidden := func(c cluster.Command) bool {
		isReserveOrRelease := c.Reserve != nil || c.Release != nil
		return c.Host != from || c.Version != 0 || !isReserveOrRelease
	}
	if len(cmds) > rpc.MaxBatch || slices.ContainsFunc(cmds, isForbidden) {
		return reply, cluster.Refuse(cluster.Invalid, "a batch must consist of at most %d reservations and releases of its sender", rpc.MaxBatch)
	}

	for n, c := range cmds {
		// The sender gets the refusal when it repeats the command alone.
		if refused, _ := s.precheck(ctx, r, c); refused != nil {
			cmds = cmds[:n]
			break
		}
	}

	results, err := r.ProposeAll(ctx, cmds)
	for n, res := range results {
		if res.Refused != nil {
			continue
		}

		reply.Latest = res
		if reply.Accepted == n {
			reply.Accepted++
		}
	}

	return reply, err
}
