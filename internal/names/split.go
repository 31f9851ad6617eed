package names

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// SplitName is a name of containers on several hosts that each have their own data, such as a database that was started twice.
type SplitName struct {
	Name  string
	Hosts []cluster.HostID
}

// SplitNames returns the split names in the networks of the local containers, in no particular order.
func (s *Service) SplitNames() []SplitName { return s.directory.splitNames() }

// splitNames returns only the shortest name of each group of containers, which is usually the name of their service.
func (d *Directory) splitNames() []SplitName {
	d.mu.RLock()
	defer d.mu.RUnlock()

	byGroup := map[string]SplitName{}

	add := func(index map[string][]entry) {
		for name, containers := range index {
			hosts, group := withLocalData(containers)
			if len(hosts) < 2 {
				continue
			}

			if known, exists := byGroup[group]; !exists || isShorter(name, known.Name) {
				byGroup[group] = SplitName{name, hosts}
			}
		}
	}

	for _, n := range d.networks {
		add(n.byName)
		add(n.tasks)
	}

	return slices.Collect(maps.Values(byGroup))
}

// withLocalData returns the hosts of the containers that have local data, and a key that identifies these containers in all
// networks.
func withLocalData(containers []entry) (hosts []cluster.HostID, group string) {
	var members []string

	for _, c := range containers {
		if c.localData {
			hosts = append(hosts, c.host)
			members = append(members, string(c.host)+"/"+c.name)
		}
	}

	slices.Sort(hosts)
	slices.Sort(members)

	return slices.Compact(hosts), strings.Join(members, " ")
}

func isShorter(a, b string) bool { return cmp.Or(len(a)-len(b), cmp.Compare(a, b)) < 0 }
