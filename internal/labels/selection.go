package labels

import (
	"fmt"
	"maps"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
)

// Network is a network that has readers, as the host of a reader knows it.
type Network struct {
	ID, Name string // in the local engine
	Internal bool
	IsShared bool
}

// Selection divides the containers of a network for one reader.
type Selection struct {
	Reader     Reader
	Containers []Container

	// The reader does not see these containers.
	Unpublished []container.Member // their hosts publish other labels, or none
	Unreported  []container.Member // their engines have not reported them
	TooLarge    []container.Member
	Superseded  []Container // see omitCaddyConflicts

	Clashing []Container // see closeCaddySnippets
}

// Select returns what a reader sees of the containers in a network.
func Select(n Network, reader Reader, members []container.Member) (s Selection) {
	s.Reader = reader

	routesOf := map[int]string{} // the draining, unreachable and failed containers, by their index in s.Containers
	isServed := map[string]bool{}

	for _, m := range members {
		l, isPublished := Decode(m.Record)
		isAccepted := n.accepts(reader, l.Options.PrefixesOf(reader.Name))

		switch {
		case m.IsFailed && !isAccepted:
		case !isPublished && !m.HasAllNames():
			s.Unreported = append(s.Unreported, m)
		case l.TooLarge:
			s.TooLarge = append(s.TooLarge, m)
		case !isAccepted:
			s.Unpublished = append(s.Unpublished, m)
		default:
			c := newContainer(n, m, l, reader.Prefixes)

			switch routes := reader.Prefixes.routesOf(c.Labels); {
			case m.IsFailed || m.IsUnreachable || m.Readiness() == container.Draining:
				routesOf[len(s.Containers)] = routes
			case m.Readiness() == container.Ready:
				isServed[routes] = routes != ""
			}

			s.Containers = append(s.Containers, c)
		}
	}

	// The backends of a proxy need no common name, so equal labels also identify the replacement of such a container.
	for i, routes := range routesOf {
		if isServed[routes] {
			s.Containers[i].IsListed = false
		}
	}

	if reader.Prefixes.match("caddy") {
		s.omitCaddyConflicts()
		s.closeCaddySnippets()
		s.removeFailedUpstreams()
	}

	return s
}

// accepts reports whether a host that publishes the given prefixes for a reader provides all the labels that the reader needs.
// In a shared network, the hosts differ only during an update. The smaller selection is then the old or the new value.
func (n Network) accepts(reader Reader, published Prefixes) bool {
	isBeingUpdated := n.IsShared && published != nil && reader.Prefixes.Covers(published)

	return isBeingUpdated || published.Covers(reader.Prefixes)
}

// routesOf returns a text that is equal for containers with the same labels, or "" if no label matches.
func (p Prefixes) routesOf(labels map[string]string) string {
	if !slices.ContainsFunc(slices.Collect(maps.Keys(labels)), p.match) {
		return ""
	}

	return fmt.Sprintf("%q", labels) // The keys are sorted.
}

// Listed returns the number of running containers in the reader's list.
func (s Selection) Listed() (count int) {
	for _, c := range s.Containers {
		if c.IsListed && !c.IsFailed {
			count++
		}
	}

	return count
}

// HasName reports whether a container has the name of a reader. The names are those of the backends of a service address.
func (r Reader) HasName(record cluster.Record) bool {
	return slices.Contains(container.DNSNames(record), r.Name) || slices.Contains(container.TaskNames(record), r.Name)
}

// ReaderStatus describes a reader in reports. It contains no labels.
type ReaderStatus struct {
	Name       string   `json:"name"`
	Prefixes   Prefixes `json:"prefixes"`
	Containers []string `json:"containers"` // the containers that have the name, as "NAME on HOST"
	Sees       int      `json:"sees"`       // the number of containers that a reader on this host lists
}
