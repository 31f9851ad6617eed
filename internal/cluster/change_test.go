package cluster

import (
	"maps"
	"net/netip"
	"testing"
)

func TestOnlyOtherPoolsChanged(t *testing.T) {
	pool := func(prefix string) PoolKey { return PoolKey{Prefix: netip.MustParsePrefix(prefix)} }
	held, used, other, added := pool("10.1.0.0/16"), pool("10.2.0.0/16"), pool("10.3.0.0/16"), pool("10.4.0.0/16")
	before := State{
		Index: 10, Hosts: map[HostID]Host{"self": {}, "peer": {}},
		Pools: map[PoolKey]Pool{held: {Holders: []HostID{"peer", "self"}}, used: {}, other: {Holders: []HostID{"peer"}}},
	}
	grant := func(key PoolKey) func(*State) {
		return func(r *State) {
			r.Leases = r.Leases.With(Lease{ID: 11, Pool: key, Block: netip.PrefixFrom(key.Prefix.Addr(), 24), Holder: "peer"})
		}
	}
	for _, c := range []struct {
		name   string
		change func(*State)
		want   bool
	}{
		{"a new pool of another host", func(r *State) { r.Pools[added] = Pool{Holders: []HostID{"peer"}} }, true},
		{"a lease in another pool", grant(other), true},
		{"the removal of another pool", func(r *State) { delete(r.Pools, other) }, true},
		{"a new pool of this host", func(r *State) { r.Pools[added] = Pool{Holders: []HostID{"self"}} }, false},
		{"a lease in a held pool", grant(held), false},
		{"a lease in a pool that is only used locally", grant(used), false},
		{"the loss of a held pool", func(r *State) { r.Pools[held] = Pool{Holders: []HostID{"peer"}} }, false},
		{"the removal of a used pool", func(r *State) { delete(r.Pools, used) }, false},
		{"a command of this host", func(r *State) { r.Requests = map[HostID]*LastRequest{"self": {Request: 1}} }, false},
		{"a network", func(r *State) { r.Networks = map[uint32]Network{1: {Pools: []PoolKey{other}}} }, false},
		{"a host", func(r *State) { r.Hosts = map[HostID]Host{"self": {}} }, false},
		{"a rebuild", func(r *State) { r.Gen++ }, false},
		{"a notification without a new version", func(r *State) { r.Index = before.Index }, false},
	} {
		after := before
		after.Index, after.Pools, after.Requests = 11, maps.Clone(before.Pools), map[HostID]*LastRequest{"peer": {Request: 1}}
		c.change(&after)
		if got := after.OnlyOtherPoolsChanged(&before, "self", func(key PoolKey) bool { return key == used }); got != c.want {
			t.Errorf("%s: got %t, want %t", c.name, got, c.want)
		}
	}
}
