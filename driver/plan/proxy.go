package plan

import (
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// This file keeps IPv6 clients away from docker-proxy, and reports the result. See intent.Network.NeedsProxy.

// proxyState says what happens to the IPv6 clients of a container's published ports.
type proxyState int

const (
	proxyUnused   proxyState = iota // there are no such clients, or they keep their addresses
	proxyClosed                     // they cannot connect
	proxyOpen                       // they appear with an address of the host
	proxyAsBridge                   // like proxyOpen, but this engine would treat a dual-stack bridge network in the same way
)

// closeProxies closes the ports of joined endpoints. Docker starts its proxy only after Join has returned.
func (plan *Plan) closeProxies(input Input, in *intent.Intent) {
	isTranslated := map[string]bool{}
	for _, e := range in.Endpoints {
		isTranslated[e.Sandbox] = isTranslated[e.Sandbox] || (e.Egress.IPv6 && e.Joined())
	}

	for _, s := range plan.Segments {
		for _, e := range s.Endpoints {
			// As in a bridge network, the proxy serves a container whose user has disabled IPv6.
			wantsProxy := e.Egress.Owner == intent.ByDriver && !e.IPv6.IsValid() && s.HasLocalGateway

			if !e.Joined() || !in.Networks[e.Network].NeedsProxy() || isTranslated[e.Sandbox] || wantsProxy {
				continue
			}

			for _, ports := range e.ClosedPorts.List() {
				plan.State.Put(kernel.Guard{Rule: kernel.DropProxied, Ports: ports}, kernel.Guard{Rule: kernel.ResetProxied})
			}

			if state := input.proxyStateOf(e); state == proxyClosed || state == proxyOpen {
				plan.report(s.Pools, problem.ProxiedIPv6(input.ContainerName(e), state == proxyOpen, s.HasVPN()))
			}
		}
	}
}

// proxyStateOf returns the state of an endpoint in a network that needs the proxy.
func (input Input) proxyStateOf(e intent.Endpoint) proxyState {
	p, isKnown := input.publicationOf(e)

	mayHavePorts := p.WantsIPv6 || e.ClosedPorts != ""
	if !mayHavePorts || !input.hasIPv6Clients() {
		return proxyUnused
	}

	isOnGwbridge := !slices.ContainsFunc(p.Networks, container.Network.HasGateway)
	_, hasIPv6Gwbridge := input.gwbridgeSubnet(isGlobalIPv6)
	hasIPv6Gateway := slices.ContainsFunc(p.Networks, func(n container.Network) bool { return n.HasIPv6Gateway }) || (isOnGwbridge && hasIPv6Gwbridge)
	isOpen := slices.ContainsFunc(p.BoundIPv6, func(port container.Port) bool { return !e.ClosedPorts.Has(port.Split()) })
	isLikeBridge := !p.HasIPv6NAT || input.Daemon.NoIP6tables

	switch {
	case hasIPv6Gateway:
		return proxyUnused
	case !isKnown && input.Publication != nil: // The report is about to arrive.
		return proxyUnused
	case isOpen && isLikeBridge:
		return proxyAsBridge
	case isOpen:
		return proxyOpen
	case e.ClosedPorts != "" && (isOnGwbridge || len(p.BoundIPv6) > 0):
		return proxyClosed
	}

	return proxyUnused
}

// mayHaveUnknownProxy reports whether a network leaves its ports open, and the engine does not report which containers have any.
func (input Input) mayHaveUnknownProxy(n intent.Network) bool {
	return input.Publication == nil && n.NeedsProxy() && !n.HasLocalGateway && !n.ClosesProxy && input.hasIPv6Clients()
}

func isGlobalIPv6(p netip.Prefix) bool { return p.Addr().Is6() && p.Addr().IsGlobalUnicast() }

// publicationOf returns what the engine has reported about the ports of an endpoint's container.
func (input Input) publicationOf(e intent.Endpoint) (p container.Publication, isKnown bool) {
	if input.Publication == nil {
		return p, false
	}

	return input.Publication(e.ID)
}
