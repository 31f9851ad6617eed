package cluster

import (
	"cmp"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"iter"
	"maps"
	"net/netip"
	"slices"

	"github.com/cespare/xxhash/v2"
)

// Leases is the immutable set of leases in a cluster state, designed for up to a million entries. With and Without
// return a new set that shares all data with the old one except the lists of one pool and one host. The zero value is
// an empty set. The JSON form is an object keyed by lease ID.
type Leases struct {
	byPool   map[PoolKey]poolLeases
	byHolder map[HostID][]*Lease // sorted by ID
	count    int
}

type poolLeases struct {
	list []*Lease // sorted by block
	sum  uint64   // sum of the leases' hashes
}

// NewLeases returns a set of the given leases, which must have distinct IDs.
func NewLeases(list ...Lease) Leases {
	if len(list) == 0 {
		return Leases{}
	}
	s := Leases{byPool: map[PoolKey]poolLeases{}, byHolder: map[HostID][]*Lease{}, count: len(list)}
	for _, l := range list {
		if same := s.byHolder[l.Holder]; len(same) > 0 {
			l.Holder = same[0].Holder // share one string among the host's leases
		}
		p := s.byPool[l.Pool]
		s.byPool[l.Pool], s.byHolder[l.Holder] = poolLeases{append(p.list, &l), p.sum + l.hash()}, append(s.byHolder[l.Holder], &l)
	}
	for _, p := range s.byPool {
		slices.SortFunc(p.list, byBlock)
	}
	for _, own := range s.byHolder {
		slices.SortFunc(own, byID)
	}
	return s
}

func byID(a, b *Lease) int { return cmp.Compare(a.ID, b.ID) }

func byBlock(a, b *Lease) int {
	return cmp.Or(a.Block.Addr().Compare(b.Block.Addr()), cmp.Compare(a.Block.Bits(), b.Block.Bits()), byID(a, b))
}

func (l Lease) hash() uint64 {
	b := binary.BigEndian.AppendUint64(make([]byte, 0, 128), l.ID)
	b = append(append(append(b, l.Holder...), 0), l.Pool.Space...)
	b = l.Block.AppendTo(append(l.Pool.Prefix.AppendTo(append(b, 0)), 0))
	for _, a := range l.Without {
		b = a.AppendTo(append(b, 0))
	}
	return xxhash.Sum64(b)
}

// Len returns the number of leases.
func (s Leases) Len() int { return s.count }

// All yields every lease with its ID, in unspecified order.
func (s Leases) All() iter.Seq2[uint64, Lease] {
	return func(yield func(uint64, Lease) bool) {
		for _, own := range s.byHolder {
			for _, l := range own {
				if !yield(l.ID, *l) {
					return
				}
			}
		}
	}
}

// InPool yields the leases of a pool, sorted by block.
func (s Leases) InPool(pool PoolKey) iter.Seq[Lease] { return each(s.byPool[pool].list) }

// OfHost yields the leases of a host, sorted by ID.
func (s Leases) OfHost(host HostID) iter.Seq[Lease] { return each(s.byHolder[host]) }

func each(list []*Lease) iter.Seq[Lease] {
	return func(yield func(Lease) bool) {
		for _, l := range list {
			if !yield(*l) {
				return
			}
		}
	}
}

// Count returns the number of leases in a pool.
func (s Leases) Count(pool PoolKey) int { return len(s.byPool[pool].list) }

// Sum returns a checksum of the leases in a pool.
func (s Leases) Sum(pool PoolKey) uint64 { return s.byPool[pool].sum }

// Held returns the lease with the given ID if host holds it.
func (s Leases) Held(host HostID, id uint64) (Lease, bool) {
	if l := find(s.byHolder[host], id); l != nil {
		return *l, true
	}
	return Lease{}, false
}

// Get returns the lease with the given ID regardless of its holder, or the zero value if there is none.
func (s Leases) Get(id uint64) Lease {
	for _, own := range s.byHolder {
		if l := find(own, id); l != nil {
			return *l
		}
	}
	return Lease{}
}

// Has reports whether a lease with the given ID exists.
func (s Leases) Has(id uint64) bool { return s.Get(id).ID != 0 }

