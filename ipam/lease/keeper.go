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

// Keeper is the state machine for one host's address blocks. It is not safe for concurrent use. The caller must hold a
// lock during each call, but may release the lock between obtaining a step and calling Done. Callers may read the
// exported fields, but must change them only through steps.
type Keeper struct {
	Host cluster.HostID

	// Pools contains the stored and the in-memory state of each pool.
	Pools      map[cluster.PoolKey]*Pool
	Generation Generation

	// These fields determine whether the disk is trusted in this run. See ApplyBoot.
	BootChecked    bool   // the reachable hosts have been queried about this host's disk
	DistrustReason string // why the stored blocks must not be used; cleared when the cluster confirms them
	Refused        bool   // the cluster will not confirm the blocks; DistrustReason contains the remedy
	Confirmed      bool   // the blocks were reconciled with a fresh cluster state in this run

	// Outstanding contains the requests that await a response, by request number, and Request is the last number that
	// was assigned. If a response can reach a later run, as it can in a simulation, set Request after Load so that
	// numbers are not reused.
	Outstanding map[uint64]cluster.Command
	Request     uint64

	// Released contains the leases that were released or lost in this run. It prevents a late response or an old
	// cluster state from restoring them.
	Released map[uint64]bool
	// Unconfirmed contains the leases from an earlier run that the cluster has not confirmed since.
	Unconfirmed map[uint64]bool
	// ReleasedHoles contains the holes whose release the cluster has applied, with the Raft index at which it was seen.
	ReleasedHoles map[Hole]uint64

	lastSeq uint64 // Seq of the latest allocation
}

// Hole is a single address that the host has released from a block while keeping the rest of the lease.
type Hole struct {
	Lease uint64
	Addr  netip.Addr
}

// Pool is the stored and the in-memory state of one pool.
type Pool struct {
	*StoredPool
	Pinned   map[netip.Addr]bool // not allocatable: proposed as a gateway or reserved address, or in use on the LAN
	Peak     Peak
	busy     map[netip.Addr]bool // addresses that a pending step changes
	changing map[uint64]*Block   // new values of the blocks that a pending step changes; nil means deleted
}

// Step is a decision of the Keeper. It lists the writes and the commands that the caller must execute.
type Step struct {
	Writes []Write           // to be stored on disk before Done is called
	Send   []cluster.Command // to be sent after Done, each with a number from BeginRequest
	// Lost contains the addresses that are allocated, or being allocated, but that this host no longer owns. Their
	// endpoints must be fenced.
	Lost []Address
	// Added contains the blocks that the step activates, and Dropped the blocks that it takes out of use.
	Added   []Block
	Dropped []Block

	confirms bool // the disk is trusted once the step is done
}

// Address identifies an address within a pool.
type Address struct {
	Pool cluster.PoolKey
	Addr netip.Addr
}

// Message is a command with its request number.
type Message struct {
	Request uint64
	Command cluster.Command
}

// New returns the Keeper for a host that has no stored state.
func New(host cluster.HostID) *Keeper { return Load(host, Disk{}) }

// Load returns the Keeper for a host that starts with the stored state d, and takes ownership of d. The Keeper
// allocates no address until the startup check has completed; see ApplyBoot.
func Load(host cluster.HostID, d Disk) *Keeper {
	k := &Keeper{
		Host:          host,
		Generation:    d.Generation,
		Pools:         map[cluster.PoolKey]*Pool{},
		Outstanding:   map[uint64]cluster.Command{},
		Released:      map[uint64]bool{},
		Unconfirmed:   map[uint64]bool{},
		ReleasedHoles: map[Hole]uint64{},
	}

	for key, s := range d.Pools {
		k.Pools[key] = newPool(s)
		for id := range s.Blocks {
			k.Unconfirmed[id] = true
		}
	}

	if k.Generation.pending() {
		k.distrustBlocks()
	}

	return k
}

func newPool(s *StoredPool) *Pool {
	return &Pool{StoredPool: s, Pinned: map[netip.Addr]bool{}, busy: map[netip.Addr]bool{}, changing: map[uint64]*Block{}}
}

// Disk returns a copy of the stored state. It includes all completed steps.
func (k *Keeper) Disk() Disk {
	d := k.disk()
	return d.Clone()
}

func (k *Keeper) disk() *Disk {
	d := &Disk{Generation: k.Generation, Pools: make(map[cluster.PoolKey]*StoredPool, len(k.Pools))}
	for key, p := range k.Pools {
		d.Pools[key] = p.StoredPool
	}

	return d
}

