package lease

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// ClaimConflict says that another host claims a block that the cluster granted to
// this one.
type ClaimConflict struct {
	Host  cluster.HostID
	Claim cluster.Claim
}

func (c *ClaimConflict) Error() string {
	return fmt.Sprintf("add new block: host %s claims block %s of pool %s under lease %d", c.Host.Short(), c.Claim.Block, c.Claim.Pool, c.Claim.Lease)
}

// ErrGivenBack is the error of adding a lease that this run gave back, or is just
// giving back: the answer was made before that. Ask the cluster again.
var ErrGivenBack = errors.New("the lease has already been released")

// granted adds a block that was granted (rule H2), or gives it back unused if
// another host claims it (rule H7).
func (m *Keeper) granted(pool cluster.PoolKey, l cluster.Lease, exact bool, conflict *ClaimConflict) (Step, error) {
	b := Block{Lease: l.ID, Pool: l.Pool, Prefix: l.Block, Holes: slices.Clone(l.Without), Exact: exact && l.Block.IsSingleIP()}
	if l.Pool != pool {
		return Step{}, fmt.Errorf("add %s: not a valid block of pool %s", b, pool)
	}
	return m.addBlock(b, slices.Collect(maps.Values(m.Pool(b.Pool).Blocks)), conflict)
}

// addBlock is the only way by which a block becomes active. others are the blocks
// of the pool that this host has.
func (m *Keeper) addBlock(b Block, others []Block, conflict *ClaimConflict) (Step, error) {
	p := m.Pool(b.Pool)
	if b.Lease == 0 || !inside(b.Pool.Prefix, b.Prefix) {
		return Step{}, fmt.Errorf("add %s: not a valid block of pool %s", b, b.Pool)
	}
	if m.Returned[b.Lease] {
		return Step{}, fmt.Errorf("add %s: %w", b, ErrGivenBack)
	}
	if p.isChanging(b.Lease) {
		return Step{}, fmt.Errorf("add %s: %w", b, ErrBusy)
	}
	if known, ok := p.Blocks[b.Lease]; ok {
		if known.Draining {
			return Step{}, fmt.Errorf("add %s: %w", b, ErrGivenBack)
		}
		return Step{}, nil
	}
	for _, other := range others {
		if other.Claim().Overlaps(b.Claim()) {
			return Step{}, fmt.Errorf("add %s: overlaps %s, which this host holds", b, other)
		}
	}
	if conflict != nil {
		b.Draining = true
		return Step{Writes: []Write{m.changeBlock(b)}, Send: []cluster.Command{releaseOf(b, netip.Addr{})}, Dropped: []Block{b}}, conflict
	}
	return Step{Writes: []Write{m.changeBlock(b)}, Taken: []Block{b}}, nil
}

// Claims lists the blocks that this host claims against others (rule H7), by
// number: the active ones, and those that a step is just adding.
func (m *Keeper) Claims() []cluster.Claim {
	var out []cluster.Claim
	for _, p := range m.Pools {
		for b := range p.claimedBlocks() {
			out = append(out, b.Claim())
		}
	}
	slices.SortFunc(out, func(a, b cluster.Claim) int { return cmp.Compare(a.Lease, b.Lease) })
	return out
}

// claimedBlocks yields the active blocks, and those that a step is just adding:
// if two hosts add overlapping blocks and ask each other, at least one must
// object. A block that a step drains counts until that is done.
func (p *Pool) claimedBlocks() func(func(Block) bool) {
	return func(yield func(Block) bool) {
		for _, b := range p.Blocks {
			if !b.Draining && !yield(b) {
				return
			}
		}
		for id, b := range p.changing {
			if _, known := p.Blocks[id]; !known && b != nil && !b.Draining && !yield(*b) {
				return
			}
		}
	}
}

// Keeps reports whether this host claims an address that another host's claim
// covers: the answer to a host that was granted it.
func (m *Keeper) Keeps(claim cluster.Claim) bool {
	p, ok := m.Pools[claim.Pool]
	if !ok {
		return false
	}
	for b := range p.claimedBlocks() {
		if b.Claim().Overlaps(claim) {
			return true
		}
	}
	return false
}

const (
	firstBlock = 8  // addresses in the first block of a pool on a host
	largeBlock = 64 // the size that doubling ends with
	minFree    = 4  // free addresses that a host keeps at hand at least
)

// KeepTime is how long a block that was leased for one --ip is kept for its
// return.
const KeepTime = 24 * time.Hour

// BlockSize is how many addresses to ask for next, by the number of blocks that
// this host has: few at first, since most networks stay small.
func BlockSize(held int) int { return min(firstBlock<<min(held, 8), largeBlock) }

