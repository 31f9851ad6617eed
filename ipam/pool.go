package ipam

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// pool is one pool on this host. Its own methods lock the holdings.
type pool struct {
	poolState
	held *holdings
	turn chan struct{} // one slot, see blocks.takeTurn
}

// poolState is guarded by holdings.mu, which the callers of its methods hold. They pass
// the copy of the registry where that matters.
type poolState struct {
	key cluster.PoolKey // never changes

	*lease.Pool                     // blocks and addresses
	rec         *record             // nil: this host is not attached
	unconfirmed map[netip.Addr]bool // found in a container before the cluster confirmed this run
	wantsDHCP   bool                // for IPv6, see ByDHCP

	detaching       bool             // must not be used any more
	detachedAt      uint64           // index of the log; older copies of the registry do not count
	creations       int              // networks that Docker is creating
	lastCreation    time.Time        // newest request for one of those
	leaseAheadAfter time.Time        // do not lease ahead before
	coverAfter      time.Time        // do not try coverUsed before
	problem         string           // for status
	alarms          map[string]alarm // for status
}

// errGone says that the host is not attached to the pool any more.
func (p *poolState) errGone() error {
	if p.rec == nil || p.detaching {
		return fmt.Errorf("pool %s was released while the request was in progress; create the network again", p.key)
	}
	return nil
}

// definition returns the newest definition of an attached pool: from the copy of
// the registry, or from the answer to a newer command of this host.
func (p *poolState) definition(r *cluster.Registry) cluster.Pool {
	if p.rec == nil {
		return cluster.Pool{Key: p.key}
	}
	if def, ok := r.Pools[p.key]; ok && r.Index >= p.rec.Index {
		return def
	}
	return p.rec.Pool
}

// recordAfter returns the pool's record with the answer to a command.
func (p *poolState) recordAfter(res cluster.Result) record {
	rec := *p.rec
	if res.Index > rec.Index {
		rec.Pool, rec.Index = res.Pool, res.Index
	}
	return rec
}

// scope says which addresses of a range endpoints may get. An invalid range
// stands for the whole pool.
func (p *poolState) scope(r *cluster.Registry, within netip.Prefix) lease.Scope {
	def := p.definition(r)
	if !within.IsValid() {
		within = p.key.Prefix
	}
	return lease.Scope{Pool: p.key.Prefix, Within: within, Gateway: def.Gateway, Reserved: def.Reserved}
}

// ranges lists from where the Docker networks here take addresses: their
// --ip-range, or the whole pool as an invalid prefix. Those with dhcp=on are left
// out.
func (p *poolState) ranges() []netip.Prefix {
	var out []netip.Prefix
	for _, id := range p.networks() {
		if !id.dhcp && !slices.Contains(out, id.within) {
			out = append(out, id.within)
		}
	}
	slices.SortFunc(out, func(a, b netip.Prefix) int {
		return cmp.Or(a.Addr().Compare(b.Addr()), cmp.Compare(a.Bits(), b.Bits()))
	})
	return out
}

// networks lists the pool ids that Docker networks here use on the pool, sorted.
func (p *poolState) networks() []poolID {
	if p.rec == nil {
		return nil
	}
	var out []poolID
	for _, text := range slices.Sorted(maps.Keys(p.rec.Uses)) {
		if id, err := parsePoolID(text); err == nil && p.rec.Uses[text] > 0 {
			out = append(out, id)
		}
	}
	return out
}

// unused reports whether no Docker network here uses the pool. The host then
// keeps its definition and its blocks for a day.
func (p *poolState) unused() bool { return p.rec != nil && p.rec.networks() == 0 }

// creating reports whether Docker is creating a network on the pool. Then it asks
// for gateway and auxiliary addresses.
func (p *poolState) creating(now time.Time) bool {
	return p.creations > 0 && now.Sub(p.lastCreation) < creationTime
}

// assignable refuses addresses that no endpoint can have.
func (p *poolState) assignable(r *cluster.Registry, a netip.Addr) error {
	def := p.definition(r)
	switch {
	case lease.Edge(p.key.Prefix, a):
		return fmt.Errorf("address %s is the network or broadcast address of subnet %s; choose another address", a, p.key)
	case a == def.Gateway:
		return fmt.Errorf("address %s is the gateway of subnet %s; choose another address", a, p.key)
	case slices.Contains(def.Reserved, a):
		return fmt.Errorf("address %s is reserved by --aux-address in subnet %s; choose another address", a, p.key)
	case p.Pinned[a]:
		return fmt.Errorf("address %s is about to be reserved in subnet %s; choose another address", a, p.key)
	}
	return nil
}

