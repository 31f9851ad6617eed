package rules

import (
	"maps"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func (d *draft) attachPool(host cluster.HostID, c cluster.AttachPool) cluster.Result {
	if c.Prefix.IsValid() {
		return d.attachExplicit(host, cluster.PoolKey{Space: c.Space, Prefix: c.Prefix.Masked()}, c.Name)
	}
	if p, ok := poolByName(d.State, c.Space, c.Name, c.V6); ok {
		return d.addHolder(p, host)
	}
	var taken []span
	for key := range d.Pools {
		if key.Space == c.Space && key.Prefix.Addr().Is6() == c.V6 {
			taken = append(taken, spanOf(key.Prefix))
		}
	}
	for _, p := range c.Avoid {
		if p.IsValid() && p.Addr().Is6() == c.V6 {
			taken = append(taken, spanOf(p))
		}
	}
	taken = disjoint(taken)
	for _, from := range c.From {
		width := from.Addr().BitLen()
		in := spanOf(from)
		if at, ok := in.firstFree(in.first, width-c.Bits, taken); ok {
			key := cluster.PoolKey{Space: c.Space, Prefix: at.prefix(width, width-c.Bits)}
			return d.addHolder(cluster.Pool{Key: key, Name: c.Name}, host)
		}
	}
	return refused(cluster.Full, "no free subnet of length /%d is left to choose from (%d pools exist): name one with --subnet, or remove a network", c.Bits, len(d.Pools))
}

func (d *draft) attachExplicit(host cluster.HostID, key cluster.PoolKey, name string) cluster.Result {
	if p, ok := d.Pools[key]; ok {
		// A pool without holders exists only because it still has leases. It may have lost its name when the state was
		// rebuilt.
		if _, used := poolByName(d.State, key.Space, name, key.Prefix.Addr().Is6()); p.Name == "" && len(p.Holders) == 0 && !used {
			p.Name = name
		}
		return d.addHolder(p, host)
	}
	// If a network has several subnets, only the first pool gets the name.
	if p, ok := poolByName(d.State, key.Space, name, key.Prefix.Addr().Is6()); ok {
		if !slices.Contains(p.Holders, host) {
			res := refused(cluster.Contradiction, "the network name %s stands for the pool %s, created on %s, not for %s: leave --subnet out, or use that subnet",
				name, p.Key, d.formatHosts(p.Holders), key.Prefix)
			res.Refused.Holders = p.Holders
			return res
		}
		name = ""
	}
	var isUnused []cluster.PoolKey
	var why *cluster.Refusal
	for _, other := range poolsByKey(d.State) {
		if other.Space != key.Space || !other.Prefix.Overlaps(key.Prefix) {
			continue
		}
		if d.isUnused(other) {
			isUnused = append(isUnused, other)
			continue
		}
		held := d.holdersOf(other)
		if why == nil {
			why = cluster.Refuse(cluster.Overlap, "%s overlaps the pool %s, which %s %s: use exactly %s to share its network, choose another --subnet, or remove the network there%s",
				key, other, d.formatHosts(held), plural(held, "holds", "hold"), other.Prefix, d.remedies(held))
		}
		for _, id := range held {
			why.Holders = withHost(why.Holders, id)
		}
	}
	if why != nil {
		return cluster.Result{Refused: why}
	}
	for _, other := range isUnused {
		delete(d.pools(), other)
	}
	return d.addHolder(cluster.Pool{Key: key, Name: name}, host)
}

// poolByName returns the pool with the given name in an address space and IP family.
func poolByName(r *cluster.State, space, name string, v6 bool) (cluster.Pool, bool) {
	if name == "" {
		return cluster.Pool{}, false
	}
	for _, key := range poolsByKey(r) {
		if p := r.Pools[key]; key.Space == space && p.Name == name && key.Prefix.Addr().Is6() == v6 {
			return p, true
		}
	}
	return cluster.Pool{}, false
}

// addHolder attaches host to the pool.
func (d *draft) addHolder(p cluster.Pool, host cluster.HostID) cluster.Result {
	p.Holders = withHost(p.Holders, host)
	d.pools()[p.Key] = p
	return cluster.Result{Pool: p}
}

func (d *draft) detachPool(host cluster.HostID, c cluster.DetachPool) cluster.Result {
	p, ok := d.Pools[masked(c.Pool)]
	if !ok {
		return cluster.Result{}
	}
	p.Holders = withoutHost(p.Holders, host)
	d.pools()[p.Key] = p
	d.dropUnused(p.Key)
	return cluster.Result{Pool: p}
}

// dropUnused deletes the networks of the given pools, and then the pools, if they are no longer in use. This includes
// shared networks, which package server protects by never committing the removal of their last holder.
func (d *draft) dropUnused(keys ...cluster.PoolKey) {
	for id, n := range d.Networks {
		if len(n.Holders) == 0 && slices.ContainsFunc(n.Pools, func(k cluster.PoolKey) bool { return slices.Contains(keys, k) }) &&
			!slices.ContainsFunc(n.Pools, d.hasLeases) {
			delete(d.networks(), id)
			keys = append(keys, n.Pools...)
		}
	}
	for _, key := range keys {
		if d.isUnused(key) {
			delete(d.pools(), key)
		}
	}
}

// isUnused reports whether a pool has no holders, leases or networks.
func (d *draft) isUnused(key cluster.PoolKey) bool {
	return len(d.Pools[key].Holders) == 0 && !d.hasLeases(key) && !d.hasNetwork(key)
}

func (d *draft) hasLeases(key cluster.PoolKey) bool { return d.Leases.Count(key) > 0 }

func (d *draft) hasNetwork(key cluster.PoolKey) bool {
	for _, n := range d.Networks {
		if slices.Contains(n.Pools, key) {
			return true
		}
	}
	return false
}

// holdersOf returns the hosts that depend on a pool because they are attached to it, have leases in it or are attached
// to its network.
func (d *draft) holdersOf(key cluster.PoolKey) []cluster.HostID {
	set := d.Pools[key].Holders
	for l := range d.Leases.InPool(key) {
		set = withHost(set, l.Holder)
	}
	for _, n := range d.Networks {
		if slices.Contains(n.Pools, key) {
			for _, id := range n.Holders {
				set = withHost(set, id)
			}
		}
	}
	return set
}

func (d *draft) setGateway(host cluster.HostID, c cluster.SetGateway) cluster.Result {
	p, ok := d.Pools[masked(c.Pool)]
	if !ok {
		return unknownPool(c.Pool)
	}
	if p.Gateway.IsValid() {
		if c.Addr.IsValid() && c.Addr != p.Gateway {
			return refused(cluster.Contradiction, "the gateway of pool %s is %s already, as the first host chose it: use that --gateway, or leave it out, instead of %s", p.Key, p.Gateway, c.Addr)
		}
		return cluster.Result{Pool: p}
	}
	addr := c.Addr
	if !addr.IsValid() {
		if addr, ok = d.firstUsable(p, host); !ok {
			return d.poolFull(p, spanOf(p.Key.Prefix), p.Key.Prefix)
		}
	} else if why := d.checkAssignable(p, addr, host); why != nil {
		return cluster.Result{Refused: why}
	}
	p.Gateway = addr
	d.pools()[p.Key] = p
	return cluster.Result{Pool: p}
}

// firstUsable returns the first address of a pool that is usable, not reserved and not leased to another host.
func (d *draft) firstUsable(p cluster.Pool, host cluster.HostID) (netip.Addr, bool) {
	taken := d.covered(p.Key, func(l cluster.Lease) bool { return l.Holder != host })
	for _, a := range unusable(p) {
		taken = append(taken, span{a, a})
	}
	in := spanOf(p.Key.Prefix)
	at, ok := in.firstFree(in.first, 0, disjoint(taken))
	return at.first.addr(p.Key.Prefix.Addr().BitLen()), ok
}

func (d *draft) reserve(host cluster.HostID, c cluster.Reserve) cluster.Result {
	p, ok := d.Pools[masked(c.Pool)]
	if !ok {
		return unknownPool(c.Pool)
	}
	at, found := slices.BinarySearchFunc(p.Reserved, c.Addr, netip.Addr.Compare)
	if found {
		return d.setMark(p, c.Addr, 0)
	}
	if why := d.checkAssignable(p, c.Addr, host); why != nil {
		return cluster.Result{Refused: why}
	}
	p.Reserved = slices.Insert(slices.Clone(p.Reserved), at, c.Addr)
	d.pools()[p.Key] = p
	return cluster.Result{Pool: p}
}

// checkAssignable returns a refusal if host cannot use address a as a gateway, reservation or exact lease. The address
// must be in the pool, usable, not the gateway, not reserved and not leased to another host.
func (d *draft) checkAssignable(p cluster.Pool, a netip.Addr, host cluster.HostID) *cluster.Refusal {
	prefix := p.Key.Prefix
	if !prefix.Contains(a) {
		return cluster.Refuse(cluster.OutOfRange, "address %s is not in pool %s: choose one inside of it", a, p.Key)
	}
	s := spanOf(prefix)
	if a.Is4() && prefix.Bits() < 31 && (toUint128(a) == s.first || toUint128(a) == s.last) {
		return cluster.Refuse(cluster.OutOfRange, "address %s is the network or broadcast address of pool %s: choose another one", a, p.Key)
	}
	if a.Is6() && prefix.Bits() < 127 && toUint128(a) == s.first {
		return cluster.Refuse(cluster.OutOfRange, "address %s stands for any router of pool %s (RFC 4291): choose another one", a, p.Key)
	}
	if a == p.Gateway {
		return cluster.Refuse(cluster.Held, "address %s is the gateway of pool %s: choose another one", a, p.Key)
	}
	if slices.Contains(p.Reserved, a) {
		return cluster.Refuse(cluster.Held, "address %s of pool %s is reserved by --aux-address: choose another one", a, p.Key)
	}
	if l, ok := d.Leases.Covering(p.Key, a); ok && l.Holder != host {
		why := cluster.Refuse(cluster.Held, "address %s of pool %s is in the block %s of host %s, which may be using it: choose another address, or free it there%s",
			a, p.Key, l.Block, d.nameOf(l.Holder), d.remedies([]cluster.HostID{l.Holder}))
		why.Holders = []cluster.HostID{l.Holder}
		return why
	}
	return nil
}

// unusable returns the sorted addresses of a pool that are never assigned to endpoints: the IPv4 network and broadcast
// addresses, the IPv6 subnet-router anycast address (RFC 4291 2.6.1, RFC 6164), the gateway and the reserved addresses.
func unusable(p cluster.Pool) []uint128 {
	s, bits := spanOf(p.Key.Prefix), p.Key.Prefix.Bits()
	var out []uint128
	if p.Key.Prefix.Addr().Is4() && bits < 31 {
		out = append(out, s.first, s.last)
	}
	if p.Key.Prefix.Addr().Is6() && bits < 127 {
		out = append(out, s.first)
	}
	if p.Gateway.IsValid() {
		out = append(out, toUint128(p.Gateway))
	}
	for _, a := range p.Reserved {
		out = append(out, toUint128(a))
	}
	slices.SortFunc(out, uint128.compare)
	return slices.Compact(out)
}

func unknownPool(key cluster.PoolKey) cluster.Result {
	return refused(cluster.UnknownPool, "the cluster knows no pool %s: create the network again, so that it is attached first", key)
}

func masked(k cluster.PoolKey) cluster.PoolKey {
	k.Prefix = k.Prefix.Masked()
	return k
}

func poolsByKey(r *cluster.State) []cluster.PoolKey {
	return slices.SortedFunc(maps.Keys(r.Pools), cluster.ComparePools)
}

func plural(hosts []cluster.HostID, one, many string) string {
	if len(hosts) == 1 {
		return one
	}
	return many
}
