package api

import (
	"net/netip"

	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/labels"
)

// apiVersion is the version that clients negotiate. The fields in this file are the same in all versions since 1.24.
const apiVersion = "1.51"

// object is a JSON object with the field names of Docker's API.
type object = map[string]any

var (
	version = object{"Platform": object{"Name": "isthmus"}, "Version": "isthmus", "ApiVersion": apiVersion, "MinAPIVersion": "1.24", "Os": "linux"}
	info    = object{"Name": "isthmus", "OSType": "linux", "Swarm": object{"LocalNodeState": "inactive"}}
)

// summaryOf returns an element of the list of containers.
func summaryOf(c labels.Container) object {
	ports := []object{}
	for _, p := range c.Ports {
		number, protocol := p.Split()
		ports = append(ports, object{"PrivatePort": number, "Type": protocol})
	}

	return object{
		"Id":              c.ID,
		"Names":           []string{"/" + c.Name},
		"Labels":          c.Labels,
		"Ports":           ports,
		"State":           stateOf(c),
		"Status":          statusOf(c),
		"HostConfig":      hostConfigOf(c),
		"NetworkSettings": object{"Networks": attachmentsOf(c)},
	}
}

// inspectionOf returns the details of a container.
func inspectionOf(c labels.Container) object {
	exposed := map[container.Port]struct{}{}
	bindings := map[container.Port]any{}
	for _, p := range c.Ports {
		exposed[p] = struct{}{}
		bindings[p] = nil
	}

	state := object{"Status": stateOf(c), "Running": true, "Paused": c.Paused}
	if health := healthOf(c); health != noHealth {
		state["Health"] = object{"Status": health}
	}

	return object{
		"Id":              c.ID,
		"Name":            "/" + c.Name,
		"State":           state,
		"Config":          object{"Labels": c.Labels, "ExposedPorts": exposed},
		"HostConfig":      hostConfigOf(c),
		"NetworkSettings": object{"Ports": bindings, "Networks": attachmentsOf(c)},
	}
}

func stateOf(c labels.Container) string {
	if c.Paused {
		return "paused"
	}

	return "running"
}

const noHealth = "none"

func healthOf(c labels.Container) string {
	if c.Health == "" {
		return noHealth
	}

	return c.Health
}

// statusOf returns the column STATUS of docker ps.
func statusOf(c labels.Container) string {
	switch health := healthOf(c); {
	case c.Paused:
		return "Up (Paused)"
	case health != noHealth:
		return "Up (" + health + ")"
	}

	return "Up"
}

func hostConfigOf(c labels.Container) object {
	return object{"NetworkMode": c.Attachments[0].Network.Name}
}

func attachmentsOf(c labels.Container) object {
	out := object{}
	for _, at := range c.Attachments {
		out[at.Network.Name] = object{"NetworkID": at.Network.ID, "IPAddress": addrText(at.IPv4), "GlobalIPv6Address": addrText(at.IPv6)}
	}

	return out
}

func addrText(a netip.Addr) string {
	if !a.IsValid() {
		return ""
	}

	return a.String()
}

func networkOf(n labels.Network) object {
	return object{"Id": n.ID, "Name": n.Name, "Driver": "isthmus", "Scope": "local", "Internal": n.Internal}
}