// Pool returns the state of a pool, creating it if necessary.
func (k *Keeper) Pool(key cluster.PoolKey) *Pool {
	p, ok := k.Pools[key]
	if !ok {
		p = newPool(newStoredPool())
		k.Pools[key] = p
	}

	return p
}

// Done completes a step. If err is nil, the step's writes are on disk, and Done applies them to the state. Otherwise
// the writes are discarded.
func (k *Keeper) Done(s Step, err error) {
	for _, w := range s.Writes {
		if w.Generation != nil {
			if err == nil {
				k.setGeneration(*w.Generation)
			}
			continue
		}

		p := k.Pool(w.Pool)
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
			delete(k.Unconfirmed, w.Lease)
			k.Released[w.Lease] = true
		default:
			set(p.Used, w.Addr, w.Used)
			set(p.Freed, w.Addr, w.Freed)
		}
	}

	if s.confirms && err == nil && !k.Generation.pending() {
		k.Confirmed = true
		k.BootChecked = true
		k.DistrustReason = ""
		k.Refused = false
	}
}

// BeginRequest assigns a request number to a command that is about to be sent. The caller must pass the response to
// HandleResponse, or call Abandon if there is no response.
func (k *Keeper) BeginRequest(c cluster.Command) Message {
	k.Request++
	k.Outstanding[k.Request] = c
	return Message{k.Request, c}
}

// Abandon cancels a request, so that a late response is ignored. A later cluster state shows whether the command was
// applied.
func (k *Keeper) Abandon(request uint64) { delete(k.Outstanding, request) }

// ErrStale is returned for a response that matches no outstanding request.
var ErrStale = errors.New("process response: no matching request is outstanding")

// HandleResponse processes the response to a grant or release request. Rejected grants and the responses to other
// commands change nothing. If conflict is not nil, another host claims the granted block. The block is then released
// without being used, and conflict is returned as the error.
func (k *Keeper) HandleResponse(request uint64, res cluster.Result, conflict *ClaimConflict) (Step, error) {
	c, ok := k.Outstanding[request]
	if !ok {
		return Step{}, ErrStale
	}

	delete(k.Outstanding, request)

	switch {
	case c.Release != nil:
		if res.Refused != nil && res.Refused.Code != cluster.NotHeld {
			return Step{}, res.Refused
		}
		return k.handleRelease(*c.Release, res.Index), nil
	case res.Refused != nil:
		return Step{}, res.Refused
	case c.Grant != nil:
		return k.handleGrant(c.Grant.Pool, res.Lease, false, conflict)
	case c.GrantExact != nil:
		return k.handleGrant(c.GrantExact.Pool, res.Lease, true, conflict)
	}

	return Step{}, nil
}

func (k *Keeper) find(lease uint64) (Block, bool) {
	for _, p := range k.Pools {
		if b, ok := p.Blocks[lease]; ok {
			return b, true
		}
	}

	return Block{}, false
}

// changeBlock marks a block as changing and returns the write that stores its new value.
func (k *Keeper) changeBlock(b Block) Write {
	k.Pool(b.Pool).changing[b.Lease] = &b
	return Write{Lease: b.Lease, Block: &b, Pool: b.Pool}
}

// Sorted returns the blocks of the pool, sorted by address and then by lease ID.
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

// Covering returns the block that contains an address. The block may be draining, in which case this host still owns
// the address but does not allocate it.
func (p *Pool) Covering(a netip.Addr) (Block, bool) {
	for _, b := range p.Blocks {
		if b.Covers(a) {
			return b, true
		}
	}

	return Block{}, false
}

// Taken reports whether an address is allocated, pinned, or being changed by a pending step.
func (p *Pool) Taken(a netip.Addr) bool {
	_, used := p.Used[a]
	return used || p.busy[a] || p.Pinned[a]
}

// Empty reports whether none of a block's addresses is taken.
func (p *Pool) Empty(b Block) bool {
	for a := range b.addrs() {
		if p.Taken(a) {
			return false
		}
	}

	return true
}

// Usable reports whether addresses may be allocated from a block. The block must be active, and no pending step may be
// changing it.
func (p *Pool) Usable(b Block) bool { return !b.Draining && !p.isChanging(b.Lease) }

// isChanging reports whether a pending step changes the block of a lease.
func (p *Pool) isChanging(lease uint64) bool {
	_, ok := p.changing[lease]
	return ok
}

