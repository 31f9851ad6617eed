package naming

import (
	"fmt"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/names"
)

// splitNotices describes the split names in one notice. They are not a problem, because replicated databases have them on purpose.
func splitNotices(split []names.SplitName, hostName func(cluster.HostID) string) []string {
	if len(split) == 0 {
		return nil
	}

	var subjects []string

	for _, s := range split {
		var hosts []string
		for _, id := range s.Hosts {
			hosts = append(hosts, hostName(id))
		}

		slices.Sort(hosts)
		subjects = append(subjects, fmt.Sprintf("%s (%s)", s.Name, cluster.FormatList(hosts)))
	}

	slices.Sort(subjects)

	return []string{fmt.Sprintf("These names resolve to containers on several hosts that each have their own volume: %s. "+
		"If a database was started twice by mistake, each copy may contain writes. Back up all copies before you stop one, and keep the volumes.",
		cluster.FormatList(slices.Compact(subjects)))}
}
