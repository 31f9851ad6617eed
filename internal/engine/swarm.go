package engine

import (
	"context"
	"fmt"
	"net/http"
	"net/netip"
)

// TaskAliases returns the aliases of a Swarm task by network ID. Only the engine of a manager knows them.
func (c *Client) TaskAliases(ctx context.Context, id string) (map[string][]string, error) {
	if !containerName.MatchString(id) {
		return nil, fmt.Errorf("invalid task ID %q", id)
	}

	var task struct {
		Spec struct {
			Networks []struct {
				Target  string
				Aliases []string
			}
		}
	}
	if err := c.call(ctx, http.MethodGet, "/tasks/"+id, nil, nil, &task); err != nil {
		return nil, fmt.Errorf("inspect task %s: %w", id, err)
	}

	aliases := map[string][]string{}
	for _, n := range task.Spec.Networks {
		aliases[n.Target] = n.Aliases
	}

	return aliases, nil
}

// SwarmManagers returns the addresses of the managers of the engine's swarm.
func (c *Client) SwarmManagers(ctx context.Context) (addrs []netip.Addr, err error) {
	var info struct {
		Swarm struct{ RemoteManagers []struct{ Addr string } }
	}
	err = c.call(ctx, http.MethodGet, "/info", nil, nil, &info)

	for _, m := range info.Swarm.RemoteManagers {
		if at, err := netip.ParseAddrPort(m.Addr); err == nil {
			addrs = append(addrs, at.Addr())
		}
	}

	return addrs, err
}
