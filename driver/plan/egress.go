package plan

import (
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/defaultroute"
)

// This file chooses the network that carries the external traffic of a container. Docker cannot make that choice for the
// endpoints whose gateways it does not know. See intent.ByDriver.

// Container contains what the choice of a container's default routes depends on, apart from its network namespace.
type Container struct {
	Endpoints []intent.Endpoint         // the joined endpoints, sorted by ID
	Networks  map[string]intent.Network // of the endpoints

	IsReported bool // the engine has reported the running container
	Report     container.Publication

	// IsReportUsed is set if an earlier choice was based on the same report, which may be older than Docker's route.
	IsReportUsed bool
}

// MayReroute reports whether the driver may have to route the container through an endpoint.
func (c Container) MayReroute(e intent.Endpoint) bool {
	n := c.Networks[e.Network]

	// The rules of a VPN gateway are written for docker_gwbridge.
	isWithVPN := n.HasLocalGateway && slices.ContainsFunc(c.Endpoints, func(other intent.Endpoint) bool { return c.Networks[other.Network].HasVPN() })

	return n.PublishesPorts() && !n.NamesGateway(e) && !isWithVPN
}

// IsConfigured reports whether Docker has added the interfaces and a default route, which Engine 27 and earlier do only while
// they start the container.
func (c Container) IsConfigured(seen defaultroute.State) bool {
	isMissing := func(e intent.Endpoint) bool {
		return c.MayReroute(e) && !e.Egress.IsRouted() && !slices.Contains(seen.Addrs, e.IPs()[0])
	}
	isRouted := slices.ContainsFunc(c.Endpoints, func(e intent.Endpoint) bool { return e.Egress.IsRouted() })
	hasRoute := seen.Docker != defaultroute.Families[defaultroute.Route]{}

	return !slices.ContainsFunc(c.Endpoints, isMissing) && (hasRoute || isRouted)
}

// Egress is the choice of a container's default routes.
type Egress struct {
	Changes   defaultroute.Families[defaultroute.Change]
	Endpoints map[string]intent.Egress // by ID

	// DockerPublishes is set if a bridge of Docker reserves the container's ports.
	DockerPublishes bool
}

// ChooseEgress orders the networks as Docker would if they were bridges.
func (c Container) ChooseEgress(seen defaultroute.State) Egress {
	out := Egress{Endpoints: map[string]intent.Egress{}}
	for _, e := range c.Endpoints {
		out.Endpoints[e.ID] = intent.Egress{Owner: e.Egress.Owner}
	}

	candidates := c.candidates(seen)

	for family, docker := range seen.Docker {
		isOnBridge := docker.IsVeth && !c.hasAddr(docker.Source)
		out.DockerPublishes = out.DockerPublishes || isOnBridge

		i := slices.IndexFunc(candidates, func(e intent.Endpoint) bool { return addrOf(e, family).IsValid() })
		if i < 0 || !c.wins(candidates[i], family, docker) {
			continue
		}

		e, source := candidates[i], addrOf(candidates[i], family)
		egress := out.Endpoints[e.ID]
		*flagOf(&egress, family) = true
		out.Endpoints[e.ID] = egress

		via := c.Networks[e.Network].GatewayOf(source)
		out.Changes[family] = defaultroute.Change{Source: source, Via: via, Displaces: true, IsNew: !*flagOf(&e.Egress, family)}
	}

	// A container that has IPv4 only on docker_gwbridge gets no IPv4 route.
	four := seen.Docker[defaultroute.IPv4]
	needsIPv4 := slices.ContainsFunc(seen.Addrs, func(a netip.Addr) bool { return a.Is4() && a != four.Source })

	if change := &out.Changes[defaultroute.IPv4]; len(candidates) > 0 && c.isSpare(four) && (change.Displaces || !needsIPv4) {
		change.Displaces = true
		change.KeepsFlows = change.IsNew && candidates[0].Egress.Owner == intent.Inherited

		egress := out.Endpoints[candidates[0].ID]
		egress.Spare = four.Source
		out.Endpoints[candidates[0].ID] = egress
	}

	return out
}

func addrOf(e intent.Endpoint, family int) netip.Addr {
	return defaultroute.Families[netip.Addr]{e.IPv4.Addr(), e.IPv6.Addr()}[family]
}

func flagOf(e *intent.Egress, family int) *bool {
	return defaultroute.Families[*bool]{&e.IPv4, &e.IPv6}[family]
}

func (c Container) hasAddr(a netip.Addr) bool {
	return slices.ContainsFunc(c.Endpoints, func(e intent.Endpoint) bool {
		return c.Networks[e.Network].IsHostRouted() && slices.Contains(e.IPs(), a)
	})
}

