package lease

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Boot takes over what the ledger says about this host's disk (rule H5). Call it
// at the start, and again when the ledger knows more, until a registry confirms
// this run. Doubt stays until then.
func (m *Keeper) Boot(b cluster.Boot) {
	if m.Confirmed {
		return
	}
	m.Settled = m.Settled || b.Settled
	if b.Suspect != "" {
		m.Doubt, m.Refused = b.Suspect, b.Refused // the newest reason is the one that can be acted on
	}
	if m.Doubt == "" {
		m.Doubt = m.findRollback(b.Witness)
	}
}

// findRollback looks for signs that the disk is older than what another host
// knows: an active block whose lease is over, or a block that still contains an
// address that was given back. A lease that is unknown here proves nothing: its
// answer may have been lost.
func (m *Keeper) findRollback(w cluster.Witness) string {
	held := map[uint64]cluster.Lease{}
	for _, l := range w.Leases {
		held[l.ID] = l
	}
	for _, key := range m.sortedKeys() {
		for _, b := range m.Pools[key].Sorted() {
			if b.Draining || w.Index < b.Lease {
				continue
			}
			l, ok := held[b.Lease]
			switch {
			case !ok && max(w.Gen, 1) > max(m.Generation.of(w.Cluster).Seen, 1):
				return fmt.Sprintf("block %s of subnet %s is stored on this host, but the cluster state has no such lease; either the disk was rolled back or the cluster state was rebuilt while this host was offline", b.Prefix, b.Pool)
			case !ok:
				return fmt.Sprintf("the disk was rolled back: block %s of subnet %s is stored on this host, but another host reports that it was released", b.Prefix, b.Pool)
			}
			for _, a := range l.Without {
				if b.Covers(a) {
					return fmt.Sprintf("the disk was rolled back: address %s of subnet %s is stored as leased to this host, but another host reports that it was released", a, b.Pool)
				}
			}
		}
	}
	return ""
}

// Suspect says why the stored blocks are not used, "" when they are trusted.
func (m *Keeper) Suspect() string {
	switch {
	case m.Confirmed:
		return ""
	case m.Doubt != "":
		return m.Doubt
	case !m.Settled:
		return "this host has not yet checked with the other hosts whether its disk is up to date"
	}
	return ""
}

// Untrusted is the error of a step while the stored blocks are not trusted.
type Untrusted struct {
	Reason  string
	Refused bool // by the cluster; the reason says what to do
}

func (e *Untrusted) Error() string {
	text := "the address blocks stored on this host are not trusted: " + e.Reason
	if e.Refused {
		return text
	}
	return text + "; the blocks are used again as soon as the cluster confirms them, so make sure that this host can reach the other hosts, and see isthmus status"
}

// CheckTrusted returns *Untrusted while there is doubt about the disk. Every step
// that hands out or gives back addresses calls it.
func (m *Keeper) CheckTrusted() error {
	if why := m.Suspect(); why != "" {
		return &Untrusted{why, m.Refused}
	}
	return nil
}

func (m *Keeper) sortedKeys() []cluster.PoolKey {
	keys := make([]cluster.PoolKey, 0, len(m.Pools))
	for key := range m.Pools {
		keys = append(keys, key)
	}
	slices.SortFunc(keys, cluster.ComparePools)
	return keys
}

// Generation says which registry this host follows. When a registry was lost and
// rebuilt, its generation rises, and it must confirm the blocks of each host. 0
// counts as 1: the registry was never rebuilt.
type Generation struct {
	Cluster   cluster.ID `json:"cluster"`
	Seen      uint64     `json:"known"` // the newest generation that this host heard of
	Confirmed uint64     `json:"held"`  // the newest that confirmed the blocks of this host
}

// of returns the generation in a cluster, a zero one if g belongs to another
// cluster.
func (g Generation) of(id cluster.ID) Generation {
	if g.Cluster != id {
		return Generation{Cluster: id}
	}
	return g
}

// pending reports whether the newest registry has not confirmed the blocks yet.
func (g Generation) pending() bool { return max(g.Seen, 1) > max(g.Confirmed, 1) }

// merge combines two generations that were decided at different times. If the
// clusters differ, the other one counts.
func (g Generation) merge(other Generation) Generation {
	if g.Cluster != other.Cluster {
		return other
	}
	return Generation{g.Cluster, max(g.Seen, other.Seen), max(g.Confirmed, other.Confirmed)}
}

// Rebuilt stores that the registry was rebuilt: it may have leased the blocks of
// this host to others. From Done on the blocks are not trusted, over restarts,
// until a Reconcile with a registry of that generation. Answers to older requests
// do not count any more. A host without blocks has nothing to confirm.
//
// This host must not say Hello to the new registry before Done.
func (m *Keeper) Rebuilt(id cluster.ID, gen uint64) Step {
	before := m.Generation.of(id)
	next := before.merge(Generation{Cluster: id, Seen: gen})
	if m.empty() {
		next.Confirmed = next.Seen
	}
	if max(next.Seen, 1) == max(before.Seen, 1) {
		return Step{}
	}
	return Step{Writes: []Write{{Generation: &next}}}
}

// WhyCutOff says why this host must not use any block until the rebuilt registry has
// confirmed them; "" if it may. It needs only this host's disk.
func (m *Keeper) WhyCutOff() string {
	if !m.Generation.pending() {
		return ""
	}
	return fmt.Sprintf("the cluster state was rebuilt (generation %d) and has not yet confirmed this host's address blocks", m.Generation.Seen)
}

