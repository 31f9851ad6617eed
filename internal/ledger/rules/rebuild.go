package rules

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// rebuild installs r as the state of an empty log.
func (d *draft) rebuild(r *cluster.State) cluster.Result {
	if d.Cluster != "" {
		return refused(cluster.Contradiction, "this Raft log already belongs to cluster %s (generation %d); the cluster state can only be rebuilt into an empty log", d.Cluster, d.Gen)
	}
	next := edit(withMaps(r), d.at)
	if why := checkRebuilt(r, next.Index); why != nil {
		return cluster.Result{Refused: why}
	}
	*d = *next
	return cluster.Result{}
}

// checkRebuilt returns a refusal if r is not a valid initial state for a log that starts at index first.
func checkRebuilt(r *cluster.State, first uint64) *cluster.Refusal {
	no := func(format string, args ...any) *cluster.Refusal {
		return cluster.Refuse(cluster.Invalid, "the state of cluster %s cannot be rebuilt: "+format, append([]any{r.Cluster}, args...)...)
	}
	switch {
	case r.Cluster == "":
		return no("it has no cluster ID")
	case r.Gen < 2:
		return no("its generation is %d, but must be higher than the lost generation", r.Gen)
	case r.Index >= first:
		return no("it ends at index %d and its Raft log would continue at %d, so its offset is too low", r.Index, first)
	case r.Dissolved != "":
		return no("the cluster was dissolved into cluster %s; join that cluster instead", r.Dissolved)
	}
	for _, h := range hostsByID(r) {
		if h.Session != 0 {
			return no("host %s still has a session in it", h.Name)
		}
		if h.Gen >= r.Gen {
			return no("host %s registered in generation %d, which is not below the new generation %d", h.Name, h.Gen, r.Gen)
		}
	}
	if len(r.Requests) > 0 {
		return no("it contains request results from the lost Raft log")
	}
	if err := Check(r); err != nil {
		return no("%v", err)
	}
	return nil
}

// leaseClaims restores the leases that a host had before the state was rebuilt, unless another host now holds their
// addresses. If a claim's pool is unknown, leaseClaims creates it, and its holders attach to it again later.
func (d *draft) leaseClaims(host cluster.HostID, claims []cluster.Claim) {
	for _, c := range claims {
		l := cluster.Lease{ID: c.Lease, Pool: c.Pool, Block: c.Block, Holder: host, Without: c.ReleasedAddrs()}
		if l.ID < d.Index && d.invalidClaim(l) == "" && !intersect(coveredSpans(l), d.covered(l.Pool, nil)) {
			d.lease(l)
		}
	}
}

// lease adds a claimed lease, and creates its pool if necessary.
func (d *draft) lease(l cluster.Lease) {
	d.Leases = d.Leases.With(l)
	if _, ok := d.Pools[l.Pool]; !ok {
		d.pools()[l.Pool] = cluster.Pool{Key: l.Pool}
	}
}

// invalidClaim returns the reason why a claimed lease is invalid, or "" if it is valid. It does not check for overlap
// with other leases.
func (d *draft) invalidClaim(l cluster.Lease) string {
	if l.ID == 0 || validKey(l.Pool) != nil || masked(l.Pool) != l.Pool || !fits(l.Pool.Prefix, l.Block) || len(coveredSpans(l)) == 0 {
		return fmt.Sprintf("%s is not a valid block of pool %s", l.Block, l.Pool)
	}
	if other := d.Leases.Get(l.ID); other.ID != 0 {
		return fmt.Sprintf("lease %d is the block %s of host %s", l.ID, other.Block, d.nameOf(other.Holder))
	}
	if _, ok := d.Pools[l.Pool]; ok {
		return ""
	}
	for _, key := range poolsByKey(d.State) {
		if key.Space == l.Pool.Space && key.Prefix.Overlaps(l.Pool.Prefix) {
			return fmt.Sprintf("its pool %s is unknown and overlaps pool %s", l.Pool, key)
		}
	}
	return ""
}

// fits reports whether block is a valid block of pool.
func fits(pool, block netip.Prefix) bool {
	return block.IsValid() && block == block.Masked() && block.Addr().BitLen()-block.Bits() <= maxBlock &&
		block.Bits() >= pool.Bits() && pool.Contains(block.Addr())
}

const (
	// indexGap is the number of indexes that a rebuilt state skips. It exceeds the number of lease IDs and sessions
	// that the lost tail of a log can have issued.
	indexGap = 1 << 20
	// cursorGap is the base-2 logarithm of the distance by which a rebuild advances each pool's cursor, so that blocks
	// granted in the lost tail are the last to be granted again.
	cursorGap = 12
	// maxIndex is the highest lease ID that is accepted in a claim.
	maxIndex = 1 << 53
)

// HostClaims lists the address blocks that one host uses when the state is rebuilt.
type HostClaims struct {
	Host   cluster.Host // the host's entry in its own copy of the state, or its self-description
	Claims []cluster.Claim
}

// RejectedClaim is a claim for which no lease was granted. Its host must release the block.
type RejectedClaim struct {
	Host  cluster.HostID
	Claim cluster.Claim
	Why   string
}

