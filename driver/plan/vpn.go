package plan

import (
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/vpn"
)

// VPNEndpoints returns the endpoints in networks with a VPN gateway, by ID.
func VPNEndpoints(segments []*Segment) map[string]vpn.Endpoint {
	out := map[string]vpn.Endpoint{}

	for _, s := range segments {
		if !s.HasVPN() {
			continue
		}

		subnets := slices.DeleteFunc(s.Prefixes(), func(p netip.Prefix) bool { return p.Addr().Is6() })

		for _, e := range s.Endpoints {
			if !e.Gone && !e.Discovered {
				out[e.ID] = vpn.Endpoint{
					Sandbox: e.Sandbox, IPv4: e.IPv4.Addr(), IPv6: e.IPv6.Addr(),
					Gateway: s.VPNGateway(), Subnets: subnets, UsesHostDNS: e.UsesHostDNS,
				}
			}
		}
	}

	return out
}

// VPNContainer is the container that has the address of a network's VPN gateway.
type VPNContainer struct {
	Host     cluster.HostID
	Name     string
	Endpoint string           // Docker's ID, if the container is local
	Fault    cluster.VPNFault // as published by another host
}

// FindVPNContainer returns the running container that is the VPN gateway of a network.
func (input Input) FindVPNContainer(s *Segment) (_ VPNContainer, exists bool) {
	gateway := s.VPNGateway()

	if e := s.LocalIP[gateway]; e != nil && e.Joined() {
		return VPNContainer{Host: input.Host, Name: input.ContainerName(*e), Endpoint: e.ID}, true
	}

	for _, r := range s.Remotes {
		if r.IPv4 == gateway {
			return VPNContainer{Host: r.Host, Name: r.container(), Fault: r.VPN}, true
		}
	}

	return VPNContainer{}, false
}