// addrs yields the addresses of a block in ascending order, skipping its holes.
func (b Block) addrs() func(func(netip.Addr) bool) {
	return func(yield func(netip.Addr) bool) {
		for a := b.Prefix.Masked().Addr(); b.Prefix.Contains(a); a = a.Next() {
			if !slices.Contains(b.Holes, a) && !yield(a) {
				return
			}
		}
	}
}

func isBlockOf(pool, block netip.Prefix) bool {
	return block.IsValid() && block == block.Masked() && pool.Bits() <= block.Bits() && pool.Contains(block.Addr())
}

func (b Block) String() string { return fmt.Sprintf("block %s of lease %d", b.Prefix, b.Lease) }

// Busy reports whether a pending step changes an address.
func (p *Pool) Busy(a netip.Addr) bool { return p.busy[a] }

// Block is a lease as this host stores it. Blocks are immutable values. A change creates a new Block, which is stored
// before it takes effect, and Holes is never modified in place.
type Block struct {
	Lease    uint64          `json:"-"` // lease ID; stored as the database key
	Pool     cluster.PoolKey `json:"pool"`
	Prefix   netip.Prefix    `json:"block"`
	Draining bool            `json:"draining,omitempty"` // being released; never used again
	Exact    bool            `json:"exact,omitempty"`    // leased for a single --ip, and retained in case it is requested again
	Holes    []netip.Addr    `json:"holes,omitempty"`    // individually released addresses, sorted; never used again
}

// Covers reports whether an address is in the block and is not a hole.
func (b Block) Covers(a netip.Addr) bool {
	return b.Prefix.Contains(a) && !slices.Contains(b.Holes, a)
}

// Claim returns the claim that this host publishes for the block.
func (b Block) Claim() cluster.Claim {
	return cluster.Lease{ID: b.Lease, Pool: b.Pool, Block: b.Prefix, Without: b.Holes}.Claim()
}

// withHoles returns a copy of the block with additional holes.
func (b Block) withHoles(holes ...netip.Addr) Block {
	all := append(slices.Clone(b.Holes), holes...)
	slices.SortFunc(all, netip.Addr.Compare)
	b.Holes = slices.Compact(all)
	return b
}

// Use describes the allocation of an address.
type Use struct {
	Name  string    `json:"name,omitempty"` // container name, if Docker provides it
	Since time.Time `json:"since"`
	// Seq distinguishes successive allocations of the same address. It is not stored, so it is 0 for allocations from
	// an earlier run.
	Seq uint64 `json:"-"`
}

// Freed records when an address was freed and which container used it.
type Freed struct {
	At   time.Time `json:"at"`
	Name string    `json:"name,omitempty"` // name of the container that used the address
}

// Write is one change to the stored state. It changes the generation if Generation is set, or else the block with ID
// Lease if Lease is not 0, or else the address Addr in Pool.
type Write struct {
	Generation *Generation // nil unless the write changes the generation

	Lease uint64
	Block *Block // nil deletes the entry

	Pool  cluster.PoolKey
	Addr  netip.Addr
	Used  *Use   // nil if the address is not allocated
	Freed *Freed // nil deletes the entry
}

// StoredPool is the stored state of one pool.
type StoredPool struct {
	Blocks map[uint64]Block
	Used   map[netip.Addr]Use
	Freed  map[netip.Addr]Freed
}

func newStoredPool() *StoredPool {
	return &StoredPool{Blocks: map[uint64]Block{}, Used: map[netip.Addr]Use{}, Freed: map[netip.Addr]Freed{}}
}

// Disk is the state that survives a crash. The zero value is an empty disk.
type Disk struct {
	Generation Generation
	Pools      map[cluster.PoolKey]*StoredPool
}

// Pool returns the stored state of a pool, creating it if necessary.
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

// Apply applies the writes of a step to the disk.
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

func set[V any](k map[netip.Addr]V, a netip.Addr, v *V) {
	if v == nil {
		delete(k, a)
	} else {
		k[a] = *v
	}
}

// Clone returns an independent copy of the disk.
func (d *Disk) Clone() Disk {
	out := Disk{Generation: d.Generation, Pools: make(map[cluster.PoolKey]*StoredPool, len(d.Pools))}
	for key, s := range d.Pools {
		out.Pools[key] = &StoredPool{Blocks: maps.Clone(s.Blocks), Used: maps.Clone(s.Used), Freed: maps.Clone(s.Freed)}
	}

	return out
}
