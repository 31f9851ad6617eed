package plan

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// gatewayMAC returns the MAC of a network's single gateway. All hosts use the same MAC, so that containers keep working
// when another host takes over.
func gatewayMAC(pools []cluster.PoolKey) cluster.MAC {
	return intent.DeriveMAC("", "gateway "+intent.PoolText(pools))
}

// addGateway makes this host the gateway for an overlay's containers, or directs them to the host that is the gateway.
// Containers reach the gateway on bridge, which can also be a macvlan interface; device is the VXLAN device that leads to the other hosts.
func (plan *Plan) addGateway(s *Segment, input Input, device kernel.Link, bridge *kernel.Link) {
	s.hostAddrs = plan.leasedHostAddrs(s, input)
	for _, a := range s.hostAddrs {
		plan.addAddress(bridge.Name, a)
	}

	here := true
	mac := gatewayMAC(s.Pools)
	if intent.GatewayHost(s.Def) != "" {
		s.GatewayHost = plan.chooseGateway(s, input)
		here = s.GatewayHost == input.Host

		if here {
			bridge.MAC = mac
		} else {
			plan.addRemoteGateway(s, input, device, bridge.Name)
		}
	}

	plan.addOwner(s, bridge.MAC, s.hostAddrs)

	src := s.hostAddrs // preferred as route sources, because they are unique to this host
	if here {
		src = append(slices.Clone(src), s.Gateways...)
		for _, g := range s.Gateways {
			plan.addAddress(bridge.Name, g)
		}
	}

	if six := s.LinkGateway(false); s.HasFamily(false) { // the kernel sends neighbor solicitations from a link-local address
		plan.addAddress(bridge.Name, six)
	}

	s.GatewayLinks = []string{bridge.Name}
	if s.HasLocalGateway {
		plan.hideGateway(s, bridge.Name)
	}

	for _, e := range s.Endpoints {
		for _, a := range e.Addrs() {
			if e.Joined() && !s.Fenced[e.ID] {
				plan.addNeighbor(bridge.Name, a.Addr(), e.MAC)
			}
		}
	}

	for _, p := range s.Remotes {
		if s.HasLocalGateway && s.OnlyPublished(true) { // This host sends nothing to the containers of other hosts.
			break
		}
		if !p.IsHost() {
			for _, a := range p.addrs() {
				plan.addNeighbor(bridge.Name, a, p.MAC)
			}

			continue
		}

		hostMAC := intent.DeriveMAC(p.Host, bridge.Name)
		if p.Host == s.GatewayHost {
			hostMAC = mac
		}

		plan.addRemoteHost(device, bridge.Name, hostMAC, s.vtep(p.Host, p.Vtep), p.addrs()...)
		plan.addOwner(s, hostMAC, p.addrs())
	}

	for _, p := range s.Prefixes() {
		r := kernel.Route{Dst: p, Dev: bridge.Name}
		for _, a := range src {
			if p.Contains(a) {
				r.Src = a
				break
			}
		}

		plan.addRoute(s, r)
	}
}

// hideGateway keeps the containers of other hosts from the gateway of a default overlay, and from the services of this host.
func (plan *Plan) hideGateway(s *Segment, link string) {
	plan.State.Put(kernel.Guard{Rule: kernel.HostAccess, Dev: link})

	sources := slices.DeleteFunc(slices.Clone(s.Gateways), netip.Addr.Is6)
	for _, e := range s.Endpoints {
		if e.Joined() && !s.Fenced[e.ID] {
			sources = append(sources, e.IPs()...)
		}
	}

	s.Sources = map[string][]netip.Addr{link: sources}
}

// addOwner records the MAC of a host's own addresses. It changes when the host takes over or returns the gateway, and
// must then be announced to the containers.
func (plan *Plan) addOwner(s *Segment, mac cluster.MAC, addrs []netip.Addr) {
	for _, a := range addrs {
		plan.Owners[Address{s.Cluster, a}] = mac
	}
}

// addRemoteGateway directs the containers to the gateway on another host.
func (plan *Plan) addRemoteGateway(s *Segment, input Input, device kernel.Link, bridge string) {
	vtep := s.vtep(s.GatewayHost, input.VtepOf(s.GatewayHost))
	if s.GatewayHost == "" || !vtep.IsValid() {
		return
	}

	// Until gossip or pings provide evidence, the kernel keeps the entries of the previous process, which may lead to a
	// substitute.
	isAssumed := !s.holders()[s.GatewayHost] && len(input.DeadGateways) == 0
	if _, exists := input.overlays[s.Cluster]; exists && isAssumed {
		return
	}

	plan.addRemoteHost(device, bridge, gatewayMAC(s.Pools), vtep, s.Gateways...)
}

// candidate is a host that has a network with a single gateway.
type candidate struct {
	role     cluster.GatewayRole
	isUsable bool
}

