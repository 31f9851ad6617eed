package engine

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
)

// Attached returns the names of all containers, running or not, that are connected to one of the networks.
func (c *Client) Attached(ctx context.Context, networks []Network) ([]string, error) {
	var containers []struct {
		Names           []string
		NetworkSettings struct {
			Networks map[string]struct{ NetworkID string }
		}
	}
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()
	if err := c.do(ctx, http.MethodGet, "/containers/json", url.Values{"all": {"1"}}, nil, &containers); err != nil {
		return nil, fmt.Errorf("list containers: %w", err)
	}
	var names []string
	for _, ctr := range containers {
		attached := false
		for key, at := range ctr.NetworkSettings.Networks {
			// A container that has never started has only the reference that the user entered, which is a name or a
			// prefix of the ID.
			attached = attached || slices.ContainsFunc(networks, func(n Network) bool {
				return at.NetworkID == n.ID || n.isCalled(key)
			})
		}
		for _, name := range ctr.Names {
			if name = strings.TrimPrefix(name, "/"); attached && !strings.Contains(name, "/") { // Names with a slash are --link aliases.
				names = append(names, name)
			}
		}
	}
	slices.Sort(names)
	return names, nil
}
