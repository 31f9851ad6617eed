package plan

import (
	"cmp"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Networks with the same subnets are one network, although they may belong to different projects. Their Docker names tell the
// projects apart. The first network is admitted when it is created. Any other network is pending until its first container,
// which is refused unless the network has a name in common with an admitted network. Only admitted networks publish their
// names, and they are never refused later.

// nameClaim is the names of an admitted network.
type nameClaim struct {
	host  cluster.HostID
	names cluster.Names
}

// nameClaims are the claims to one cluster network.
type nameClaims []nameClaim

func (claims nameClaims) with(host cluster.HostID, names cluster.Names) nameClaims {
	if names == "" {
		return claims
	}

	return append(claims, nameClaim{host, names})
}

func (claims nameClaims) include(names cluster.Names) bool {
	return slices.ContainsFunc(claims, func(c nameClaim) bool { return c.names.Overlaps(names) })
}

// refuse reports whether a pending network with the given names must get no container. mixed is from intent.MixedNames.
func (claims nameClaims) refuse(names, mixed cluster.Names) bool {
	wasMixed := names.Overlaps(mixed) && claims.include(mixed)

	return len(claims) > 0 && !claims.include(names) && !wasMixed
}

// unrelatedTo returns the claims to which no chain of common names leads.
func (claims nameClaims) unrelatedTo(names cluster.Names) nameClaims {
	rest := slices.Clone(claims)

	for related := []cluster.Names{names}; len(related) > 0; related = related[1:] {
		rest = slices.DeleteFunc(rest, func(c nameClaim) bool {
			isRelated := c.names.Overlaps(related[0])
			if isRelated && !slices.Contains(related, c.names) {
				related = append(related, c.names)
			}

			return isRelated
		})
	}

	return rest
}

// sharedNames returns the names of a shared network, or "" for any other network.
func sharedNames(n cluster.Network) cluster.Names {
	if n.Shared == nil {
		return ""
	}

	return cluster.NamesOf([]string{n.Shared.Name, n.Shared.Options[intent.SameAsKey]})
}

// localClaims returns the claims that do not come from gossip.
func (c Cluster) localClaims(n intent.Merged) (claims nameClaims) {
	if c.ClusterState != nil {
		if agreed := c.ClusterState.Networks[n.Cluster]; agreed.Shared != nil {
			claims = claims.with(agreed.Shared.Host, sharedNames(agreed))
		}
	}

	for _, naming := range n.Namings {
		if !naming.IsPending {
			claims = claims.with(c.Host, naming.Names)
		}
	}

	return claims
}

// claimsTo returns all known claims to a network, including those of failed hosts.
func (input Input) claimsTo(n intent.Merged) nameClaims {
	claims := input.localClaims(n)

	for _, s := range input.Streams {
		if s.Owner != input.Host && input.Admits(s.Owner) {
			claims = claims.with(s.Owner, s.Records[cluster.RecordKey{Network: n.Cluster}].NetworkNames)
		}
	}

	return claims
}

// AgreedName returns the Docker name of a cluster network, or "" if it is unknown. n may be empty except for its cluster ID.
// If the names differ, the name of a shared network wins, and then the name on the host that has defined the network.
func (input Input) AgreedName(n intent.Merged) string {
	claims := input.claimsTo(n)
	if len(claims) == 0 {
		return ""
	}

	agreed := input.ClusterState.Networks[n.Cluster]
	if agreed.Shared != nil {
		return agreed.Shared.Name
	}
	if i := slices.IndexFunc(claims, func(c nameClaim) bool { return c.host == agreed.Creator }); i >= 0 {
		return claims[i].names.List()[0]
	}

	return slices.MinFunc(claims, byHost).names.List()[0]
}

func byHost(a, b nameClaim) int {
	return cmp.Or(cmp.Compare(a.host, b.host), cmp.Compare(a.names, b.names))
}

// CheckName returns the problem for a pending network that must get no container. n contains that network.
func (input Input) CheckName(n intent.Merged, pending intent.Naming) (p problem.Problem, isRefused bool) {
	claims := input.claimsTo(n)
	if !claims.refuse(pending.Names, n.Mixed) {
		return p, false
	}

	return input.nameProblem(problem.NetworkTaken, n, pending, claims), true
}

// MixedNames returns the names of an admitted network together with those of the unrelated networks that run in the same
// cluster network. It returns "" if there are no such networks.
func (input Input) MixedNames(n intent.Merged, admitted intent.Naming) cluster.Names {
	others := input.claimsTo(n).unrelatedTo(admitted.Names)
	if admitted.Names == "" || len(others) == 0 {
		return ""
	}

	return append(others, nameClaim{names: admitted.Names}).names()
}

// names returns all names without duplicates, in their original order.
func (claims nameClaims) names() cluster.Names {
	var all []string

	for _, c := range claims {
		for _, name := range c.names.List() {
			if !slices.Contains(all, name) {
				all = append(all, name)
			}
		}
	}

	return cluster.NamesOf(all)
}

// checkNames reports the local networks that are refused, and those that run together with an unrelated network. It sets the
// names that this host publishes.
func (plan *Plan) checkNames(s *Segment, input Input) {
	var own nameClaims

	for _, naming := range s.Namings {
		if !naming.IsPending {
			own = own.with(input.Host, naming.Names)
		}
	}

	s.names, _ = own.names().Cut(cluster.NetworkNamesMax)

	if s.IsOnLAN() {
		return
	}

	claims := input.localClaims(s.Merged)
	for _, r := range s.Remotes {
		claims = claims.with(r.Host, r.NetworkNames)
	}

	refused := 0
	isMixed := false

	for _, naming := range s.Namings {
		switch {
		case naming.Names == "":
		case naming.IsPending && claims.refuse(naming.Names, s.Mixed):
			refused++
			plan.report(s.Pools, input.nameProblem(problem.NetworkTaken, s.Merged, naming, claims))
		case !naming.IsPending && !isMixed:
			others := claims.unrelatedTo(naming.Names)
			if isMixed = len(others) > 0; isMixed {
				plan.report(s.Pools, input.nameProblem(problem.NetworkMixed, s.Merged, naming, others))
			}
		}
	}

	s.isRefused = refused > 0 && refused == len(s.Namings)
}

// nameProblem returns a problem that names a local network and one of the others.
func (c Cluster) nameProblem(code problem.Code, n intent.Merged, local intent.Naming, others nameClaims) problem.Problem {
	other := slices.MinFunc(others, byHost).names.List()[0]

	var hosts []cluster.HostID

	for _, claim := range others {
		if claim.names.Overlaps(cluster.Names(other)) {
			hosts = append(hosts, claim.host)
		}
	}

	slices.Sort(hosts)

	return problem.New(code, problem.Facts{
		Network: intent.PoolText(n.Pools),
		Subject: local.Name,
		Words:   problem.Words{"other": other, "where": hostNames(c.problemHosts(slices.Compact(hosts)))},
	})
}
