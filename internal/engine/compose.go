package engine

import (
	"context"
	"net/http"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
)

// Labels that Compose puts on its containers and networks.
const (
	composeVersion = "com.docker.compose.version"
	composeFiles   = "com.docker.compose.project.config_files"
	composeNetwork = "com.docker.compose.network"
)

// ComposeKey returns the project of a network and its key in the Compose file, or "" if Compose did not create it. Unlike the
// name, the key cannot change without a change of the services that use the network.
func (n Network) ComposeKey() string {
	if n.Labels[composeNetwork] == "" {
		return ""
	}

	return n.Labels[cluster.ComposeProject] + "/" + n.Labels[composeNetwork]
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
			Service:    in.Config.Labels[container.ComposeService],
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
