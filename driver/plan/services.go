package plan

import (
	"fmt"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// maxServiceNotices keeps the status short if many networks differ.
const maxServiceNotices = 3

// ServiceNotices describes the networks whose service addresses differ on other hosts. A difference is not a problem,
// because each address works on its own host, and users change the option on one host at a time.
func (input Input) ServiceNotices(segments []*Segment) (notices []string) {
	var more []string
	for _, s := range segments {
		services, hosts := input.serviceConflicts(s)
		if len(services) == 0 {
			continue
		}

		if len(notices) == maxServiceNotices {
			more = append(more, s.Pools[0].String())
			continue
		}

		notices = append(notices, fmt.Sprintf(
			"Network %s has different service addresses on %s, which affects %s. Unless a change is in progress, recreate the network with the same vip options.",
			intent.PoolText(s.Pools), cluster.FormatList(hosts), cluster.FormatList(services)))
	}

	if len(more) > 0 {
		notices = append(notices, fmt.Sprintf("Service addresses also differ in %s.", cluster.FormatList(more)))
	}

	return notices
}

// serviceConflicts returns the sorted names of the local services that differ on other hosts, and of those hosts.
func (input Input) serviceConflicts(s *Segment) (services, hosts []string) {
	differs := map[string]bool{"": false} // by digest, because most hosts have the same options

	for _, r := range s.Remotes {
		if _, isCompared := differs[r.ServiceDigest]; !isCompared {
			names := s.Services.Conflicts(r.ServiceDigest)
			services = append(services, names...)
			differs[r.ServiceDigest] = len(names) > 0
		}

		if differs[r.ServiceDigest] {
			hosts = append(hosts, input.HostName(r.Host))
		}
	}

	slices.Sort(services)
	slices.Sort(hosts)

	return slices.Compact(services), hosts
}
