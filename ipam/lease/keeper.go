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

// Keeper is the state of one host's address blocks. It is not safe for
// concurrent use: the caller holds a lock during each call, but need not hold it
// from a step to its Done. Callers may read the exported fields, and change them
// only by steps.
type Keeper struct {
	Host cluster.HostID

	// What is on disk, and the volatile state of each pool.
	Pools      map[cluster.PoolKey]*Pool
	Generation Generation

	// Whether the disk is trusted in this run, see Boot.
	Settled   bool   // the others in reach have been asked
	Doubt     string // why stored blocks must not be used; stays until a registry confirms
	Refused   bool   // the cluster will not confirm them: Doubt says what to do
	Confirmed bool   // a fresh registry was reconciled in this run

	// Outstanding requests by number; Request is the newest number. If an answer
	// can reach a later run, as in a simulation, set Request after Load, so that
	// numbers do not repeat.
	Outstanding map[uint64]cluster.Command
	Request     uint64

	// Returned are the leases that were given back or lost in this run. A late
	// answer or an old copy of the registry does not bring them back.
	Returned map[uint64]bool
	// Unconfirmed are the leases from an earlier run that no registry has
	// confirmed since.
	Unconfirmed map[uint64]bool
	// ReleasedHoles are the holes that the cluster has taken back, with the index
	// of that.
	ReleasedHoles map[Hole]uint64

	lastSeq uint64 // of the newest use
}

// Hole is an address of a lease that the host gave back alone.
type Hole struct {
	Lease uint64
	Addr  netip.Addr
}

// Pool is the state of one pool.
type Pool struct {
	*StoredPool
	Pinned   map[netip.Addr]bool // not for endpoints: proposed as gateway or reserved address, or in use on the LAN
	Peak     Peak
	busy     map[netip.Addr]bool // in a step that is not done
	changing map[uint64]*Block   // blocks in such a step, as they will be; nil: forgotten
}

// Step is a decision: what to write and to send.
type Step struct {
	Writes []Write           // to disk, before Done
	Send   []cluster.Command // after Done, each by Ask
	// Lost are addresses in use, or just being handed out, that this host does not
	// own any more. Their endpoints are to be cut off.
	Lost []Address
	// Taken and Dropped are the blocks that are used from now on, and that are not any more.
	Taken   []Block
	Dropped []Block

	confirms bool // Done makes the disk trusted
}

// Address is an address of a pool.
type Address struct {
	Pool cluster.PoolKey
	Addr netip.Addr
}

// Message is a numbered command.
type Message struct {
	Request uint64
	Command cluster.Command
}

// New returns the keeper of a host without stored state.
func New(host cluster.HostID) *Keeper { return Load(host, Disk{}) }

// Load returns the keeper of a host that starts with what is on disk. The
// keeper owns d from then on. It hands out nothing before Boot has settled.
func Load(host cluster.HostID, d Disk) *Keeper {
	m := &Keeper{
		Host:          host,
		Generation:    d.Generation,
		Pools:         map[cluster.PoolKey]*Pool{},
		Outstanding:   map[uint64]cluster.Command{},
		Returned:      map[uint64]bool{},
		Unconfirmed:   map[uint64]bool{},
		ReleasedHoles: map[Hole]uint64{},
	}
	for key, s := range d.Pools {
		m.Pools[key] = newPool(s)
		for id := range s.Blocks {
			m.Unconfirmed[id] = true
		}
	}
	if m.Generation.pending() {
		m.distrustBlocks()
	}
	return m
}

func newPool(s *StoredPool) *Pool {
	return &Pool{StoredPool: s, Pinned: map[netip.Addr]bool{}, busy: map[netip.Addr]bool{}, changing: map[uint64]*Block{}}
}

// Disk returns a copy of what is on disk, after all steps that are Done.
func (m *Keeper) Disk() Disk {
	d := m.disk()
	return d.Clone()
}

func (m *Keeper) disk() *Disk {
	d := &Disk{Generation: m.Generation, Pools: make(map[cluster.PoolKey]*StoredPool, len(m.Pools))}
	for key, p := range m.Pools {
		d.Pools[key] = p.StoredPool
	}
	return d
}

// Pool returns the state of a pool, a new one if need be.
func (m *Keeper) Pool(key cluster.PoolKey) *Pool {
	p, ok := m.Pools[key]
	if !ok {
		p = newPool(newStoredPool())
		m.Pools[key] = p
	}
	return p
}