// Renew builds the state of generation gen for a Rebuild command. Its inputs are base, the newest surviving copy, and
// the claims of the reachable hosts. The new state has no sessions, and its numbers continue above all numbers seen so
// far. Like Apply, Renew is pure and does not modify base.
//
// A claim whose lease ID is above base.Index was granted in the lost tail of the log. It overrides overlapping leases
// with lower IDs, because those must have ended or released the addresses before that grant. Any other claim that base
// lacks refers to a lease that had ended, and is granted again only if it overlaps no lease. Leases in base are kept
// even if their holder does not claim them.
func Renew(base *cluster.State, gen uint64, hosts []HostClaims) (*cluster.State, []RejectedClaim) {
	d := edit(withMaps(base), 0)
	d.Gen, d.Index, d.Requests = gen, base.Index, New().Requests
	d.Version = min(base.Version, Version) // the new state contains nothing that this release does not know
	for _, h := range hostsByID(base) {
		h.Session = 0
		d.hosts()[h.ID] = h
	}
	for _, key := range poolsByKey(base) {
		p := d.Pools[key]
		p.Cursor = nextCursor(p)
		p.Unreserving = nil // The lost tail may have canceled these releases.
		d.pools()[key] = p
	}
	claims := d.listClaims(hosts)
	for _, c := range claims {
		if c.Claim.Lease <= maxIndex {
			d.Index = max(d.Index, c.Claim.Lease)
		}
	}
	var out []RejectedClaim
	for _, c := range claims {
		if c.Why = d.leaseClaim(c.Host, c.Claim, base.Index); c.Why != "" {
			out = append(out, c)
		}
	}
	for _, key := range poolsByKey(d.State) {
		d.dropUnused(key)
	}
	d.Offset = d.Index + indexGap
	return d.State, out
}

// listClaims registers the hosts that the base state lacks, and returns all claims, newest first.
func (d *draft) listClaims(hosts []HostClaims) []RejectedClaim {
	var out []RejectedClaim
	for _, t := range slices.SortedFunc(slices.Values(hosts), func(a, b HostClaims) int { return cmp.Compare(a.Host.ID, b.Host.ID) }) {
		h := t.Host
		if !d.known(h.ID) && cluster.HostIDOf(h.PublicKey) == h.ID {
			h.Session, h.Gen = 0, 0
			for slices.ContainsFunc(hostsByID(d.State), func(o cluster.Host) bool { return o.Name == h.Name && !o.Tombstone }) {
				h.Name += "-" + h.ID.Short()
			}
			d.hosts()[h.ID] = h
		}
		for _, c := range t.Claims {
			out = append(out, RejectedClaim{Host: h.ID, Claim: c})
		}
	}
	slices.SortStableFunc(out, func(a, b RejectedClaim) int { return cmp.Compare(b.Claim.Lease, a.Claim.Lease) })
	return out
}

// leaseClaim grants a claim to host. It returns the reason for rejecting the claim, or "" on success.
func (d *draft) leaseClaim(host cluster.HostID, c cluster.Claim, known uint64) string {
	h, ok := d.Hosts[host]
	switch {
	case !ok:
		return "the host is unknown and did not present its public key"
	case h.Tombstone:
		return fmt.Sprintf("host %s was removed from the cluster", h.Name)
	case c.Lease > maxIndex:
		return fmt.Sprintf("lease ID %d is out of range", c.Lease)
	}
	l := cluster.Lease{ID: c.Lease, Pool: c.Pool, Block: c.Block, Holder: host, Without: c.ReleasedAddrs()}
	if same, ok := d.Leases.Held(host, l.ID); ok && same.Pool == l.Pool && same.Block == l.Block {
		// An address is free if either the lease or the claim lists it as released.
		if less := without(same, l.Without...); !less.Equal(same) {
			d.storeShrunk(less)
		}
		return ""
	}
	if why := d.invalidClaim(l); why != "" {
		return why
	}
	own := coveredSpans(l)
	var older []cluster.Lease
	for _, o := range d.LeasesOf(l.Pool, "") {
		switch {
		case !intersect(own, coveredSpans(o)):
		case l.ID <= known || o.ID > l.ID:
			return fmt.Sprintf("host %s holds block %s", d.nameOf(o.Holder), o.Block)
		default:
			older = append(older, o)
		}
	}
	for _, o := range older {
		var out []netip.Addr
		for a := o.Block.Addr(); o.Block.Contains(a); a = a.Next() {
			if l.Covers(a) {
				out = append(out, a)
			}
		}
		d.storeShrunk(without(o, out...))
	}
	d.lease(l)
	return ""
}

// nextCursor returns the cursor of a pool, advanced as described at cursorGap.
func nextCursor(p cluster.Pool) netip.Addr {
	whole, width := spanOf(p.Key.Prefix), p.Key.Prefix.Addr().BitLen()
	at := whole.first
	if p.Cursor.IsValid() {
		at = toUint128(p.Cursor)
	}
	size := width - p.Key.Prefix.Bits()
	if size == 0 {
		return p.Cursor
	}
	to, ok := at.plus(uint128{0, 1 << min(size-1, cursorGap)})
	if ok && whole.contains(to) {
		return to.addr(width)
	}
	// Wrap around. The cursor advances by at most half the pool, so the low bits of the sum are the new position.
	m := mask(size)
	return uint128{whole.first.hi | to.hi&m.hi, whole.first.lo | to.lo&m.lo}.addr(width)
}
