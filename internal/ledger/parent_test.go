package ledger

import (
	"context"
	"net/netip"
	"slices"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
)

// steady keeps leader and voters on a busy machine: each change makes the tree anew.
var steady = Timing{Election: 1500 * time.Millisecond, Position: time.Second, Stable: hasty.Stable}

func (n *node) parent() netip.AddrPort {
	at, _ := n.client.Parent()
	return at
}

// awaitFamily waits until one of the hosts without a vote is the parent of the others. Who gave a parent up starts again.
func awaitFamily(nodes []*node) (parent *node, children []*node) {
	nodes[0].t.Helper()
	nodes[0].await("one host is the parent of the others", func() bool {
		parent, children = nil, nil
		for _, n := range nodes {
			switch at, failed := n.client.Parent(); {
			case n.server.ID() != "":
			case failed:
				n.kill()
				n.startHasty()
				return false
			case at.IsValid():
				children = append(children, n)
			case parent == nil:
				parent = n
			default:
				return false
			}
		}
		return parent != nil && len(children) > 0 && !slices.ContainsFunc(children, func(n *node) bool { return n.parent() != parent.addr })
	})
	return parent, children
}

// settle proposes until that succeeds. Unlike must, it gives the copy time.
func (n *node) settle(c cluster.Command) (res cluster.Result) {
	n.t.Helper()
	n.await("a command succeeds", func() bool {
		var err error
		res, err = n.Propose(n.t.Context(), c)
		return err == nil
	})
	return res
}

// awaitLease has a host lease a block, and waits until others have the same registry.
func awaitLease(by *node, nodes ...*node) {
	by.t.Helper()
	lease := by.settle(grant(pool)).Lease
	for _, n := range nodes {
		n.await("it has the same registry", func() bool {
			return n.Registry().Leases.Has(lease.ID) && rules.Sum(n.Registry()) == rules.Sum(by.Registry())
		})
	}
}

// Children get all entries from their parent, and the leader sends them none; also under the next leader.
func TestParentPassesOn(t *testing.T) {
	t.Parallel()
	nodes, _ := assembleWith(t, 6, steady)
	for _, n := range nodes {
		n.settle(attach(pool))
	}
	_, children := awaitFamily(nodes)
	for _, n := range nodes {
		awaitLease(n, nodes...)
	}

	var updates []rpc.Update
	child := children[0]
	child.await("the leader names a parent", func() bool {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		updates = nil
		lead := leaderOf(t, nodes)
		req := rpc.FollowRequest{Cluster: lead.ID(), Gen: 1, Index: child.Registry().Index, Version: rules.Version, Pieces: true, GoesOn: true, Tree: true}
		_ = rpc.Follow.Call(ctx, child.peers.Client, lead.addr, req, func(u rpc.Update) error {
			if updates = append(updates, u); len(updates) == 1 {
				awaitLease(lead, nodes...)
				time.AfterFunc(100*time.Millisecond, cancel) // what was sent is here by now
			}
			return nil
		})
		return len(updates) > 0 && updates[0].Parent.IsValid()
	})
	if slices.ContainsFunc(updates[1:], func(u rpc.Update) bool { return len(u.Entries) > 0 }) {
		t.Errorf("the leader sends entries to a child: %+v", updates)
	}

	lead := leaderOf(t, nodes)
	lead.crash()
	rest := others(nodes, lead)
	rest[0].settle(attach(pool))
	awaitFamily(rest)
	awaitLease(leaderOf(t, rest), rest...)
}

// Whatever becomes of a parent, its children miss nothing.
func TestParentFails(t *testing.T) {
	t.Parallel()
	nodes, w := assembleWith(t, 6, steady)
	for _, n := range nodes {
		n.settle(attach(pool))
	}
	for _, fail := range []func(parent, child *node){
		func(parent, child *node) { w.cut(child, parent) },
		func(parent, _ *node) { // it hears no leader, and is heard
			for _, n := range nodes {
				w.cut(parent, n)
			}
		},
		func(parent, _ *node) { parent.kill() },
	} {
		w.heal()
		parent, children := awaitFamily(nodes)
		fail(parent, children[0])
		awaitLease(leaderOf(t, others(nodes, parent)), children...)
	}
}

// A child that waits for an entry does not wait for a parent that says nothing.
func TestParentIsSilent(t *testing.T) {
	t.Parallel()
	nodes, _ := assembleWith(t, 5, steady)
	parent, children := awaitFamily(nodes)
	child, voters := children[0], others(nodes, parent, children[0])
	req := rpc.FollowRequest{Cluster: child.ID(), Version: rules.Version, Tree: true}
	child.kill()
	parent.kill()
	silent := parent.listen()
	rpc.FollowParent.Handle(silent, func(ctx context.Context, _ cluster.HostID, _ rpc.FollowRequest, _ func(any) error) error {
		<-ctx.Done()
		return nil
	})
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	var running errgroup.Group
	defer running.Wait()
	defer cancel()
	running.Go(func() error { return silent.Run(ctx) })
	child.await("its parent is silent", func() bool {
		child.kill()
		lead, follows := leaderOf(t, voters), make(chan struct{}, 1)
		running.Go(func() error {
			defer close(follows)
			return rpc.Follow.Call(ctx, &rpc.Client{Transport: silent}, lead.addr, req, func(u rpc.Update) error {
				if u.Registry != nil {
					follows <- struct{}{}
				}
				return nil
			})
		})
		<-follows
		child.startHasty().await("it follows", func() bool { return child.Status().Reachable })
		_, failed := child.client.Parent() // of its Hello
		return failed || child.parent() == parent.addr
	})
	if err := child.Await(ctx, voters[0].settle(attach(pool)).Index); err != nil {
		t.Error(err)
	}
}
