package cluster

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"
)

// PoolKey identifies an address pool: one prefix in one address space. The
// same prefix in another space is another pool.
type PoolKey struct {
	Space  string       `json:"space"` // "" is the default space
	Prefix netip.Prefix `json:"prefix"`
}

func (k PoolKey) String() string {
	if k.Space == "" {
		return k.Prefix.String()
	}
	return k.Prefix.String() + " in space " + k.Space
}

// MarshalText writes the prefix, behind "space|" when the space is not the
// default one: a value for programs, and a JSON map key.
func (k PoolKey) MarshalText() ([]byte, error) {
	if k.Space == "" {
		return []byte(k.Prefix.String()), nil
	}
	return []byte(k.Space + "|" + k.Prefix.String()), nil
}

// UnmarshalText reads what MarshalText writes.
func (k *PoolKey) UnmarshalText(b []byte) error {
	space, prefix, named := strings.Cut(string(b), "|")
	if !named {
		space, prefix = "", space
	}
	p, err := netip.ParsePrefix(prefix)
	*k = PoolKey{Space: space, Prefix: p}
	return err
}

// ComparePools orders pools by space, family, address and length.
func ComparePools(a, b PoolKey) int {
	return cmp.Or(
		strings.Compare(a.Space, b.Space),
		a.Prefix.Addr().Compare(b.Prefix.Addr()),
		cmp.Compare(a.Prefix.Bits(), b.Prefix.Bits()),
	)
}

// PoolSet sorts pools and removes duplicates. The result identifies a network.
func PoolSet(pools []PoolKey) []PoolKey {
	set := slices.Clone(pools)
	slices.SortFunc(set, ComparePools)
	return slices.Compact(set)
}

// Pool is an address pool that the cluster has.
type Pool struct {
	Key      PoolKey      `json:"key"`
	Name     string       `json:"name,omitempty"` // of --ipam-opt network=NAME
	Gateway  netip.Addr   `json:"gateway"`        // zero until the first host asked for one
	Reserved []netip.Addr `json:"reserved"`       // auxiliary addresses, sorted; never handed to an endpoint
	Holders  []HostID     `json:"holders"`        // hosts that attached the pool, sorted
	Cursor   netip.Addr   `json:"cursor"`         // where the next block is looked for (next fit)
}

// HeldBy reports whether a host has attached the pool.
func (p Pool) HeldBy(host HostID) bool {
	_, found := slices.BinarySearch(p.Holders, host)
	return found
}

// Lease is a block of a pool that one host alone hands out, without a time limit.
// Blocks are aligned powers of two. No two leases cover one address, but a block
// may lie inside another one that gave back these addresses.
type Lease struct {
	ID     uint64       `json:"id"` // log index of the grant
	Pool   PoolKey      `json:"pool"`
	Block  netip.Prefix `json:"block"`
	Holder HostID       `json:"holder"`
	// Without lists addresses of the block, sorted, that the holder gave back
	// for others to lease one by one. They stay out until the lease ends.
	Without []netip.Addr `json:"without,omitempty"`
}

// Covers reports whether the holder may hand out an address.
func (l Lease) Covers(a netip.Addr) bool {
	return l.Block.Contains(a) && !slices.Contains(l.Without, a)
}

// Equal reports whether two leases are the same in every field.
func (l Lease) Equal(m Lease) bool {
	return l.ID == m.ID && l.Pool == m.Pool && l.Block == m.Block && l.Holder == m.Holder && slices.Equal(l.Without, m.Without)
}

// Claim returns the lease as its holder publishes it.
func (l Lease) Claim() Claim {
	c := Claim{Lease: l.ID, Pool: l.Pool, Block: l.Block}
	for i, a := 0, l.Block.Addr(); i < BlockMax && l.Block.Contains(a); i, a = i+1, a.Next() {
		if slices.Contains(l.Without, a) {
			c.Without |= 1 << i
		}
	}
	return c
}

// BlockMax is the size of the largest block, in addresses.
const BlockMax = 1 << blockBits

const blockBits = 6

// Claim is a block that a host publishes as its own. It is a comparable value.
type Claim struct {
	Lease uint64       `json:"lease"` // zero value: no claim
	Pool  PoolKey      `json:"pool"`
	Block netip.Prefix `json:"block"`
	// Without has bit i set when the host gave back the i-th address of the
	// block, counted from 0: see Lease.Without.
	Without uint64 `json:"without,omitempty"`
}

// Given lists the addresses of the block that the host gave back, in order.
func (c Claim) Given() []netip.Addr {
	var out []netip.Addr
	for i, a := 0, c.Block.Addr(); i < BlockMax && c.Block.Contains(a); i, a = i+1, a.Next() {
		if c.Without>>i&1 != 0 {
			out = append(out, a)
		}
	}
	return out
}

// Covers reports whether the host claims an address.
func (c Claim) Covers(a netip.Addr) bool {
	return c.Block.Contains(a) && !slices.Contains(c.Given(), a)
}

// Overlaps reports whether two claims cover a common address of one pool.
func (c Claim) Overlaps(o Claim) bool {
	if c.Pool != o.Pool || !c.Block.Overlaps(o.Block) {
		return false
	}
	if c.Without == 0 && o.Without == 0 {
		return true
	}
	within := c.Block
	if o.Block.Bits() > within.Bits() {
		within = o.Block
	}
	for i, a := 0, within.Addr(); i < BlockMax && within.Contains(a); i, a = i+1, a.Next() {
		if c.Covers(a) && o.Covers(a) {
			return true
		}
	}
	return false
}

