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

// vxlan is the mode that carries Ethernet frames between hosts in UDP (RFC 7348). Each network has a VXLAN device with
// learning disabled; the forwarding entries come from the records that other hosts publish. Containers attach either as
// macvlan interfaces on the VXLAN device or as veths on a bridge that contains the device. With macvlan, their frames
// bypass bridge netfilter and Docker's FORWARD policy, and pass through one queue fewer.
//
// A frame that arrives on the device and is not addressed to a container would enter the host's network stack. For
// example, a container's router advertisement could install a default route on another host. A firewall rule
// (kernel.Guard) drops these frames.
var vxlan = Mode{Name: intent.ModeVXLAN, Define: defineVXLAN, Check: checkVXLAN, Plan: (*Plan).addVXLAN}

func defineVXLAN(n intent.Network, input Input) cluster.Definition {
	o := n.Options
	def := cluster.Definition{
		Mode:     o.Mode,
		VNI:      o.VNI,
		MTU:      o.MTU,
		ARP:      o.ARP,
		BUM:      o.BUM,
		Encrypt:  o.Encrypt,
		Underlay: intent.Family(input.VTEP),
		Gateway:  intent.GatewayDocker,
		RouteTo:  o.RouteTo,
	}
	if intent.IsHostGateway(o.Gateway) {
		def.Gateway = o.Gateway
	}
	if o.UnderlayMTU != 0 && o.MTU == 0 {
		def.MTU = o.UnderlayMTU - overhead(def, input.VTEP)
	}

	return def
}

func checkVXLAN(n intent.Network, s CheckInput) error {
	err := cmp.Or(s.checkEncrypted(n), s.checkMTU(n, overhead(n.Def, s.VTEP)))
	switch {
	case err != nil:
		return err
	case intent.HostGateway(n.Def):
		return s.checkHostGateway(n)
	}

	return s.checkShadowed(n)
}

func (plan *Plan) addVXLAN(s *Segment, input Input) {
	device := kernel.Link{
		Name:  VXLANDevice(s.Def.VNI),
		Kind:  kernel.VXLAN,
		MTU:   s.MTU,
		VNI:   s.Def.VNI,
		Local: s.vtep(input.Host, input.VTEP),
		Port:  input.Port,
		Proxy: s.Def.ARP != "flood",
		Down:  input.FenceReason != "",
	}
	if intent.Encrypted(s.Def) {
		device.Port = encryptedPort(input.Port)
	}
	// The announcer is the interface on which the host itself sends into the overlay. It is either a macvlan interface
	// next to the containers' interfaces, or their bridge.
	announcer := kernel.Link{Name: announcerDevice(s.Def.VNI), Kind: kernel.Macvlan, Parent: device.Name, MTU: device.MTU}
	guards := []kernel.Object{
		kernel.Guard{Dev: device.Name, Rule: kernel.DropInput},
		kernel.Guard{Dev: announcer.Name, Rule: kernel.DropInput},
	}
	if s.Options.Attach == "bridge" {
		announcer = kernel.Link{Name: bridgeDevice(s.Def.VNI), Kind: kernel.Bridge, MTU: device.MTU}
		device.Master = announcer.Name

		guards = []kernel.Object{kernel.Guard{Dev: announcer.Name, Rule: kernel.AcceptForward}}
		if !intent.HostGateway(s.Def) {
			guards = append(guards, kernel.Guard{Dev: announcer.Name, Rule: kernel.DropBridgeInput})
		}
	}
	device.MAC = intent.DeriveMAC(input.Host, device.Name)
	announcer.MAC = intent.DeriveMAC(input.Host, announcer.Name)
	if intent.HostGateway(s.Def) {
		plan.addGateway(s, input, device, &announcer)
	}
	plan.State.Put(device, announcer)
	plan.State.Put(guards...)
	plan.Devices[device.Name] = s
	plan.Devices[announcer.Name] = s

	s.Device = device.Name
	s.Announcer = announcer.Name

	for _, e := range s.Endpoints {
		h := s.vxlanInterface(e, input)
		plan.addInterface(e, Interface{Interface: h})
		plan.State.Put(h.Link)
		plan.Devices[h.Link.Name] = s

		if h.Host.Name != "" {
			plan.State.Put(h.Host)
			plan.Devices[h.Host.Name] = s
		}
	}
	for _, p := range s.Remotes {
		vtep := s.vtep(p.Host, p.Vtep)
		if s.Def.BUM != "none" {
			plan.State.Put(kernel.FDB{Dev: device.Name, Dst: vtep})
		}

		if p.MAC.IsZero() {
			continue
		}

		plan.State.Put(kernel.FDB{Dev: device.Name, MAC: p.MAC, Dst: vtep})

		if !device.Proxy {
			continue
		}

		for _, a := range append(p.addrs(), intent.LinkLocal(p.MAC)) {
			plan.addNeighbor(device.Name, a, p.MAC)
		}
	}
}

