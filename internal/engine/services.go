package engine

import (
	"context"
	"fmt"
	"net/http"
	"net/netip"
	"slices"
	"strings"
)

// Labels that Compose and Swarm put on their containers.
const (
	composeService = "com.docker.compose.service"
	composeProject = "com.docker.compose.project"
	composeOneOff  = "com.docker.compose.oneoff"
	composeVersion = "com.docker.compose.version"
	composeFiles   = "com.docker.compose.project.config_files"
	swarmService   = "com.docker.swarm.service.name"
	swarmTask      = "com.docker.swarm.task.id"
	swarmStack     = "com.docker.stack.namespace"
)

// serviceNames returns the names of a container's service that are not DNS names of the container itself. The label
// composeService alone proves nothing, because containers inherit it from images that Compose has built.
func serviceNames(labels map[string]string) []string {
	if name := labels[swarmService]; name != "" {
		return distinct([]string{name, strings.TrimPrefix(name, labels[swarmStack]+"_")})
	}
	if labels[composeOneOff] == "True" { // docker compose run
		return distinct([]string{labels[composeService]})
	}

	return nil
}

// missingAlias returns the name of a container's Compose service if names lacks it. When Compose recreates an edited
// network, it connects the existing containers without their aliases (pkg/compose/executor_ops.go).
func missingAlias(labels map[string]string, names []string) string {
	service := labels[composeService]
	if labels[composeOneOff] != "False" || slices.ContainsFunc(names, func(name string) bool { return strings.EqualFold(name, service) }) {
		return ""
	}

	return service
}

// hasServiceAddress reports whether the network belongs to a Compose project, and has an address for one of its services.
func (n Network) hasServiceAddress(project, service string) bool {
	for key := range n.Options {
		if strings.EqualFold(key, "vip."+service) {
			return n.Labels[composeProject] == project
		}
	}

	return false
}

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

// ComposeContainer is a running container that Compose has created.
type ComposeContainer struct {
	Name, Service string
	Version       string                       // of Compose
	Files         []string                     // paths on the machine on which Compose ran
	DriverOpts    map[string]map[string]string // by network ID
}

// ComposeContainers returns the running containers of Compose that are on a network whose ID satisfies matches. It omits
// containers that cannot be inspected.
func (c *Client) ComposeContainers(ctx context.Context, matches func(networkID string) bool) (out []ComposeContainer, err error) {
	listed, err := c.listAll(ctx, map[string][]string{"label": {composeFiles}, "status": {"running", "paused"}})

	for _, l := range listed {
		if !slices.ContainsFunc(l.networkIDs(nil), matches) {
			continue
		}

		var in inspection
		if c.call(ctx, http.MethodGet, "/containers/"+l.ID+"/json", nil, nil, &in) != nil {
			continue
		}

		found := ComposeContainer{
			Name:       strings.TrimPrefix(in.Name, "/"),
			Service:    in.Config.Labels[composeService],
			Version:    in.Config.Labels[composeVersion],
			Files:      strings.Split(in.Config.Labels[composeFiles], ","),
			DriverOpts: map[string]map[string]string{},
		}
		for _, at := range in.NetworkSettings.Networks {
			found.DriverOpts[at.NetworkID] = at.DriverOpts
		}

		out = append(out, found)
	}

	return out, err
}
