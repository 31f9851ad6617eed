package lease

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// ApplyBoot applies the result of the startup check of this host's disk (rule H5). Call it at startup and whenever the
// result changes, until the cluster has confirmed the blocks in this run. Once set, DistrustReason is cleared only by
// that confirmation.
func (k *Keeper) ApplyBoot(b cluster.Boot) {
	if k.Confirmed {
		return
	}
	k.BootChecked = k.BootChecked || b.Settled
	if b.Suspect != "" {
		k.DistrustReason, k.Refused = b.Suspect, b.Refused // The latest reason is the actionable one.
	}
	if k.DistrustReason == "" {
		k.DistrustReason = k.findRollback(b.PeerReport)
	}
}

// findRollback looks for evidence that the disk is older than another host's copy of the cluster state, and returns a
// description of the evidence or "". Evidence is an active block whose lease has ended, or a block that still contains
// a released address. A lease that is missing locally proves nothing, because the response to its request may have been
// lost.
func (k *Keeper) findRollback(w cluster.PeerReport) string {
	held := map[uint64]cluster.Lease{}
	for _, l := range w.Leases {
		held[l.ID] = l
	}
	for _, key := range k.sortedKeys() {
		for _, b := range k.Pools[key].Sorted() {
			if b.Draining || w.Index < b.Lease {
				continue
			}
			l, ok := held[b.Lease]
			switch {
			case !ok && max(w.Gen, 1) > max(k.Generation.forCluster(w.Cluster).Seen, 1):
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

// UntrustedReason returns the reason why the stored blocks cannot be used, or "" if they are trusted.
func (k *Keeper) UntrustedReason() string {
	switch {
	case k.Confirmed:
		return ""
	case k.DistrustReason != "":
		return k.DistrustReason
	case !k.BootChecked:
		return "this host has not yet checked with the other hosts whether its disk is up to date"
	}
	return ""
}

// UntrustedError is returned by steps while the stored blocks are not trusted.
type UntrustedError struct {
	Reason  string
	Refused bool // the cluster rejects this host; Reason contains the remedy
}

func (e *UntrustedError) Error() string {
	text := "the address blocks stored on this host are not trusted: " + e.Reason
	if e.Refused {
		return text
	}
	return text + "; the blocks are used again as soon as the cluster confirms them, so make sure that this host can reach the other hosts, and see isthmus status"
}

// CheckTrusted returns an *UntrustedError while the disk is not trusted. Every step that allocates addresses or
// releases them to the cluster calls it.
func (k *Keeper) CheckTrusted() error {
	if why := k.UntrustedReason(); why != "" {
		return &UntrustedError{why, k.Refused}
	}
	return nil
}

func (k *Keeper) sortedKeys() []cluster.PoolKey {
	keys := make([]cluster.PoolKey, 0, len(k.Pools))
	for key := range k.Pools {
		keys = append(keys, key)
	}
	slices.SortFunc(keys, cluster.ComparePools)
	return keys
}

// Generation records which generation of the cluster state this host follows. The generation increases when the cluster
// state is lost and rebuilt, and the new generation must then confirm the blocks of every host. Generation 0 is treated
// as 1, which means that the state was never rebuilt.
type Generation struct {
	Cluster   cluster.ID `json:"cluster"`
	Seen      uint64     `json:"known"` // latest generation that this host has seen
	Confirmed uint64     `json:"held"`  // latest generation that has confirmed this host's blocks
}

// forCluster returns g if it belongs to the given cluster, and a zero generation of that cluster otherwise.
func (g Generation) forCluster(id cluster.ID) Generation {
	if g.Cluster != id {
		return Generation{Cluster: id}
	}
	return g
}

// pending reports whether the latest generation has not yet confirmed the blocks.
func (g Generation) pending() bool { return max(g.Seen, 1) > max(g.Confirmed, 1) }

// merge combines two values that were computed at different times by taking the maximum of each field. If they belong
// to different clusters, it returns other.
func (g Generation) merge(other Generation) Generation {
	if g.Cluster != other.Cluster {
		return other
	}
	return Generation{g.Cluster, max(g.Seen, other.Seen), max(g.Confirmed, other.Confirmed)}
}

// MarkRebuilt records that the cluster state was rebuilt, which means that this host's blocks may have been leased to
// other hosts. Once the step is done, the blocks are not trusted, even across restarts, until Reconcile is called with
// a cluster state of that generation. Responses to earlier requests are ignored. A host without blocks needs no
// confirmation.
//
// The host must not send its Hello to the rebuilt cluster until the step is done.
func (k *Keeper) MarkRebuilt(id cluster.ID, gen uint64) Step {
	before := k.Generation.forCluster(id)
	next := before.merge(Generation{Cluster: id, Seen: gen})
	if k.empty() {
		next.Confirmed = next.Seen
	}
	if max(next.Seen, 1) == max(before.Seen, 1) {
		return Step{}
	}
	return Step{Writes: []Write{{Generation: &next}}}
}

// FenceReason returns the reason why this host must not use any block until the rebuilt cluster state has confirmed it,
// or "" if no confirmation is pending. The result depends only on the local disk.
func (k *Keeper) FenceReason() string {
	if !k.Generation.pending() {
		return ""
	}
	return fmt.Sprintf("the cluster state was rebuilt (generation %d) and has not yet confirmed this host's address blocks", k.Generation.Seen)
}

// empty reports whether the host has nothing that the cluster would need to confirm.
func (k *Keeper) empty() bool {
	for _, p := range k.Pools {
		if len(p.Blocks)+len(p.Used)+len(p.busy)+len(p.changing) > 0 {
			return false
		}
	}
	return len(k.Outstanding) == 0
}

func (k *Keeper) setGeneration(next Generation) {
	before := k.Generation.forCluster(next.Cluster)
	k.Generation = before.merge(next)
	if k.Generation.Seen > before.Seen && k.Generation.pending() {
		k.distrustBlocks()
	}
}

func (k *Keeper) distrustBlocks() {
	k.Confirmed = false
	k.DistrustReason = k.FenceReason()
	clear(k.Outstanding)
	for _, p := range k.Pools {
		for id := range p.Blocks {
			k.Unconfirmed[id] = true
		}
	}
}

// Outdated reports whether r belongs to an older generation than the latest one that this host has seen.
func (k *Keeper) Outdated(r *cluster.State) bool {
	return max(r.Gen, 1) < max(k.Generation.forCluster(r.Cluster).Seen, 1)
}

// UnknownLeases returns this host's leases in r that are missing locally, sorted by lease ID. Reconcile would add them,
// so the caller should first check them against the claims of other hosts.
func (k *Keeper) UnknownLeases(r *cluster.State) []cluster.Lease {
	var out []cluster.Lease
	for l := range r.Leases.OfHost(k.Host) {
		if k.Released[l.ID] {
			continue
		}
		if p, ok := k.Pools[l.Pool]; ok {
			if _, known := p.Blocks[l.ID]; known || p.isChanging(l.ID) {
				continue
			}
		}
		out = append(out, l)
	}
	return out
}

// Reconcile compares the local blocks with a fresh cluster state, meaning one that includes this run's Hello (rule H4).
// It repairs the differences that a crash, a lost response or a restored disk has caused:
//
//   - Unknown leases are added. Leases listed in conflicts are instead released without being used.
//   - Blocks that the host no longer holds are dropped, and their allocated addresses are listed in Step.Lost.
//   - Missing holes are restored.
//
// Draining blocks keep draining. Because r may be older than the local state, a lease that was granted after r is not
// dropped, and a lease that was released after r is not added again.
//
// Once the step is done, the disk is trusted. The returned errors describe the leases that could not be added. A
// cluster state from an older generation changes nothing.
func (k *Keeper) Reconcile(r *cluster.State, conflicts map[uint64]ClaimConflict) (Step, []error) {
	var s Step
	if k.Outdated(r) {
		return s, nil
	}
	var kept []Block
	for _, key := range k.sortedKeys() {
		for _, b := range k.Pools[key].Sorted() {
			switch l, held := r.Leases.Held(k.Host, b.Lease); {
			case k.Pools[key].isChanging(b.Lease): // left to the next reconcile
			case held:
				delete(k.Unconfirmed, b.Lease)
				s.add(k.updateHoles(b, l, r.Index))
			case r.Index >= b.Lease || k.Unconfirmed[b.Lease]:
				s.add(k.forget(b))
				s.Dropped = append(s.Dropped, b)
				continue
			}
			kept = append(kept, b)
		}
	}
	var errs []error
	for _, l := range k.UnknownLeases(r) {
		var conflict *ClaimConflict
		if c, ok := conflicts[l.ID]; ok {
			conflict = &c
		}
		b := Block{Lease: l.ID, Pool: l.Pool, Prefix: l.Block, Holes: slices.Clone(l.Without)}
		step, err := k.addBlock(b, kept, conflict)
		s.add(step)
		kept = append(kept, step.Added...)
		if err != nil {
			errs = append(errs, err)
		}
	}
	s.confirms = true
	before := k.Generation.forCluster(r.Cluster)
	if held := before.merge(Generation{r.Cluster, r.Gen, r.Gen}); max(held.Confirmed, 1) > max(before.Confirmed, 1) {
		s.Writes = append(s.Writes, Write{Generation: &held})
	}
	return s, errs
}

// updateHoles reconciles the holes of a block with its lease in the cluster state.
func (k *Keeper) updateHoles(b Block, l cluster.Lease, index uint64) Step {
	var s Step
	var more []netip.Addr
	p := k.Pool(b.Pool)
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
			k.ReleasedHoles[h] = max(k.ReleasedHoles[h], index, 1)
		case k.ReleasedHoles[h] <= index:
			delete(k.ReleasedHoles, h) // The release was lost or not yet sent in this run, so send it.
		}
	}
	if len(more) > 0 {
		s.Writes = append(s.Writes, k.changeBlock(b.withHoles(more...)))
		for _, a := range more {
			k.ReleasedHoles[Hole{b.Lease, a}] = max(index, 1)
		}
	}
	return s
}

func (s *Step) add(t Step) {
	s.Writes = append(s.Writes, t.Writes...)
	s.Send = append(s.Send, t.Send...)
	s.Lost = append(s.Lost, t.Lost...)
	s.Added = append(s.Added, t.Added...)
	s.Dropped = append(s.Dropped, t.Dropped...)
}
