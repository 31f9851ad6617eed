package engine

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/isthmus-net/isthmus/internal/container"
)

// ipv6NATVersion is the API version of Docker Engine 27.
var ipv6NATVersion = apiVersion{1, 46}

// portBindings contains the host addresses and ports of each container port.
type portBindings map[container.Port][]portBinding

type portBinding struct{ HostIP, HostPort string }

func (b portBinding) isIPv6() bool { return strings.Contains(b.HostIP, ":") }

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
		Bound:               in.bound(),
		BoundIPv6:           in.NetworkSettings.Ports.onIPv6(),
		HasIPv6NAT:          !in.version.before(ipv6NATVersion),
		IsHiddenFromTraefik: hidesPorts && container.NeedsPortForTraefik(in.Config.Labels),
	}

	for name, at := range in.NetworkSettings.Networks {
		p.Networks = append(p.Networks, container.Network{
			ID: at.NetworkID, Name: name, Priority: at.GwPriority, HasIPv4Gateway: at.Gateway != "", HasIPv6Gateway: at.IPv6Gateway != "",
		})
	}

	slices.SortFunc(p.Networks, func(a, b container.Network) int { return cmp.Compare(a.ID, b.ID) })

	return p
}

// bound returns the ports that Docker has published. Without docker-proxy, a bridge without IPv6 binds only 0.0.0.0, even if the
// user has asked for both families or only for IPv6. The result also contains those requests.
func (in *inspection) bound() (out []container.Binding) {
	for _, port := range slices.Sorted(maps.Keys(in.NetworkSettings.Ports)) {
		bindings, requests := in.NetworkSettings.Ports[port], in.HostConfig.PortBindings[port]
		hasIPv6 := slices.ContainsFunc(bindings, portBinding.isIPv6)

		if !hasIPv6 {
			bindings = slices.Concat(bindings, slices.DeleteFunc(slices.Clone(requests), func(b portBinding) bool { return !b.isIPv6() }))
		}

		for _, b := range bindings {
			host, addrErr := netip.ParseAddr(b.HostIP)
			number, portErr := strconv.ParseUint(b.HostPort, 10, 16)
			if addrErr != nil || portErr != nil || number == 0 {
				continue
			}

			mayBeIPv4Only := slices.ContainsFunc(requests, func(r portBinding) bool {
				isOtherPort := r.HostPort != b.HostPort && r.HostPort != "" && !strings.Contains(r.HostPort, "-")

				return r.HostIP == b.HostIP && !isOtherPort
			})
			if host == netip.IPv4Unspecified() && !hasIPv6 && !mayBeIPv4Only {
				host = netip.Addr{}
			}

			inside, protocol := port.Split()
			out = append(out, container.Binding{Proto: protocol, Port: inside, Host: host, First: uint16(number), Last: uint16(number)})
		}
	}

	return out
}