// empty reports whether there is nothing that a registry would have to confirm.
func (m *Keeper) empty() bool {
	for _, p := range m.Pools {
		if len(p.Blocks)+len(p.Used)+len(p.busy)+len(p.changing) > 0 {
			return false
		}
	}
	return len(m.Outstanding) == 0
}

func (m *Keeper) setGeneration(next Generation) {
	before := m.Generation.of(next.Cluster)
	m.Generation = before.merge(next)
	if m.Generation.Seen > before.Seen && m.Generation.pending() {
		m.distrustBlocks()
	}
}

func (m *Keeper) distrustBlocks() {
	m.Confirmed = false
	m.Doubt = m.WhyCutOff()
	clear(m.Outstanding)
	for _, p := range m.Pools {
		for id := range p.Blocks {
			m.Unconfirmed[id] = true
		}
	}
}

// Outdated reports whether a registry is older than the newest generation that
// this host heard of.
func (m *Keeper) Outdated(r *cluster.Registry) bool {
	return max(r.Gen, 1) < max(m.Generation.of(r.Cluster).Seen, 1)
}

// Unknown lists the leases of this host in a registry that it does not know, by
// number. Reconcile would add them; check them against the claims of other hosts
// first.
func (m *Keeper) Unknown(r *cluster.Registry) []cluster.Lease {
	var out []cluster.Lease
	for l := range r.Leases.OfHost(m.Host) {
		if m.Returned[l.ID] {
			continue
		}
		if p, ok := m.Pools[l.Pool]; ok {
			if _, known := p.Blocks[l.ID]; known || p.isChanging(l.ID) {
				continue
			}
		}
		out = append(out, l)
	}
	return out
}

// Reconcile compares the blocks with a fresh registry, one that includes the
// Hello of this run (rule H4). This settles what a crash, a lost answer or a
// restored disk left open: unknown leases are added, except those in conflicts,
// which are given back unused; blocks that the host no longer has are dropped,
// and their addresses in use are listed in Step.Lost; missing holes are made
// again. Draining blocks stay so. The registry may be older than what this run
// knows: a lease that was granted later is not dropped, and one that was given
// back since is not added again.
//
// From its Done on the disk is trusted. The errors are of leases that cannot be
// added. A registry of an older generation changes nothing.
func (m *Keeper) Reconcile(r *cluster.Registry, conflicts map[uint64]ClaimConflict) (Step, []error) {
	var s Step
	if m.Outdated(r) {
		return s, nil
	}
	var stay []Block
	for _, key := range m.sortedKeys() {
		for _, b := range m.Pools[key].Sorted() {
			switch l, held := r.Leases.Held(m.Host, b.Lease); {
			case m.Pools[key].isChanging(b.Lease): // settled by the next one
			case held:
				delete(m.Unconfirmed, b.Lease)
				s.add(m.updateHoles(b, l, r.Index))
			case r.Index >= b.Lease || m.Unconfirmed[b.Lease]:
				s.add(m.forget(b))
				s.Dropped = append(s.Dropped, b)
				continue
			}
			stay = append(stay, b)
		}
	}
	var errs []error
	for _, l := range m.Unknown(r) {
		var conflict *ClaimConflict
		if c, ok := conflicts[l.ID]; ok {
			conflict = &c
		}
		b := Block{Lease: l.ID, Pool: l.Pool, Prefix: l.Block, Holes: slices.Clone(l.Without)}
		step, err := m.addBlock(b, stay, conflict)
		s.add(step)
		stay = append(stay, step.Taken...)
		if err != nil {
			errs = append(errs, err)
		}
	}
	s.confirms = true
	before := m.Generation.of(r.Cluster)
	if held := before.merge(Generation{r.Cluster, r.Gen, r.Gen}); max(held.Confirmed, 1) > max(before.Confirmed, 1) {
		s.Writes = append(s.Writes, Write{Generation: &held})
	}
	return s, errs
}

// updateHoles compares the holes of a block with the registry.
func (m *Keeper) updateHoles(b Block, l cluster.Lease, index uint64) Step {
	var s Step
	var more []netip.Addr
	p := m.Pool(b.Pool)
	for _, a := range l.Without {
		if !b.Prefix.Contains(a) || slices.Contains(b.Holes, a) {
			continue
		}
		more = append(more, a)
		if p.usedOrBusy(a) {
			s.Lost = append(s.Lost, Address{b.Pool, a})
		}
	}
	for _, a := range b.Holes {
		h := Hole{b.Lease, a}
		switch taken := slices.Contains(l.Without, a); {
		case taken:
			m.ReleasedHoles[h] = max(m.ReleasedHoles[h], index, 1)
		case m.ReleasedHoles[h] <= index:
			delete(m.ReleasedHoles, h) // lost again, or not yet said in this run: to be sent
		}
	}
	if len(more) > 0 {
		s.Writes = append(s.Writes, m.changeBlock(b.with(more...)))
		for _, a := range more {
			m.ReleasedHoles[Hole{b.Lease, a}] = max(index, 1)
		}
	}
	return s
}

func (s *Step) add(t Step) {
	s.Writes = append(s.Writes, t.Writes...)
	s.Send = append(s.Send, t.Send...)
	s.Lost = append(s.Lost, t.Lost...)
	s.Taken = append(s.Taken, t.Taken...)
	s.Dropped = append(s.Dropped, t.Dropped...)
}
