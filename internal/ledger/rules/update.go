package rules

import (
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func (d *draft) updateShared(host cluster.HostID, c cluster.UpdateShared) cluster.Result {
	n := d.Networks[c.Network]
	if n.Shared == nil || n.Shared.ID != c.ID || n.Shared.Revision != c.Revision {
		return refused(cluster.Contradiction, "another request has changed or removed the network; try again")
	}

	for _, s := range c.Services {
		if !d.Pools[s.Pool].StaysReserved(s.Addr) {
			return refused(cluster.Contradiction, "another request has released the service address %s; try again", s.Addr)
		}
	}

	n = c.ApplyTo(n, d.Index)
	if len(c.Options) == 0 || !slices.Equal(n.Shared.Pools(), n.Pools) {
		return refused(cluster.Invalid, "the new options of the network on %s are empty or select another address space", prefixes(n.Pools))
	}
	if !fitsState(n.Shared.Template) {
		return refused(cluster.Invalid, "the new options of the network on %s are too large to replicate to all hosts; remove some of them", prefixes(n.Pools))
	}

	def, why := d.define(host, n, n.Def)
	if why != nil {
		return cluster.Result{Refused: why}
	}

	n.Def = def
	d.networks()[n.ID] = n

	return cluster.Result{Network: n}
}