// userList names up to three users of the pool's addresses.
func (p *poolState) userList() string {
	s := ""
	for n, a := range slices.SortedFunc(maps.Keys(p.Used), netip.Addr.Compare) {
		if n == 3 {
			return s + " and more addresses in use"
		}
		if n > 0 {
			s += ", "
		}
		s += a.String()
		if name := p.Used[a].Name; name != "" {
			s += " (" + name + ")"
		}
	}
	return s + " in use"
}

// alarm is what status says for an hour, or for as long as it is about an address in use.
type alarm struct {
	problem.Problem
	seen time.Time
	of   netip.Addr // invalid: of none
}

// alarm adds an alarm for status, and reports whether it is new.
func (p *poolState) alarm(what problem.Problem, now time.Time, of netip.Addr) bool {
	_, known := p.alarms[what.Key()]
	p.alarms[what.Key()] = alarm{what, now, of}
	return !known
}

// currentAlarms drops what is over, and lists the others.
func (p *poolState) currentAlarms(now time.Time) (out []problem.Problem) {
	maps.DeleteFunc(p.alarms, func(_ string, a alarm) bool {
		_, used := p.Used[a.of]
		return now.Sub(a.seen) >= alarmTime || a.of.IsValid() && !used
	})
	for _, key := range slices.Sorted(maps.Keys(p.alarms)) {
		out = append(out, p.alarms[key].Problem)
	}
	return out
}

// locked calls a function of a pool that needs the lock of the holdings.
func locked[V any](p *pool, what func(*poolState) V) V {
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	return what(&p.poolState)
}

// setRecord stores the pool's record. The caller holds holdings.mu.
func (p *pool) setRecord(rec record) error {
	if err := p.held.store.commit(put(poolBucket, poolKey(p.key), rec)); err != nil {
		return err
	}
	p.rec = &rec
	return nil
}

// replaceRecord is setRecord for a caller that does not hold holdings.mu.
func (p *pool) replaceRecord(rec record) error {
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	return p.setRecord(rec)
}

// setResult stores the answer to a command on the pool.
func (p *pool) setResult(res cluster.Result) error {
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	if p.rec == nil {
		return p.errGone()
	}
	return p.setRecord(p.recordAfter(res))
}

// setProblem sets the problem of the pool that status shows; nil clears it.
func (p *pool) setProblem(err error) {
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	if p.problem = ""; err != nil {
		p.problem = err.Error()
	}
}

// dockerGateway returns the gateway that Docker stores for a network. With
// dhcp=on the LAN's server names the gateway only with each address. But Docker
// needs one, so it gets the subnet's own address, which no host can have. The
// network driver treats that as none.
func (i *IPAM) dockerGateway(ctx context.Context, p *pool, id poolID, asked netip.Addr) (netip.Addr, error) {
	if !id.dhcp || asked.IsValid() {
		return i.gateway(ctx, p, asked)
	}
	if err := i.dropUnusedGateway(ctx, p); err != nil {
		return netip.Addr{}, fmt.Errorf("subnet %s still has the gateway %s of a removed network, which would override the router from the DHCP server (%w); try again", p.key, p.gateway(), err)
	}
	return cmp.Or(p.gateway(), p.key.Prefix.Masked().Addr()), nil
}

// dropUnusedGateway removes the gateway of a pool, unless a network of any host is still on the pool.
func (i *IPAM) dropUnusedGateway(ctx context.Context, p *pool) error {
	elsewhere := func(n cluster.Network) bool {
		return slices.Contains(n.Pools, p.key) && slices.ContainsFunc(n.Holders, func(h cluster.HostID) bool { return h != i.cfg.Host })
	}
	if !p.gateway().IsValid() || i.cfg.Driver.Networked(p.key) || slices.ContainsFunc(slices.Collect(maps.Values(i.cfg.Ledger.Registry().Networks)), elsewhere) {
		return nil
	}
	// The driver reports the removal of this host's network to the cluster in the background.
	for networked(i.cfg.Ledger.Registry(), p.key) {
		if !notify.Wait(ctx, nil, 50*time.Millisecond) {
			return ctx.Err()
		}
	}
	done, err := i.blocks.takeTurn(ctx, p)
	if err != nil {
		return err
	}
	defer done()
	return i.redefine(ctx, p)
}

// gateway returns the gateway of a pool. It is the same on all hosts: the first
// one that was set. A known one comes from the local copy.
func (i *IPAM) gateway(ctx context.Context, p *pool, asked netip.Addr) (netip.Addr, error) {
	if g := p.gateway(); g.IsValid() && (!asked.IsValid() || asked == g) {
		return g, nil
	}
	done, err := i.blocks.takeTurn(ctx, p)
	if err != nil {
		return netip.Addr{}, err
	}
	defer done()
	if g := p.gateway(); g.IsValid() {
		if !asked.IsValid() || asked == g {
			return g, nil
		}
		if err := i.redefine(ctx, p); err != nil {
			return netip.Addr{}, fmt.Errorf("--gateway %s: subnet %s already has the gateway %s on all hosts (%w); use that gateway or omit --gateway", asked, p.key, g, err)
		}
	}
	return i.setGateway(ctx, p, asked)
}

