package engine

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"time"
)

// createTime bounds the making and removing of a network, within which the engine calls the driver several times.
const createTime = time.Minute

// ErrInUse is why an engine does not remove a network: containers run in it.
var ErrInUse = errors.New("the network is in use by containers")

// Network is a network of the engine, with all that it is made from. Texts are as users gave them.
type Network struct {
	ID         string `json:"Id,omitempty"`
	Name       string
	Driver     string
	Scope      string `json:",omitempty"` // local, or swarm: a Swarm has it
	EnableIPv4 *bool  `json:",omitempty"` // nil: yes
	EnableIPv6 bool
	Internal   bool
	Attachable bool
	Options    map[string]string
	Labels     map[string]string
	IPAM       IPAM
}

// IPAM is where a network has its addresses from.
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

// CreateNetwork makes a network, and returns its id. The engine refuses a name that it has.
func (c *Client) CreateNetwork(ctx context.Context, n Network) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, createTime)
	defer cancel()
	var made struct{ ID string }
	err := c.exchange(ctx, http.MethodPost, "/networks/create", nil, struct {
		Network
		CheckDuplicate bool // engines before 25 allow two networks of one name otherwise
	}{n, true}, &made)
	return made.ID, err
}

// Used reports whether any container is to be in a network, running or not. One that never started knows it by name alone.
func (c *Client) Used(ctx context.Context, id, name string) (byID, byName bool, err error) {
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

// Awaits reports whether a container that does not run yet is to be in a bridge with a gateway, and lists the ids of all its
// networks. It works while the engine starts the container: a list does not wait for its lock, as an inspection does.
func (c *Client) Awaits(ctx context.Context, name string) (bridge bool, networks []string, err error) {
	filters, err := json.Marshal(map[string]map[string]bool{"name": {"^/?" + regexp.QuoteMeta(name) + "$": true}})
	if err != nil {
		return false, nil, err
	}
	var containers []struct {
		State           string
		NetworkSettings struct{ Networks map[string]struct{} }
	}
	if err := c.call(ctx, http.MethodGet, "/containers/json", url.Values{"all": {"1"}, "filters": {string(filters)}}, nil, &containers); err != nil {
		return false, nil, fmt.Errorf("list containers: %w", err)
	}
	if len(containers) != 1 || containers[0].State == "running" || containers[0].State == "paused" {
		return false, nil, nil
	}
	listed, err := c.Networks(ctx)
	for _, n := range listed {
		if _, awaited := containers[0].NetworkSettings.Networks[n.Name]; awaited {
			bridge, networks = bridge || n.Driver == "bridge" && !n.Internal, append(networks, n.ID)
		}
	}
	return bridge, networks, err
}

// RemoveNetwork removes a network, or fails with ErrInUse. One that is not there is removed.
func (c *Client) RemoveNetwork(ctx context.Context, id string) error {
	ctx, cancel := context.WithTimeout(ctx, createTime)
	defer cancel()
	err := c.exchange(ctx, http.MethodDelete, "/networks/"+id, nil, nil, nil)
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

// networkEvents are those of networks that come and go.
const networkEvents = `{"type": {"network": true}, "event": {"create": true, "destroy": true}}`

// WatchNetworks waits for the engine, and calls changed once it will miss nothing more, and whenever a network came or
// went. It returns nil after a while, to be called again: nothing else would tell a dead engine from a quiet one.
func (c *Client) WatchNetworks(ctx context.Context, changed func()) error {
	c.presence.await(ctx)
	until := time.Now().Add(renewal)
	ctx, cancel := context.WithDeadline(ctx, until.Add(grace))
	defer cancel()
	stream, err := c.events(ctx, networkEvents, until)
	if err != nil {
		return fmt.Errorf("subscribe to Docker events: %w", err)
	}
	defer stream.Close()
	changed()
	for events := json.NewDecoder(stream); ; changed() {
		var e event
		if err := events.Decode(&e); err == io.EOF && time.Until(until) < settle {
			return nil
		} else if err != nil {
			return fmt.Errorf("read Docker events: %w", err)
		}
	}
}

// DriverName is by which name the engine knows the managed plugin that serves a socket, "" if there is none.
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