// candidates returns the endpoints that may get a default route, best first.
func (c Container) candidates(seen defaultroute.State) []intent.Endpoint {
	four := seen.Docker[defaultroute.IPv4]

	// A running container that has a tunnel has configured its routes and its firewall for docker_gwbridge.
	canSwitch := c.IsReported && c.isSpare(four) && !seen.HasTunnel
	isInLAN := four.Source.IsValid() && !four.IsVeth && !c.hasAddr(four.Source)

	out := slices.DeleteFunc(slices.Clone(c.Endpoints), func(e intent.Endpoint) bool {
		staysAsItIs := e.Egress.Owner == intent.Inherited && !e.Egress.IsRouted() && !canSwitch
		lacksAddr := func(a netip.Addr) bool { return !slices.Contains(seen.Addrs, a) }
		isUnusable := !e.Egress.IsRouted() && slices.ContainsFunc(e.IPs()[:1], lacksAddr)

		// A container is in a LAN network to be a machine of that LAN, so the name of an overlay does not take its route.
		yieldsToLAN := isInLAN && c.Networks[e.Network].HasLocalGateway && !c.hasTopPriority(e)

		return !c.MayReroute(e) || staysAsItIs || isUnusable || yieldsToLAN
	})

	slices.SortStableFunc(out, func(a, b intent.Endpoint) int { return c.rankOf(a).Compare(c.rankOf(b)) })

	return out
}

// isSpare reports whether a route leads through the interface that Docker adds for want of a gateway. Users can give that
// bridge another name, so it is also recognized by the absence of other gateways in a new report.
func (c Container) isSpare(r defaultroute.Route) bool {
	wasSpare := slices.ContainsFunc(c.Endpoints, func(e intent.Endpoint) bool { return e.Egress.Spare == r.Source })
	isNewReport := len(c.Report.Networks) > 0 && !c.IsReportUsed
	isRenamed := len(c.rivals(defaultroute.IPv4)) == 0 && (wasSpare || isNewReport)

	return r.IsVeth && r.Source.IsValid() && !c.hasAddr(r.Source) && (r.IsGwbridge || isRenamed)
}

// wins reports whether the route through an endpoint replaces Docker's route.
func (c Container) wins(e intent.Endpoint, family int, docker defaultroute.Route) bool {
	switch {
	case !docker.Source.IsValid(), docker.IsGwbridge, family == defaultroute.IPv4 && c.isSpare(docker):
		return true
	case c.hasAddr(docker.Source): // Either the driver already publishes the ports there, or the container has added the route.
		isOwnRoute := docker.Source == addrOf(e, family)
		return isOwnRoute && *flagOf(&e.Egress, family)
	}

	rivals := c.rivals(family)

	return len(rivals) > 0 && c.rankOf(e).Compare(slices.MinFunc(rivals, container.Network.Compare)) < 0
}

func (c Container) hasTopPriority(e intent.Endpoint) bool {
	rivals := c.rivals(defaultroute.IPv4)

	return len(rivals) > 0 && c.rankOf(e).Priority > slices.MinFunc(rivals, container.Network.Compare).Priority
}

// rivals returns the networks whose gateways Docker knows.
func (c Container) rivals(family int) []container.Network {
	return slices.DeleteFunc(slices.Clone(c.Report.Networks), func(n container.Network) bool {
		return !defaultroute.Families[bool]{n.HasIPv4Gateway, n.HasIPv6Gateway}[family]
	})
}

func (c Container) rankOf(e intent.Endpoint) container.Network {
	rank := container.Network{Name: c.Networks[e.Network].Name}
	if i := slices.IndexFunc(c.Report.Networks, func(n container.Network) bool { return n.ID == e.Network }); i >= 0 {
		rank = c.Report.Networks[i]
	}

	rank.HasIPv4Gateway = e.IPv4.IsValid()
	rank.HasIPv6Gateway = e.IPv6.IsValid()

	return rank
}

// closeSpareAddrs keeps containers from using docker_gwbridge, on which the host's rules for their networks would not apply.
// A container that has switched while it was running may still have sockets with that address, even without replies.
func (plan *Plan) closeSpareAddrs() {
	for _, s := range plan.Segments {
		for _, e := range s.Endpoints {
			spare := e.Egress.Spare
			if !e.Joined() || !spare.IsValid() || e.Egress.Owner != intent.ByDriver {
				continue
			}

			plan.State.Put(kernel.Guard{Rule: kernel.CloseSpare, Peer: spare})

			// Without a translation, IPv6 clients would pass through docker-proxy, and appear with an address of the host.
			if e.Egress.AwaitsPorts {
				plan.State.Put(kernel.Route{Dst: netip.PrefixFrom(spare, spare.BitLen())})
			}
		}
	}
}
