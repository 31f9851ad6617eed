package rules

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"maps"
	"math/bits"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Block sizes, as the base-2 logarithm of the number of addresses.
const (
	defaultBlock = 3 // 8 addresses
	maxBlock     = 6 // cluster.BlockMax addresses
)

var _ = [1]int{}[cluster.BlockMax-1<<maxBlock] // compile-time check that the two constants agree

func (d *draft) grant(host cluster.HostID, c cluster.Grant) cluster.Result {
	p, ok := d.Pools[masked(c.Pool)]
	if !ok {
		return unknownPool(c.Pool)
	}

	in := p.Key.Prefix
	if c.Range.IsValid() {
		in = c.Range.Masked()
		if in.Bits() < p.Key.Prefix.Bits() || !p.Key.Prefix.Contains(in.Addr()) {
			return refused(cluster.OutOfRange, "the range %s is not inside pool %s: choose an --ip-range inside of the --subnet", c.Range, p.Key)
		}
	}

	if why := d.checkAwaitingHello(p.Key); why != nil {
		return cluster.Result{Refused: why}
	}

	width := in.Addr().BitLen()
	whole := spanOf(in)
	taken := d.covered(p.Key, nil)
	excluded := unusable(p)

	for k := min(blockSize(p, c.Want), width-in.Bits()); k >= 0; k-- {
		at, ok := nextFit(whole, p.Cursor, k, taken, excluded)
		if !ok {
			continue
		}

		l := cluster.Lease{ID: d.Index, Pool: p.Key, Block: at.prefix(width, k), Holder: host}
		d.Leases = d.Leases.With(l)

		if next, ok := at.last.after(); ok && spanOf(p.Key.Prefix).contains(next) {
			p.Cursor = next.addr(width)
		} else {
			p.Cursor = p.Key.Prefix.Addr()
		}

		d.pools()[p.Key] = p

		return cluster.Result{Pool: p, Lease: l}
	}

	return d.poolFull(p, whole, in)
}

// blockSize returns the base-2 logarithm of the block size to grant for a request of want addresses. It limits the size
// so that the other holders of the pool can get their share.
func blockSize(p cluster.Pool, want int) int {
	k := defaultBlock
	if want > 0 {
		k = min(bits.Len(uint(want-1)), maxBlock)
	}

	size := p.Key.Prefix.Addr().BitLen() - p.Key.Prefix.Bits()
	share := size - bits.Len(uint(2*max(1, len(p.Holders))-1)) // log2(size / (2 * holders)), rounded down

	return max(0, min(k, share))
}

// poolFull returns the refusal for a range that has no free address. The refusal lists how many addresses of the range
// each host holds.
func (d *draft) poolFull(p cluster.Pool, in span, asked netip.Prefix) cluster.Result {
	excluded := unusable(p)
	held := map[cluster.HostID]int{}
	total := 0

	for l := range d.Leases.InPool(p.Key) {
		if n := countUsable(coveredSpans(l), in, excluded); n > 0 {
			held[l.Holder] += n
			total += n
		}
	}

	where := "pool " + p.Key.String()
	if asked != p.Key.Prefix {
		where = fmt.Sprintf("range %s of pool %s", asked, p.Key)
	}

	if total == 0 {
		return refused(cluster.Full, "%s has no address for containers at all: use a larger --subnet or --ip-range", where)
	}

	ids := slices.Sorted(maps.Keys(held))
	var counts []string
	for _, id := range ids {
		counts = append(counts, fmt.Sprintf("%s %d", d.nameOf(id), held[id]))
	}

	slices.Sort(counts)
	res := refused(cluster.Full, "%s has no free address left: all %d are leased (%s): stop containers there, or use a larger --subnet%s",
		where, total, strings.Join(counts, ", "), d.remedies(ids))
	res.Refused.Holders = ids

	return res
}

func (d *draft) grantExact(host cluster.HostID, c cluster.GrantExact) cluster.Result {
	p, ok := d.Pools[masked(c.Pool)]
	if !ok {
		return unknownPool(c.Pool)
	}
	if why := d.checkAssignable(p, c.Addr, host); why != nil {
		return cluster.Result{Refused: why}
	}

	l, ok := d.Leases.Covering(p.Key, c.Addr)
	if !ok {
		if why := d.checkAwaitingHello(p.Key); why != nil {
			return cluster.Result{Refused: why}
		}
		l = cluster.Lease{ID: d.Index, Pool: p.Key, Block: netip.PrefixFrom(c.Addr, c.Addr.BitLen()), Holder: host}
		d.Leases = d.Leases.With(l)
	}

	return cluster.Result{Pool: p, Lease: l}
}

