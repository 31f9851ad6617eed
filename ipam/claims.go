package ipam

import (
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// overlaps lists, for each local claim, the overlapping claims of other hosts.
type overlaps map[cluster.Claim][]lease.ClaimConflict

// claimScanner searches the records of other hosts for claims that overlap local claims. Repeated scans skip the
// streams that have not changed and contained no overlap. The zero value is ready to use.
type claimScanner struct {
	own   map[cluster.PoolKey][]cluster.Claim
	clean map[cluster.HostID]cluster.Stream // streams that overlap nothing in own
}

func (c *claimScanner) scan(own []cluster.Claim, streams []cluster.Stream) overlaps {
	isNew := func(claim cluster.Claim) bool { return !slices.Contains(c.own[claim.Pool], claim) }
	if slices.ContainsFunc(own, isNew) {
		c.clean = nil
	}

	c.own = map[cluster.PoolKey][]cluster.Claim{}
	for _, claim := range own {
		c.own[claim.Pool] = append(c.own[claim.Pool], claim)
	}

	found := overlaps{}
	clean := make(map[cluster.HostID]cluster.Stream, len(streams))

	for _, s := range streams {
		if len(own) == 0 || s.SharesRecords(c.clean[s.Owner]) || !c.addOverlaps(found, s) {
			clean[s.Owner] = s
		}
	}

	c.clean = clean

	return found
}

// addOverlaps adds the overlapping claims of a stream to found, and reports whether there are any.
func (c *claimScanner) addOverlaps(found overlaps, s cluster.Stream) (hasOverlap bool) {
	for _, r := range s.Records {
		if r.Claim.Lease == 0 {
			continue
		}

		for _, own := range c.own[r.Claim.Pool] {
			if r.Claim.Overlaps(own) {
				found[own] = append(found[own], lease.ClaimConflict{Host: s.Owner, Claim: r.Claim})
				hasOverlap = true
			}
		}
	}

	return hasOverlap
}
