package engine

import (
	"context"
	"errors"
	"fmt"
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

// composeEvents is the filter for the containers of Compose.
const composeEvents = `{"type": {"container": true}, "event": {"create": true, "start": true, "destroy": true},
	"label": {"` + container.ComposeHash + `": true}}`

// FollowComposeOptions passes the options of all Compose containers to handle, and then those of each new container. A driver
// receives these options only if the container starts. handle is also called, without options, when such a container starts
// or is removed. FollowComposeOptions runs until it fails or ctx is canceled.
func (c *Client) FollowComposeOptions(ctx context.Context, handle func([]container.EndpointOptions) error) error {
	hasListed := false

	for {
		err := c.watch(ctx, composeEvents, func(e event) error {
			if e.Action == "create" {
				return c.handleOptions(ctx, []containerSummary{{ID: e.Actor.ID}}, handle)
			}
			if hasListed {
				return handle(nil)
			}

			listed, err := c.listAll(ctx, map[string][]string{"label": {container.ComposeHash}})
			if err != nil {
				return err
			}
			hasListed = true

			return c.handleOptions(ctx, listed, handle)
		})
		if err != nil {
			return err
		}
	}
}

// handleOptions inspects containers. A container that cannot be inspected does not hide the options of the others.
func (c *Client) handleOptions(ctx context.Context, containers []containerSummary, handle func([]container.EndpointOptions) error) error {
	var found []container.EndpointOptions
	var errs []error

	for _, ctr := range containers {
		var in inspection

		limited, cancel := context.WithTimeout(ctx, inspectTimeout)
		err := c.do(limited, http.MethodGet, "/containers/"+ctr.ID+"/json", nil, nil, &in)
		cancel()

		if err != nil && !isNotFound(err) {
			errs = append(errs, fmt.Errorf("inspect container %s: %w", cluster.ShortID(ctr.ID), err))
		}

		for name, at := range in.NetworkSettings.Networks {
			found = append(found, container.EndpointOptions{Container: ctr.ID, NetworkName: name, Options: at.DriverOpts})
		}
	}

	return errors.Join(append(errs, handle(found))...)
}
