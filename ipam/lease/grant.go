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

// ClaimConflict reports that another host claims a block that the cluster granted to this host.
type ClaimConflict struct {
	Host  cluster.HostID
	Claim cluster.Claim
}

func (c *ClaimConflict) Error() string {
	return fmt.Sprintf("add new block: host %s claims block %s of pool %s under lease %d", c.Host.Short(), c.Claim.Block, c.Claim.Pool, c.Claim.Lease)
}

// ErrReleased is returned for an attempt to add a lease that this host has released, or is releasing, in the current
// run. It means that the grant predates the release, so the caller should request a new lease.
var ErrReleased = errors.New("the lease has already been released")

// handleGrant adds a granted block (rule H2). If another host claims the block, it releases the block without using it
// (rule H7).
func (k *Keeper) handleGrant(pool cluster.PoolKey, l cluster.Lease, exact bool, conflict *ClaimConflict) (Step, error) {
	b := Block{Lease: l.ID, Pool: l.Pool, Prefix: l.Block, Holes: slices.Clone(l.Without), Exact: exact && l.Block.IsSingleIP()}
	if l.Pool != pool {
		return Step{}, fmt.Errorf("add %s: not a valid block of pool %s", b, pool)
	}
	return k.addBlock(b, slices.Collect(maps.Values(k.Pool(b.Pool).Blocks)), conflict)
}

