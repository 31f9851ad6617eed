package driver

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/driver/reconcile"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// registrar keeps the cluster's registry as intent requires: this host is entered as a holder
// of the networks that it has, and of no others. Who removes a network does not wait for it, so that
// can be created again while no other host answers.
type registrar struct {
	host      cluster.HostID
	ledger    Ledger
	store     *store
	driver    *Driver         // knows what the options of a network ask for, the leases of endpoints and the names of hosts
	inventory *inventory      // knows in which networks containers may be that intent does not know
	loop      *reconcile.Loop // is woken when a stored network changed
	addresses Addresses
	log       logrus.FieldLogger
	retry     time.Duration // after the first failure; doubles
	kick      chan struct{}

	mu       sync.Mutex
	creating map[cluster.PoolKey]int // pools of networks that calls are about to store
	current  *proposal               // of run; nil for none
	index    uint64                  // of the newest answer; older copies of the registry do not count
	refusals map[uint32]string       // by cluster network
}

// proposal is one that run is waiting for.
type proposal struct {
	pools  []cluster.PoolKey
	cancel context.CancelFunc
	ended  chan struct{}
}

// holdOff keeps run away from a network that is about to be stored, until done is called. A
// proposal of run for the same pools is cancelled first: it would arrive in the middle.
func (r *registrar) holdOff(pools []cluster.PoolKey) (done func()) {
	r.mu.Lock()
	for _, p := range pools {
		r.creating[p]++
	}
	current := r.current
	r.mu.Unlock()
	if current != nil && slices.ContainsFunc(current.pools, func(p cluster.PoolKey) bool { return slices.Contains(pools, p) }) {
		current.cancel()
		<-current.ended
	}
	return func() {
		r.mu.Lock()
		for _, p := range pools {
			if r.creating[p]--; r.creating[p] == 0 {
				delete(r.creating, p)
			}
		}
		r.mu.Unlock()
		r.wake()
	}
}

func (r *registrar) wake() { notify.Send(r.kick) }

func (r *registrar) run(ctx context.Context) error {
	agreed := r.ledger.Subscribe()
	const most = 30 * time.Second
	retry := r.retry
	for {
		wait, news := most, agreed
		if err := r.step(ctx); err == nil {
			retry = r.retry
		} else if ctx.Err() == nil {
			wait, retry = retry, min(retry*2, most)
			if errors.As(err, new(*cluster.Refusal)) {
				news = nil // what else the cluster agrees about hardly changes that
			}
			r.log.WithError(err).WithField("again", wait.String()).Info("failed to register this host's networks in the cluster state; retrying")
		}
		timer := time.NewTimer(wait)
		select {
		case <-ctx.Done():
			timer.Stop()
			return nil
		case <-r.kick:
		case <-news:
		case <-timer.C:
		}
		timer.Stop()
	}
}

// step compares the registry with intent once and proposes what is missing.
func (r *registrar) step(ctx context.Context) error {
	reg := r.ledger.Registry()
	r.mu.Lock()
	stale := reg.Index < r.index
	r.mu.Unlock()
	if stale {
		return nil // the newer copy is on its way and will wake us
	}
	in := r.store.Intent()
	var errs []error
	agreed := map[uint32]bool{}
	for _, m := range in.Merged() {
		if agreed[m.Cluster] = r.agreed(reg, in, m); agreed[m.Cluster] {
			r.noteRefusal(m.Cluster, nil)
		} else {
			errs = append(errs, r.enter(ctx, reg, m))
		}
	}
	r.driver.followLeases(in)
	for _, id := range slices.Sorted(maps.Keys(reg.Networks)) {
		if n := reg.Networks[id]; !agreed[id] && n.HeldBy(r.host) && !r.inventory.holdsNetwork(id) {
			errs = append(errs, r.leave(ctx, n))
		}
	}
	for pool := range in.Detaching {
		errs = append(errs, r.leavePool(ctx, pool))
	}
	return errors.Join(errs...)
}

// agreed reports whether the registry has a network as this host does. Nearly all are so at each change of the registry, and
// this alone does not look through the other networks.
func (r *registrar) agreed(reg *cluster.Registry, in *intent.Intent, m intent.Merged) bool {
	n := reg.Networks[m.Cluster]
	return n.HeldBy(r.host) && !slices.ContainsFunc(m.DockerIDs, func(id string) bool {
		mine := in.Networks[id]
		return !slices.Equal(mine.Pools, n.Pools) || mine.Def != n.Def
	})
}

// enter has the registry name this host as a holder of a network, and takes over what the
// cluster agreed on.
func (r *registrar) enter(ctx context.Context, reg *cluster.Registry, m intent.Merged) error {
	needed := func(in *intent.Intent) bool { return in.Defines(m.Pools, m.Def) }
	return r.inBackground(ctx, m.Pools, needed, func(ctx context.Context) error {
		n, ok := reg.NetworkOf(m.Pools)
		var err error
		if !ok || !n.HeldBy(r.host) {
			n, err = r.attach(ctx, m.Network, m.Def, r.driver.define(m.Network))
		}
		r.noteRefusal(m.Cluster, err)
		if err != nil {
			return err
		}
		return r.adopt(n)
	})
}

