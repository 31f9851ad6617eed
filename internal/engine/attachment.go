package engine

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/container"
)

// Attachments lists the attachments of all containers. It works while the engine is starting a container, and does not
// wait for an engine that is booting.
func (c *Client) Attachments(ctx context.Context) ([]container.Attachment, error) {
	if c.Booting(ctx) {
		return nil, ErrBooting
	}

	containers, err := c.listAll(ctx, map[string][]string{})
	if err != nil {
		return nil, err
	}

	networks, err := c.Networks(ctx)
	if err != nil {
		return nil, err
	}

	v := View{Containers: map[string]Container{}, Networks: byID(networks)}
	for _, c := range containers {
		v.Containers[c.ID] = c.container()
	}

	return v.Attachments(), nil
}

// Attachments returns the attachments of all containers in the view.
func (v View) Attachments() (out []container.Attachment) {
	networks := slices.Collect(maps.Values(v.Networks))

	for _, id := range slices.Sorted(maps.Keys(v.Containers)) {
		c := v.Containers[id]
		out = append(out, container.Attachment{Container: id, Name: c.Name})

		for key, at := range c.Networks {
			n := networkCalled(key, at.NetworkID, networks)
			out = append(out, container.Attachment{
				Container:   id,
				Name:        c.Name,
				Network:     n.ID,
				NetworkName: n.Name,
				Endpoint:    at.EndpointID,
				ComposeKey:  n.ComposeKey(),
				IsInternal:  n.Internal,
				IsIngress:   n.Ingress,
				IsCompose:   c.IsCompose,
				IsNew:       at.NetworkID == "",
			})
		}
	}

	return out
}

// networkCalled returns the network to which a key in the networks of a container refers. Engines before 25 allow duplicate
// names, so it prefers the network in which the container has last run.
func networkCalled(key, lastID string, networks []Network) Network {
	for _, matches := range []func(Network) bool{
		func(n Network) bool { return n.ID == lastID && n.Name == key },
		func(n Network) bool { return n.isCalled(key) },
		func(n Network) bool { return strings.HasPrefix(n.ID, key) },
	} {
		if i := slices.IndexFunc(networks, matches); i >= 0 {
			return networks[i]
		}
	}

	return Network{Name: key} // A worker learns of a Swarm network only when a container joins it.
}

// isCalled reports whether a key in the networks of a container refers to n. Until the container starts, the key is the
// name or ID prefix that the user entered.
func (n Network) isCalled(key string) bool {
	isIDPrefix := len(key) >= 12 && strings.HasPrefix(n.ID, key)

	return key == n.Name || isIDPrefix
}

func (s containerSummary) name() string {
	for _, name := range s.Names {
		if name = strings.TrimPrefix(name, "/"); !strings.Contains(name, "/") {
			return name
		}
	}

	return ""
}
