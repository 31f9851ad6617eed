package lease

import (
	"errors"
	"maps"
	"math"
	"math/bits"
	"net/netip"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Why an address cannot be handed out.
var (
	ErrNone      = errors.New("no free address in this host's blocks")
	ErrUncovered = errors.New("not in a block leased to this host")
	ErrBusy      = errors.New("another change is in progress") // ask again after the next Done
)

// Allocate chooses an address of the active blocks for an endpoint (rule H1): the
// one that the name had last, else the lowest that nobody had, else the one that
// was freed first. With exact it may use blocks that are kept for the return of
// some --ip. The error is *Untrusted or ErrNone.
func (m *Keeper) Allocate(pool cluster.PoolKey, s Scope, name string, exact bool, now time.Time) (Step, netip.Addr, error) {
	if err := m.CheckTrusted(); err != nil {
		return Step{}, netip.Addr{}, err
	}
	p := m.Pool(pool)
	a, ok := choose(s, p.Active(exact), p.Taken, p.Freed, name)
	if !ok {
		return Step{}, a, ErrNone
	}
	return m.markUsed(pool, a, name, now), a, nil
}

// Take hands out a certain address (rule H1). The error is *Untrusted,
// ErrUncovered, ErrBusy, or ErrInUse.
func (m *Keeper) Take(pool cluster.PoolKey, a netip.Addr, name string, now time.Time) (Step, error) {
	if err := m.CheckTrusted(); err != nil {
		return Step{}, err
	}
	p := m.Pool(pool)
	_, used := p.Used[a]
	switch b, ok := p.Covering(a); {
	case !ok || b.Draining:
		return Step{}, ErrUncovered
	case p.busy[a] || p.isChanging(b.Lease):
		return Step{}, ErrBusy
	case used || p.Pinned[a]:
		return Step{}, ErrInUse
	}
	return m.markUsed(pool, a, name, now), nil
}

// Renew hands an address that is in use to its next user: Docker asked for it
// again, or an unclean shutdown left it in use. seq says which use the caller
// saw. The error is *Untrusted, ErrBusy, or ErrInUse if that use has ended.
func (m *Keeper) Renew(pool cluster.PoolKey, a netip.Addr, seq uint64, name string, now time.Time) (Step, error) {
	if err := m.CheckTrusted(); err != nil {
		return Step{}, err
	}
	p := m.Pool(pool)
	if p.busy[a] {
		return Step{}, ErrBusy
	}
	if u, ok := p.Used[a]; !ok || u.Seq != seq {
		return Step{}, ErrInUse
	}
	b, ok := p.Covering(a)
	switch {
	case !ok || b.Draining:
		return Step{}, ErrUncovered
	case p.isChanging(b.Lease):
		return Step{}, ErrBusy
	}
	return m.markUsed(pool, a, name, now), nil
}

// Free ends the use of an address. From Done on it can be handed out again. It
// returns false if the address is not in use, or another step changes it.
func (m *Keeper) Free(pool cluster.PoolKey, a netip.Addr, now time.Time) (Step, bool) {
	p := m.Pool(pool)
	u, ok := p.Used[a]
	if !ok || p.busy[a] {
		return Step{}, false
	}
	w := Write{Pool: pool, Addr: a}
	if b, ok := p.Covering(a); ok && !b.Draining {
		w.Freed = &Freed{At: now, Name: u.Name}
	}
	p.busy[a] = true
	return Step{Writes: []Write{w}}, true
}

// Adopt marks an address as used that was found in a running container, whether a
// block covers it or not, and whether the blocks are trusted or not. It returns
// false if the address is known already.
func (m *Keeper) Adopt(pool cluster.PoolKey, a netip.Addr, name string, now time.Time) (Step, bool) {
	p := m.Pool(pool)
	if _, used := p.Used[a]; used || p.busy[a] {
		return Step{}, false
	}
	return m.markUsed(pool, a, name, now), true
}

// ForgetFreed forgets who had the free addresses of a pool.
func (m *Keeper) ForgetFreed(pool cluster.PoolKey) Step {
	var s Step
	p := m.Pool(pool)
	for _, a := range slices.SortedFunc(maps.Keys(p.Freed), netip.Addr.Compare) {
		if !p.Taken(a) {
			s.Writes = append(s.Writes, Write{Pool: pool, Addr: a})
		}
	}
	return s
}

func (m *Keeper) markUsed(pool cluster.PoolKey, a netip.Addr, name string, now time.Time) Step {
	m.lastSeq++
	m.Pool(pool).busy[a] = true
	return Step{Writes: []Write{{Pool: pool, Addr: a, Used: &Use{Name: name, Since: now, Seq: m.lastSeq}}}}
}

// Uncovered lists the addresses in use that no active block covers, sorted: this
// host has no right to them.
func (p *Pool) Uncovered() []netip.Addr {
	var out []netip.Addr
	for _, a := range slices.SortedFunc(maps.Keys(p.Used), netip.Addr.Compare) {
		if b, ok := p.Covering(a); !ok || b.Draining {
			out = append(out, a)
		}
	}
	return out
}

// CoolDown is how long a freed address rests, so that no host still forwards it
// to its old place. When no other address is free, it is handed out earlier.
const CoolDown = 60 * time.Second

// Scope says which addresses of a pool an endpoint may get.
type Scope struct {
	Pool     netip.Prefix
	Within   netip.Prefix // the --ip-range, or the pool itself
	Gateway  netip.Addr   // zero: none
	Reserved []netip.Addr
	// Highest chooses from the other end: for hosts themselves, since the addresses that
	// people give to containers are low.
	Highest bool
}

// Usable reports whether an endpoint may have the address at all. It ignores
// Within, since --ip may lie outside the --ip-range.
func (s Scope) Usable(a netip.Addr) bool {
	return s.Pool.Contains(a) && !Edge(s.Pool, a) && a != s.Gateway && !slices.Contains(s.Reserved, a)
}

// Edge reports whether the address stands for the subnet instead of a host:
// network and broadcast address of IPv4 (except /31 and /32, RFC 3021), and the
// subnet-router anycast address of IPv6 (RFC 4291 2.6.1; except /127, RFC 6164).
func Edge(pool netip.Prefix, a netip.Addr) bool {
	if pool.Addr().BitLen()-pool.Bits() <= 1 {
		return false
	}
	return a == pool.Masked().Addr() || a.Is4() && a == Last(pool)
}

// Last returns the highest address of a prefix.
func Last(p netip.Prefix) netip.Addr {
	b := p.Masked().Addr().AsSlice()
	for bit := p.Bits(); bit < len(b)*8; bit++ {
		b[bit/8] |= 0x80 >> (bit % 8)
	}
	a, _ := netip.AddrFromSlice(b)
	return a
}

// Common returns the intersection of two prefixes: the longer one, or an invalid
// prefix when they do not overlap.
func Common(a, b netip.Prefix) netip.Prefix {
	switch {
	case !a.Overlaps(b):
		return netip.Prefix{}
	case a.Bits() > b.Bits():
		return a
	}
	return b
}

// each calls yield for every address that both prefixes contain, upwards, until
// yield returns false.
func each(a, b netip.Prefix, yield func(netip.Addr) bool) {
	p := Common(a, b)
	if !p.IsValid() {
		return
	}
	for addr := p.Masked().Addr(); p.Contains(addr); addr = addr.Next() {
		if !yield(addr) {
			return
		}
	}
}

// choose picks an address for an endpoint of that name, see Keeper.Allocate.
func choose(s Scope, blocks []Block, taken func(netip.Addr) bool, before map[netip.Addr]Freed, name string) (netip.Addr, bool) {
	var named, fresh, oldest netip.Addr
	for _, b := range blocks {
		each(b.Prefix, s.Within, func(a netip.Addr) bool {
			if taken(a) || !s.Usable(a) || !b.Covers(a) {
				return true
			}
			f, had := before[a]
			switch {
			case !had:
				if !fresh.IsValid() || a.Less(fresh) != s.Highest {
					fresh = a
				}
			case !oldest.IsValid() || f.At.Before(before[oldest].At) || f.At.Equal(before[oldest].At) && a.Less(oldest):
				oldest = a
			}
			if had && name != "" && f.Name == name &&
				(!named.IsValid() || f.At.After(before[named].At) || f.At.Equal(before[named].At) && a.Less(named)) {
				named = a
			}
			return true
		})
	}
	for _, a := range []netip.Addr{named, fresh, oldest} {
		if a.IsValid() {
			return a, true
		}
	}
	return netip.Addr{}, false
}

// count returns how many addresses of blocks are free, and how many of those
// have cooled.
func count(s Scope, blocks []Block, taken func(netip.Addr) bool, before map[netip.Addr]Freed, now time.Time) (free, cool int) {
	for _, b := range blocks {
		each(b.Prefix, s.Within, func(a netip.Addr) bool {
			if !taken(a) && s.Usable(a) && b.Covers(a) {
				free++
				if f, had := before[a]; !had || now.Sub(f.At) >= CoolDown {
					cool++
				}
			}
			return true
		})
	}
	return free, cool
}

// Size returns how many addresses of a prefix endpoints can have, at most the
// largest int.
func (s Scope) Size(p netip.Prefix) int {
	p = Common(p, s.Pool)
	if !p.IsValid() {
		return 0
	}
	host := p.Addr().BitLen() - p.Bits()
	if host > min(32, bits.UintSize-2) {
		return math.MaxInt
	}
	n := 1 << host
	taken := map[netip.Addr]bool{s.Pool.Masked().Addr(): true, Last(s.Pool): true}
	for _, a := range append(slices.Clone(s.Reserved), s.Gateway) {
		taken[a] = true
	}
	for a := range taken {
		if p.Contains(a) && !s.Usable(a) {
			n--
		}
	}
	return n
}

// LowestOutside returns the lowest usable address that lies in none of the
// foreign blocks and is not taken: the gateway if the user names none.
func (s Scope) LowestOutside(foreign []netip.Prefix, taken func(netip.Addr) bool) (netip.Addr, bool) {
	for a := s.Pool.Masked().Addr(); s.Pool.Contains(a); a = a.Next() {
		if k := slices.IndexFunc(foreign, func(b netip.Prefix) bool { return b.Contains(a) }); k >= 0 {
			a = Last(foreign[k])
			continue
		}
		if s.Usable(a) && !taken(a) {
			return a, true
		}
	}
	return netip.Addr{}, false
}

// anycast is how many addresses at the end of an IPv6 subnet are reserved (RFC 2526).
const anycast = 128

// HighestOutside lists up to n usable addresses that no foreign lease covers and that are not taken, from the end of Within.
func (s Scope) HighestOutside(foreign []cluster.Lease, n int, taken func(netip.Addr) bool) (out []netip.Addr) {
	covered := map[netip.Addr]bool{}
	for _, l := range foreign {
		each(l.Block, s.Within, func(a netip.Addr) bool {
			covered[a] = covered[a] || l.Covers(a)
			return true
		})
	}
	a := Last(s.Within)
	if a.Is6() && a == Last(s.Pool) && s.Size(s.Within) > 2*anycast {
		for range anycast {
			a = a.Prev()
		}
	}
	for ; s.Within.Contains(a) && len(out) < n; a = a.Prev() {
		if s.Usable(a) && !covered[a] && !taken(a) {
			out = append(out, a)
		}
	}
	return out
}