// leave takes this host out of a network that it does not have any more.
func (r *registrar) leave(ctx context.Context, n cluster.Network) error {
	needed := func(in *intent.Intent) bool { return !in.HasNetwork(n.Pools) }
	return r.inBackground(ctx, n.Pools, needed, func(ctx context.Context) error {
		return r.detach(ctx, cluster.Command{DetachNetwork: &cluster.DetachNetwork{Network: n.ID}})
	})
}

// leavePool gives up a pool that the driver attached itself, for a foreign IPAM driver.
func (r *registrar) leavePool(ctx context.Context, pool cluster.PoolKey) error {
	needed := func(in *intent.Intent) bool { _, ok := in.Detaching[pool]; return ok }
	return r.inBackground(ctx, []cluster.PoolKey{pool}, needed, func(ctx context.Context) error {
		if !r.store.Intent().UsesPool(pool) {
			if err := r.detach(ctx, cluster.Command{DetachPool: &cluster.DetachPool{Pool: pool}}); err != nil {
				return err
			}
		}
		return r.store.Edit(func(in *intent.Intent) error { delete(in.Detaching, pool); return nil })
	})
}

// inBackground makes a proposal for pools, unless a call is creating a network on them, or
// intent does not need it any more.
func (r *registrar) inBackground(ctx context.Context, pools []cluster.PoolKey, needed func(*intent.Intent) bool, propose func(context.Context) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	p := &proposal{pools, cancel, make(chan struct{})}
	r.mu.Lock()
	if slices.ContainsFunc(pools, func(p cluster.PoolKey) bool { return r.creating[p] > 0 }) || !needed(r.store.Intent()) {
		r.mu.Unlock()
		return nil
	}
	r.current = p
	r.mu.Unlock()
	defer func() {
		r.mu.Lock()
		r.current = nil
		r.mu.Unlock()
		close(p.ended)
	}()
	return propose(ctx)
}

// attach proposes that this host holds the network, by the first definition that the cluster
// does not refuse.
func (r *registrar) attach(ctx context.Context, n intent.Network, defs ...cluster.Definition) (cluster.Network, error) {
	if n.Options.Foreign {
		for _, pool := range n.Pools {
			if _, err := r.propose(ctx, cluster.Command{AttachPool: &cluster.AttachPool{Space: pool.Space, Prefix: pool.Prefix}}); err != nil {
				return cluster.Network{}, fmt.Errorf("attach pool %s: %w", pool, err)
			}
		}
	}
	var first error
	for _, def := range defs {
		res, err := r.propose(ctx, cluster.Command{AttachNetwork: &cluster.AttachNetwork{Pools: n.Pools, Def: def}})
		if err == nil {
			return res.Network, nil
		}
		if first == nil {
			first = err
		}
		if _, refused := errors.AsType[*cluster.Refusal](err); !refused {
			break
		}
	}
	return cluster.Network{}, fmt.Errorf("attach network %s: %w", intent.PoolText(n.Pools), first)
}

// detach gives up what this host does not use any more. What the cluster does not know is
// given up already.
func (r *registrar) detach(ctx context.Context, cmd cluster.Command) error {
	_, err := r.propose(ctx, cmd)
	if refusal, refused := errors.AsType[*cluster.Refusal](err); refused && (refusal.Code == cluster.UnknownNet || refusal.Code == cluster.UnknownPool) {
		return nil
	}
	return err
}

func (r *registrar) propose(ctx context.Context, cmd cluster.Command) (cluster.Result, error) {
	res, err := r.ledger.Propose(ctx, cmd)
	if err == nil {
		r.mu.Lock()
		r.index = max(r.index, res.Index)
		r.mu.Unlock()
	}
	return res, err
}

// adopt stores the cluster's definition of a network where it differs from the stored one, as
// after the registry was rebuilt.
func (r *registrar) adopt(n cluster.Network) error {
	changed := false
	err := r.store.Edit(func(in *intent.Intent) error {
		for id, mine := range in.Networks {
			if slices.Equal(mine.Pools, n.Pools) && (mine.Cluster != n.ID || mine.Def != n.Def) {
				mine.Cluster, mine.Def, changed = n.ID, n.Def, true
				in.Networks[id] = mine
			}
		}
		return nil
	})
	if changed && err == nil {
		r.log.WithField("network", intent.PoolText(n.Pools)).Info("adopted the cluster's definition of a network")
		r.loop.Wake()
	}
	return err
}

// noteRefusal remembers why the cluster refuses a network; nil for that it does not.
func (r *registrar) noteRefusal(network uint32, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err == nil {
		delete(r.refusals, network)
	} else {
		r.refusals[network] = err.Error()
	}
}

// problems lists the networks of this host that the cluster refuses.
func (r *registrar) problems(held []*plan.Segment) []problem.Problem {
	r.mu.Lock()
	defer r.mu.Unlock()
	var out []problem.Problem
	for _, s := range held {
		if cause, ok := r.refusals[s.Cluster]; ok {
			out = append(out, problem.New(problem.NetworkUnagreed, problem.Facts{Network: intent.PoolText(s.Pools), Seen: cause}))
		}
	}
	return out
}
