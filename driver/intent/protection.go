package intent

import (
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// WeakenedBy returns the sorted names of the options in which the network could lose encryption or isolation if it had
// another definition and other options.
func (n Network) WeakenedBy(def cluster.Definition, o Options) []string {
	n.Def = n.Def.WithDefaults()
	next := Network{Def: def.WithDefaults(), Options: o}

	var options []string
	if n.Options.Internal && !o.Internal {
		options = append(options, "--internal")
	}

	for _, p := range OptionKeys {
		options = append(options, p.keysWhere(p.Weakens, n, next)...)
	}

	slices.Sort(options)

	return options
}

// LosesRestrictions reports whether a replacement of the network lacks something that an option of Docker's bridge has given it.
func (n Network) LosesRestrictions(next Network) bool {
	own := n.Restrictions

	for _, v4 := range []bool{true, false} {
		if own.Family(v4).OnlyPublished && !next.OnlyPublished(v4) {
			return true
		}
	}

	losesBinding := own.Binding.IsValid() && own.Binding != next.Restrictions.Binding
	gainsNAT := own.NoNAT && next.HasNAT()

	return losesBinding || gainsNAT
}
