package ipam

import (
	"cmp"
	"context"
	"errors"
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

// pool is the local state of one address pool. Unless documented otherwise, its methods acquire holdings.mu.
type pool struct {
	poolState
	holdings     *holdings
	proposalLock chan struct{} // semaphore of size one; see blockManager.lockProposals
	releaseLock  chan struct{} // semaphore of size one; see blockManager.releaseDrained
}

// poolState is the part of a pool that holdings.mu guards. Callers of its methods must hold that lock, and pass in the
// local copy of the cluster state where it is needed.
type poolState struct {
	key cluster.PoolKey // immutable

	*lease.Pool                     // blocks and addresses
	rec         *record             // nil if this host is not attached
	unconfirmed map[netip.Addr]bool // addresses adopted before the cluster confirmed the blocks in this run
	wantsDHCP   bool                // only for IPv6 pools; see UsesDHCP

	detaching       bool             // the pool is being released and must not be used
	detachedAt      uint64           // Raft index of the last detach; older cluster states are ignored
	creations       int              // number of networks that Docker is creating on the pool
	lastCreation    time.Time        // time of the latest request for one of those networks
	leaseAheadAfter time.Time        // earliest time to lease ahead again
	coverAfter      time.Time        // earliest time to retry leaseUncovered
	problem         string           // shown in the status
	isFull          bool             // the cause of problem, if there is one, is that the pool is full
	alarms          map[string]alarm // shown in the status
}

// checkAttached returns an error if the host is no longer attached to the pool.
func (p *poolState) checkAttached() error {
	if p.rec == nil || p.detaching {
		return fmt.Errorf("pool %s was released while the request was in progress; create the network again", p.key)
	}
	return nil
}

// definition returns the latest known definition of an attached pool. It comes from the local copy of the cluster
// state, or from the response to this host's last command if that is newer.
func (p *poolState) definition(r *cluster.State) cluster.Pool {
	if p.rec == nil {
		return cluster.Pool{Key: p.key}
	}
	if def, ok := r.Pools[p.key]; ok && r.Index >= p.rec.Index {
		return def
	}
	return p.rec.Pool
}

// recordAfter returns the pool's record, updated with the result of a command.
func (p *poolState) recordAfter(res cluster.Result) record {
	rec := *p.rec
	if res.Index > rec.Index {
		rec.Pool, rec.Index = res.Pool, res.Index
	}
	return rec
}

// scope returns the addresses of a range that may be assigned to endpoints. An invalid range means the whole pool.
func (p *poolState) scope(r *cluster.State, within netip.Prefix) lease.Scope {
	def := p.definition(r)
	if !within.IsValid() {
		within = p.key.Prefix
	}
	return lease.Scope{Pool: p.key.Prefix, Within: within, Gateway: def.Gateway, Reserved: def.Reserved}
}

// ranges returns the ranges from which the local Docker networks allocate addresses. Each is an --ip-range, or an
// invalid prefix for the whole pool. Networks with dhcp=on are omitted.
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

// networks returns the sorted pool IDs under which local Docker networks use the pool.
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

// unused reports whether no local Docker network uses the pool. The host retains the definition and the blocks of an
// unused pool for a day.
func (p *poolState) unused() bool { return p.rec != nil && p.rec.networks() == 0 }

// creating reports whether Docker is creating a network on the pool, which is when it requests gateway and auxiliary
// addresses.
func (p *poolState) creating(now time.Time) bool {
	return p.creations > 0 && now.Sub(p.lastCreation) < creationWindow
}

// checkAssignable returns an error if the address cannot be assigned to an endpoint.
func (p *poolState) checkAssignable(r *cluster.State, a netip.Addr) error {
	def := p.definition(r)
	switch {
	case lease.IsSubnetAddress(p.key.Prefix, a):
		return fmt.Errorf("address %s is the network or broadcast address of subnet %s; choose another address", a, p.key)
	case a == def.Gateway:
		return fmt.Errorf("address %s is the gateway of subnet %s; choose another address", a, p.key)
	case slices.Contains(def.Reserved, a):
		return fmt.Errorf("address %s is reserved by --aux-address or vip.NAME in subnet %s; choose another address, or run `%s` if no network has that option any longer",
			a, p.key, releaseCommand(p.key, a))
	case p.Pinned[a]:
		return fmt.Errorf("address %s is about to be reserved in subnet %s; choose another address", a, p.key)
	}
	return nil
}

// userList describes up to three allocated addresses and their users, for error messages.
func (p *poolState) userList() string {
	s := ""
	for n, a := range slices.SortedFunc(maps.Keys(p.Used), netip.Addr.Compare) {
		if n == 3 {
			return s + " and more addresses"
		}
		if n > 0 {
			s += ", "
		}
		s += a.String()
		if name := p.Used[a].Name; name != "" {
			s += " (" + name + ")"
		}
	}
	return s
}

// alarm is a problem that the status shows for an hour. An alarm about a specific address ends earlier if that address
// is released.
type alarm struct {
	problem.Problem
	raised time.Time
	addr   netip.Addr // invalid if the alarm is not about a specific address
}

// alarm raises or refreshes an alarm and reports whether the alarm is new.
func (p *poolState) alarm(what problem.Problem, now time.Time, addr netip.Addr) bool {
	_, known := p.alarms[what.Key()]
	p.alarms[what.Key()] = alarm{what, now, addr}
	return !known
}

// currentAlarms removes the expired alarms and returns the remaining ones.
func (p *poolState) currentAlarms(now time.Time) (out []problem.Problem) {
	maps.DeleteFunc(p.alarms, func(_ string, a alarm) bool {
		_, used := p.Used[a.addr]
		isAddressFree := a.addr.IsValid() && !used

		return now.Sub(a.raised) >= alarmRetention || isAddressFree
	})
	for _, key := range slices.Sorted(maps.Keys(p.alarms)) {
		out = append(out, p.alarms[key].Problem)
	}
	return out
}

// locked calls fn with the pool's state while holding holdings.mu.
func locked[V any](p *pool, fn func(*poolState) V) V {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	return fn(&p.poolState)
}

// setRecord stores the pool's record. The caller must hold holdings.mu.
func (p *pool) setRecord(rec record) error {
	if err := p.holdings.store.commit(put(poolBucket, poolKey(p.key), rec)); err != nil {
		return err
	}
	p.rec = &rec
	return nil
}

// replaceRecord is like setRecord, but acquires holdings.mu itself.
func (p *pool) replaceRecord(rec record) error {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	return p.setRecord(rec)
}

// setResult updates the pool's record with the result of a command and stores it.
func (p *pool) setResult(res cluster.Result) error {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	if p.rec == nil {
		return p.checkAttached()
	}
	return p.setRecord(p.recordAfter(res))
}

// setProblem sets the error that the status shows for the pool. A nil error clears it.
func (p *pool) setProblem(err error) {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	if p.problem = ""; err != nil {
		p.problem = err.Error()
	}

	_, isRefusedAsFull := asRefusal(err, cluster.Full)
	p.isFull = isRefusedAsFull || errors.As(err, new(*poolFullError))
}

// dockerGateway returns the gateway that Docker stores for a network. With dhcp=on, the gateway is not known yet,
// because the DHCP server sends it with each address. Docker requires a gateway, so it gets the network address of the
// subnet, which no device can use. The network driver treats that address as no gateway.
func (i *IPAM) dockerGateway(ctx context.Context, p *pool, id poolID, requested netip.Addr) (netip.Addr, error) {
	if !id.dhcp || requested.IsValid() {
		return i.gateway(ctx, p, requested)
	}
	if err := i.dropUnusedGateway(ctx, p); err != nil {
		return netip.Addr{}, fmt.Errorf("subnet %s still has the gateway %s of a removed network, which would override the router from the DHCP server (%w); try again", p.key, p.gateway(), err)
	}
	return cmp.Or(p.gateway(), p.key.Prefix.Masked().Addr()), nil
}

// dropUnusedGateway removes the gateway of a pool, unless a network on any host still uses the pool.
func (i *IPAM) dropUnusedGateway(ctx context.Context, p *pool) error {
	elsewhere := func(n cluster.Network) bool {
		heldByOthers := slices.ContainsFunc(n.Holders, func(h cluster.HostID) bool { return h != i.cfg.Host })
		return slices.Contains(n.Pools, p.key) && (heldByOthers || n.Shared != nil)
	}
	if !p.gateway().IsValid() || i.cfg.Driver.UsesPool(p.key) || slices.ContainsFunc(slices.Collect(maps.Values(i.cfg.Ledger.State().Networks)), elsewhere) {
		return nil
	}
	// The driver reports the removal of this host's network to the cluster asynchronously, so wait for it.
	for hasNetwork(i.cfg.Ledger.State(), p.key) {
		if !notify.Wait(ctx, nil, 50*time.Millisecond) {
			return ctx.Err()
		}
	}
	done, err := i.blocks.lockProposals(ctx, p)
	if err != nil {
		return err
	}
	defer done()
	return i.redefine(ctx, p)
}

// gateway returns the gateway of a pool, and sets one if necessary. The first gateway that is set applies to all hosts.
// An existing gateway is read from the local copy of the cluster state.
func (i *IPAM) gateway(ctx context.Context, p *pool, requested netip.Addr) (netip.Addr, error) {
	if g := p.gateway(); g.IsValid() && (!requested.IsValid() || requested == g) {
		return g, nil
	}
	done, err := i.blocks.lockProposals(ctx, p)
	if err != nil {
		return netip.Addr{}, err
	}
	defer done()
	if g := p.gateway(); g.IsValid() {
		if !requested.IsValid() || requested == g {
			return g, nil
		}
		if err := i.redefine(ctx, p); err != nil {
			return netip.Addr{}, fmt.Errorf("--gateway %s: subnet %s already has the gateway %s on all hosts (%w); use that gateway or omit --gateway", requested, p.key, g, err)
		}
	}
	return i.setGateway(ctx, p, requested)
}

// setGateway proposes a gateway for a pool that has none according to the local state. It proposes the requested
// address, or else the lowest free address. The caller must hold the pool's proposal lock.
func (i *IPAM) setGateway(ctx context.Context, p *pool, requested netip.Addr) (netip.Addr, error) {
	var tried []netip.Addr
	for {
		addr, err := p.pinGateway(requested, tried)
		if err != nil {
			return addr, err
		}
		res, err := i.blocks.proposeIn(ctx, p, cluster.Command{SetGateway: &cluster.SetGateway{Pool: p.key, Addr: addr}})
		if !requested.IsValid() {
			if _, ok := asRefusal(err, cluster.Contradiction); ok { // Another host set the gateway first; fetch it.
				res, err = i.blocks.proposeIn(ctx, p, cluster.Command{SetGateway: &cluster.SetGateway{Pool: p.key}})
			}
		}
		if err = p.unpin(addr, res, err); err == nil {
			return res.Pool.Gateway, nil
		}
		if _, ok := asRefusal(err, cluster.Held); !ok || requested.IsValid() || len(tried) == 3 {
			return netip.Addr{}, err
		}
		tried = append(tried, addr) // leased to another host, but not yet in the local copy
	}
}

// reserve excludes an address from allocation on all hosts. role describes the address in errors.
func (i *IPAM) reserve(ctx context.Context, p *pool, a netip.Addr, role string) error {
	if done, err := p.isReserved(a, role); done || err != nil {
		return err
	}
	done, err := i.blocks.lockProposals(ctx, p)
	if err != nil {
		return err
	}
	defer done()
	if done, err := p.isReserved(a, role); done || err != nil {
		return err
	}
	if err := locked(p, func(s *poolState) error { return s.pin(a, role) }); err != nil {
		return err
	}
	res, err := i.blocks.proposeIn(ctx, p, cluster.Command{Reserve: &cluster.Reserve{Pool: p.key, Addr: a}})
	return p.unpin(a, res, err)
}

// gateway returns the pool's gateway according to the local state, or the zero address.
func (p *pool) gateway() netip.Addr {
	r := p.holdings.cfg.Ledger.State()
	return locked(p, func(s *poolState) netip.Addr { return s.definition(r).Gateway })
}

// pinGateway chooses the gateway to propose and pins it. The caller must call unpin.
func (p *pool) pinGateway(requested netip.Addr, tried []netip.Addr) (netip.Addr, error) {
	r := p.holdings.cfg.Ledger.State()
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	if requested.IsValid() {
		if lease.IsSubnetAddress(p.key.Prefix, requested) {
			return requested, fmt.Errorf("--gateway %s is the network or broadcast address of subnet %s; choose another address", requested, p.key)
		}
		return requested, p.pin(requested, "--gateway")
	}
	var foreign []netip.Prefix
	for _, l := range r.LeasesOf(p.key, "") {
		if l.Holder != p.holdings.cfg.Host {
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

// pin excludes an address from allocation while it is being proposed as a gateway or a reserved address.
func (p *poolState) pin(a netip.Addr, role string) error {
	if err := p.checkUnused(a, role); err != nil {
		return err
	}

	p.Pinned[a] = true

	return nil
}

func (p *poolState) checkUnused(a netip.Addr, role string) error {
	if u, ok := p.Used[a]; ok {
		who := "an endpoint on this host"
		if u.Name != "" {
			who = u.Name + " on this host"
		}
		return fmt.Errorf("%s %s is in use by %s; choose another address or release this one first", role, a, who)
	}
	return nil
}

// unpin reverses pin. If err is nil, it first stores the result of the proposal.
func (p *pool) unpin(a netip.Addr, res cluster.Result, err error) error {
	if err == nil {
		err = p.setResult(res)
	}

	p.dropPin(a)

	return err
}

func (p *pool) dropPin(a netip.Addr) {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()

	delete(p.Pinned, a)
}

// isReserved reports whether an address is already excluded from allocation.
func (p *pool) isReserved(a netip.Addr, role string) (bool, error) {
	r := p.holdings.cfg.Ledger.State()
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	switch def := p.definition(r); {
	case p.rec == nil:
		return false, p.checkAttached()
	case def.StaysReserved(a):
		return true, nil
	case a == def.Gateway:
		return false, fmt.Errorf("%s %s is the gateway of subnet %s; choose another address", role, a, p.key)
	case lease.IsSubnetAddress(p.key.Prefix, a):
		return true, nil // never assigned to an endpoint anyway
	}
	return false, nil
}