// Network is a network that the cluster has. Its set of pools identifies it.
type Network struct {
	ID      uint32     `json:"id"`
	Pools   []PoolKey  `json:"pools"` // canonical order, see PoolSet
	Def     Definition `json:"definition"`
	Holders []HostID   `json:"holders"`          // hosts that created it, sorted
	Creator HostID     `json:"creator"`          // whose definition won
	Shared  *Shared    `json:"shared,omitempty"` // what every host makes; nil: users make it, host by host
}

// HeldBy reports whether a host has created the network.
func (n Network) HeldBy(host HostID) bool {
	_, found := slices.BinarySearch(n.Holders, host)
	return found
}

// Registry is the replicated state at one index of the log. It is never changed
// after it was handed out, so readers need no lock.
type Registry struct {
	Cluster ID     `json:"cluster"`
	Gen     uint64 `json:"gen"` // raised when the registry is rebuilt
	// Version is the highest one of all commands that made the registry; 0 is 1.
	Version uint64 `json:"version,omitempty"`
	Index   uint64 `json:"index"`
	// Offset is added to the indexes of the log that goes on from a rebuilt
	// registry, so that the numbers of leases and sessions, and Index itself,
	// only rise: the log's own position is Index - Offset.
	Offset    uint64             `json:"offset,omitempty"`
	Dissolved ID                 `json:"dissolved,omitempty"` // cluster that took this one's place
	Members   []netip.AddrPort   `json:"members,omitempty"`   // of that cluster, to join it at
	Hosts     map[HostID]Host    `json:"hosts"`
	Pools     map[PoolKey]Pool   `json:"pools"`
	Networks  map[uint32]Network `json:"networks"`
	Leases    Leases             `json:"leases"`
	NextVNI   uint32             `json:"nextVNI"`
	NextNet   uint32             `json:"nextNet"`
	// Requests remembers the newest answer per host, so that a repeated
	// command is answered, not done again.
	Requests map[HostID]*Answered `json:"requests"` // pointers, since each command copies the map
}

// Answered is the newest request of a host, with its result.
type Answered struct {
	Request uint64 `json:"request"`
	Result  Result `json:"result"`
}

// Answered returns that of a host; zero if it has none.
func (r *Registry) Answered(host HostID) Answered {
	if a := r.Requests[host]; a != nil {
		return *a
	}
	return Answered{}
}

// Empty reports whether the cluster has no pools, and hence no networks and
// leases that another cluster would have to take over.
func (r *Registry) Empty() bool {
	return len(r.Pools) == 0 && r.Leases.Len() == 0 && len(r.Networks) == 0
}

// NetworkOf finds the network with exactly these pools, in any order.
func (r *Registry) NetworkOf(pools []PoolKey) (Network, bool) {
	set := PoolSet(pools)
	for _, n := range r.Networks {
		if slices.Equal(n.Pools, set) {
			return n, true
		}
	}
	return Network{}, false
}

// Shared lists the networks that all hosts have, by name.
func (r *Registry) Shared() []Network {
	var out []Network
	for _, n := range r.Networks {
		if n.Shared != nil {
			out = append(out, n)
		}
	}
	slices.SortFunc(out, func(a, b Network) int { return strings.Compare(a.Shared.Name, b.Shared.Name) })
	return out
}

// LeasesOf lists the leases of a pool that a host holds, by block. An empty
// host means all hosts.
func (r *Registry) LeasesOf(pool PoolKey, host HostID) []Lease {
	var out []Lease
	for l := range r.Leases.InPool(pool) {
		if host == "" || l.Holder == host {
			out = append(out, l)
		}
	}
	return out
}

// HostName returns the name of a host for people: its name, else its short id.
func (r *Registry) HostName(id HostID) string {
	if h, ok := r.Hosts[id]; ok && h.Name != "" {
		return h.Name
	}
	return id.Short()
}

// HostsCalled finds hosts by name, id or short id: members first, then forgotten
// ones, each by id. If there are several, the operator must choose.
func (r *Registry) HostsCalled(name string) []Host { return r.HostsCalledNow(name, nil) }

// HostsCalledNow also finds them by the names that they have in gossip now. No two hosts have
// one name in the registry: the cluster refuses the second one, which keeps its former name
// there, and runs on under the new one.
func (r *Registry) HostsCalledNow(name string, members []Member) []Host {
	now := map[HostID]string{}
	for _, m := range members {
		if h := r.Hosts[m.ID]; m.State != Left && !h.Tombstone && h.Replaced == "" {
			now[m.ID] = m.Info.Name
		}
	}
	var out []Host
	for id, h := range r.Hosts {
		if h.Name == name || string(id) == name || id.Short() == name || name != "" && now[id] == name {
			out = append(out, h)
		}
	}
	slices.SortFunc(out, func(a, b Host) int {
		if a.Tombstone != b.Tombstone {
			if b.Tombstone {
				return -1
			}
			return 1
		}
		return cmp.Compare(a.ID, b.ID)
	})
	return out
}
