package intent

import (
	"slices"

	"github.com/isthmus-net/isthmus/internal/container"
)

// IsExit reports whether the containers of a network can reach external addresses through it.
func (n Network) IsExit() bool { return !n.Options.Internal && n.Options.Gateway != "none" }

// IsVPNClient reports whether an endpoint of the network uses a VPN gateway.
func (n Network) IsVPNClient(e Endpoint) bool { return n.HasVPN() && e.IPv4.Addr() != n.VPNGateway() }

// HasVPNClients reports whether a local container uses a VPN gateway.
func (in *Intent) HasVPNClients() bool {
	for _, e := range in.Endpoints {
		if e.Joined() && in.Networks[e.Network].IsVPNClient(e) {
			return true
		}
	}

	return false
}

// ExitBesides returns the name of another network through which a container can reach external addresses, or "". attachments
// are those of that container. A network that the engine does not list counts as such a network.
func (in *Intent) ExitBesides(network string, attachments []container.Attachment) string {
	var exits []string

	for _, a := range attachments {
		n, isOurs := in.Networks[a.Network]

		switch {
		case a.NetworkName == "", a.Network == network, a.IsInternal, isOurs && !n.IsExit():
		case a.IsIngress: // Only Swarm tasks have that network, and Swarm never starts the container of a task twice.
		default:
			exits = append(exits, a.NetworkName)
		}
	}

	if len(exits) == 0 {
		return ""
	}

	return slices.Min(exits)
}

// ExitsOfVPNClients returns the result of ExitBesides for each running client that has one, by endpoint ID.
func (in *Intent) ExitsOfVPNClients(attachments []container.Attachment) map[string]string {
	byContainer := map[string][]container.Attachment{}
	for _, a := range attachments {
		byContainer[a.Container] = append(byContainer[a.Container], a)
	}

	out := map[string]string{}

	for _, a := range attachments {
		if e := in.Endpoints[a.Endpoint]; in.Networks[e.Network].IsVPNClient(e) {
			if exit := in.ExitBesides(e.Network, byContainer[a.Container]); exit != "" {
				out[e.ID] = exit
			}
		}
	}

	return out
}
