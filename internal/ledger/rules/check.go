package rules

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Check verifies the invariants of every state that Apply can produce. It returns all violations, with the same text on
// every host. The block lease protocol relies on the following invariants:
//
//   - I1: No address is leased twice, and every lease lies within its pool.
//   - I2: VNIs, host names and pool names are unique.
//   - I4: Leases and stored results belong to known hosts and have numbers that this state issued.
//   - I5: A removed host has no session, stored result, pool or network, although it may have leases in quarantine.
func Check(r *cluster.State) error {
	var errs []error
	bad := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	checkHistory(r, bad)
	checkHosts(r, bad)
	checkPools(r, bad)
	checkLeases(r, bad)
	checkNetworks(r, bad)
	return errors.Join(errs...)
}

func checkHistory(r *cluster.State, bad func(string, ...any)) {
	if r.Cluster == "" {
		if r.Gen != 0 || r.Offset != 0 || len(r.Hosts) > 0 || !r.Empty() || r.Dissolved != "" {
			bad("the cluster was never bootstrapped, but its state is not empty")
		}
		return
	}
	if r.Gen == 0 || (r.Gen == 1 && r.Offset != 0) {
		bad("the cluster state has generation %d and offset %d", r.Gen, r.Offset)
	}
	if r.NextVNI < FirstVNI || r.NextVNI > MaxVNI || r.NextNet == 0 {
		bad("the next VNI is %d and the next network ID is %d", r.NextVNI, r.NextNet)
	}
	if r.Dissolved != "" && (r.Dissolved == r.Cluster || !r.Empty()) {
		bad("cluster %s was dissolved into %s with %d pools", r.Cluster, r.Dissolved, len(r.Pools))
	}
}

func checkHosts(r *cluster.State, bad func(string, ...any)) {
	byName := map[string]cluster.HostID{}
	sessions := map[uint64]cluster.HostID{}
	for _, id := range slices.Sorted(maps.Keys(r.Hosts)) {
		h := r.Hosts[id]
		if h.ID != id || cluster.HostIDOf(h.PublicKey) != id {
			bad("host %s is stored under the key %s", h.ID, id)
		}
		if h.Gen > r.Gen {
			bad("host %s registered in generation %d, which is later than the current generation %d", id, h.Gen, r.Gen)
		}
		if h.MissedRebuild && (!h.Tombstone || h.Gen >= r.Gen) {
			bad("host %s is marked as unheard, but is a member or registered in generation %d", id, h.Gen)
		}
		if h.Session != 0 {
			if h.Session > r.Index || h.Session <= r.Offset || h.Gen != r.Gen {
				bad("host %s has session %d of generation %d, want a session above %d and at most %d of generation %d", id, h.Session, h.Gen, r.Offset, r.Index, r.Gen)
			}
			if other, ok := sessions[h.Session]; ok {
				bad("hosts %s and %s share session %d", other, id, h.Session)
			}
			sessions[h.Session] = id
			if h.Replaced != "" {
				bad("host %s was replaced by %s but has session %d", id, h.Replaced, h.Session)
			}
		}
		if h.Tombstone {
			if h.Session != 0 {
				bad("host %s was removed but has session %d", id, h.Session)
			}
			continue
		}
		if other, ok := byName[h.Name]; ok {
			bad("hosts %s and %s share the name %s", other, id, h.Name)
		}
		byName[h.Name] = id
	}
	for _, id := range slices.Sorted(maps.Keys(r.Requests)) {
		h, ok := r.Hosts[id]
		if !ok || h.Session == 0 {
			bad("host %s has a stored result but no session", id)
			continue
		}
		if at := r.LastRequest(id).Result.Index; at <= h.Session || at > r.Index {
			bad("host %s has a stored result at index %d, outside its session %d", id, at, h.Session)
		}
	}
}

func checkPools(r *cluster.State, bad func(string, ...any)) {
	d := edit(r, r.Index)
	keys := poolsByKey(r)
	for i, key := range keys {
		p := r.Pools[key]
		if p.Key != key || key.Prefix != key.Prefix.Masked() {
			bad("pool %s is stored under the key %s", p.Key, key)
		}
		if why := validKey(key); why != nil {
			bad("pool %s is invalid: %w", key, why)
		}
		if other, ok := poolByName(r, key.Space, p.Name, key.Prefix.Addr().Is6()); ok && other.Key != key {
			bad("pools %s and %s share the name %s", other.Key, key, p.Name)
		}
		for _, other := range keys[:i] {
			if other.Space == key.Space && other.Prefix.Overlaps(key.Prefix) {
				bad("pools %s and %s overlap", other, key)
			}
		}
		if p.Gateway.IsValid() && !key.Prefix.Contains(p.Gateway) {
			bad("pool %s does not contain its gateway %s", key, p.Gateway)
		}
		if p.Cursor.IsValid() && !key.Prefix.Contains(p.Cursor) {
			bad("pool %s does not contain its cursor %s", key, p.Cursor)
		}
		if !sortedSet(p.Reserved, netip.Addr.Compare) {
			bad("the reserved addresses of pool %s are not sorted", key)
		}
		for _, a := range p.Reserved {
			if !key.Prefix.Contains(a) || a == p.Gateway {
				bad("pool %s reserves %s, which is outside the pool or is its gateway", key, a)
			}
		}
		for _, a := range slices.SortedFunc(maps.Keys(p.Unreserving), netip.Addr.Compare) {
			if !slices.Contains(p.Reserved, a) {
				bad("pool %s is releasing %s, which is not reserved", key, a)
			}
		}
		checkSet(r, "pool "+key.String(), p.Holders, bad)
		if d.isUnused(key) {
			bad("pool %s is unused but was not deleted", key)
		}
	}
}

