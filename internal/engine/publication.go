package engine

import (
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/container"
)

// ipv6NATVersion is the API version of Docker Engine 27.
var ipv6NATVersion = apiVersion{1, 46}

// portBindings contains the host addresses and ports of each container port.
type portBindings map[container.Port][]struct{ HostIP, HostPort string }

func (all portBindings) addresses() (out []string) {
	for _, bindings := range all {
		for _, b := range bindings {
			out = append(out, b.HostIP)
		}
	}

	return out
}

// onIPv6 returns the sorted host ports that have an IPv6 address other than ::1.
func (all portBindings) onIPv6() (out []container.Port) {
	for port, bindings := range all {
		for _, b := range bindings {
			if a, err := netip.ParseAddr(b.HostIP); err == nil && a.Is6() && !a.IsLoopback() {
				_, protocol := port.Split()
				out = append(out, container.Port(b.HostPort+"/"+protocol))
			}
		}
	}

	slices.Sort(out)

	return slices.Compact(out)
}

func (in *inspection) publication() container.Publication {
	requested := in.HostConfig.PortBindings.addresses()
	bound := in.NetworkSettings.Ports.addresses()

	publishesAll := in.HostConfig.PublishAllPorts && len(in.Config.ExposedPorts) > 0
	usesDefault := publishesAll || slices.Contains(requested, "")
	isOnAllAddresses := len(bound) == 0 || slices.Contains(bound, "0.0.0.0") || slices.Contains(bound, "::")

	// Docker lists only the exposed ports that its own drivers report (moby, daemon/network.go).
	hidesPorts := len(in.Config.ExposedPorts) > 0 && len(in.NetworkSettings.Ports) == 0

	p := container.Publication{
		IsRequested:         publishesAll || len(requested) > 0,
		WantsIPv6:           usesDefault || len(in.HostConfig.PortBindings.onIPv6()) > 0,
		IsOpen:              usesDefault && isOnAllAddresses,
		IsBound:             len(bound) > 0,
		BoundIPv6:           in.NetworkSettings.Ports.onIPv6(),
		HasIPv6NAT:          !in.version.before(ipv6NATVersion),
		Gateways:            map[string]bool{},
		IsHiddenFromTraefik: hidesPorts && container.NeedsPortForTraefik(in.Config.Labels),
	}

	for _, at := range in.NetworkSettings.Networks {
		if at.Gateway != "" || at.IPv6Gateway != "" {
			p.Gateways[at.NetworkID] = at.IPv6Gateway != ""
		}
	}

	return p
}
