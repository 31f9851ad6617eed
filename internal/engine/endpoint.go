package engine

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
)

// Endpoint is the engine's view of a container's connection to a network.
type Endpoint struct {
	ID          string            // Docker endpoint ID
	Network     string            // Docker network ID
	NetworkName string            // as shown by docker network ls
	Links       map[string]string // --link aliases, mapped to the names of the linked containers
	Sandbox     string            // path of the container's network namespace
	ResolvConf  string            // path of the container's resolv.conf, as the engine sees it
	Started     time.Time         // when the container started
	Publication container.Publication
	container.Report

	// Guests are the other containers in the network namespace, oldest first. They have no ID and no network of their own.
	Guests []Endpoint

	rank  [4]int // sort key among the container's endpoints; see Order
	owner string // of a guest: the ID or name of the container whose namespace it has joined
}

// Order compares two endpoints of a container in the order in which Docker searches their networks for a name (moby,
// daemon/libnetwork/sandbox.go). Swarm networks come first. Ties are broken by gateway priority, then by preferring
// non-internal networks, then by the number of gateways, and finally by network name.
func Order(a, b Endpoint) int {
	return cmp.Or(slices.Compare(a.rank[:], b.rank[:]), cmp.Compare(a.NetworkName, b.NetworkName))
}

// inspection contains the fields of a container inspect response that are needed to build Endpoints.
type inspection struct {
	version apiVersion // of the response

	ID      string `json:"Id"`
	Name    string
	Image   string
	Created Lenient[time.Time]
	Mounts  []mount
	State   struct {
		Running   bool // also true while paused or restarting
		Paused    bool
		StartedAt Lenient[time.Time]
		Health    struct{ Status string }
	}
	Config struct {
		StopSignal  string
		StopTimeout *int
		Hostname    string
		Labels      map[string]string

		ExposedPorts map[container.Port]struct{}
	}
	HostConfig struct {
		NetworkMode     string
		VolumesFrom     []string
		PublishAllPorts bool
		PortBindings    portBindings
	}
	ResolvConfPath  string
	NetworkSettings struct {
		SandboxKey string
		Ports      portBindings // empty if isthmus publishes the ports
		Networks   map[string]struct {
			EndpointID, NetworkID    string
			Aliases, DNSNames, Links []string
			Gateway, IPv6Gateway     string
			DriverOpts               map[string]string
			GwPriority               int // Docker Engine 28 and later
		}
	}
}

// datedNetwork is a network with the time of its creation.
type datedNetwork struct {
	Network
	Created Lenient[time.Time]
}

// inspected is the result of an inspection. It is zero if the container does not exist.
type inspected struct {
	container Container
	isRunning bool
	endpoints []Endpoint // or the container as a guest
}

func (c *Client) inspect(ctx context.Context, id string) (inspected, error) {
	var in inspection
	err := c.do(ctx, http.MethodGet, "/containers/"+id+"/json", nil, nil, &in)
	if isNotFound(err) {
		return inspected{}, nil
	}
	if err != nil || !in.State.Running {
		return inspected{container: in.container()}, err
	}

	endpoints, err := c.endpointsOf(ctx, in)

	return inspected{in.container(), true, endpoints}, err
}

func (in *inspection) container() Container {
	c := newContainer(strings.TrimPrefix(in.Name, "/"), in.Config.Labels, in.Mounts)
	if c.IsCompose {
		c.Options = map[string]map[string]string{}
	}

	for key, at := range in.NetworkSettings.Networks {
		c.Networks[key] = Connection{at.NetworkID, at.EndpointID}
		if c.IsCompose && len(at.DriverOpts) > 0 {
			c.Options[key] = at.DriverOpts
		}
	}

	return c
}

// endpointsOf returns the endpoints of a running container, or the container as a guest.
func (c *Client) endpointsOf(ctx context.Context, in inspection) (_ []Endpoint, err error) {
	if last := c.version.Load(); last != nil {
		in.version = *last
	}

	if g, isGuest := in.guest(); isGuest {
		g.Data = c.localData(ctx, &in)
		return []Endpoint{g}, nil
	}

	dependsOnLabels := slices.ContainsFunc(in.endpoints(nil, nil), func(e Endpoint) bool { return e.DependsOnLabels() })
	needsOrder := len(in.NetworkSettings.Networks) > 1

	var networks []datedNetwork
	if dependsOnLabels || needsOrder {
		if err := c.call(ctx, http.MethodGet, "/networks", nil, nil, &networks); err != nil {
			return nil, err
		}
	}

	var imageLabels map[string]string
	if dependsOnLabels {
		if imageLabels, err = c.imageLabels(ctx, in.Image); err != nil {
			return nil, err
		}
	}

	endpoints := in.endpoints(networks, imageLabels)
	if len(endpoints) > 0 {
		data := c.localData(ctx, &in)
		for i := range endpoints {
			endpoints[i].Data = data
		}
	}

	return endpoints, nil
}

func isNotFound(err error) bool {
	failed, ok := errors.AsType[*Error](err)

	return ok && failed.Status == http.StatusNotFound
}

// imageLabels returns the labels of an image, or nil if the engine cannot read the image. With the containerd image store,
// a running container can outlive its image.
func (c *Client) imageLabels(ctx context.Context, id string) (map[string]string, error) {
	var image struct {
		Config struct{ Labels map[string]string }
	}

	err := c.do(ctx, http.MethodGet, "/images/"+id+"/json", nil, nil, &image)
	if _, isRefusal := errors.AsType[*Error](err); isRefusal {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("inspect image %s: %w", id, err)
	}
	if image.Config.Labels == nil {
		return map[string]string{}, nil
	}

	return image.Config.Labels, nil
}

