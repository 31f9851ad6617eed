package container

import (
	"cmp"
	"net/netip"
	"strings"
)

// Publication is what the engine reports about the ports of a container.
type Publication struct {
	IsRequested bool // the container has -p, or -P and an exposed port
	WantsIPv6   bool // a requested port is meant for the IPv6 clients of other machines
	IsOpen      bool // a port has no address, and no bridge applies a default address
	// Bound contains the ports that Docker itself has published. Each has a single host port.
	Bound []Binding

	// BoundIPv6 contains the host ports on which Docker accepts the IPv6 clients of other machines.
	BoundIPv6 []Port
	// HasIPv6NAT is set for Docker Engine 27 and later, whose bridges pass IPv6 clients on without a proxy by default.
	HasIPv6NAT bool
	Networks   []Network // sorted by ID

	// IsHiddenFromTraefik is set if Traefik needs a port of the container, and cannot get it from Docker's API.
	IsHiddenFromTraefik bool
}

// Binding forwards a host port to a container port.
type Binding struct {
	Proto string     `json:"proto"`         // tcp, udp or sctp
	Port  uint16     `json:"port"`          // container port
	Host  netip.Addr `json:"host,omitzero"` // host address; the zero Addr means all addresses

	// First and Last are the range from which the host port is chosen. If both are zero, the kernel chooses a port.
	First uint16 `json:"first,omitempty"`
	Last  uint16 `json:"last,omitempty"`
}

// Network is a network of a container, as Docker considers it for the default route.
type Network struct {
	ID, Name string
	Priority int // gw-priority, in Docker Engine 28 and later

	HasIPv4Gateway, HasIPv6Gateway bool
}

// HasGateway reports whether Docker knows a gateway of the network.
func (n Network) HasGateway() bool { return n.HasIPv4Gateway || n.HasIPv6Gateway }

// Compare sorts the network that Docker prefers first (moby, daemon/libnetwork/sandbox.go, Endpoint.Less).
func (n Network) Compare(other Network) int {
	lacksFamily := func(n Network) int {
		if n.HasIPv4Gateway && n.HasIPv6Gateway {
			return 0
		}

		return 1
	}

	return cmp.Or(cmp.Compare(other.Priority, n.Priority), cmp.Compare(lacksFamily(n), lacksFamily(other)), cmp.Compare(n.Name, other.Name))
}

// NeedsPortForTraefik reports whether labels make a container a backend of Traefik without naming its port.
func NeedsPortForTraefik(labels map[string]string) (isNeeded bool) {
	for key, value := range labels {
		key, isForTraefik := strings.CutPrefix(strings.ToLower(key), "traefik.")

		switch {
		case !isForTraefik:
		case key == "enable" && !strings.EqualFold(value, "true"):
			return false
		case strings.HasSuffix(key, ".server.port"), strings.HasSuffix(key, ".server.url"):
			return false
		case key == "enable", strings.Contains(key, ".routers."):
			isNeeded = true
		}
	}

	return isNeeded
}
