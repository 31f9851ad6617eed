package intent

import (
	"net/netip"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// This file says how the containers of a network reach external networks, and what may reach them from there.

// GatewayLocal is the gateway that the status shows for a default overlay whose containers use their host.
const GatewayLocal = "local"

// IsDefaultOverlay reports whether the options allow each host to become the gateway of its own containers, although the
// cluster's definition names no gateway.
func (o Options) IsDefaultOverlay() bool {
	hasOwnSubnet := !o.Foreign && !o.Overlap

	// With arp=flood, every host would answer ARP requests for the gateway.
	return KindOf(o.Mode) == Overlay && o.Gateway == "" && !o.Internal && hasOwnSubnet && o.ARP != "flood"
}

// AwaitsLocalGateway reports whether the containers of a default overlay still use docker_gwbridge.
func (n Network) AwaitsLocalGateway() bool {
	return n.HasKnownGateway && !n.HasLocalGateway && n.Options.IsDefaultOverlay() && n.Def.ARP != "flood"
}

// NeedsLocalGateway reports whether a default overlay has an option that docker_gwbridge cannot apply.
func (n Network) NeedsLocalGateway() bool {
	return n.Options.NoNAT || n.Options.InboundAll || n.Restrictions != Restrictions{}
}

// IsHostRouted reports whether this host routes the network's external traffic, and manages its firewall rules and ports.
func (n Network) IsHostRouted() bool { return n.HasLocalGateway || HostGateway(n.Def) }

// mayBeHostRouted is like IsHostRouted for a network that has no definition yet.
func (n Network) mayBeHostRouted() bool { return n.HasLocalGateway || n.Options.hasHostGateway() }

// hasHostGateway is like HostGateway for options.
func (o Options) hasHostGateway() bool { return KindOf(o.Mode) == Routed || IsHostGateway(o.Gateway) }

// WithGatewayOptions returns n with the choices that releases up to 0.9.0 did not distinguish from the default. given contains
// the options that Docker has for the network.
func (n Network) WithGatewayOptions(given map[string]string) Network {
	o := Options{Mode: n.Options.Mode}
	for _, key := range []string{"gateway", "inbound"} {
		_ = o.parse(key, given[key]) // A missing value leaves the default.
	}

	if o.Gateway == GatewayDocker {
		n.Options.Gateway = GatewayDocker
	}

	n.Options.InboundAll = o.InboundAll && !n.Options.OnlyPublished
	n.HasKnownGateway = true

	return n
}

// The values of the option inbound.
const (
	inboundAuto      = "auto"
	inboundPublished = "published"
	InboundAll       = "all"
)

// inbound returns the value that the user has given the option, or "".
func (o Options) inbound() string {
	return wordIf(o.OnlyPublished, inboundPublished) + wordIf(o.InboundAll, InboundAll)
}

// closesPorts reports whether the options keep external machines from unpublished ports. bgp=on and nat=off exist to make the
// addresses of containers usable in external networks.
func (o Options) closesPorts() bool { return o.OnlyPublished || !(o.InboundAll || o.BGP || o.NoNAT) }

// OnlyPublished reports whether external machines may reach only published ports in an address family.
func (n Network) OnlyPublished(v4 bool) bool {
	isDefault := n.HasKnownGateway && n.mayBeHostRouted() && !n.Options.Internal
	isOpened := !n.Options.closesPorts() || !n.HasNAT() || n.isUnprotected(v4)

	return n.choseOnlyPublished(v4) || (n.HasFamily(v4) && isDefault && !isOpened)
}

func (n Network) choseOnlyPublished(v4 bool) bool {
	return n.HasFamily(v4) && (n.Options.OnlyPublished || n.Restrictions.Family(v4).OnlyPublished)
}

// Inbound returns the effective value of the option inbound.
func (n Network) Inbound() string { return n.inboundText(n.OnlyPublished) }

// finalInbound is like Inbound once this host has completed the change of its defaults.
func (n Network) finalInbound() string {
	n.HasKnownGateway = true
	n.Options.Internal = false // That option is compared by itself.
	n.HasLocalGateway = KindOf(n.Options.Mode) == Overlay && n.Options.Gateway == ""

	return n.Inbound()
}

// ChosenInbound is like Inbound without the default. Hosts compare the result, so it must not change.
func (n Network) ChosenInbound() string { return n.inboundText(n.choseOnlyPublished) }

func (n Network) inboundText(isClosed func(v4 bool) bool) string {
	switch closed4, closed6 := isClosed(true), isClosed(false); {
	case !closed4 && !closed6:
		return InboundAll
	case closed4 != n.HasFamily(true):
		return "published-ipv6"
	case closed6 != n.HasFamily(false):
		return "published-ipv4"
	}

	return inboundPublished
}

// A RouteOwner gives a container its default route through an endpoint.
type RouteOwner string

const (
	// Inherited marks an endpoint that has joined under release 0.9.0 or earlier, or while its network used docker_gwbridge.
	Inherited RouteOwner = ""

	// ByDocker means that Join has named the gateway. Docker then asks the driver to publish the ports, and cannot list them.
	ByDocker RouteOwner = "docker"

	// ByDriver means that Join has named no gateway. Docker publishes and lists the ports on docker_gwbridge, and the driver
	// takes over both the default route and the ports.
	ByDriver RouteOwner = "driver"
)

// Egress is the role of an endpoint in the external traffic of its container.
type Egress struct {
	Owner RouteOwner `json:"owner,omitempty"`

	// IPv4 and IPv6 are set if the driver has routed that family through the endpoint.
	IPv4 bool `json:"ipv4,omitempty"`
	IPv6 bool `json:"ipv6,omitempty"`

	// Spare is the container's address on docker_gwbridge, if the driver has displaced the route through that bridge.
	Spare netip.Addr `json:"spare,omitzero"`

	AwaitsPorts bool `json:"awaitsPorts,omitempty"` // Docker has not yet reported the host ports that it has chosen
}

// IsRouted reports whether the driver has changed the container's routes for the endpoint.
func (e Egress) IsRouted() bool { return e.IPv4 || e.IPv6 || e.Spare.IsValid() }

// NamesGateway reports whether Docker knows the gateway of an endpoint in a host-routed network.
func (n Network) NamesGateway(e Endpoint) bool {
	return e.Egress.Owner == ByDocker || (e.Egress.Owner == Inherited && HostGateway(n.Def))
}

// All returns the ports that the driver translates.
func (p Ports) All() []kernel.PublishedPort {
	if len(p.Bound) == 0 {
		return p.Published
	}

	return p.Bound
}