// gatewayCandidates returns the hosts that have the network. A host whose plugin is stopped remains usable if it is
// already the gateway, but it cannot take over.
func (input Input) gatewayCandidates(s *Segment, isNamed func(cluster.HostID) bool) map[cluster.HostID]candidate {
	hasLiveGateway := input.overlays[s.Cluster].isGateway

	roles := map[cluster.HostID]cluster.GatewayRole{}
	for _, p := range s.Remotes {
		roles[p.Host] = max(roles[p.Host], p.Gateway)
		if !hasLiveGateway && p.Gateway == cluster.GatewayActive {
			hasLiveGateway = input.StateOf(p.Host) == cluster.Alive
		}
	}

	// A host is not replaced just because neither gossip nor a probe has reported on it yet.
	isPresumed := func(h cluster.HostID) bool { return !hasLiveGateway && !input.DeadGateways[h] }

	out := map[cluster.HostID]candidate{input.Host: {isUsable: input.FenceReason == ""}}
	for h, role := range roles {
		c := candidate{role: role}
		member := input.Member(h)
		forwards, isProbed := input.Forwarding[HostCheck{Host: h, Gateway: s.Cluster}]

		switch {
		case member.Info.Stopped && role == cluster.GatewayStandby:
		case member.State == cluster.Alive:
			c.isUsable = !input.DeadGateways[h]
		case role == cluster.GatewayActive, role == cluster.GatewayUnknown && isNamed(h):
			c.isUsable = forwards || (!isProbed && isPresumed(h))
		}

		out[h] = c
	}

	if input.GossipPending && input.ClusterState != nil {
		for _, h := range input.ClusterState.Networks[s.Cluster].Holders {
			if _, isHeard := out[h]; !isHeard {
				out[h] = candidate{isUsable: isPresumed(h)}
			}
		}
	}

	return out
}

// chooseGateway returns the host that acts as the single gateway of the network. This is the host that the user named
// or, after that host has failed, the usable host with the lowest ID. All hosts make the same choice as long as they
// agree on which hosts have failed.
func (plan *Plan) chooseGateway(s *Segment, input Input) cluster.HostID {
	isNamed := input.isNamed(intent.GatewayHost(s.Def))
	hosts := input.gatewayCandidates(s, isNamed)

	watch := func(host cluster.HostID) {
		if vtep := input.VtepOf(host); host != input.Host && vtep.IsValid() {
			plan.GatewayHosts[host] = vtep
		}
	}

	var offline, substitute cluster.HostID
	for _, h := range slices.Sorted(maps.Keys(hosts)) {
		named := isNamed(h)
		if named || input.DeadGateways[h] { // keep pinging a dead gateway, or it would count as alive again
			watch(h)
		}

		switch {
		case named && hosts[h].isUsable:
			return h
		case named:
			offline = h
		case hosts[h].isUsable && substitute == "":
			substitute = h
		}
	}

	watch(substitute)

	// A substitute does not take over while the named host still answers its probes, so it would drop the packets.
	isPluginOff := offline != "" && offline != input.Host && input.StateOf(offline) != cluster.Alive
	if isPluginOff && hosts[substitute].role == cluster.GatewayStandby {
		plan.reportGateway(s, input, offline, "")
		return offline
	}

	plan.reportGateway(s, input, offline, substitute)

	return substitute
}

// reportGateway reports that the named gateway host is offline or, if offline is empty, that it lacks the network.
func (plan *Plan) reportGateway(s *Segment, input Input, offline, substitute cluster.HostID) {
	words := problem.Words{"standin": "no host"}
	if substitute != "" {
		words["standin"] = input.HostName(substitute)
	}

	switch offline {
	case input.Host: // This host already reports that it is fenced.
	case "":
		usual := problem.Host{Name: intent.GatewayHost(s.Def)}
		isNamed := input.isNamed(usual.Name)

		if i := slices.IndexFunc(input.Members, func(m cluster.Member) bool { return isNamed(m.ID) }); i >= 0 {
			usual.ID = input.Members[i].ID
		}

		plan.report(s.Pools, problem.New(problem.GatewayAbsent, problem.Facts{Hosts: []problem.Host{usual}, Words: words}))
	default:
		plan.report(s.Pools, problem.New(problem.GatewayOff, problem.Facts{Hosts: input.ProblemHost(offline), Words: words}))
	}
}

// gatewayRole returns the role that this host publishes.
func (s *Segment) gatewayRole(self cluster.HostID) cluster.GatewayRole {
	switch {
	case intent.GatewayHost(s.Def) == "":
		return cluster.GatewayUnknown
	case s.GatewayHost == self:
		return cluster.GatewayActive
	}

	return cluster.GatewayStandby
}

// addRemoteHost adds the forwarding and neighbor entries that this host and its containers need to reach addresses that
// belong to another host itself.
func (plan *Plan) addRemoteHost(device kernel.Link, bridge string, mac cluster.MAC, vtep netip.Addr, list ...netip.Addr) {
	for _, a := range list {
		plan.entries.Put(kernel.FDB{Dev: device.Name, MAC: mac, Dst: vtep})
		plan.addNeighbor(bridge, a, mac)
		if device.Proxy {
			plan.entries.Put(kernel.Neighbor{Dev: device.Name, IP: a, MAC: mac})
		}
	}
}

// GatewayText describes the network's gateway for display.
func (s *Segment) GatewayText(c Cluster) string {
	usual := cmp.Or(s.Def.Gateway, intent.GatewayDocker)
	if s.HasLocalGateway {
		usual = intent.GatewayLocal
	}
	if s.Options.Gateway == "none" {
		usual = "none"
	}

	if name := intent.GatewayHost(s.Def); name != "" && s.GatewayHost != "" && c.HostName(s.GatewayHost) != name {
		return usual + ", now " + c.HostName(s.GatewayHost)
	}

	return usual
}
