package rules

import (
	"maps"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func (d *draft) unreserve(c cluster.Unreserve) cluster.Result {
	p := d.Pools[masked(c.Pool)]
	at := slices.Index(p.Reserved, c.Addr)

	switch {
	case at < 0:
		return refused(cluster.NotHeld, "address %s of pool %s is not reserved", c.Addr, c.Pool)
	case c.Mark == 0:
		return d.setMark(p, c.Addr, d.Index)
	case c.Mark != p.Unreserving[c.Addr]:
		return refused(cluster.Contradiction, "another request has changed the reservation of address %s; try again", c.Addr)
	}

	if !c.Cancel {
		p.Reserved = slices.Concat(p.Reserved[:at], p.Reserved[at+1:])
	}

	return d.setMark(p, c.Addr, 0)
}

// setMark stores p with a new entry in Unreserving. The mark 0 deletes the entry.
func (d *draft) setMark(p cluster.Pool, a netip.Addr, mark uint64) cluster.Result {
	marks := map[netip.Addr]uint64{}
	maps.Copy(marks, p.Unreserving)
	marks[a] = mark

	if mark == 0 {
		delete(marks, a)
	}
	if len(marks) == 0 {
		marks = nil // as in a decoded state
	}

	p.Unreserving = marks
	d.pools()[p.Key] = p

	return cluster.Result{Pool: p}
}
