package engine

import (
	"context"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/container"
)

// Attachments returns the attachments of all containers. It works while the engine is starting a container, and does not
// wait for an engine that is booting.
func (c *Client) Attachments(ctx context.Context) (out []container.Attachment, err error) {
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

	for _, ctr := range containers {
		out = append(out, container.Attachment{Container: ctr.ID, Name: ctr.name()})

		for key, at := range ctr.NetworkSettings.Networks {
			i := slices.IndexFunc(networks, func(n Network) bool { return n.isCalled(key) })
			if i < 0 {
				i = slices.IndexFunc(networks, func(n Network) bool { return strings.HasPrefix(n.ID, key) })
			}
			if i < 0 { // A worker learns of a Swarm network only when a container joins it.
				out = append(out, container.Attachment{Container: ctr.ID, Name: ctr.name(), NetworkName: key})
				continue
			}

			out = append(out, container.Attachment{
				Container:   ctr.ID,
				Name:        ctr.name(),
				Network:     networks[i].ID,
				NetworkName: networks[i].Name,
				Endpoint:    at.EndpointID,
				ComposeKey:  networks[i].ComposeKey(),
				IsInternal:  networks[i].Internal,
				IsIngress:   networks[i].Ingress,
				IsCompose:   ctr.Labels[container.ComposeHash] != "",
				IsNew:       at.NetworkID == "",
			})
		}
	}

	return out, nil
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
