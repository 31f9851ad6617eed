package sim

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// This file implements a host's background work, and the requests that Docker and the operator make.

func sortedKeys[K cmp.Ordered, V any](m map[K]V) []K { return slices.Sorted(maps.Keys(m)) }

// follow advances the local copy of the cluster state by one entry or, if n is 1, to the latest entry.
func (b *machine) follow(n int) bool {
	r := b.run
	if r == nil || !b.sim.reachesLog(b.index) || r.refused == cluster.Forgotten {
		return false
	}
	next := b.sim.log
	if !newer(next, r.copy) {
		return false
	}
	if n == 0 {
		i, _ := slices.BinarySearchFunc(b.sim.past, r.copy.Index+1, func(p *cluster.State, at uint64) int { return cmp.Compare(p.Index, at) })
		if i < len(b.sim.past) && b.sim.past[i].Gen == r.copy.Gen {
			next = b.sim.past[i]
		}
	}
	b.learn(next)
	return true
}

// learn installs a newer copy of the cluster state.
func (b *machine) learn(next *cluster.State) {
	r := b.run
	r.copy = next
	b.recordGeneration(next.Gen)
	if h := next.Hosts[b.id]; r.session != 0 && h.Session != r.session && next.Index >= r.session {
		r.session = 0
	}
	b.updateTrust()
}

func newer(a, b *cluster.State) bool {
	return cmp.Or(cmp.Compare(a.Gen, b.Gen), cmp.Compare(a.Index, b.Index)) > 0
}

// save writes the local copy of the cluster state to disk, which the plugin does periodically.
func (b *machine) save() bool {
	if b.run == nil || b.disk.copy == b.run.copy {
		return false
	}
	b.disk.copy = b.run.copy
	return true
}

// receiveClaims receives another host's claims through gossip.
func (b *machine) receiveClaims(from *machine) bool {
	if b.run == nil || from.run == nil || b == from || !b.sim.reaches(b.index, from.index) {
		return false
	}
	b.run.claims[from.index], b.run.claimOwners[from.index] = from.run.keeper.Claims(), from.id
	return true
}

func (b *machine) canWork() bool {
	return b.run != nil && !b.disk.forgotten && !b.disk.leaving && len(b.run.steps) < 3
}

// scope returns the scope of the whole pool.
func (b *machine) scope(key cluster.PoolKey) lease.Scope {
	p := b.run.copy.Pools[key]
	return lease.Scope{Pool: key.Prefix, Within: key.Prefix, Gateway: p.Gateway, Reserved: p.Reserved}
}

// startContainer starts a container with any free address.
func (b *machine) startContainer(pool int) bool {
	if !b.canWork() || pool >= len(b.sim.keys) {
		return false
	}
	key := b.sim.keys[pool]
	st, a, err := b.run.keeper.Allocate(key, b.scope(key), "", true, noon)
	if err != nil {
		return false
	}
	b.assign(st, container{key: key, addr: a})
	return true
}

// startAt starts a container with a specific address, as with --ip.
func (b *machine) startAt(pool, n int) bool {
	if !b.canWork() || pool >= len(b.sim.keys) {
		return false
	}
	key := b.sim.keys[pool]
	a := offset(key, n)
	if !b.scope(key).Usable(a) {
		return false
	}
	st, err := b.run.keeper.AllocateExact(key, a, "", noon)
	if err != nil {
		return false
	}
	b.assign(st, container{key: key, addr: a})
	return true
}

func (b *machine) assign(st lease.Step, c container) {
	if b.sim.mutation == "adopt and store" { // Reply to Docker without writing to disk.
		b.run.keeper.Done(st, nil)
		c.attached = true
		b.containers = append(slices.Clone(b.containers), c)
		return
	}
	b.queueStep(st, &c)
}

func offset(key cluster.PoolKey, n int) netip.Addr {
	a := key.Prefix.Addr()
	for range n {
		a = a.Next()
	}
	return a
}

// stop stops the nth container. Docker then releases its address if the plugin is running.
func (b *machine) stop(n int) bool {
	if n >= len(b.containers) {
		return false
	}
	c := b.containers[n]
	b.containers = slices.Delete(slices.Clone(b.containers), n, n+1)
	if b.run != nil {
		if st, ok := b.run.keeper.Free(c.key, c.addr, noon); ok {
			b.queueStep(st, nil)
		}
	}
	return true
}

// sweep frees one allocated address that no container uses.
func (b *machine) sweep() bool {
	if !b.canWork() {
		return false
	}
	for _, key := range b.sim.keys {
		p := b.run.keeper.Pool(key)
		used := slices.SortedFunc(maps.Keys(p.Used), netip.Addr.Compare)
		for _, a := range used {
			if slices.ContainsFunc(b.containers, func(c container) bool { return c.key == key && c.addr == a }) || b.starting(key, a) {
				continue
			}
			if st, ok := b.run.keeper.Free(key, a, noon); ok {
				b.queueStep(st, nil)
				return true
			}
		}
	}
	return false
}