// setGateway proposes a gateway for a pool that has none, as far as this host
// knows: the asked one, or the lowest free address. The caller has the turn of the pool.
func (i *IPAM) setGateway(ctx context.Context, p *pool, asked netip.Addr) (netip.Addr, error) {
	var tried []netip.Addr
	for {
		addr, err := p.pinGateway(asked, tried)
		if err != nil {
			return addr, err
		}
		res, err := i.blocks.proposeIn(ctx, p, cluster.Command{SetGateway: &cluster.SetGateway{Pool: p.key, Addr: addr}})
		if !asked.IsValid() {
			if _, ok := refused(err, cluster.Contradiction); ok { // another host was first: ask for its gateway
				res, err = i.blocks.proposeIn(ctx, p, cluster.Command{SetGateway: &cluster.SetGateway{Pool: p.key}})
			}
		}
		if err = p.unpin(addr, res, err); err == nil {
			return res.Pool.Gateway, nil
		}
		if _, ok := refused(err, cluster.Held); !ok || asked.IsValid() || len(tried) == 3 {
			return netip.Addr{}, err
		}
		tried = append(tried, addr) // leased to another host since the copy was made
	}
}

// reserve keeps an auxiliary address from the endpoints of all hosts.
func (i *IPAM) reserve(ctx context.Context, p *pool, a netip.Addr) error {
	if done, err := p.reserved(a); done || err != nil {
		return err
	}
	done, err := i.blocks.takeTurn(ctx, p)
	if err != nil {
		return err
	}
	defer done()
	if done, err := p.reserved(a); done || err != nil {
		return err
	}
	if err := locked(p, func(s *poolState) error { return s.pin(a, "--aux-address") }); err != nil {
		return err
	}
	res, err := i.blocks.proposeIn(ctx, p, cluster.Command{Reserve: &cluster.Reserve{Pool: p.key, Addr: a}})
	return p.unpin(a, res, err)
}

// gateway is the pool's gateway as this host knows it, or none.
func (p *pool) gateway() netip.Addr {
	r := p.held.cfg.Ledger.Registry()
	return locked(p, func(s *poolState) netip.Addr { return s.definition(r).Gateway })
}

// pinGateway chooses the gateway to propose, and pins it until unpin.
func (p *pool) pinGateway(asked netip.Addr, tried []netip.Addr) (netip.Addr, error) {
	r := p.held.cfg.Ledger.Registry()
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	if asked.IsValid() {
		if lease.Edge(p.key.Prefix, asked) {
			return asked, fmt.Errorf("--gateway %s is the network or broadcast address of subnet %s; choose another address", asked, p.key)
		}
		return asked, p.pin(asked, "--gateway")
	}
	var foreign []netip.Prefix
	for _, l := range r.LeasesOf(p.key, "") {
		if l.Holder != p.held.cfg.Host {
			foreign = append(foreign, l.Block)
		}
	}
	addr, ok := p.scope(r, netip.Prefix{}).LowestOutside(foreign, func(a netip.Addr) bool {
		return p.Taken(a) || slices.Contains(tried, a)
	})
	if !ok {
		return addr, fmt.Errorf("subnet %s has no free address for a gateway; release an address or create a larger network", p.key)
	}
	return addr, p.pin(addr, "--gateway")
}

// pin keeps an address from endpoints while it is proposed as gateway or
// auxiliary address.
func (p *poolState) pin(a netip.Addr, flag string) error {
	if u, ok := p.Used[a]; ok {
		who := "an endpoint on this host"
		if u.Name != "" {
			who = u.Name + " on this host"
		}
		return fmt.Errorf("%s %s is in use by %s; choose another address or release this one first", flag, a, who)
	}
	p.Pinned[a] = true
	return nil
}

// unpin ends pin, and stores the answer to the proposal.
func (p *pool) unpin(a netip.Addr, res cluster.Result, err error) error {
	if err == nil {
		err = p.setResult(res)
	}
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	delete(p.Pinned, a)
	return err
}

// reserved reports whether an address is reserved already.
func (p *pool) reserved(a netip.Addr) (bool, error) {
	r := p.held.cfg.Ledger.Registry()
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	switch def := p.definition(r); {
	case p.rec == nil:
		return false, p.errGone()
	case slices.Contains(def.Reserved, a):
		return true, nil
	case a == def.Gateway:
		return false, fmt.Errorf("--aux-address %s is the gateway of subnet %s; choose another address", a, p.key)
	case lease.Edge(p.key.Prefix, a):
		return true, nil // no endpoint ever gets it
	}
	return false, nil
}
