package trace

import (
	"fmt"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// VPNGateway returns the VPN gateway to which own routes its packets for the peer. Host is empty if no container has the address.
func (h Snapshot) VPNGateway(own End) (gateway End, isUsed bool) {
	isClientOf := func(s *plan.Segment) bool {
		return s.Cluster == own.Network && s.HasVPN() && s.VPNGateway() == h.Namespace.Via
	}

	i := slices.IndexFunc(h.Plan.Segments, isClientOf)
	if i < 0 {
		return End{}, false
	}

	found, _ := h.Input.FindVPNContainer(h.Plan.Segments[i])

	return End{Name: found.Name, Host: found.Host, Network: own.Network, Addr: h.Namespace.Via}, true
}

// viaVPN adds the hops to the VPN gateway, and into its tunnel.
func (w *builder) viaVPN(gateway End) {
	const leastTunnelMTU = 1280 // Only the gateway knows the MTU of its tunnel.

	text := fmt.Sprintf("VPN gateway %s", gateway.Addr)

	if gateway.Host != "" {
		destination := w.peer
		w.peer = gateway
		w.bridged(w.segment)
		w.peer = destination

		text += fmt.Sprintf(", %s on %s", gateway.Name, w.Input.HostName(gateway.Host))
	}

	p, _ := w.Problems.ForVPN(w.segment.Network, "")
	if gateway.Host == "" {
		p = problem.VPNMissing(problem.Facts{Address: gateway.Addr.String()})
	}

	w.Hops = append(w.Hops, Hop{Kind: "gateway", Text: text}.WithProblem(p))
	w.Router = gateway.Addr
	w.limitMTU(leastTunnelMTU)
}

// ForVPN returns a problem of a network's VPN gateway, or of the client with the given name.
func (k Problems) ForVPN(n intent.Network, client string) (problem.Problem, bool) {
	applies := func(p problem.Problem) bool {
		return p.Network == intent.PoolText(n.Pools) && (p.Container == "" || p.Container == client)
	}

	return k.find(applies, problem.VPNDown)
}