// Done ends a step. If err is nil, its writes are on disk and count now;
// otherwise they never happened.
func (m *Keeper) Done(s Step, err error) {
	for _, w := range s.Writes {
		if w.Generation != nil {
			if err == nil {
				m.setGeneration(*w.Generation)
			}
			continue
		}
		p := m.Pool(w.Pool)
		if w.Lease == 0 {
			delete(p.busy, w.Addr)
		} else {
			delete(p.changing, w.Lease)
		}
		if err != nil {
			continue
		}
		switch {
		case w.Lease != 0 && w.Block != nil:
			p.Blocks[w.Lease] = *w.Block
		case w.Lease != 0:
			delete(p.Blocks, w.Lease)
			delete(m.Unconfirmed, w.Lease)
			m.Returned[w.Lease] = true
		default:
			set(p.Used, w.Addr, w.Used)
			set(p.Freed, w.Addr, w.Freed)
		}
	}
	if s.confirms && err == nil && !m.Generation.pending() {
		m.Confirmed, m.Settled, m.Doubt, m.Refused = true, true, "", false
	}
}

// Ask gives a number to a command that is sent now. Pass its answer to Answered,
// or call Abandon if there is none.
func (m *Keeper) Ask(c cluster.Command) Message {
	m.Request++
	m.Outstanding[m.Request] = c
	return Message{m.Request, c}
}

// Abandon gives up a request: a late answer does not count. The next registry
// shows what the command did.
func (m *Keeper) Abandon(request uint64) { delete(m.Outstanding, request) }

// ErrStale is the error of an answer that nobody waits for.
var ErrStale = errors.New("process response: no matching request is outstanding")

// Answered processes the answer to a request: a lease that was granted, or a
// block that the cluster took back. Other answers and refused grants change
// nothing. If another host claims the granted block (conflict), the block is
// given back unused, and the error is that conflict.
func (m *Keeper) Answered(request uint64, res cluster.Result, conflict *ClaimConflict) (Step, error) {
	c, ok := m.Outstanding[request]
	if !ok {
		return Step{}, ErrStale
	}
	delete(m.Outstanding, request)
	switch {
	case c.Release != nil:
		if res.Refused != nil && res.Refused.Code != cluster.NotHeld {
			return Step{}, res.Refused
		}
		return m.released(*c.Release, res.Index), nil
	case res.Refused != nil:
		return Step{}, res.Refused
	case c.Grant != nil:
		return m.granted(c.Grant.Pool, res.Lease, false, conflict)
	case c.GrantExact != nil:
		return m.granted(c.GrantExact.Pool, res.Lease, true, conflict)
	}
	return Step{}, nil
}

func (m *Keeper) find(lease uint64) (Block, bool) {
	for _, p := range m.Pools {
		if b, ok := p.Blocks[lease]; ok {
			return b, true
		}
	}
	return Block{}, false
}

// changeBlock returns the write of a block's new value, and marks the block as
// changing.
func (m *Keeper) changeBlock(b Block) Write {
	m.Pool(b.Pool).changing[b.Lease] = &b
	return Write{Lease: b.Lease, Block: &b, Pool: b.Pool}
}

// Sorted lists the blocks of a pool by address, then by number.
func (p *Pool) Sorted() []Block {
	var out []Block
	for _, b := range p.Blocks {
		out = append(out, b)
	}
	slices.SortFunc(out, func(a, b Block) int {
		return cmp.Or(a.Prefix.Addr().Compare(b.Prefix.Addr()), cmp.Compare(a.Lease, b.Lease))
	})
	return out
}

// Covering returns the block that contains an address. It may be draining: then
// this host still owns the address, but does not hand it out.
func (p *Pool) Covering(a netip.Addr) (Block, bool) {
	for _, b := range p.Blocks {
		if b.Covers(a) {
			return b, true
		}
	}
	return Block{}, false
}

// Taken reports whether an address is in use, pinned, or changed by a step.
func (p *Pool) Taken(a netip.Addr) bool {
	_, used := p.Used[a]
	return used || p.busy[a] || p.Pinned[a]
}

// Empty reports whether no address of a block is taken.
func (p *Pool) Empty(b Block) bool {
	for a := range b.addrs() {
		if p.Taken(a) {
			return false
		}
	}
	return true
}

// Usable reports whether addresses of a block may be handed out: it is active,
// and no step changes it.
func (p *Pool) Usable(b Block) bool { return !b.Draining && !p.isChanging(b.Lease) }

// isChanging reports whether a step that is not done changes a block.
func (p *Pool) isChanging(lease uint64) bool {
	_, ok := p.changing[lease]
	return ok
}

// addrs yields the addresses of a block, upwards, without its holes.
func (b Block) addrs() func(func(netip.Addr) bool) {
	return func(yield func(netip.Addr) bool) {
		for a := b.Prefix.Masked().Addr(); b.Prefix.Contains(a); a = a.Next() {
			if !slices.Contains(b.Holes, a) && !yield(a) {
				return
			}
		}
	}
}

