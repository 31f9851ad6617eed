package driver

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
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
	return fmt.Errorf("network %s has %s on %s, and this one asks for %s: to join it as it is, %s; to change it, remove it there first. "+
		"With Compose, run `docker compose up -d --force-recreate` here afterwards",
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
	return cluster.Network{}, fmt.Errorf("%w; nobody has that network any more, but addresses of it are kept for a day: to free them now, run %s on %s",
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
			r.log.WithError(err).WithField("again", wait.String()).Info("the cluster does not know yet which networks this host holds")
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
		if n := reg.Networks[id]; !agreed[id] && slices.Contains(n.Holders, r.host) && !r.inventory.holdsNetwork(id) {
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
	return slices.Contains(n.Holders, r.host) && !slices.ContainsFunc(m.DockerIDs, func(id string) bool {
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
		if !ok || !slices.Contains(n.Holders, r.host) {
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
		r.log.WithField("network", intent.PoolText(n.Pools)).Info("took over the cluster's definition of a network")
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
