package engine

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"
)

// Endpoint is the engine's view of a container's connection to a network.
type Endpoint struct {
	ID          string            // Docker endpoint ID
	Network     string            // Docker network ID
	NetworkName string            // as shown by docker network ls
	Container   string            // container ID
	Name        string            // container name, as shown by docker ps
	Names       []string          // DNS names on this network; the first is used for reverse lookups
	Services    []string          // names of the container's service that are not among Names
	Task        string            // ID of the Swarm task, if the container is one
	Links       map[string]string // --link aliases, mapped to the names of the linked containers
	Sandbox     string            // path of the container's network namespace
	NotHealthy  bool              // the health check status is starting or unhealthy, or the container is paused
	Draining    bool              // the container has received its stop signal

	rank       [4]int // sort key among the container's endpoints; see Order
	stopSignal string
	started    time.Time
}

// Order compares two endpoints of a container in the order in which Docker searches their networks for a name (moby,
// daemon/libnetwork/sandbox.go). Swarm networks come first. Ties are broken by gateway priority, then by preferring
// non-internal networks, then by the number of gateways, and finally by network name.
func Order(a, b Endpoint) int {
	return cmp.Or(slices.Compare(a.rank[:], b.rank[:]), cmp.Compare(a.NetworkName, b.NetworkName))
}

// inspection contains the fields of a container inspect response that are needed to build Endpoints.
type inspection struct {
	ID    string `json:"Id"`
	Name  string
	State struct {
		Running   bool // also true while paused or restarting
		Paused    bool
		StartedAt time.Time
		Health    struct{ Status string }
	}
	Config struct {
		StopSignal string
		Hostname   string
		Labels     map[string]string
	}
	NetworkSettings struct {
		SandboxKey string
		Networks   map[string]struct {
			EndpointID, NetworkID    string
			Aliases, DNSNames, Links []string
			Gateway, IPv6Gateway     string
			DriverOpts               map[string]string
			GwPriority               int // Docker Engine 28 and later
		}
	}
}

// inspect returns the endpoints of a container and reports whether it is running.
func (c *Client) inspect(ctx context.Context, id string) ([]Endpoint, bool, error) {
	var in inspection
	err := c.do(ctx, http.MethodGet, "/containers/"+id+"/json", nil, nil, &in)
	var failed *Error
	if errors.As(err, &failed) && failed.Status == http.StatusNotFound {
		return nil, false, nil
	}
	if err != nil || !in.State.Running {
		return nil, false, err
	}

	// Network details are needed only to order the endpoints, and to restore an alias.
	var networks []Network
	lacksAlias := func(e Endpoint) bool { return missingAlias(in.Config.Labels, e.Names) != "" }
	if len(in.NetworkSettings.Networks) > 1 || slices.ContainsFunc(in.endpoints(nil), lacksAlias) {
		networks, err = c.Networks(ctx)
	}
	return in.endpoints(networks), true, err
}

// endpoints returns the container's endpoints, sorted by ID. It omits Docker's predefined networks bridge, host and
// none, because they have no name resolution. No other network can have these names.
func (in *inspection) endpoints(networks []Network) []Endpoint {
	var out []Endpoint
	known := map[string]Network{}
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
			names = slices.Concat([]string{name}, at.Aliases, []string{shortID(in.ID), in.Config.Hostname})
		}

		ep := Endpoint{
			ID:          at.EndpointID,
			Network:     at.NetworkID,
			NetworkName: network,
			Container:   in.ID,
			Name:        name,
			Names:       distinct(names),
			Sandbox:     in.NetworkSettings.SandboxKey,
			NotHealthy:  in.State.Paused || in.State.Health.Status == "starting" || in.State.Health.Status == "unhealthy",
			Services:    serviceNames(in.Config.Labels),
			Task:        in.Config.Labels[swarmTask],
			stopSignal:  in.Config.StopSignal,
			started:     in.State.StartedAt,
		}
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

		n := known[at.NetworkID]
		if alias := missingAlias(in.Config.Labels, ep.Names); alias != "" && n.hasServiceAddress(in.Config.Labels[composeProject], alias) {
			ep.Names = append(ep.Names, alias) // Otherwise, adding a service address would leave the service without backends.
		}

		ep.rank = [4]int{-count(n.Scope == "swarm"), -at.GwPriority, count(n.Internal), -count(at.Gateway != "", at.IPv6Gateway != "")}
		out = append(out, ep)
	}
	slices.SortFunc(out, func(a, b Endpoint) int { return cmp.Compare(a.ID, b.ID) })
	return out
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

// distinct removes case-insensitive duplicates from names. It also removes the empty name and "localhost", which always
// refers to the querying container itself.
func distinct(names []string) []string {
	var out []string
	seen := map[string]bool{"": true, "localhost": true}
	for _, name := range names {
		if key := strings.ToLower(name); !seen[key] {
			seen[key] = true
			out = append(out, name)
		}
	}
	return out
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

// shortID truncates a container ID to the 12 characters that the Docker CLI shows.
func shortID(id string) string { return id[:min(12, len(id))] }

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
	var failed *Error
	if errors.As(err, &failed) && failed.Status == http.StatusNotFound {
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