func checkLeases(r *cluster.State, bad func(string, ...any)) {
	type piece struct {
		span
		of cluster.Lease
	}
	d := edit(r, r.Index)
	pools := map[cluster.PoolKey][]piece{}
	leases := maps.Collect(r.Leases.All())
	for _, id := range slices.Sorted(maps.Keys(leases)) {
		l := leases[id]
		if id == 0 || id > r.Index {
			bad("lease ID %d is invalid at index %d", id, r.Index)
		}
		if h, ok := r.Hosts[l.Holder]; !ok {
			bad("lease %d is held by the unknown host %s", id, l.Holder)
		} else if h.Tombstone && !d.hasNetwork(l.Pool) {
			bad("lease %d of the removed host %s is in quarantine, but its pool has no network", id, l.Holder)
		}
		if _, ok := r.Pools[l.Pool]; !ok {
			bad("lease %d lies in the unknown pool %s", id, l.Pool)
			continue
		}
		if !fits(l.Pool.Prefix, l.Block) {
			bad("lease %d: block %s is not aligned inside pool %s, or larger than %d addresses", id, l.Block, l.Pool, 1<<maxBlock)
			continue
		}
		if !sortedSet(l.Without, netip.Addr.Compare) || !all(l.Without, l.Block.Contains) {
			bad("lease %d: the released addresses %v of block %s are not sorted or lie outside the block", id, l.Without, l.Block)
			continue
		}
		own := coveredSpans(l)
		if len(own) == 0 {
			bad("lease %d: all addresses of block %s were released", id, l.Block)
		}
		for _, s := range own {
			pools[l.Pool] = append(pools[l.Pool], piece{s, l})
		}
	}
	for _, key := range poolsByKey(r) {
		leased := pools[key]
		slices.SortStableFunc(leased, func(a, b piece) int { return a.first.compare(b.first) })
		for i := 1; i < len(leased); i++ {
			if a, b := leased[i-1], leased[i]; a.last.compare(b.first) >= 0 {
				bad("pool %s: blocks %s of %s and %s of %s overlap", key, a.of.Block, r.HostName(a.of.Holder), b.of.Block, r.HostName(b.of.Holder))
				break
			}
		}
	}
}

func checkNetworks(r *cluster.State, bad func(string, ...any)) {
	d := edit(r, r.Index)
	vnis := map[uint32]uint32{}
	pools := map[cluster.PoolKey]uint32{}
	shared := map[string]uint32{}
	for _, id := range slices.Sorted(maps.Keys(r.Networks)) {
		n := r.Networks[id]
		if n.ID != id || id == 0 {
			bad("network %d is stored under the key %d", n.ID, id)
		}
		if !slices.Equal(n.Pools, cluster.PoolSet(n.Pools)) || len(n.Pools) == 0 {
			bad("the pools of network %d are missing or not sorted: %v", id, n.Pools)
		}
		for _, k := range n.Pools {
			if _, ok := r.Pools[k]; !ok {
				bad("network %d has the unknown pool %s", id, k)
			}
			if other, ok := pools[k]; ok {
				bad("networks %d and %d share pool %s", id, other, k)
			}
			pools[k] = id
		}
		if n.Def.Mode == "" || n.Def.Encrypt == "" || (n.Def.Underlay == "") == (n.Def.Mode == "vxlan") {
			bad("network %d is not fully defined: %+v", id, n.Def)
		}
		if v := n.Def.VNI; v > MaxVNI || (v == 0 && n.Def.Mode == "vxlan") {
			bad("network %d has VNI %d", id, v)
		} else if other, ok := vnis[v]; ok && v != 0 {
			bad("networks %d and %d share VNI %d", id, other, v)
		}
		vnis[n.Def.VNI] = id
		checkSet(r, fmt.Sprintf("network %d", id), n.Holders, bad)
		if len(n.Holders) == 0 && !slices.ContainsFunc(n.Pools, d.hasLeases) {
			bad("network %d is unused but was not deleted", id)
		}
		if n.Shared == nil {
			continue
		}
		if other, ok := shared[n.Shared.Name]; ok {
			bad("networks %d and %d are both shared under the name %s", id, other, n.Shared.Name)
		}
		shared[n.Shared.Name] = id
		if n.Shared.ID == "" || n.Shared.Name == "" || !slices.Equal(n.Shared.Pools(), n.Pools) {
			bad("network %d on %s has the invalid shared template %+v", id, prefixes(n.Pools), n.Shared)
		}
	}
}

func checkSet(r *cluster.State, what string, set []cluster.HostID, bad func(string, ...any)) {
	if !sortedSet(set, cmp.Compare[cluster.HostID]) {
		bad("the holders of %s are not sorted: %v", what, set)
	}
	for _, id := range set {
		if h, ok := r.Hosts[id]; !ok || h.Tombstone {
			bad("%s is held by host %s, which is unknown or was removed", what, id)
		}
	}
}

func sortedSet[T any](set []T, compare func(a, b T) int) bool {
	for i := 1; i < len(set); i++ {
		if compare(set[i-1], set[i]) >= 0 {
			return false
		}
	}
	return true
}

func all[T any](set []T, ok func(T) bool) bool {
	return !slices.ContainsFunc(set, func(v T) bool { return !ok(v) })
}