func (b *machine) starting(key cluster.PoolKey, a netip.Addr) bool {
	return slices.ContainsFunc(b.run.steps, func(st step) bool { return st.start != nil && st.start.key == key && st.start.addr == a })
}

// requestBlock requests a block of want addresses.
func (b *machine) requestBlock(pool, want int) bool {
	if !b.canWork() || pool >= len(b.sim.keys) || len(b.run.queue) > 1 {
		return false
	}
	b.enqueue(cluster.Command{Grant: &cluster.Grant{Pool: b.sim.keys[pool], Want: want}})
	return true
}

// requestExact requests a lease on a specific address.
func (b *machine) requestExact(pool, n int) bool {
	if !b.canWork() || pool >= len(b.sim.keys) || len(b.run.queue) > 1 {
		return false
	}
	key := b.sim.keys[pool]
	b.enqueue(cluster.Command{GrantExact: &cluster.GrantExact{Pool: key, Addr: offset(key, n)}})
	return true
}

// drain starts releasing the nth block.
func (b *machine) drain(n int) bool {
	if !b.canWork() {
		return false
	}
	for _, key := range b.sim.keys {
		for _, block := range b.run.keeper.Pool(key).Sorted() {
			if n--; n < 0 {
				st, err := b.run.keeper.Drain(key, block.Lease)
				if err != nil || len(st.Writes) == 0 {
					return false
				}
				b.queueStep(st, nil)
				return true
			}
		}
	}
	return false
}

// drainAddress starts releasing one address, as if another host had recalled it.
func (b *machine) drainAddress(pool, n int) bool {
	if !b.canWork() || pool >= len(b.sim.keys) {
		return false
	}
	key := b.sim.keys[pool]
	st, err := b.run.keeper.DrainAddress(key, b.scope(key), offset(key, n))
	if err != nil || len(st.Writes) == 0 {
		return false
	}
	b.queueStep(st, nil)
	return true
}

// resendRelease resends a release that has not been acknowledged.
func (b *machine) resendRelease() bool {
	if !b.canWork() || len(b.run.queue) > 0 || b.run.out != nil {
		return false
	}
	for _, key := range b.sim.keys {
		if todo := b.run.keeper.Releases(key); len(todo) > 0 {
			b.enqueue(todo[0])
			return true
		}
	}
	return false
}

// forget removes the nth identity from the cluster, as if an operator had requested it on this host. If dead is set,
// the operator asserts that the removed host is permanently gone.
func (b *machine) forget(n int, dead bool) bool {
	if !b.canWork() || n >= len(b.sim.identities) || len(b.run.queue) > 1 {
		return false
	}
	id := b.sim.identities[n]
	if id == b.id {
		return false
	}
	if dead { // The simulation assumes that the operator's assertion is true.
		for _, o := range b.sim.machines {
			if o.id == id && o.installed && !o.gone {
				return false
			}
		}
	}
	b.enqueue(cluster.Command{Forget: &cluster.Forget{Host: id, Dead: dead}})
	return true
}

// confirm makes a removed host confirm that none of its containers uses an address any longer.
func (b *machine) confirm() bool {
	r := b.run
	if r == nil || !b.disk.forgotten {
		return false
	}
	if b.disk.machine != b.machine && b.sim.mutation != "clone confirms" {
		return false // A clone cannot confirm for the original machine.
	}
	if slices.ContainsFunc(b.containers, func(c container) bool { return c.attached }) && b.sim.mutation != "confirm" {
		return false
	}
	b.sim.send(message{kind: "confirm", machine: b.index, run: r.number, cmd: cluster.Command{Host: b.id, Session: r.session, Request: r.keeper.Request + 1, Confirm: &cluster.Confirm{}}})
	return true
}

// leave makes a host leave the cluster once it has released everything. The intent to leave is stored first, so the
// host accepts no more leases even if the response is lost.
func (b *machine) leave() bool {
	r := b.run
	if r == nil || len(r.queue) > 0 || len(r.steps) > 0 || r.out != nil || r.session == 0 || b.disk.forgotten {
		return false
	}
	if !b.disk.leaving {
		if len(b.containers) > 0 || !b.fresh() || len(r.keeper.UnknownLeases(r.copy)) > 0 || len(r.keeper.Outstanding) > 0 {
			return false
		}
		for _, p := range r.keeper.Pools {
			if len(p.Blocks)+len(p.Used) > 0 {
				return false
			}
		}
		b.disk.leaving = true
	}
	b.enqueue(cluster.Command{Leave: &cluster.Leave{}})
	return true
}

// wipe deletes the plugin's state, so that it next starts as a new host.
func (b *machine) wipe() {
	b.run = nil
	b.sim.install(b)
}
