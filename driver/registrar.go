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

// registrar keeps the cluster state in sync with the intent, so that this host is listed as a holder of exactly the
// networks that it has. Removing a network does not wait for the registrar, which allows the network to be recreated
// while no other host is reachable.
type registrar struct {
	host      cluster.HostID
	ledger    Ledger
	store     *store
	driver    *Driver         // provides requested definitions, endpoint leases and host names
	inventory *inventory      // knows which networks may have orphans
	loop      *reconcile.Loop // woken when a stored network changes
	addresses Addresses
	log       logrus.FieldLogger
	retry     time.Duration // delay after the first failure; doubles with each further failure
	kick      chan struct{}

	mu       sync.Mutex
	creating map[cluster.PoolKey]int // pools of the networks that Docker calls are about to store
	current  *proposal               // proposal that run has in flight, or nil
	index    uint64                  // Raft index of the latest result; older copies of the cluster state are ignored
	refusals map[uint32]string       // keyed by cluster network ID

	departures map[cluster.HostID]time.Time // see noteDeparture

	newConflicts sync.Map // contains each networkPair for which a request has proposed a new conflict; see findNewConflict
}

// proposal is a change to the cluster state that run has in flight.
type proposal struct {
	pools  []cluster.PoolKey
	cancel context.CancelFunc
	ended  chan struct{}
}

// suspend prevents run from proposing changes to the given pools until done is called. It is used while a network is
// being created. A proposal that is already in flight for these pools is canceled first, because it could otherwise
// take effect in the middle of the creation.
func (r *registrar) suspend(pools []cluster.PoolKey) (done func()) {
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
	clusterChanged := r.ledger.Subscribe()
	const maxDelay = 30 * time.Second
	retry := r.retry
	for {
		wait, updates := maxDelay, clusterChanged
		if err := r.sync(ctx); err == nil {
			retry = r.retry
		} else if ctx.Err() == nil {
			wait, retry = retry, min(retry*2, maxDelay)
			if why, refused := errors.AsType[*cluster.Refusal](err); refused && why.Code != cluster.InUse {
				updates = nil // other changes to the cluster state are unlikely to lift a rejection
			}
			r.log.WithError(err).WithField("again", wait.String()).Info("failed to register this host's networks in the cluster state; retrying")
		}
		timer := time.NewTimer(wait)
		select {
		case <-ctx.Done():
			timer.Stop()
			return nil
		case <-r.kick:
		case <-updates:
		case <-timer.C:
		}
		timer.Stop()
	}
}

// sync compares the cluster state with the intent once and proposes the necessary changes.
func (r *registrar) sync(ctx context.Context) error {
	reg, isStale := r.clusterState()
	if isStale {
		return nil // a newer copy will arrive and trigger another sync
	}
	errs := []error{r.driver.updates.adoptAll(ctx, reg)}
	in := r.store.Intent()
	agreed := map[uint32]bool{}
	for _, m := range in.Merged() {
		if agreed[m.Cluster] = r.inSync(reg, in, m); agreed[m.Cluster] {
			err := r.restoreServices(ctx, reg, in, m)
			r.noteRefusal(m.Cluster, err)
			errs = append(errs, err)
		} else {
			errs = append(errs, r.addHolder(ctx, reg, m))
		}
	}
	r.driver.syncLeases(in)
	for _, id := range slices.Sorted(maps.Keys(reg.Networks)) {
		if n := reg.Networks[id]; !agreed[id] && n.HeldBy(r.host) && !r.inventory.holdsNetwork(id) {
			errs = append(errs, r.removeHolder(ctx, n))
		}
	}
	for pool := range in.Detaching {
		errs = append(errs, r.leavePool(ctx, pool))
	}
	return errors.Join(errs...)
}

// clusterState returns the local copy of the cluster state, and reports whether this host has already seen later changes.
// After a crash, the copy can be older than a stored update.
func (r *registrar) clusterState() (state *cluster.State, isStale bool) {
	isFresh := r.ledger.Fresh()
	state = r.ledger.State()
	isNewer := func(n intent.Network) bool { return n.Revision > state.Index }

	r.mu.Lock()
	defer r.mu.Unlock()

	lacksStoredUpdate := !isFresh && r.store.Intent().Any(isNewer)

	return state, state.Index < r.index || lacksStoredUpdate
}

