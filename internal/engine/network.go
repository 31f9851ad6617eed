package engine

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"net/url"
	"regexp"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/container"
)

// changeTimeout limits requests such as creating or removing a network, during which the engine calls the driver
// several times.
const changeTimeout = time.Minute

// ErrInUse is returned when the engine refuses to remove a network because running containers use it.
var ErrInUse = errors.New("the network is in use by containers")

// Network is a Docker network with all parameters that are needed to create it. String values are exactly as the user
// entered them.
type Network struct {
	ID         string `json:"Id,omitempty"`
	Name       string
	Driver     string
	Scope      string `json:",omitempty"` // local, or swarm for a Swarm network
	EnableIPv4 *bool  `json:",omitempty"` // nil means true
	EnableIPv6 bool
	Internal   bool
	Attachable bool
	Ingress    bool `json:",omitempty"`
	Options    map[string]string
	Labels     map[string]string
	IPAM       IPAM
}

// IPAM is the address management configuration of a network.
type IPAM struct {
	Driver  string
	Options map[string]string `json:",omitempty"`
	Config  []IPAMConfig
}

// IPAMConfig is one subnet of a network.
type IPAMConfig struct {
	Subnet             string
	IPRange            string            `json:",omitempty"`
	Gateway            string            `json:",omitempty"`
	AuxiliaryAddresses map[string]string `json:",omitempty"`
}

// Networks lists all networks of the engine.
func (c *Client) Networks(ctx context.Context) ([]Network, error) {
	var out []Network
	return out, c.call(ctx, http.MethodGet, "/networks", nil, nil, &out)
}

// Subnets returns the subnets of all networks of the engine. It does not wait for an engine that is booting.
func (c *Client) Subnets(ctx context.Context) (subnets []netip.Prefix, err error) {
	if c.Booting(ctx) {
		return nil, ErrBooting
	}

	networks, err := c.Networks(ctx)
	for _, n := range networks {
		for _, config := range n.IPAM.Config {
			if p, err := netip.ParsePrefix(config.Subnet); err == nil {
				subnets = append(subnets, p)
			}
		}
	}

	return subnets, err
}

// CreateNetwork creates a network and returns its ID. The engine rejects a name that is already in use.
func (c *Client) CreateNetwork(ctx context.Context, n Network) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()
	var made struct{ ID string }
	err := c.do(ctx, http.MethodPost, "/networks/create", nil, struct {
		Network
		CheckDuplicate bool // otherwise, Docker Engine before 25 allows duplicate names
	}{n, true}, &made)
	return made.ID, err
}

// NetworkUsed reports whether any container, running or stopped, is configured to use a network. A container that has
// never started refers to the network only by name.
func (c *Client) NetworkUsed(ctx context.Context, id, name string) (byID, byName bool, err error) {
	filters, err := json.Marshal(map[string]map[string]bool{"network": {name: true}})
	if err != nil {
		return false, false, err
	}
	var containers []struct {
		NetworkSettings struct {
			Networks map[string]struct{ NetworkID string }
		}
	}
	if err := c.call(ctx, http.MethodGet, "/containers/json", url.Values{"all": {"1"}, "filters": {string(filters)}}, nil, &containers); err != nil {
		return false, false, fmt.Errorf("list containers: %w", err)
	}
	for _, ctr := range containers {
		if at, ok := ctr.NetworkSettings.Networks[name]; ok {
			byID, byName = byID || at.NetworkID == id, byName || at.NetworkID == ""
		}
	}
	return byID, byName, nil
}

// PendingNetworks returns all networks that a container will join when it starts, with the gateways that Docker's own drivers
// will provide. It returns no networks for a running container. It works while the engine is starting the container, because
// listing containers, unlike inspecting one, does not wait for the container's lock.
func (c *Client) PendingNetworks(ctx context.Context, name string) (networks []container.Network, err error) {
	filters, err := json.Marshal(map[string]map[string]bool{"name": {"^/?" + regexp.QuoteMeta(name) + "$": true}})
	if err != nil {
		return nil, err
	}
	var containers []struct {
		State           string
		NetworkSettings struct {
			Networks map[string]struct{ GwPriority int }
		}
	}
	if err := c.call(ctx, http.MethodGet, "/containers/json", url.Values{"all": {"1"}, "filters": {string(filters)}}, nil, &containers); err != nil {
		return nil, fmt.Errorf("list containers: %w", err)
	}
	if len(containers) != 1 || containers[0].State == "running" || containers[0].State == "paused" {
		return nil, nil
	}
	listed, err := c.Networks(ctx)
	for _, n := range listed {
		if at, awaited := containers[0].NetworkSettings.Networks[n.Name]; awaited {
			hasGateway := slices.Contains([]string{"bridge", "macvlan", "ipvlan"}, n.Driver) && !n.Internal
			networks = append(networks, container.Network{
				ID: n.ID, Name: n.Name, Priority: at.GwPriority, HasIPv4Gateway: hasGateway, HasIPv6Gateway: hasGateway && n.EnableIPv6,
			})
		}
	}
	return networks, err
}

// RemoveNetwork removes a network. It returns ErrInUse if containers use the network, and nil if the network does not
// exist.
func (c *Client) RemoveNetwork(ctx context.Context, id string) error {
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()
	err := c.do(ctx, http.MethodDelete, "/networks/"+id, nil, nil, nil)
	if failed, ok := errors.AsType[*Error](err); ok {
		switch failed.Status {
		case http.StatusNotFound:
			return nil
		case http.StatusForbidden, http.StatusConflict:
			return fmt.Errorf("%w: %w", ErrInUse, err)
		}
	}
	return err
}

// matchesNothing is a prune filter that requires a label both to exist and not to exist.
const matchesNothing = `{"label": {"isthmus.none": true}, "label!": {"isthmus.none": true}}`

// IsPruning reports whether the engine is running a prune. The engine runs one prune at a time, and refuses another with
// the status 409 (moby, daemon/prune.go), so IsPruning requests a prune that removes nothing. Calls must not overlap.
func (c *Client) IsPruning(ctx context.Context) (bool, error) {
	err := c.do(ctx, http.MethodPost, "/networks/prune", url.Values{"filters": {matchesNothing}}, nil, nil)
	if refusal, isAnswer := errors.AsType[*Error](err); isAnswer {
		return refusal.Status == http.StatusConflict, nil
	}

	return false, err
}

// DriverName returns the name of the enabled managed plugin that serves the given socket, or "" if there is none.
func (c *Client) DriverName(ctx context.Context, socket string) (string, error) {
	plugins, err := c.Plugins(ctx)
	if err != nil {
		return "", err
	}
	for _, p := range plugins {
		if p.Enabled && p.Config.Interface.Socket == socket {
			return p.Name, nil
		}
	}
	return "", nil
}
