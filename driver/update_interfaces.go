package driver

import (
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
)

// recreatedContainers returns the sorted names of the local containers that get a new interface when a network changes
// from current to next. Encryption needs another VXLAN device, and the kernel deletes macvlan interfaces with their parent.
func (u *Updates) recreatedContainers(current, next intent.Network) (names []string) {
	hasMacvlans := current.Kind() == intent.Overlay && current.Options.Attach != "bridge"
	if !hasMacvlans || intent.Encrypted(current.Def) == intent.Encrypted(next.Def) {
		return nil
	}

	for _, e := range u.store.Intent().Endpoints {
		if e.Network == current.ID && e.Joined() && !e.Gone {
			names = append(names, u.containerName(e))
		}
	}

	slices.Sort(names)

	return names
}
