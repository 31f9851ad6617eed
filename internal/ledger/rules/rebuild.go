package rules

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// rebuild makes a registry the state of an empty log.
func (d *draft) rebuild(r *cluster.Registry) cluster.Result {
	if d.Cluster != "" {
		return refused(cluster.Contradiction, "this Raft log already belongs to cluster %s (generation %d); the cluster state can only be rebuilt into an empty log", d.Cluster, d.Gen)
	}
	next := edit(whole(r), d.at)
	if why := checkRebuilt(r, next.Index); why != nil {
		return cluster.Result{Refused: why}
	}
	*d = *next
	return cluster.Result{}
}

// checkRebuilt refuses a registry that cannot begin a log with this first index.
func checkRebuilt(r *cluster.Registry, first uint64) *cluster.Refusal {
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

// leaseClaims leases the blocks again that a host had before the registry was rebuilt,
// unless another host has them now. It adds a pool that is not known any more; its
// holders attach it again.
func (d *draft) leaseClaims(host cluster.HostID, claims []cluster.Claim) {
	for _, c := range claims {
		l := cluster.Lease{ID: c.Lease, Pool: c.Pool, Block: c.Block, Holder: host, Without: c.Given()}
		if l.ID < d.Index && d.invalidClaim(l) == "" && !intersect(coveredSpans(l), d.covered(l.Pool, nil)) {
			d.lease(l)
		}
	}
}

// lease adds a claimed lease, and its pool if that is not known.
func (d *draft) lease(l cluster.Lease) {
	d.Leases = d.Leases.With(l)
	if _, ok := d.Pools[l.Pool]; !ok {
		d.pools()[l.Pool] = cluster.Pool{Key: l.Pool}
	}
}

// invalidClaim says why a claimed lease is not possible, whoever has the others.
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
	for _, key := range poolsByKey(d.Registry) {
		if key.Space == l.Pool.Space && key.Prefix.Overlaps(l.Pool.Prefix) {
			return fmt.Sprintf("its pool %s is unknown and overlaps pool %s", l.Pool, key)
		}
	}
	return ""
}

// fits reports a block that can be leased of a pool.
func fits(pool, block netip.Prefix) bool {
	return block.IsValid() && block == block.Masked() && block.Addr().BitLen()-block.Bits() <= maxBlock &&
		block.Bits() >= pool.Bits() && pool.Contains(block.Addr())
}

const (
	// indexGap is how many numbers a rebuilt registry skips: more than the lost end
	// of a log can have given to leases and sessions.
	indexGap = 1 << 20
	// cursorGap is how far the cursor of a pool moves on, as a power of two, so that
	// blocks granted in that end are granted again last.
	cursorGap = 12
	// maxIndex is the highest number that a claim may have.
	maxIndex = 1 << 53
)

// HostClaims are the blocks that one host uses, when a registry is rebuilt.
type HostClaims struct {
	Host   cluster.Host // as registered in its own copy, or as it describes itself
	Claims []cluster.Claim
}

// RejectedClaim is a claim without a lease: its host must give the block up.
type RejectedClaim struct {
	Host  cluster.HostID
	Claim cluster.Claim
	Why   string
}

// Renew makes the registry for a Rebuild, of generation gen, from base, the newest
// copy, and the claims of the hosts in reach. No host has a session in it, and numbers
// continue above all that were seen. Like Apply, it is pure, and does not change base.
//
// A claim whose number is above base.Index was granted in the lost end of the log. It
// wins over leases with lower numbers, which must have ended, or lost those addresses,
// before. Other claims that base does not know had ended; they are leased again if they
// overlap nothing. A lease in base that its holder does not claim stays.
func Renew(base *cluster.Registry, gen uint64, heard []HostClaims) (*cluster.Registry, []RejectedClaim) {
	d := edit(whole(base), 0)
	d.Gen, d.Index, d.Requests = gen, base.Index, New().Requests
	d.Version = min(base.Version, Version) // nothing is left in it that this release does not know
	for _, h := range hostsByID(base) {
		h.Session = 0
		d.hosts()[h.ID] = h
	}
	for _, key := range poolsByKey(base) {
		p := d.Pools[key]
		p.Cursor = nextCursor(p)
		d.pools()[key] = p
	}
	claims := d.listClaims(heard)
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
	for _, key := range poolsByKey(d.Registry) {
		d.dropUnused(key)
	}
	d.Offset = d.Index + indexGap
	return d.Registry, out
}

// listClaims adds the hosts that base does not know, and lists the claims, the newest
// first.
func (d *draft) listClaims(heard []HostClaims) []RejectedClaim {
	var out []RejectedClaim
	for _, t := range slices.SortedFunc(slices.Values(heard), func(a, b HostClaims) int { return cmp.Compare(a.Host.ID, b.Host.ID) }) {
		h := t.Host
		if !d.known(h.ID) && cluster.HostIDOf(h.PublicKey) == h.ID {
			h.Session, h.Gen = 0, 0
			for slices.ContainsFunc(hostsByID(d.Registry), func(o cluster.Host) bool { return o.Name == h.Name && !o.Tombstone }) {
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

// leaseClaim leases to a host what it claims, or says why not.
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
	l := cluster.Lease{ID: c.Lease, Pool: c.Pool, Block: c.Block, Holder: host, Without: c.Given()}
	if same, ok := d.Leases.Held(host, l.ID); ok && same.Pool == l.Pool && same.Block == l.Block {
		// Addresses that either side knows to be given back are free.
		if less := without(same, l.Without...); !less.Equal(same) {
			d.putShrunk(less)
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
		d.putShrunk(without(o, out...))
	}
	d.lease(l)
	return ""
}

// nextCursor moves the cursor of a pool.
func nextCursor(p cluster.Pool) netip.Addr {
	whole, width := spanOf(p.Key.Prefix), p.Key.Prefix.Addr().BitLen()
	at := whole.first
	if p.Cursor.IsValid() {
		at = numberOf(p.Cursor)
	}
	size := width - p.Key.Prefix.Bits()
	if size == 0 {
		return p.Cursor
	}
	to, ok := at.plus(number{0, 1 << min(size-1, cursorGap)})
	if ok && whole.contains(to) {
		return to.addr(width)
	}
	// Wrap around. The cursor moves by at most half of the pool, so the low bits of the
	// sum are the new place.
	m := mask(size)
	return number{whole.first.hi | to.hi&m.hi, whole.first.lo | to.lo&m.lo}.addr(width)
}
