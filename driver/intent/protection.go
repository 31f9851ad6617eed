package intent

import (
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/policy"
)

// WeakenedBy returns the sorted names of the options in which the network could lose encryption or isolation if it had
// another definition and other options. Modes and gateways have no order of strength, so every change of them counts.
func (n Network) WeakenedBy(def cluster.Definition, o Options) (options []string) {
	own := n.Def.WithDefaults()
	def = def.WithDefaults()

	hasSameMode := own.Mode == def.Mode
	gainsGateway := n.Options.Gateway == "none" && o.Gateway != "none"

	for option, isWeaker := range map[string]bool{
		"encrypt":          Encrypted(own) && !Encrypted(def),
		"route_to":         !isSubset(SplitPrefixes(def.RouteTo), SplitPrefixes(own.RouteTo)),
		"mode":             !hasSameMode,
		"gateway":          hasSameMode && (own.Gateway != def.Gateway || gainsGateway),
		own.Mode + "_mode": hasSameMode && own.Submode != def.Submode,
		"ipvlan_flag":      hasSameMode && own.Flag != def.Flag,

		"allow_from":  mayAllowMore(o.Allow.From, n.Options.Allow.From),
		"allow_to":    mayAllowMore(o.Allow.To, n.Options.Allow.To),
		"--internal":  n.Options.Internal && !o.Internal,
		"host_access": o.HostAccess && !n.Options.HostAccess,
		"bgp":         o.BGP && !n.Options.BGP,
		"inbound":     n.Options.OnlyPublished && !o.OnlyPublished,
		"parent":      o.Parent != n.Options.Parent,
		"source":      addsItem(o.Source, n.Options.Source),
		"vteps":       addsItem(o.VTEPs, n.Options.VTEPs),
	} {
		if isWeaker {
			options = append(options, option)
		}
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

func mayAllowMore(next, own policy.List) bool {
	if own == "" || next == policy.None {
		return false
	}

	return next == "" || !isSubset(next.Entries(), own.Entries())
}

// addsItem compares two comma-separated lists.
func addsItem(next, own string) bool {
	return next != "" && !isSubset(strings.Split(next, ","), strings.Split(own, ","))
}

func isSubset[T comparable](part, whole []T) bool {
	return !slices.ContainsFunc(part, func(item T) bool { return !slices.Contains(whole, item) })
}
