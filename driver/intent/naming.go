package intent

import (
	"cmp"
	"maps"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// SameAsKey is the option with which a network asks to be one network with a Docker network of another name.
const SameAsKey = "same_as"

// Naming describes one of the Docker networks of a cluster network. Two of them belong together if they have a name in common.
type Naming struct {
	Name      string // for messages; empty if it is unknown
	Names     cluster.Names
	IsPending bool
}

// Naming returns the names of the network that are known.
func (n Network) Naming() Naming {
	return Naming{
		Name:      cmp.Or(n.Name, n.Options.SameAs),
		Names:     cluster.NamesOf([]string{n.Options.SameAs, n.Name, n.PoolName}),
		IsPending: n.IsPending,
	}
}

// HasAlias reports whether the user has given the network a further name, under which other networks may share it.
func (n Network) HasAlias() bool { return n.Options.SameAs != "" || n.PoolName != "" }

// IsOnLAN reports whether the network's containers send Ethernet frames to a LAN. That LAN determines the subnets, and it
// connects all networks that have them, whatever their names are.
func (n Network) IsOnLAN() bool { return n.Kind() == LAN && !n.L3() && n.Options.Parent != "" }

// IsSwarm reports whether the network is the local instance of a Swarm network, which exists only while this host has
// containers in it. Swarm's IDs have 25 characters (moby/swarmkit, identity/randomid.go), and the engine's have 64.
func (n Network) IsSwarm() bool { return len(n.ID) == 25 }

// MixedNames records that networks with unrelated names were running as one network when this host removed one of them.
// Compose and Swarm create such a network again, and it is unknown which of the networks was first, so neither is refused.
type MixedNames struct {
	Pool  cluster.PoolKey `json:"pool"`
	Names cluster.Names   `json:"names"`
}

// Siblings returns the other Docker networks that have the pools of n, sorted by ID.
func (in *Intent) Siblings(n Network) (out []Network) {
	for _, id := range slices.Sorted(maps.Keys(in.Networks)) {
		if other := in.Networks[id]; id != n.ID && slices.Equal(other.Pools, n.Pools) {
			out = append(out, other)
		}
	}

	return out
}

// NamingsOf is like Merged for one cluster network, but omits the endpoints and services.
func (in *Intent) NamingsOf(network uint32) Merged {
	m := Merged{Cluster: network}

	for _, n := range in.Networks {
		if n.Cluster == network {
			m.Network = n
			m.Namings = append(m.Namings, n.Naming())
			m.Mixed = in.Mixed[n.Pools[0]].Names
		}
	}

	return m
}

// HasContainers reports whether a container that may be running is in a Docker network.
func (in *Intent) HasContainers(network string) bool {
	for _, e := range in.Endpoints {
		if e.Network == network && e.Joined() {
			return true
		}
	}

	return false
}