// LowWater is the number of free and cool addresses below which a host leases the
// next block before it needs one (rule H6): a quarter of the recent peak, at
// least minFree, but at most half its fair share of a small pool.
func LowWater(peak, share int) int {
	return max(1, min(max(minFree, (peak+3)/4), share))
}

// HalfShare is half of what each host could have if all had the same.
func HalfShare(size, holders int) int { return size / (2 * max(1, holders)) }

// Peak is the highest number of used addresses in the last half to one hour.
type Peak struct {
	since     time.Time
	now, last int
}

const peakPeriod = 30 * time.Minute

// Step adds the number of used addresses at one time.
func (p Peak) Step(at time.Time, used int) Peak {
	switch age := at.Sub(p.since); {
	case age >= 2*peakPeriod || age < 0:
		return Peak{since: at, now: used}
	case age >= peakPeriod:
		return Peak{since: at, now: used, last: p.now}
	}
	p.now = max(p.now, used)
	return p
}

// Value returns the peak.
func (p Peak) Value() int { return max(p.now, p.last) }

// Active lists the blocks that addresses may be chosen from, by address. Blocks
// that were leased for one --ip are among them only if exact is set.
func (p *Pool) Active(exact bool) []Block {
	return slices.DeleteFunc(p.Sorted(), func(b Block) bool { return !p.Usable(b) || b.Exact && !exact })
}

// Want is how many addresses to lease next.
func (p *Pool) Want() int { return BlockSize(len(p.Active(false))) }

func (p *Pool) lowWater(s Scope, holders int) int {
	return LowWater(p.Peak.Value(), HalfShare(s.Size(s.Within), holders))
}

// Low reports whether too few cool addresses are free in a scope, so that it is
// time to lease the next block. holders is the number of hosts in the pool.
func (p *Pool) Low(s Scope, holders int, now time.Time) bool {
	_, cool := p.Count(s, now)
	return cool < p.lowWater(s, holders)
}

// Count returns how many addresses of a scope are free, and how many of those
// have cooled. Blocks that are kept for some --ip do not count.
func (p *Pool) Count(s Scope, now time.Time) (free, cool int) {
	return count(s, p.Active(false), p.Taken, p.Freed, now)
}

// CountIn is Count for a single block of any kind.
func (p *Pool) CountIn(b Block, s Scope, now time.Time) (free, cool int) {
	if b.Draining {
		return 0, 0
	}
	return count(s, []Block{b}, p.Taken, p.Freed, now)
}

// Surplus lists blocks to give back (rule H3), by number: they are empty and
// cool, and without them every scope still has twice the free addresses that it
// needs. Blocks that were leased for one --ip are kept for KeepTime.
func (p *Pool) Surplus(scopes []Scope, holders int, now time.Time) []uint64 {
	var out []uint64
	keep := p.Active(false)
	for _, b := range slices.Backward(p.Sorted()) {
		if !p.Usable(b) || !p.Empty(b) {
			continue
		}
		patience := CoolDown
		if b.Exact {
			patience = KeepTime
		}
		if !p.cooled(b, patience, now) {
			continue
		}
		if b.Exact {
			out = append(out, b.Lease)
			continue
		}
		rest := slices.DeleteFunc(slices.Clone(keep), func(x Block) bool { return x.Lease == b.Lease })
		enough := len(rest) > 0
		for _, s := range scopes {
			_, cool := count(s, rest, p.Taken, p.Freed, now)
			enough = enough && cool >= 2*p.lowWater(s, holders)
		}
		if enough {
			out = append(out, b.Lease)
			keep = rest
		}
	}
	return out
}

// cooled reports whether no address of a block was freed within a time.
func (p *Pool) cooled(b Block, patience time.Duration, now time.Time) bool {
	for a := range b.addrs() {
		if f, had := p.Freed[a]; had && now.Sub(f.At) < patience {
			return false
		}
	}
	return true
}

// LeastNeeded finds the address to give to another host that has none: a free one
// that nobody had, else the one that was freed first; from blocks that are kept
// for some --ip only if there is no other.
func (p *Pool) LeastNeeded(s Scope) (netip.Addr, bool) {
	for _, exact := range []bool{false, true} {
		if a, ok := choose(s, p.Active(exact), p.Taken, p.Freed, ""); ok {
			return a, true
		}
	}
	return netip.Addr{}, false
}

// ErrInUse is the error of giving back what is in use.
var ErrInUse = errors.New("in use")