// addBlock is the only function that activates a block. The others argument contains the blocks that this host already
// has in the pool.
func (k *Keeper) addBlock(b Block, others []Block, conflict *ClaimConflict) (Step, error) {
	p := k.Pool(b.Pool)
	if b.Lease == 0 || !isBlockOf(b.Pool.Prefix, b.Prefix) {
		return Step{}, fmt.Errorf("add %s: not a valid block of pool %s", b, b.Pool)
	}
	if k.Released[b.Lease] {
		return Step{}, fmt.Errorf("add %s: %w", b, ErrReleased)
	}
	if p.isChanging(b.Lease) {
		return Step{}, fmt.Errorf("add %s: %w", b, ErrBusy)
	}
	if known, ok := p.Blocks[b.Lease]; ok {
		if known.Draining {
			return Step{}, fmt.Errorf("add %s: %w", b, ErrReleased)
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
		return Step{Writes: []Write{k.changeBlock(b)}, Send: []cluster.Command{releaseOf(b, netip.Addr{})}, Dropped: []Block{b}}, conflict
	}
	return Step{Writes: []Write{k.changeBlock(b)}, Added: []Block{b}}, nil
}

// Claims returns the blocks that this host claims as its own (rule H7), sorted by lease ID. These are the active blocks
// and the blocks that a pending step is adding.
func (k *Keeper) Claims() []cluster.Claim {
	var out []cluster.Claim
	for _, p := range k.Pools {
		for b := range p.claimedBlocks() {
			out = append(out, b.Claim())
		}
	}
	slices.SortFunc(out, func(a, b cluster.Claim) int { return cmp.Compare(a.Lease, b.Lease) })
	return out
}

// claimedBlocks yields the active blocks and the blocks that a pending step is adding. The latter are included so that,
// if two hosts add overlapping blocks and query each other, at least one of them objects. A block that a pending step
// is draining is included until that step is done.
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

// OverlapsClaim reports whether this host claims any address that another host's claim covers. It provides the reply to
// a host that was just granted that block.
func (k *Keeper) OverlapsClaim(claim cluster.Claim) bool {
	p, ok := k.Pools[claim.Pool]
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
	firstBlock = 8  // size of a host's first block in a pool
	largeBlock = 64 // block sizes double up to this limit
	minFree    = 4  // minimum number of free addresses that a host keeps in reserve
)

// ExactRetention is how long an unused block that was leased for a single --ip is retained, in case the address is
// requested again.
const ExactRetention = 24 * time.Hour

// BlockSize returns the number of addresses to request next, given the number of blocks that the host already holds.
// The first blocks are small because most networks stay small.
func BlockSize(held int) int { return min(firstBlock<<min(held, 8), largeBlock) }

// LowWater returns the threshold for leasing ahead (rule H6). A host leases the next block when it has fewer free
// addresses past their cooldown than this. The threshold is a quarter of the recent peak usage and at least minFree. In
// a small pool it is capped at share, which is half of the host's fair share.
func LowWater(peak, share int) int {
	return max(1, min(max(minFree, (peak+3)/4), share))
}

// HalfShare returns half of the addresses that each host would get if the pool were divided evenly.
func HalfShare(size, holders int) int { return size / (2 * max(1, holders)) }

// Peak tracks the highest number of allocated addresses in the last 30 to 60 minutes.
type Peak struct {
	since     time.Time
	now, last int
}

const peakPeriod = 30 * time.Minute

// Observe returns the peak, updated with the number of allocated addresses at the given time.
func (p Peak) Observe(at time.Time, used int) Peak {
	switch age := at.Sub(p.since); {
	case age >= 2*peakPeriod || age < 0:
		return Peak{since: at, now: used}
	case age >= peakPeriod:
		return Peak{since: at, now: used, last: p.now}
	}
	p.now = max(p.now, used)
	return p
}

// Value returns the highest recent number of allocated addresses.
func (p Peak) Value() int { return max(p.now, p.last) }

// Active returns the blocks from which addresses may be allocated, sorted by address. Blocks that were leased for a
// single --ip are included only if exact is set.
func (p *Pool) Active(exact bool) []Block {
	return slices.DeleteFunc(p.Sorted(), func(b Block) bool { return !p.Usable(b) || (b.Exact && !exact) })
}

// NextBlockSize returns the number of addresses to lease next.
func (p *Pool) NextBlockSize() int { return BlockSize(len(p.Active(false))) }

func (p *Pool) lowWater(s Scope, holders int) int {
	return LowWater(p.Peak.Value(), HalfShare(s.Size(s.Within), holders))
}

// Low reports whether a scope has so few free addresses past their cooldown that the next block should be leased. The
// holders argument is the number of hosts attached to the pool.
func (p *Pool) Low(s Scope, holders int, now time.Time) bool {
	_, cool := p.Count(s, now)
	return cool < p.lowWater(s, holders)
}

// Count returns the number of free addresses in a scope, and how many of them are past their cooldown. Blocks that are
// retained for an --ip are not counted.
func (p *Pool) Count(s Scope, now time.Time) (free, cool int) {
	return count(s, p.Active(false), p.Taken, p.Freed, now)
}

// CountIn is like Count, but for a single block of any kind.
func (p *Pool) CountIn(b Block, s Scope, now time.Time) (free, cool int) {
	if b.Draining {
		return 0, 0
	}
	return count(s, []Block{b}, p.Taken, p.Freed, now)
}

// Surplus returns the lease IDs of the blocks that should be released (rule H3). A block is surplus if it is empty and
// past its cooldown, and if every scope still has twice the required number of free addresses without it. A block that
// was leased for a single --ip is surplus after ExactRetention.
func (p *Pool) Surplus(scopes []Scope, holders int, now time.Time) []uint64 {
	var out []uint64
	keep := p.Active(false)
	for _, b := range slices.Backward(p.Sorted()) {
		if !p.Usable(b) || !p.Empty(b) {
			continue
		}
		retention := CoolDown
		if b.Exact {
			retention = ExactRetention
		}
		if !p.cooled(b, retention, now) {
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

// cooled reports whether no address of a block was freed within the given duration.
func (p *Pool) cooled(b Block, retention time.Duration, now time.Time) bool {
	for a := range b.addrs() {
		if f, had := p.Freed[a]; had && now.Sub(f.At) < retention {
			return false
		}
	}
	return true
}

// LeastNeeded chooses the address to release for another host that has run out. It prefers a free address that was
// never used, and then the address that was freed longest ago. It uses blocks that are retained for an --ip only as a
// last resort.
func (p *Pool) LeastNeeded(s Scope) (netip.Addr, bool) {
	for _, exact := range []bool{false, true} {
		if a, ok := choose(s, p.Active(exact), p.Taken, p.Freed, ""); ok {
			return a, true
		}
	}
	return netip.Addr{}, false
}

// ErrInUse is returned for an attempt to release or allocate something that is in use.
var ErrInUse = errors.New("in use")

// releaseOf returns the command that releases a block or, if a is valid, one address of the block. The command contains
// the lease ID, so that a delayed duplicate cannot end a newer lease on the same block.
func releaseOf(b Block, a netip.Addr) cluster.Command {
	return cluster.Command{Release: &cluster.Release{Lease: b.Lease, Addr: a}}
}

// Drain starts releasing blocks (rule H3). Once the step is done, no address is allocated from them. If any of their
// addresses is taken, Drain returns ErrInUse and drains none of the blocks. Blocks that are unknown or already draining
// are skipped.
func (k *Keeper) Drain(pool cluster.PoolKey, leases ...uint64) (Step, error) {
	var s Step
	if err := k.CheckTrusted(); err != nil {
		return s, err
	}
	p := k.Pool(pool)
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
		s.Writes = append(s.Writes, k.changeBlock(b))
		s.Send = append(s.Send, releaseOf(b, netip.Addr{}))
	}
	return s, nil
}

// DrainAddress starts releasing one address. Once the step is done, the address is a hole in its block and is never
// allocated from that block again. If no usable address would remain, the whole block is drained instead. The scope
// determines which addresses are usable. The addresses in more are released in the same step if they are in the same block.
func (k *Keeper) DrainAddress(pool cluster.PoolKey, scope Scope, a netip.Addr, more ...netip.Addr) (Step, error) {
	if err := k.CheckTrusted(); err != nil {
		return Step{}, err
	}
	p := k.Pool(pool)
	b, ok := p.Covering(a)
	switch {
	case !ok || b.Draining:
		return Step{}, nil // not held, or already being released
	case p.Taken(a):
		return Step{}, fmt.Errorf("release address %s: %w", a, ErrInUse)
	case p.isChanging(b.Lease):
		return Step{}, fmt.Errorf("release address %s: %w", a, ErrBusy)
	}

	var holes []netip.Addr
	left := false
	for x := range b.addrs() {
		switch {
		case x != a && !slices.Contains(more, x):
			left = left || scope.Usable(x) || p.Taken(x)
		case p.Taken(x):
			return Step{}, fmt.Errorf("release address %s: %w", x, ErrInUse)
		default:
			holes = append(holes, x)
		}
	}

	if !left {
		return k.Drain(pool, b.Lease)
	}

	s := Step{Writes: []Write{k.changeBlock(b.withHoles(holes...))}}
	for _, x := range holes {
		s.Writes = append(s.Writes, Write{Pool: pool, Addr: x})
		s.Send = append(s.Send, releaseOf(b, x))
	}

	return s, nil
}

// Releases returns the commands for all stored releases that may not have reached the cluster, so that they can be sent
// again. Blocks and addresses that turned out to be in use are omitted; they are neither allocated on this host nor
// released to other hosts.
func (k *Keeper) Releases(pool cluster.PoolKey) []cluster.Command {
	p, ok := k.Pools[pool]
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
			if k.ReleasedHoles[Hole{b.Lease, a}] == 0 && !p.Taken(a) {
				out = append(out, releaseOf(b, a))
			}
		}
	}
	return out
}

// handleRelease processes the cluster's confirmation that a block, or one address of it, was released.
func (k *Keeper) handleRelease(r cluster.Release, index uint64) Step {
	b, ok := k.find(r.Lease)
	switch {
	case !ok:
		return Step{}
	case r.Addr.IsValid():
		k.ReleasedHoles[Hole{r.Lease, r.Addr}] = max(1, index)
		return Step{}
	case !b.Draining || k.Pool(b.Pool).isChanging(b.Lease):
		return Step{} // not requested in this run, or already handled
	}
	return k.forget(b)
}

// forget returns a step that deletes a block and the records of who last used its free addresses.
func (k *Keeper) forget(b Block) Step {
	p := k.Pool(b.Pool)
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

// usedOrBusy reports whether an address is allocated, or may become allocated by a pending step.
func (p *Pool) usedOrBusy(a netip.Addr) bool {
	_, used := p.Used[a]
	return used || p.busy[a]
}
