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
)

// Endpoint is a container on a network, as the engine knows it.
type Endpoint struct {
	ID          string            // Docker's endpoint id
	Network     string            // Docker's network id
	NetworkName string            // as docker network ls has it
	Container   string            // its id
	Name        string            // its name, as docker ps has it
	Names       []string          // by which others find it on this network; the first is for reverse look-ups
	Links       map[string]string // names that the container gave to others with --link, and what these are called
	Sandbox     string            // path of its network namespace
	Waiting     bool              // it has a health check that has not passed: it is starting, or unhealthy

	rank [4]int // among the endpoints of the container, see Order
}

// Order compares endpoints of one container. Docker looks for a name in its networks in this order (moby,
// daemon/libnetwork/sandbox.go): those of a swarm first, then by priority, those with a way out, those with more gateways,
// and by name.
func Order(a, b Endpoint) int {
	return cmp.Or(slices.Compare(a.rank[:], b.rank[:]), cmp.Compare(a.NetworkName, b.NetworkName))
}

// inspection has those fields of an inspected container that endpoints need.
type inspection struct {
	ID    string `json:"Id"`
	Name  string
	State struct {
		Running bool // or paused, or about to be started again
		Health  struct{ Status string }
	}
	Config          struct{ Hostname string }
	NetworkSettings struct {
		SandboxKey string
		Networks   map[string]struct {
			EndpointID, NetworkID    string
			Aliases, DNSNames, Links []string
			Gateway, IPv6Gateway     string
			GwPriority               int // from engine 28 on
		}
	}
}

// inspect returns the endpoints of a container, and whether it runs.
func (c *Client) inspect(ctx context.Context, id string) ([]Endpoint, bool, error) {
	var in inspection
	err := c.exchange(ctx, http.MethodGet, "/containers/"+id+"/json", nil, nil, &in)
	var failed *Error
	if errors.As(err, &failed) && failed.Status == http.StatusNotFound {
		return nil, false, nil
	}
	if err != nil || !in.State.Running {
		return nil, false, err
	}
	var networks []Network
	if len(in.NetworkSettings.Networks) > 1 { // else there is no order
		networks, err = c.Networks(ctx)
	}
	return in.endpoints(networks), true, err
}

// endpoints returns those of a container, sorted. Docker's networks bridge, host and none, whose names no other network can
// have, are left out: nothing is found there by name.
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
		names := at.DNSNames
		if len(names) == 0 { // before engine 25
			names = slices.Concat([]string{name}, at.Aliases, []string{short(in.ID), in.Config.Hostname})
		}
		ep := Endpoint{
			ID: at.EndpointID, Network: at.NetworkID, NetworkName: network, Container: in.ID, Name: name, Names: distinct(names),
			Sandbox: in.NetworkSettings.SandboxKey, Waiting: in.State.Health.Status == "starting" || in.State.Health.Status == "unhealthy",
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
		ep.rank = [4]int{-count(n.Scope == "swarm"), -at.GwPriority, count(n.Internal), -count(at.Gateway != "", at.IPv6Gateway != "")}
		out = append(out, ep)
	}
	slices.SortFunc(out, func(a, b Endpoint) int { return cmp.Compare(a.ID, b.ID) })
	return out
}

// count says how many are true.
func count(facts ...bool) (n int) {
	for _, is := range facts {
		if is {
			n++
		}
	}
	return n
}

// distinct leaves out names that DNS takes for one of those before, and those that a container has for itself.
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

// without returns the endpoints that are not on a network.
func without(endpoints []Endpoint, network string) []Endpoint {
	var out []Endpoint
	for _, ep := range endpoints {
		if ep.Network != network {
			out = append(out, ep)
		}
	}
	return out
}

// short is how users know the id of a container.
func short(id string) string { return id[:min(12, len(id))] }

// containerName is what Docker takes for one (moby, daemon/names/names.go), ids included.
var containerName = regexp.MustCompile(`^[a-zA-Z0-9][a-zA-Z0-9_.-]*$`)

// Runs reports whether a container runs, by its name or id. ok is false if the engine has none that is called so.
func (c *Client) Runs(ctx context.Context, name string) (running, ok bool, err error) {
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

// PublishedPort is the port of a container to which the engine itself leads a port of the host.
type PublishedPort struct {
	Name    string // of the container; empty: nobody has the host's port
	Port    uint16
	Sandbox string
}

// Published finds the running container that has a port of the host.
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
