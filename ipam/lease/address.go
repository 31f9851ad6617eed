package lease

import (
	"errors"
	"maps"
	"math"
	"math/bits"
	"net/netip"
	"slices"
	"time"

	"go4.org/netipx"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Errors that are returned when an address cannot be allocated.
var (
	ErrNoFreeAddress = errors.New("no free address in this host's blocks")
	ErrUncovered     = errors.New("not in a block leased to this host")
	ErrBusy          = errors.New("another change is in progress") // retry after the next call of Done
)

// Allocate chooses an address for an endpoint from the active blocks (rule H1). It prefers the address that the same
// name had last, then the lowest address that was never used, and then the address that was freed longest ago. If exact
// is set, it may also use blocks that are retained for an earlier --ip. The error is an *UntrustedError or
// ErrNoFreeAddress.
func (k *Keeper) Allocate(pool cluster.PoolKey, s Scope, name string, exact bool, now time.Time) (Step, netip.Addr, error) {
	if err := k.CheckTrusted(); err != nil {
		return Step{}, netip.Addr{}, err
	}
	p := k.Pool(pool)
	a, ok := choose(s, p.Active(exact), p.Taken, p.Freed, name)
	if !ok {
		return Step{}, a, ErrNoFreeAddress
	}
	return k.markUsed(pool, a, name, now), a, nil
}

// AllocateExact allocates a specific address (rule H1). The error is an *UntrustedError, ErrUncovered, ErrBusy or
// ErrInUse.
func (k *Keeper) AllocateExact(pool cluster.PoolKey, a netip.Addr, name string, now time.Time) (Step, error) {
	if err := k.CheckTrusted(); err != nil {
		return Step{}, err
	}
	p := k.Pool(pool)
	_, used := p.Used[a]
	switch b, ok := p.Covering(a); {
	case !ok || b.Draining:
		return Step{}, ErrUncovered
	case p.busy[a] || p.isChanging(b.Lease):
		return Step{}, ErrBusy
	case used || p.Pinned[a]:
		return Step{}, ErrInUse
	}
	return k.markUsed(pool, a, name, now), nil
}

// Reassign transfers an allocated address to a new user. This is needed when Docker requests the address again, or when
// an unclean shutdown left it allocated. The seq argument identifies the allocation that the caller observed. The error
// is an *UntrustedError, ErrUncovered, ErrBusy, or ErrInUse if that allocation has ended.
func (k *Keeper) Reassign(pool cluster.PoolKey, a netip.Addr, seq uint64, name string, now time.Time) (Step, error) {
	if err := k.CheckTrusted(); err != nil {
		return Step{}, err
	}
	p := k.Pool(pool)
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
	return k.markUsed(pool, a, name, now), nil
}

// Free releases an address, which can be allocated again once the step is done. It returns false if the address is not
// allocated or if another step is changing it.
func (k *Keeper) Free(pool cluster.PoolKey, a netip.Addr, now time.Time) (Step, bool) {
	p := k.Pool(pool)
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

// Adopt records an address that was found in a running container as allocated. It does so even if no block covers the
// address or the blocks are not trusted. It returns false if the address is already recorded.
func (k *Keeper) Adopt(pool cluster.PoolKey, a netip.Addr, name string, now time.Time) (Step, bool) {
	p := k.Pool(pool)
	if _, used := p.Used[a]; used || p.busy[a] {
		return Step{}, false
	}
	return k.markUsed(pool, a, name, now), true
}

// ForgetFreed returns a step that deletes the records of who last used the free addresses of a pool.
func (k *Keeper) ForgetFreed(pool cluster.PoolKey) Step {
	var s Step
	p := k.Pool(pool)
	for _, a := range slices.SortedFunc(maps.Keys(p.Freed), netip.Addr.Compare) {
		if !p.Taken(a) {
			s.Writes = append(s.Writes, Write{Pool: pool, Addr: a})
		}
	}
	return s
}

func (k *Keeper) markUsed(pool cluster.PoolKey, a netip.Addr, name string, now time.Time) Step {
	k.lastSeq++
	k.Pool(pool).busy[a] = true
	return Step{Writes: []Write{{Pool: pool, Addr: a, Used: &Use{Name: name, Since: now, Seq: k.lastSeq}}}}
}

// Uncovered returns the allocated addresses that no active block covers, in ascending order. This host is not entitled
// to use them.
func (p *Pool) Uncovered() []netip.Addr {
	var out []netip.Addr
	for _, a := range slices.SortedFunc(maps.Keys(p.Used), netip.Addr.Compare) {
		if b, ok := p.Covering(a); !ok || b.Draining {
			out = append(out, a)
		}
	}
	return out
}

// CoolDown is how long a freed address is held back, so that no host still forwards its traffic to the previous
// location. The address is reused earlier if no other address is free.
const CoolDown = 60 * time.Second

// Scope describes the addresses of a pool that may be assigned to an endpoint.
type Scope struct {
	Pool     netip.Prefix
	Within   netip.Prefix // the --ip-range, or the whole pool
	Gateway  netip.Addr   // zero if there is no gateway
	Reserved []netip.Addr
	// Highest allocates from the top of the range instead of the bottom. It is used for host addresses, because users
	// tend to assign low addresses to containers.
	Highest bool
}

// Usable reports whether the address may be assigned to an endpoint. It ignores Within, because an --ip may be outside
// the --ip-range.
func (s Scope) Usable(a netip.Addr) bool {
	return s.Pool.Contains(a) && !IsSubnetAddress(s.Pool, a) && a != s.Gateway && !slices.Contains(s.Reserved, a)
}

// IsSubnetAddress reports whether the address identifies the subnet rather than a host. This applies to the IPv4
// network and broadcast addresses (except in a /31 or /32, RFC 3021), and to the IPv6 subnet-router anycast address
// (RFC 4291 section 2.6.1; except in a /127, RFC 6164).
func IsSubnetAddress(pool netip.Prefix, a netip.Addr) bool {
	if pool.Addr().BitLen()-pool.Bits() <= 1 {
		return false
	}

	isBroadcast := a.Is4() && a == netipx.PrefixLastIP(pool)

	return a == pool.Masked().Addr() || isBroadcast
}

// Intersect returns the intersection of two prefixes. This is the longer prefix if they overlap, and an invalid prefix
// otherwise.
func Intersect(a, b netip.Prefix) netip.Prefix {
	switch {
	case !a.Overlaps(b):
		return netip.Prefix{}
	case a.Bits() > b.Bits():
		return a
	}
	return b
}

// eachAddr calls yield for every address that is in both prefixes, in ascending order, until yield returns false.
func eachAddr(a, b netip.Prefix, yield func(netip.Addr) bool) {
	p := Intersect(a, b)
	if !p.IsValid() {
		return
	}
	for addr := p.Masked().Addr(); p.Contains(addr); addr = addr.Next() {
		if !yield(addr) {
			return
		}
	}
}

// choose picks an address for the endpoint with the given name, in the order of preference that Keeper.Allocate
// describes.
func choose(s Scope, blocks []Block, taken func(netip.Addr) bool, freed map[netip.Addr]Freed, name string) (netip.Addr, bool) {
	var named, fresh, oldest netip.Addr
	for _, b := range blocks {
		eachAddr(b.Prefix, s.Within, func(a netip.Addr) bool {
			if taken(a) || !s.Usable(a) || !b.Covers(a) {
				return true
			}
			f, had := freed[a]
			switch {
			case !had:
				if !fresh.IsValid() || a.Less(fresh) != s.Highest {
					fresh = a
				}
			case !oldest.IsValid(), f.At.Before(freed[oldest].At), f.At.Equal(freed[oldest].At) && a.Less(oldest):
				oldest = a
			}
			if had && name != "" && f.Name == name {
				namedFreed := freed[named].At
				winsTie := f.At.Equal(namedFreed) && a.Less(named)
				if !named.IsValid() || f.At.After(namedFreed) || winsTie {
					named = a
				}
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

// count returns the number of free addresses in blocks, and how many of them are past their cooldown.
func count(s Scope, blocks []Block, taken func(netip.Addr) bool, freed map[netip.Addr]Freed, now time.Time) (free, cool int) {
	for _, b := range blocks {
		eachAddr(b.Prefix, s.Within, func(a netip.Addr) bool {
			if !taken(a) && s.Usable(a) && b.Covers(a) {
				free++
				if f, had := freed[a]; !had || now.Sub(f.At) >= CoolDown {
					cool++
				}
			}
			return true
		})
	}
	return free, cool
}

// Size returns the number of addresses in p that endpoints can use, capped at the maximum int.
func (s Scope) Size(p netip.Prefix) int {
	p = Intersect(p, s.Pool)
	if !p.IsValid() {
		return 0
	}
	host := p.Addr().BitLen() - p.Bits()
	if host > min(32, bits.UintSize-2) {
		return math.MaxInt
	}
	n := 1 << host
	taken := map[netip.Addr]bool{s.Pool.Masked().Addr(): true, netipx.PrefixLastIP(s.Pool): true}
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

// LowestOutside returns the lowest usable address that is not taken and is outside the blocks of other hosts. It is the
// default gateway of a pool.
func (s Scope) LowestOutside(foreign []netip.Prefix, taken func(netip.Addr) bool) (netip.Addr, bool) {
	for a := s.Pool.Masked().Addr(); s.Pool.Contains(a); a = a.Next() {
		if k := slices.IndexFunc(foreign, func(b netip.Prefix) bool { return b.Contains(a) }); k >= 0 {
			a = netipx.PrefixLastIP(foreign[k])
			continue
		}
		if s.Usable(a) && !taken(a) {
			return a, true
		}
	}
	return netip.Addr{}, false
}

// reservedAnycast is the number of reserved anycast addresses at the top of an IPv6 subnet (RFC 2526).
const reservedAnycast = 128

// HighestOutside returns up to n usable addresses from the top of Within that are neither taken nor covered by the
// leases of other hosts.
func (s Scope) HighestOutside(foreign []cluster.Lease, n int, taken func(netip.Addr) bool) (out []netip.Addr) {
	covered := map[netip.Addr]bool{}
	for _, l := range foreign {
		eachAddr(l.Block, s.Within, func(a netip.Addr) bool {
			covered[a] = covered[a] || l.Covers(a)
			return true
		})
	}
	a := netipx.PrefixLastIP(s.Within)
	if a.Is6() && a == netipx.PrefixLastIP(s.Pool) && s.Size(s.Within) > 2*reservedAnycast {
		for range reservedAnycast {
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