func find(list []*Lease, id uint64) *Lease {
	if len(list) == 0 || id > list[len(list)-1].ID { // fast path for the ID of a new lease
		return nil
	}
	if i, ok := slices.BinarySearchFunc(list, id, func(l *Lease, id uint64) int { return cmp.Compare(l.ID, id) }); ok {
		return list[i]
	}
	return nil
}

// Covering returns the lease that covers address a.
func (s Leases) Covering(pool PoolKey, a netip.Addr) (Lease, bool) {
	list := s.byPool[pool].list
	end, _ := slices.BinarySearchFunc(list, a, func(l *Lease, a netip.Addr) int { return cmp.Or(l.Block.Addr().Compare(a), -1) })
	for _, l := range slices.Backward(list[:end]) {
		if l.Covers(a) {
			return *l, true
		}
		if largest, _ := l.Block.Addr().Prefix(a.BitLen() - blockBits); !largest.Contains(a) {
			break // blocks are aligned and limited in size, so no earlier block contains a
		}
	}
	return Lease{}, false
}

// With returns a set that contains l, replacing any lease with the same ID.
func (s Leases) With(l Lease) Leases {
	s = s.edit(l.ID)
	p := s.byPool[l.Pool]
	s.byPool[l.Pool], s.byHolder[l.Holder] = poolLeases{insert(p.list, &l, byBlock), p.sum + l.hash()}, insert(s.byHolder[l.Holder], &l, byID)
	s.count++
	return s
}

// Without returns a set without the lease that has the given ID.
func (s Leases) Without(id uint64) Leases {
	if s = s.edit(id); s.count == 0 {
		return Leases{}
	}
	return s
}

// edit returns a copy of s that has its own maps and lacks the lease with the given ID.
func (s Leases) edit(id uint64) Leases {
	if s.count == 0 {
		return Leases{byPool: map[PoolKey]poolLeases{}, byHolder: map[HostID][]*Lease{}}
	}
	s.byPool, s.byHolder = maps.Clone(s.byPool), maps.Clone(s.byHolder)
	l := s.Get(id)
	if _, ok := s.Held(l.Holder, id); !ok {
		return s
	}
	s.count--
	if p := s.byPool[l.Pool]; len(p.list) > 1 {
		s.byPool[l.Pool] = poolLeases{remove(p.list, &l, byBlock), p.sum - l.hash()}
	} else {
		delete(s.byPool, l.Pool)
	}
	if own := s.byHolder[l.Holder]; len(own) > 1 {
		s.byHolder[l.Holder] = remove(own, &l, byID)
	} else {
		delete(s.byHolder, l.Holder)
	}
	return s
}

func insert(list []*Lease, l *Lease, order func(a, b *Lease) int) []*Lease {
	i, _ := slices.BinarySearchFunc(list, l, order)
	return slices.Concat(list[:i], []*Lease{l}, list[i:])
}

func remove(list []*Lease, l *Lease, order func(a, b *Lease) int) []*Lease {
	i, _ := slices.BinarySearchFunc(list, l, order)
	return slices.Concat(list[:i], list[i+1:])
}

// Equal reports whether s and t contain the same leases.
func (s Leases) Equal(t Leases) bool {
	return maps.EqualFunc(s.byHolder, t.byHolder, func(a, b []*Lease) bool {
		return slices.EqualFunc(a, b, func(l, m *Lease) bool { return l.Equal(*m) })
	})
}

// String formats the leases for test failure messages.
func (s Leases) String() string { return fmt.Sprint(maps.Collect(s.All())) }

// MarshalJSON encodes the set as an object keyed by lease ID.
func (s Leases) MarshalJSON() ([]byte, error) {
	all := make(map[uint64]*Lease, s.count)
	for _, own := range s.byHolder {
		for _, l := range own {
			all[l.ID] = l
		}
	}
	return json.Marshal(all)
}

// UnmarshalJSON decodes the output of MarshalJSON.
func (s *Leases) UnmarshalJSON(b []byte) error {
	var all map[uint64]*Lease
	if err := json.Unmarshal(b, &all); err != nil {
		return err
	}
	list := make([]Lease, 0, len(all))
	for id, l := range all {
		if l == nil || l.ID != id {
			return fmt.Errorf("the entry for lease %d is empty or has a different ID", id)
		}
		list = append(list, *l)
	}
	*s = NewLeases(list...)
	return nil
}
