package cluster

import "reflect"

// OnlyOtherPoolsChanged reports whether r is a later version of before that differs only in pools that are irrelevant
// to host. A pool is irrelevant if the host is not attached to it and does not use it locally. The result is false if
// the host sent any of the intervening commands.
//
// In a large cluster most commands are irrelevant to a given host, so this check saves each host from reviewing all its
// networks after every command.
func (r *State) OnlyOtherPoolsChanged(before *State, host HostID, uses func(PoolKey) bool) bool {
	if before == nil || r.Index <= before.Index || r.LastRequest(host).Request != before.LastRequest(host).Request {
		return false
	}
	rest := func(r State) State {
		r.Index, r.Requests, r.Pools, r.Leases = 0, nil, nil, Leases{}
		return r
	}
	if !reflect.DeepEqual(rest(*r), rest(*before)) {
		return false
	}
	concerns := func(key PoolKey) bool {
		return r.Pools[key].HeldBy(host) || before.Pools[key].HeldBy(host) || uses(key)
	}
	for key, pool := range r.Pools {
		if (r.Leases.Sum(key) != before.Leases.Sum(key) || !reflect.DeepEqual(pool, before.Pools[key])) && concerns(key) {
			return false
		}
	}
	for key := range before.Pools {
		if _, kept := r.Pools[key]; !kept && concerns(key) {
			return false
		}
	}
	return true
}
