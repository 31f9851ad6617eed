package remote

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// The limits for calls to many hosts.
const (
	CallTimeout   = 10 * time.Second // for one host
	ParallelCalls = 256
)

// ErrOtherHost says that a reply came from another host than the one that was asked.
var ErrOtherHost = errors.New("another host responds at the address")

// AllMembers returns the hosts of the cluster, sorted by name.
func AllMembers(state *cluster.State) (out []cluster.HostID) {
	for id, host := range state.Hosts {
		if !host.Tombstone && host.Replaced == "" {
			out = append(out, id)
		}
	}

	slices.SortFunc(out, func(a, b cluster.HostID) int { return strings.Compare(state.HostName(a), state.HostName(b)) })

	return out
}

// Reply is the answer to a Poll. It names its sender, because a new host may have taken over the address of a member.
type Reply interface{ Sender() cluster.HostID }

// Poll is a request that several hosts answer, possibly including this host.
type Poll[R Reply] struct {
	Self    cluster.HostID
	Call    func(ctx context.Context, host cluster.HostID, method string, req, resp any) error
	Method  string
	Request any
	Local   func(context.Context) R // answers for this host
}

// Ask calls the hosts concurrently, and passes each result to handle with the index of its host. The first error from handle
// cancels the remaining calls, and is returned.
func (p Poll[R]) Ask(ctx context.Context, hosts []cluster.HostID, handle func(i int, reply R, err error) error) error {
	calls, ctx := errgroup.WithContext(ctx)
	calls.SetLimit(ParallelCalls)

	for i, host := range hosts {
		calls.Go(func() error {
			reply, err := p.askHost(ctx, host)

			return handle(i, reply, err)
		})
	}

	return calls.Wait()
}

func (p Poll[R]) askHost(ctx context.Context, host cluster.HostID) (reply R, err error) {
	ctx, cancel := context.WithTimeout(ctx, CallTimeout)
	defer cancel()

	if host == p.Self {
		reply = p.Local(ctx)
	} else {
		err = p.Call(ctx, host, p.Method, p.Request, &reply)
	}

	if err == nil && reply.Sender() != host {
		err = ErrOtherHost
	}

	return reply, err
}