func (d *draft) release(host cluster.HostID, c cluster.Release) cluster.Result {
	l := d.Leases.Get(c.Lease)
	if l.ID == 0 {
		return cluster.Result{}
	}

	if l.Holder != host {
		res := refused(cluster.NotHeld, "the block %s of pool %s belongs to host %s: only that host can give it back", l.Block, l.Pool, d.nameOf(l.Holder))
		res.Refused.Holders = []cluster.HostID{l.Holder}
		return res
	}

	if c.Addr.IsValid() {
		return d.releaseAddress(l, c.Addr)
	}

	d.Leases = d.Leases.Without(l.ID)
	d.dropUnused(l.Pool)

	return cluster.Result{Lease: l}
}

// releaseAddress releases a single address from a lease. The lease ends if it has no usable address left.
func (d *draft) releaseAddress(l cluster.Lease, a netip.Addr) cluster.Result {
	if !l.Block.Contains(a) {
		return refused(cluster.OutOfRange, "address %s is not in the block %s of pool %s: only an address of the block can be given back", a, l.Block, l.Pool)
	}
	if !l.Covers(a) {
		return cluster.Result{Lease: l}
	}

	l = without(l, a)
	d.storeShrunk(l)
	d.dropUnused(l.Pool)

	return cluster.Result{Lease: l}
}

// without returns a copy of l that excludes the given addresses.
func without(l cluster.Lease, gone ...netip.Addr) cluster.Lease {
	l.Without = slices.Clone(l.Without)
	for _, a := range gone {
		if at, found := slices.BinarySearchFunc(l.Without, a, netip.Addr.Compare); !found {
			l.Without = slices.Insert(l.Without, at, a)
		}
	}

	return l
}

// storeShrunk stores a lease that has lost addresses, or deletes it if no usable address is left.
func (d *draft) storeShrunk(l cluster.Lease) {
	if countUsable(coveredSpans(l), spanOf(l.Block), unusable(d.Pools[l.Pool])) == 0 {
		d.Leases = d.Leases.Without(l.ID)
	} else {
		d.Leases = d.Leases.With(l)
	}
}

// The free space of a pool consists of the addresses that no lease covers. These are the addresses outside all blocks,
// and those that were released individually from a block.

// coveredSpans returns the address ranges that l covers, in ascending order.
func coveredSpans(l cluster.Lease) []span {
	block := spanOf(l.Block)
	var out []span
	from := block.first
	ok := true

	for _, a := range l.Without {
		n := toUint128(a)
		if from.compare(n) < 0 {
			out = append(out, span{from, n.before()})
		}

		from, ok = n.after()
		if !ok {
			return out
		}
	}

	if from.compare(block.last) <= 0 {
		out = append(out, span{from, block.last})
	}

	return out
}

// covered returns the address ranges of a pool that are covered by leases, sorted and disjoint. If which is not nil,
// only the leases for which it returns true are included.
func (d *draft) covered(key cluster.PoolKey, which func(cluster.Lease) bool) []span {
	out := make([]span, 0, d.Leases.Count(key))
	for l := range d.Leases.InPool(key) {
		switch {
		case which != nil && !which(l):
		case len(l.Without) == 0: // fast path for the common case; a pool can have a thousand leases
			out = append(out, spanOf(l.Block))
		default:
			out = append(out, coveredSpans(l)...)
		}
	}

	return disjoint(out)
}

// countUsable returns the number of addresses that are in both spans and within, and that can be assigned to endpoints.
// The spans belong to one block, so the count is small.
func countUsable(spans []span, within span, excluded []uint128) int {
	n := 0
	for _, s := range spans {
		s = s.within(within)
		if s.first.compare(s.last) > 0 {
			continue
		}

		n += int(s.last.lo-s.first.lo) + 1
		for _, a := range excluded {
			if s.contains(a) {
				n--
			}
		}
	}

	return n
}

// intersect reports whether two sorted lists of disjoint spans have an address in common.
func intersect(a, b []span) bool {
	for i, j := 0, 0; i < len(a) && j < len(b); {
		switch {
		case a[i].last.compare(b[j].first) < 0:
			i++
		case b[j].last.compare(a[i].first) < 0:
			j++
		default:
			return true
		}
	}

	return false
}

// nextFit finds a free aligned block of 2^k addresses. It searches from the cursor and then wraps around, so that a
// released block is the last to be leased again.
func nextFit(in span, cursor netip.Addr, k int, taken []span, excluded []uint128) (span, bool) {
	starts := []uint128{in.first}
	if cursor.IsValid() && in.contains(toUint128(cursor)) {
		starts = []uint128{toUint128(cursor), in.first}
	}

	for _, from := range starts {
		for {
			at, ok := in.firstFree(from, k, taken)
			if !ok {
				break
			}
			if usable(at, k, excluded) {
				return at, true
			}

			from, ok = at.last.after()
			if !ok {
				break
			}
		}
	}

	return span{}, false
}

