package intent

import "github.com/isthmus-net/isthmus/internal/container"

// VPNMember is a container in a network with a VPN gateway. Docker can take that network from a stopped container: Engine 29
// does so after a failed Join, and Compose before it recreates the network. A container with a second network then starts
// without the driver, which can only report it.
type VPNMember struct {
	Container   string `json:"container"` // Docker container ID
	Name        string `json:"name"`
	NetworkName string `json:"networkName"`
	Sandbox     string `json:"sandbox,omitempty"` // of its run in the network, if that may not have ended
	HasEscaped  bool   `json:"escaped,omitempty"` // the container is running without the network
}

// HasUnconfirmedVPNMembers reports whether VPNMembers differs from the endpoints, or contains a container that may start.
func (in *Intent) HasUnconfirmedVPNMembers() bool {
	if len(in.VPNMembers) == 0 && !in.HasVPN() {
		return false
	}

	unknown := map[string]bool{} // by sandbox
	for _, e := range in.Endpoints {
		if in.Networks[e.Network].HasVPN() && !e.Gone {
			unknown[e.Sandbox] = true
		}
	}

	for _, m := range in.VPNMembers {
		if m.Sandbox == "" || !unknown[m.Sandbox] {
			return true
		}

		delete(unknown, m.Sandbox)
	}

	return len(unknown) > 0
}

// NextVPNMembers returns the members for the current attachments. A container is a member until it is removed, or until the user
// disconnects it while it runs.
func (in *Intent) NextVPNMembers(attachments []container.Attachment, exists func(sandbox string) bool) map[string]VPNMember {
	next := map[string]VPNMember{}
	isRunning := map[string]bool{} // has an entry for each container

	for _, a := range attachments {
		isRunning[a.Container] = isRunning[a.Container] || a.Endpoint != ""

		if in.Networks[a.Network].HasVPN() {
			m := VPNMember{Container: a.Container, Name: a.Name, NetworkName: a.NetworkName, Sandbox: in.Endpoints[a.Endpoint].Sandbox}
			if m.Sandbox == "" && a.Endpoint != "" { // Docker is removing the endpoint.
				m.Sandbox = in.VPNMembers[a.Container].Sandbox
			}

			next[a.Container] = m
		}
	}

	for id, m := range in.VPNMembers {
		running, isListed := isRunning[id]
		if _, isConnected := next[id]; isConnected || !isListed {
			continue
		}

		if isSameRun := m.Sandbox != "" && exists(m.Sandbox); !isSameRun {
			m.Sandbox = ""
			m.HasEscaped = running
			next[id] = m
		}
	}

	return next
}
