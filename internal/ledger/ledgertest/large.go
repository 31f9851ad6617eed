package ledgertest

import (
	"crypto/ed25519"
	"crypto/sha256"
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
)

// KeyOf returns the private key of a host in the state that Large returns.
func KeyOf(host int) ed25519.PrivateKey {
	seed := sha256.Sum256(fmt.Append(nil, host))
	return ed25519.NewKeyFromSeed(seed[:])
}

// PoolOf returns the pool of a network in the state that Large returns.
func PoolOf(network int) cluster.PoolKey {
	return cluster.PoolKey{Prefix: netip.PrefixFrom(netip.AddrFrom4([4]byte{byte(11 + network>>8), byte(network), 0, 0}), 16)}
}

// Large returns a cluster state in which every host is attached to every network and leases one block of it. The hosts
// have no addresses, so they are never contacted.
func Large(hosts, networks int) *cluster.State {
	r := rules.New()
	r.Cluster, r.Gen, r.NextVNI, r.NextNet = "large", 1, rules.FirstVNI+uint32(networks), uint32(networks)+1
	var ids []cluster.HostID
	for i := range hosts {
		key := KeyOf(i).Public().(ed25519.PublicKey)
		id := cluster.HostIDOf(key)
		r.Hosts[id], ids = cluster.Host{ID: id, Name: fmt.Sprint("large", i), PublicKey: key, Gen: 1}, append(ids, id)
	}
	slices.Sort(ids)
	leases := make([]cluster.Lease, 0, hosts*networks)
	for n := range networks {
		pool, def := PoolOf(n), cluster.Definition{Mode: "vxlan", Encrypt: "off", Underlay: "ipv4", VNI: rules.FirstVNI + uint32(n)}
		r.Pools[pool] = cluster.Pool{Key: pool, Holders: ids}
		r.Networks[uint32(n+1)] = cluster.Network{ID: uint32(n + 1), Pools: []cluster.PoolKey{pool}, Def: def.WithDefaults(), Holders: ids, Creator: ids[0]}
		for i, id := range ids {
			at := pool.Prefix.Addr().As4()
			at[2], at[3] = byte(i>>5), byte(i<<3)
			r.Index++
			leases = append(leases, cluster.Lease{ID: r.Index, Pool: pool, Block: netip.PrefixFrom(netip.AddrFrom4(at), 29), Holder: id})
		}
	}
	r.Leases = cluster.NewLeases(leases...)
	return r
}
