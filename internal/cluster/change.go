package cluster

import "reflect"

// OnlyOtherPoolsChanged reports whether r is a later version of before, and differs from it only in pools that do not concern a
// host: the host neither holds these pools nor uses them locally, and has sent none of the commands. Most commands in a large
// cluster are of that kind, and reviewing all networks of each host for them would be wasted work.
func (r *Registry) OnlyOtherPoolsChanged(before *Registry, host HostID, uses func(PoolKey) bool) bool {
	if before == nil || r.Index <= before.Index || r.Answered(host).Request != before.Answered(host).Request {
		return false
	}
	rest := func(r Registry) Registry {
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