// usable reports whether a block of 2^k addresses contains an address that can be assigned to an endpoint.
func usable(block span, k int, excluded []uint128) bool {
	n := 0
	for _, a := range excluded {
		if block.contains(a) {
			n++
		}
	}

	return k >= 16 || n < 1<<k
}

// uint128 is an IP address as a 128-bit integer. IPv4 addresses occupy the low 32 bits.
type uint128 struct{ hi, lo uint64 }

func toUint128(a netip.Addr) uint128 {
	if a.Is4() {
		b := a.As4()
		return uint128{0, uint64(binary.BigEndian.Uint32(b[:]))}
	}

	b := a.As16()

	return uint128{binary.BigEndian.Uint64(b[:8]), binary.BigEndian.Uint64(b[8:])}
}

func (n uint128) addr(width int) netip.Addr {
	if width == 32 {
		return netip.AddrFrom4([4]byte(binary.BigEndian.AppendUint32(nil, uint32(n.lo))))
	}

	b := binary.BigEndian.AppendUint64(nil, n.hi)

	return netip.AddrFrom16([16]byte(binary.BigEndian.AppendUint64(b, n.lo)))
}

func (n uint128) compare(m uint128) int {
	return cmp.Or(cmp.Compare(n.hi, m.hi), cmp.Compare(n.lo, m.lo))
}

// plus returns n + m, and false if the sum overflows 128 bits.
func (n uint128) plus(m uint128) (uint128, bool) {
	lo, carry := bits.Add64(n.lo, m.lo, 0)
	hi, carry := bits.Add64(n.hi, m.hi, carry)
	return uint128{hi, lo}, carry == 0
}

// after returns n + 1, and false on overflow. before returns n - 1, and wraps around at zero.
func (n uint128) after() (uint128, bool) { return n.plus(uint128{0, 1}) }
func (n uint128) before() uint128        { m, _ := n.plus(mask(128)); return m }

// mask returns 2^k - 1, for k from 0 to 128.
func mask(k int) uint128 {
	switch {
	case k >= 128:
		return uint128{^uint64(0), ^uint64(0)}
	case k >= 64:
		return uint128{1<<(k-64) - 1, ^uint64(0)}
	default:
		return uint128{0, 1<<k - 1}
	}
}

// alignUp rounds n up to a multiple of 2^k. It returns false on overflow.
func (n uint128) alignUp(k int) (uint128, bool) {
	m := mask(k)
	sum, ok := n.plus(m)
	return uint128{sum.hi &^ m.hi, sum.lo &^ m.lo}, ok
}

// span is a closed interval of addresses.
type span struct{ first, last uint128 }

func spanOf(p netip.Prefix) span {
	first := toUint128(p.Masked().Addr())
	m := mask(p.Addr().BitLen() - p.Bits())
	return span{first, uint128{first.hi | m.hi, first.lo | m.lo}}
}

func (s span) contains(n uint128) bool {
	return s.first.compare(n) <= 0 && n.compare(s.last) <= 0
}

// within returns the intersection of s and o. If the intersection is empty, first is greater than last in the result.
func (s span) within(o span) span {
	if o.first.compare(s.first) > 0 {
		s.first = o.first
	}
	if o.last.compare(s.last) < 0 {
		s.last = o.last
	}

	return s
}

// disjoint sorts spans and merges overlapping spans in place.
func disjoint(spans []span) []span {
	slices.SortFunc(spans, func(a, b span) int { return a.first.compare(b.first) })

	out := spans[:0]
	for _, s := range spans {
		if n := len(out); n > 0 && s.first.compare(out[n-1].last) <= 0 {
			if s.last.compare(out[n-1].last) > 0 {
				out[n-1].last = s.last
			}
			continue
		}

		out = append(out, s)
	}

	return out
}

// firstFree returns the first aligned block of 2^k addresses that starts at or after from, lies within s and overlaps
// no span in taken. taken must be sorted and disjoint. The running time is linear in len(taken) and independent of the
// span sizes.
func (s span) firstFree(from uint128, k int, taken []span) (span, bool) {
	if from.compare(s.first) < 0 {
		from = s.first
	}

	at, ok := from.alignUp(k)
	for i := 0; ok; i++ {
		m := mask(k)
		block := span{at, uint128{at.hi | m.hi, at.lo | m.lo}}
		if block.last.compare(s.last) > 0 {
			return span{}, false
		}

		for i < len(taken) && taken[i].last.compare(block.first) < 0 {
			i++
		}

		if i == len(taken) || taken[i].first.compare(block.last) > 0 {
			return block, true
		}

		at, ok = taken[i].last.after()
		if ok {
			at, ok = at.alignUp(k)
		}
	}

	return span{}, false
}

// prefix returns s, which must be an aligned block of 2^k addresses, as a prefix.
func (s span) prefix(width, k int) netip.Prefix {
	return netip.PrefixFrom(s.first.addr(width), width-k)
}
