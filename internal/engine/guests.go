package engine

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/container"
)

// guest describes a container that has joined the network namespace of another container. The result has no ID, because the
// engine reports no network for such a container.
func (in *inspection) guest() (g Endpoint, ok bool) {
	owner, ok := strings.CutPrefix(in.HostConfig.NetworkMode, "container:")
	if !ok {
		return Endpoint{}, false
	}

	g = Endpoint{Started: in.State.StartedAt.Value, Report: in.report(), owner: owner}
	g.Names = g.GuestNames()

	return g, true
}

// addGuests adds each guest to the endpoints of its network namespace.
//
// A guest keeps the namespace that its owner had when the guest started. Going through the containers in the order of their
// starts therefore omits the guests whose owner has restarted, and finds the guests of other guests.
func addGuests(endpoints map[string]Endpoint, guests []Endpoint) {
	if len(guests) == 0 {
		return
	}

	all := slices.AppendSeq(guests, maps.Values(endpoints))
	slices.SortFunc(all, func(a, b Endpoint) int {
		return cmp.Or(a.Started.Compare(b.Started), cmp.Compare(a.Container, b.Container))
	})

	// The engine replaces the owner's name with its ID only if the owner exists when the guest is created.
	endpointsOf := map[string][]string{} // by the ID and by the name of a container

	for _, e := range all {
		ids := endpointsOf[e.owner]
		for _, id := range ids {
			owner := endpoints[id]
			e.Sandbox = owner.Sandbox
			owner.Guests = append(owner.Guests, e)
			endpoints[id] = owner
		}

		if e.owner == "" {
			ids = append(endpointsOf[e.Container], e.ID)
		}

		endpointsOf[e.Container] = ids
		endpointsOf[e.Name] = ids
	}
}

// NamespaceData returns the local data that the names of an endpoint lead to, which includes that of its guests. Replicas have
// none, and the label of one container applies to the whole namespace.
func (e *Endpoint) NamespaceData() (data []container.Storage, isReplica bool) {
	data, isReplica = e.Data, e.IsReplica()

	for _, g := range e.Guests {
		data = slices.Concat(data, g.Data)
		isReplica = isReplica || g.IsReplica()
	}

	if isReplica {
		return nil, true
	}

	return data, false
}
