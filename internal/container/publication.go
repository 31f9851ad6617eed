package container

import "strings"

// Publication is what the engine reports about the ports of a container.
type Publication struct {
	IsRequested bool // the container has -p, or -P and an exposed port
	WantsIPv6   bool // a requested port is meant for the IPv6 clients of other machines
	IsOpen      bool // a port has no address, and no bridge applies a default address
	IsBound     bool // Docker itself has published a port
	// BoundIPv6 contains the host ports on which Docker accepts the IPv6 clients of other machines.
	BoundIPv6 []Port
	// HasIPv6NAT is set for Docker Engine 27 and later, whose bridges pass IPv6 clients on without a proxy by default.
	HasIPv6NAT bool
	// Gateways has an entry for each network that offers a gateway, by its ID. The value is true if it offers one for IPv6.
	Gateways map[string]bool
	// IsHiddenFromTraefik is set if Traefik needs a port of the container, and cannot get it from Docker's API.
	IsHiddenFromTraefik bool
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