func inside(pool, block netip.Prefix) bool {
	return block.IsValid() && block == block.Masked() && pool.Bits() <= block.Bits() && pool.Contains(block.Addr())
}

func (b Block) String() string { return fmt.Sprintf("block %s of lease %d", b.Prefix, b.Lease) }

// Busy reports whether a step that is not done changes an address.
func (p *Pool) Busy(a netip.Addr) bool { return p.busy[a] }

// Block is a lease as this host stores it. It is a value: a change makes a new
// one, which is stored before it counts. Holes is never changed in place.
type Block struct {
	Lease    uint64          `json:"-"` // the key it is stored under
	Pool     cluster.PoolKey `json:"pool"`
	Prefix   netip.Prefix    `json:"block"`
	Draining bool            `json:"draining,omitempty"` // being given back, never used again
	Exact    bool            `json:"exact,omitempty"`    // leased for one --ip, and kept for its return
	Holes    []netip.Addr    `json:"holes,omitempty"`    // given back one by one, sorted; never used again
}

// Covers reports whether an address lies in the block and is no hole.
func (b Block) Covers(a netip.Addr) bool {
	return b.Prefix.Contains(a) && !slices.Contains(b.Holes, a)
}

// Claim returns the block as this host publishes it.
func (b Block) Claim() cluster.Claim {
	return cluster.Lease{ID: b.Lease, Pool: b.Pool, Block: b.Prefix, Without: b.Holes}.Claim()
}

// with returns the block with more holes.
func (b Block) with(holes ...netip.Addr) Block {
	all := append(slices.Clone(b.Holes), holes...)
	slices.SortFunc(all, netip.Addr.Compare)
	b.Holes = slices.Compact(all)
	return b
}

// Use is an address in use.
type Use struct {
	Name  string    `json:"name,omitempty"` // container, where the engine tells it
	Since time.Time `json:"since"`
	// Seq tells one use of an address from the next. It is not stored: 0 is a use
	// of an earlier run.
	Seq uint64 `json:"-"`
}

// Freed says when an address was freed, and who had it.
type Freed struct {
	At   time.Time `json:"at"`
	Name string    `json:"name,omitempty"` // container that had it
}

// Write is one change of the disk: of Generation, or of the block with the number
// Lease, or, when that is 0, of the address Addr of Pool.
type Write struct {
	Generation *Generation // else nil

	Lease uint64
	Block *Block // nil: forgotten

	Pool  cluster.PoolKey
	Addr  netip.Addr
	Used  *Use   // nil: not in use
	Freed *Freed // nil: forgotten
}

// StoredPool is what is on disk of one pool.
type StoredPool struct {
	Blocks map[uint64]Block
	Used   map[netip.Addr]Use
	Freed  map[netip.Addr]Freed
}

func newStoredPool() *StoredPool {
	return &StoredPool{Blocks: map[uint64]Block{}, Used: map[netip.Addr]Use{}, Freed: map[netip.Addr]Freed{}}
}

// Disk is all that survives a crash. The zero value is an empty disk.
type Disk struct {
	Generation Generation
	Pools      map[cluster.PoolKey]*StoredPool
}

// Pool returns what is stored of a pool, a new one if need be.
func (d *Disk) Pool(key cluster.PoolKey) *StoredPool {
	s, ok := d.Pools[key]
	if !ok {
		if d.Pools == nil {
			d.Pools = map[cluster.PoolKey]*StoredPool{}
		}
		s = newStoredPool()
		d.Pools[key] = s
	}
	return s
}

// Apply executes all writes of a step.
func (d *Disk) Apply(writes []Write) {
	for _, w := range writes {
		switch {
		case w.Generation != nil:
			d.Generation = d.Generation.merge(*w.Generation)
		case w.Lease != 0 && w.Block != nil:
			d.Pool(w.Block.Pool).Blocks[w.Lease] = *w.Block
		case w.Lease != 0:
			delete(d.Pool(w.Pool).Blocks, w.Lease)
		default:
			s := d.Pool(w.Pool)
			set(s.Used, w.Addr, w.Used)
			set(s.Freed, w.Addr, w.Freed)
		}
	}
}

func set[V any](m map[netip.Addr]V, a netip.Addr, v *V) {
	if v == nil {
		delete(m, a)
	} else {
		m[a] = *v
	}
}

// Clone copies the disk.
func (d *Disk) Clone() Disk {
	out := Disk{Generation: d.Generation, Pools: make(map[cluster.PoolKey]*StoredPool, len(d.Pools))}
	for key, s := range d.Pools {
		out.Pools[key] = &StoredPool{Blocks: maps.Clone(s.Blocks), Used: maps.Clone(s.Used), Freed: maps.Clone(s.Freed)}
	}
	return out
}