// endpoints returns the container's endpoints, sorted by ID. It omits Docker's predefined networks bridge, host and
// none, because they have no name resolution. No other network can have these names.
func (in *inspection) endpoints(networks []datedNetwork, imageLabels map[string]string) []Endpoint {
	var out []Endpoint
	known := map[string]datedNetwork{}
	for _, n := range networks {
		known[n.ID] = n
	}
	name := strings.TrimPrefix(in.Name, "/")
	for network, at := range in.NetworkSettings.Networks {
		if at.EndpointID == "" || network == "bridge" || network == "host" || network == "none" {
			continue
		}

		// Engines before 25 report no DNSNames. After a restart with live-restore, a renamed container has its old DNSNames.
		names := at.DNSNames
		if len(names) == 0 || names[0] != name {
			names = slices.Concat([]string{name}, at.Aliases, []string{cluster.ShortID(in.ID), in.Config.Hostname})
		}

		n := known[at.NetworkID]
		ep := Endpoint{
			ID:          at.EndpointID,
			Network:     at.NetworkID,
			NetworkName: network,
			Sandbox:     in.NetworkSettings.SandboxKey,
			ResolvConf:  in.ResolvConfPath,
			Started:     in.State.StartedAt.Value,
			Publication: in.publication(),
			Report:      in.report(),
		}

		ep.Names = container.Distinct(names)
		ep.Aliases = at.Aliases
		ep.ImageLabels = imageLabels
		ep.NetworkLabels = n.Labels
		ep.NetworkOptions = n.Options
		ep.IsNetworkNewer = n.Created.Value.After(in.Created.Value)

		for _, link := range at.Links { // CONTAINER:NAME, CONTAINER, or /CONTAINER:/OWN/NAME
			called, given, found := strings.Cut(link, ":")
			if !found {
				given = link
			}
			if ep.Links == nil {
				ep.Links = map[string]string{}
			}
			ep.Links[given[strings.LastIndexByte(given, '/')+1:]] = strings.TrimPrefix(called, "/")
		}

		ep.rank = [4]int{-count(n.Scope == "swarm"), -at.GwPriority, count(n.Internal), -count(at.Gateway != "", at.IPv6Gateway != "")}
		out = append(out, ep)
	}
	slices.SortFunc(out, func(a, b Endpoint) int { return cmp.Compare(a.ID, b.ID) })
	return out
}

// report returns the facts that are the same in all networks of the container.
func (in *inspection) report() container.Report {
	return container.Report{
		Container:   in.ID,
		Name:        strings.TrimPrefix(in.Name, "/"),
		VolumesFrom: in.HostConfig.VolumesFrom,
		Labels:      in.Config.Labels,
		Ports:       container.LowestPorts(slices.Collect(maps.Keys(in.Config.ExposedPorts))),
		Created:     in.Created.Value,
		Health:      in.State.Health.Status,
		Paused:      in.State.Paused,
		StopSignal:  in.Config.StopSignal,
		StopTimeout: in.Config.StopTimeout,
	}
}

// count returns the number of arguments that are true.
func count(facts ...bool) (n int) {
	for _, is := range facts {
		if is {
			n++
		}
	}
	return n
}

// without returns the endpoints that are not on the given network.
func without(endpoints []Endpoint, network string) []Endpoint {
	var out []Endpoint
	for _, ep := range endpoints {
		if ep.Network != network {
			out = append(out, ep)
		}
	}
	return out
}

// containerName matches valid container names (moby, daemon/names/names.go), which include container IDs.
var containerName = regexp.MustCompile(`^[a-zA-Z0-9][a-zA-Z0-9_.-]*$`)

// IsRunning reports whether the container with the given name or ID is running. ok is false if there is no such
// container.
func (c *Client) IsRunning(ctx context.Context, name string) (running, ok bool, err error) {
	if !containerName.MatchString(name) {
		return false, false, nil
	}
	var in inspection
	err = c.call(ctx, http.MethodGet, "/containers/"+name+"/json", nil, nil, &in)
	if isNotFound(err) {
		return false, false, nil
	}
	return in.State.Running, err == nil, err
}

// PublishedPort is a container port to which the engine itself forwards a host port.
type PublishedPort struct {
	Name    string // container name; empty if no container publishes the host port
	Port    uint16
	Sandbox string
}

// Published returns the running container that publishes a host port.
func (c *Client) Published(ctx context.Context, proto string, port uint16) (PublishedPort, error) {
	filter, _ := json.Marshal(map[string][]string{"publish": {fmt.Sprintf("%d/%s", port, proto)}})
	var listed []struct {
		ID    string `json:"Id"`
		Names []string
		Ports []struct {
			PrivatePort, PublicPort uint16
			Type                    string
		}
	}
	if err := c.call(ctx, http.MethodGet, "/containers/json", url.Values{"filters": {string(filter)}}, nil, &listed); err != nil {
		return PublishedPort{}, err
	}
	for _, l := range listed {
		for _, p := range l.Ports {
			if p.PublicPort != port || p.Type != proto || len(l.Names) == 0 {
				continue
			}
			var in inspection
			err := c.call(ctx, http.MethodGet, "/containers/"+l.ID+"/json", nil, nil, &in)
			return PublishedPort{strings.TrimPrefix(l.Names[0], "/"), p.PrivatePort, in.NetworkSettings.SandboxKey}, err
		}
	}
	return PublishedPort{}, nil
}
