package driver

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// domainDelay is the time that a container with a dotted alias has to start.
const domainDelay = time.Minute

// listedDomains reports the names in allow lists that look like external domains and match no container. Only the reconcile
// loop uses it.
type listedDomains struct {
	names  map[listedDomain]domainHistory
	parsed map[listsInNetwork][]string // the results of policy.Lists.Domains
}

type listedDomain struct {
	network uint32
	name    string
}

type listsInNetwork struct {
	policy.Lists
	network string
}

type domainHistory struct {
	since      time.Time // since when all records are known, and a local list contains the name
	hasMatched bool      // the name belongs to a container, which may be stopped for any length of time
}

// update returns one problem for each such name in a network.
func (l *listedDomains) update(input plan.Input, segments []*plan.Segment, policies map[string]policy.Endpoint, now time.Time) (problems []problem.Problem) {
	next := listedDomains{names: map[listedDomain]domainHistory{}, parsed: map[listsInNetwork][]string{}}

	for _, s := range segments {
		users := map[string][]string{} // container names, by domain

		for _, e := range s.Endpoints {
			directory := policies[e.ID].Directory
			if directory == nil || e.Allow.IsZero() || !e.Joined() {
				continue
			}

			lists := listsInNetwork{e.Allow, cmp.Or(e.NetworkName, s.Name)}
			next.parsed[lists] = l.domainsOf(lists)

			for _, name := range next.parsed[lists] {
				key := listedDomain{s.Cluster, name}

				h := l.names[key]
				h.hasMatched = h.hasMatched || len(directory.Members(name, nil)) > 0
				if h.since.IsZero() || !directory.Complete {
					h.since = now
				}
				next.names[key] = h

				if !h.hasMatched && now.Sub(h.since) >= domainDelay {
					users[name] = append(users[name], input.ContainerName(e))
				}
			}
		}

		for _, name := range slices.Sorted(maps.Keys(users)) {
			containers := cluster.FormatList(slices.Sorted(slices.Values(users[name])))
			problems = append(problems, problem.New(problem.PolicyDomain, problem.Facts{Network: intent.PoolText(s.Pools), Subject: name, Words: problem.Words{"containers": containers}}))
		}
	}

	*l = next

	return problems
}

// domainsOf avoids parsing long lists in each reconcile.
func (l *listedDomains) domainsOf(lists listsInNetwork) []string {
	if domains, isParsed := l.parsed[lists]; isParsed {
		return domains
	}

	return lists.Domains(lists.network)
}