// releaseOf is the command that gives back a block, or one address of it if that
// is valid. It names the lease, so that a late copy of it cannot end a newer
// lease of the same block.
func releaseOf(b Block, a netip.Addr) cluster.Command {
	return cluster.Command{Release: &cluster.Release{Lease: b.Lease, Addr: a}}
}

// Drain begins to give blocks back (rule H3): from Done on none of their
// addresses is handed out. If an address is taken, the error is ErrInUse and no
// block drains. Unknown and draining blocks are skipped.
func (m *Keeper) Drain(pool cluster.PoolKey, leases ...uint64) (Step, error) {
	var s Step
	if err := m.CheckTrusted(); err != nil {
		return s, err
	}
	p := m.Pool(pool)
	var blocks []Block
	for _, id := range leases {
		b, ok := p.Blocks[id]
		if !ok || b.Draining {
			continue
		}
		if !p.Empty(b) {
			return Step{}, fmt.Errorf("release %s: %w", b, ErrInUse)
		}
		if p.isChanging(id) {
			return Step{}, fmt.Errorf("release %s: %w", b, ErrBusy)
		}
		blocks = append(blocks, b)
	}
	for _, b := range blocks {
		b.Draining = true
		s.Writes = append(s.Writes, m.changeBlock(b))
		s.Send = append(s.Send, releaseOf(b, netip.Addr{}))
	}
	return s, nil
}

// DrainAddress begins to give back one address: from Done on it is a hole of its
// block, and never handed out from it again. If no address for endpoints would be
// left, the whole block drains. scope says which addresses are for endpoints.
func (m *Keeper) DrainAddress(pool cluster.PoolKey, scope Scope, a netip.Addr) (Step, error) {
	if err := m.CheckTrusted(); err != nil {
		return Step{}, err
	}
	p := m.Pool(pool)
	b, ok := p.Covering(a)
	switch {
	case !ok || b.Draining:
		return Step{}, nil // not ours, or on its way
	case p.Taken(a):
		return Step{}, fmt.Errorf("release address %s: %w", a, ErrInUse)
	case p.isChanging(b.Lease):
		return Step{}, fmt.Errorf("release address %s: %w", a, ErrBusy)
	}
	left := false
	for x := range b.addrs() {
		left = left || x != a && (scope.Usable(x) || p.Taken(x))
	}
	if !left {
		return m.Drain(pool, b.Lease)
	}
	return Step{Writes: []Write{m.changeBlock(b.with(a)), {Pool: pool, Addr: a}}, Send: []cluster.Command{releaseOf(b, a)}}, nil
}

// Releases lists what is stored as given back but may not have reached the
// cluster, to be sent again. What turned out to be in use is left out: it is
// neither handed out here nor given to others.
func (m *Keeper) Releases(pool cluster.PoolKey) []cluster.Command {
	p, ok := m.Pools[pool]
	if !ok {
		return nil
	}
	var out []cluster.Command
	for _, b := range p.Sorted() {
		if b.Draining {
			if p.Empty(b) {
				out = append(out, releaseOf(b, netip.Addr{}))
			}
			continue
		}
		for _, a := range b.Holes {
			if m.ReleasedHoles[Hole{b.Lease, a}] == 0 && !p.Taken(a) {
				out = append(out, releaseOf(b, a))
			}
		}
	}
	return out
}

// released processes that the cluster took back a block, or one address of it.
func (m *Keeper) released(r cluster.Release, index uint64) Step {
	b, ok := m.find(r.Lease)
	switch {
	case !ok:
		return Step{}
	case r.Addr.IsValid():
		m.ReleasedHoles[Hole{r.Lease, r.Addr}] = max(1, index)
		return Step{}
	case !b.Draining || m.Pool(b.Pool).isChanging(b.Lease):
		return Step{} // not what this run asked for, or done already
	}
	return m.forget(b)
}

// forget drops a block, and who had its free addresses.
func (m *Keeper) forget(b Block) Step {
	p := m.Pool(b.Pool)
	p.changing[b.Lease] = nil
	s := Step{Writes: []Write{{Lease: b.Lease, Pool: b.Pool}}}
	for a := range b.addrs() {
		if _, had := p.Freed[a]; had && !p.Taken(a) {
			s.Writes = append(s.Writes, Write{Pool: b.Pool, Addr: a})
		}
		if p.usedOrBusy(a) {
			s.Lost = append(s.Lost, Address{b.Pool, a})
		}
	}
	return s
}

// usedOrBusy reports whether an address is in use, or a step may put it in use.
func (p *Pool) usedOrBusy(a netip.Addr) bool {
	_, used := p.Used[a]
	return used || p.busy[a]
}