// inSync reports whether the cluster state matches the local definition of a network. This is true for almost all
// networks on every change of the cluster state, so the check avoids iterating over other networks.
func (r *registrar) inSync(reg *cluster.State, in *intent.Intent, m intent.Merged) bool {
	n := reg.Networks[m.Cluster]
	return n.HeldBy(r.host) && !slices.ContainsFunc(m.DockerIDs, func(id string) bool {
		local := in.Networks[id]
		return !slices.Equal(local.Pools, n.Pools) || local.Def != n.Def
	})
}

// addHolder registers this host as a holder of a network and adopts the cluster's definition of it, unless that
// definition is weaker.
func (r *registrar) addHolder(ctx context.Context, reg *cluster.State, m intent.Merged) error {
	needed := func(in *intent.Intent) bool { return in.Defines(m.Pools, m.Def) }
	return r.inBackground(ctx, m.Pools, needed, func(ctx context.Context) error {
		n, _ := reg.NetworkOf(m.Pools)

		isWeaker := len(n.Holders) > 0 && checkProtection(m.Network, n.Def, m.Options) != nil
		if !n.HeldBy(r.host) && !isWeaker {
			var err error
			if n, err = r.attach(ctx, m.Network, m.Def, r.driver.definitionWithoutVLAN(m.Network)); err != nil {
				r.noteRefusal(m.Cluster, err)
				return err
			}
		}

		disagreement := checkProtection(m.Network, n.Def, m.Options)
		r.noteRefusal(n.ID, disagreement)

		if disagreement != nil {
			return r.keepDefinition(ctx, m.Def, n)
		}

		return r.adopt(n)
	})
}

// removeHolder deregisters this host from a network that it no longer has, unless the cluster would lose a shared network.
func (r *registrar) removeHolder(ctx context.Context, n cluster.Network) error {
	if r.isLastHolder(n) {
		return nil
	}

	needed := func(in *intent.Intent) bool { return !in.HasNetwork(n.Pools) }
	return r.inBackground(ctx, n.Pools, needed, func(ctx context.Context) error {
		return r.detach(ctx, cluster.Command{DetachNetwork: &cluster.DetachNetwork{Network: n.ID}})
	})
}

// leavePool detaches a pool that the driver attached on behalf of a third-party IPAM driver.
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

// inBackground runs propose for the given pools, unless a Docker call is creating a network on them or the intent no
// longer requires the change.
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

// attach proposes this host as a holder of the network. It tries the definitions in order and uses the first one that
// the cluster accepts.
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

// detach proposes a command that detaches a network or pool. It succeeds if the cluster does not know the network or
// pool.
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

// adopt stores the cluster's definition of a network if it differs from the local one, for example after the cluster
// state was rebuilt.
func (r *registrar) adopt(n cluster.Network) error {
	changed := false
	err := r.store.Edit(func(in *intent.Intent) error {
		for id, local := range in.Networks {
			if slices.Equal(local.Pools, n.Pools) && (local.Cluster != n.ID || local.Def != n.Def) {
				swapNumbers(in, local, n)

				local.Cluster = n.ID
				local.Def = n.Def
				changed = true
				in.Networks[id] = local
			}
		}
		return nil
	})
	if changed && err == nil {
		r.log.WithField("network", intent.PoolText(n.Pools)).Info("updated a network from the cluster state")
		r.loop.Wake()
		r.wake()
	}
	return err
}

// noteRefusal records why the cluster rejects a network. A nil error clears the record.
func (r *registrar) noteRefusal(network uint32, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err == nil {
		delete(r.refusals, network)
	} else {
		r.refusals[network] = err.Error()
	}
}

// problems returns a problem for each local network that the cluster rejects.
func (r *registrar) problems(held []*plan.Segment) []problem.Problem {
	r.mu.Lock()
	defer r.mu.Unlock()
	var out []problem.Problem
	for _, s := range held {
		facts := problem.Facts{Network: intent.PoolText(s.Pools), Seen: r.refusals[s.Cluster]}
		err := r.driver.updates.whyOutdated(s.Cluster)

		if unsupported, ok := errors.AsType[unsupportedListsError](err); ok {
			out = append(out, unsupported.problem(facts.Network))
		} else if err != nil {
			lost, _ := errors.AsType[lostOptionsError](err)
			facts.Seen = err.Error()
			facts.Settings = lost.settings
		}

		if facts.Seen != "" {
			out = append(out, problem.New(problem.NetworkUnagreed, facts))
		}
	}
	return out
}