// vxlanInterface returns an endpoint's interface, which is either a macvlan interface on the VXLAN device or a veth
// attached to the bridge.
func (s *Segment) vxlanInterface(e intent.Endpoint, input Input) kernel.Interface {
	h := kernel.Interface{
		Link: kernel.Link{
			Name:      e.LinkName(),
			Kind:      kernel.Macvlan,
			Ownership: kernel.HandedOver,
			Parent:    VXLANDevice(s.Def.VNI),
			MAC:       e.MAC,
			MTU:       s.MTU,
			Down:      s.Fenced[e.ID],
		},
		Sandbox: e.Sandbox,
		Name:    e.SandboxIfname,
		Addrs:   e.Addrs(),
		Routes:  input.ContainerRoutes(s.Network, e),
	}

	if s.Options.Attach == "bridge" {
		h.Link.Kind = kernel.Veth
		h.Link.Parent = ""
		h.Link.Peer = e.PeerName()
		h.Link.Down = false

		h.Host = kernel.Link{
			Name:      e.PeerName(),
			Kind:      kernel.Veth,
			Ownership: kernel.Adopted,
			Peer:      e.LinkName(),
			MTU:       s.hostEndMTU(e),
			Master:    bridgeDevice(s.Def.VNI),
			Down:      s.Fenced[e.ID],
		}
	}

	return h
}

// addGateway makes this host the gateway for an overlay's containers, or directs them to the host that is the gateway.
// Containers reach the gateway on bridge; device is the VXLAN device that leads to the other hosts.
func (plan *Plan) addGateway(s *Segment, input Input, device kernel.Link, bridge *kernel.Link) {
	s.hostAddrs = plan.leasedHostAddrs(s, input)
	for _, a := range s.hostAddrs {
		plan.addAddress(bridge.Name, a)
	}

	here := true
	mac := intent.DeriveMAC("", "gateway "+intent.PoolText(s.Pools))
	if intent.GatewayHost(s.Def) != "" {
		s.GatewayHost = plan.chooseGateway(s, input)
		here = s.GatewayHost == input.Host

		// All hosts use the same MAC for the gateway, so that containers keep working when another host takes over.
		if vtep := s.vtep(s.GatewayHost, input.VtepOf(s.GatewayHost)); here {
			bridge.MAC = mac
		} else if s.GatewayHost != "" && vtep.IsValid() {
			plan.addRemoteHost(device, bridge.Name, mac, vtep, s.Gateways...)
		}
	}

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

	for _, e := range s.Endpoints {
		for _, a := range e.Addrs() {
			if e.Joined() && !s.Fenced[e.ID] {
				plan.addNeighbor(bridge.Name, a.Addr(), e.MAC)
			}
		}
	}

	for _, p := range s.Remotes {
		vtep := s.vtep(p.Host, p.Vtep)
		switch {
		case !p.IsHost():
			for _, a := range p.addrs() {
				plan.addNeighbor(bridge.Name, a, p.MAC)
			}
		case p.Host == s.GatewayHost:
			plan.addRemoteHost(device, bridge.Name, mac, vtep, p.addrs()...)
		default:
			plan.addRemoteHost(device, bridge.Name, intent.DeriveMAC(p.Host, bridge.Name), vtep, p.addrs()...)
		}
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

// chooseGateway returns the host that acts as the single gateway of the network. This is the host that the user named
// or, while that host is offline, the host with the lowest ID among the others that have the network. All hosts make
// the same choice as long as they agree on which hosts are alive.
func (plan *Plan) chooseGateway(s *Segment, input Input) cluster.HostID {
	name := intent.GatewayHost(s.Def)

	hosts := map[cluster.HostID]bool{input.Host: input.FenceReason == ""}
	for _, p := range s.Remotes {
		hosts[p.Host] = p.alive && !input.DeadGateways[p.Host]
	}

	if input.GossipPending && input.ClusterState != nil { // do not take over from a host just because gossip has not reported it yet
		for _, h := range input.ClusterState.Networks[s.Cluster].Holders {
			if _, heard := hosts[h]; !heard {
				hosts[h] = !input.DeadGateways[h]
			}
		}
	}

	watch := func(host cluster.HostID) {
		if vtep := input.VtepOf(host); host != input.Host && vtep.IsValid() {
			plan.GatewayHosts[host] = vtep
		}
	}

	var offline, substitute cluster.HostID
	isNamed := input.isNamed(name)
	for _, h := range slices.Sorted(maps.Keys(hosts)) {
		named := isNamed(h)
		if named || input.DeadGateways[h] { // keep pinging a dead gateway, or it would count as alive again
			watch(h)
		}

		switch {
		case named && hosts[h]:
			return h
		case named:
			offline = h
		case hosts[h] && substitute == "":
			substitute = h
		}
	}

	other := "no host"
	if substitute != "" {
		watch(substitute)
		other = input.HostName(substitute)
	}

	if offline != "" && offline != input.Host {
		plan.report(s.Pools, problem.New(problem.GatewayOff, problem.Facts{Hosts: input.ProblemHost(offline), Words: problem.Words{"standin": other}}))
	} else if offline == "" { // otherwise the named host is this one, which already reports that it is fenced
		usual := problem.Host{Name: name}
		if i := slices.IndexFunc(input.Members, func(m cluster.Member) bool { return isNamed(m.ID) }); i >= 0 {
			usual.ID = input.Members[i].ID
		}
		plan.report(s.Pools, problem.New(problem.GatewayAbsent, problem.Facts{Hosts: []problem.Host{usual}, Words: problem.Words{"standin": other}}))
	}

	return substitute
}

// addRemoteHost adds the forwarding and neighbor entries that this host and its containers need to reach addresses that
// belong to another host itself.
func (plan *Plan) addRemoteHost(device kernel.Link, bridge string, mac cluster.MAC, vtep netip.Addr, list ...netip.Addr) {
	for _, a := range list {
		plan.State.Put(kernel.FDB{Dev: device.Name, MAC: mac, Dst: vtep})
		plan.addNeighbor(bridge, a, mac)
		if device.Proxy {
			plan.State.Put(kernel.Neighbor{Dev: device.Name, IP: a, MAC: mac})
		}
	}
}

// GatewayText describes the network's gateway for display.
func (s *Segment) GatewayText(c Cluster) string {
	usual := cmp.Or(s.Def.Gateway, intent.GatewayDocker)
	if s.Options.Gateway == "none" {
		usual = "none"
	}

	if name := intent.GatewayHost(s.Def); name != "" && s.GatewayHost != "" && c.HostName(s.GatewayHost) != name {
		return usual + ", now " + c.HostName(s.GatewayHost)
	}

	return usual
}
