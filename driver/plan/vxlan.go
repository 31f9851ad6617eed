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

// vxlan carries Ethernet frames between hosts in UDP (RFC 7348). Each network has a device that
// does not learn: the other hosts' records say which MAC is where. Containers are macvlan
// interfaces on the device, or veths on a bridge with it. Without a bridge, neither bridge
// netfilter nor Docker's FORWARD policy sees their frames, and they pass one queue less.
//
// Frames that arrive on the device and are for no container would enter the host's own stack: a
// container's router advertisement could give another host a default route. A guard drops them.
var vxlan = Mode{Name: intent.ModeVXLAN, Define: defineVXLAN, Check: checkVXLAN, Plan: (*Plan).addVXLAN}

func defineVXLAN(n intent.Network, w World) cluster.Definition {
	o := n.Options
	def := cluster.Definition{
		Mode: o.Mode, VNI: o.VNI, MTU: o.MTU, ARP: o.ARP, BUM: o.BUM, Encrypt: o.Encrypt, Underlay: intent.Family(w.VTEP),
		Gateway: intent.GatewayDocker, RouteTo: o.RouteTo,
	}
	if intent.IsHostGateway(o.Gateway) {
		def.Gateway = o.Gateway
	}
	if o.UnderlayMTU != 0 && o.MTU == 0 {
		def.MTU = o.UnderlayMTU - overhead(def, w.VTEP)
	}
	return def
}

func checkVXLAN(n intent.Network, s Site) error {
	err := cmp.Or(s.checkEncrypted(n), s.checkMTU(n, overhead(n.Def, s.VTEP)))
	switch {
	case err != nil:
		return err
	case intent.HostGateway(n.Def):
		return s.checkHostGateway(n)
	}
	return s.checkHidden(n)
}

func (plan *Plan) addVXLAN(s *Segment, w World) {
	device := kernel.Link{
		Name: VXLANDevice(s.Def.VNI), Kind: kernel.VXLAN, MTU: s.MTU,
		VNI: s.Def.VNI, Local: s.vtep(w.Host, w.VTEP), Port: w.Port, Proxy: s.Def.ARP != "flood", Down: w.HostCutOff != "",
	}
	if intent.Encrypted(s.Def) {
		device.Port = encryptedPort(w.Port)
	}
	// The announcer is the link by which the host itself sends: a macvlan interface beside those
	// of the containers, or their bridge.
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
	device.MAC, announcer.MAC = intent.DeriveMAC(w.Host, device.Name), intent.DeriveMAC(w.Host, announcer.Name)
	if intent.HostGateway(s.Def) {
		plan.addGateway(s, w, device, &announcer)
	}
	plan.State.Put(device, announcer)
	plan.State.Put(guards...)
	plan.Devices[device.Name], plan.Devices[announcer.Name] = s, s

	s.Device, s.Announcer = device.Name, announcer.Name

	for _, e := range s.Endpoints {
		h := s.vxlanInterface(e, w)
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
			plan.neighbour(device.Name, a, p.MAC)
		}
	}
}

// vxlanInterface is an endpoint's interface: a macvlan interface on the device, or a veth at the
// bridge.
func (s *Segment) vxlanInterface(e intent.Endpoint, w World) kernel.Interface {
	h := kernel.Interface{
		Link: kernel.Link{
			Name: e.LinkName(), Kind: kernel.Macvlan, Ownership: kernel.HandedOver,
			Parent: VXLANDevice(s.Def.VNI), MAC: e.MAC, MTU: s.MTU, Down: s.CutOff[e.ID],
		},
		Sandbox: e.Sandbox, Name: e.Inside, Addrs: e.Addrs(), Routes: w.ContainerRoutes(s.Network, e),
	}
	if s.Options.Attach == "bridge" {
		h.Link.Kind, h.Link.Parent, h.Link.Peer, h.Link.Down = kernel.Veth, "", e.PeerName(), false
		h.Host = kernel.Link{
			Name: e.PeerName(), Kind: kernel.Veth, Ownership: kernel.Adopted,
			Peer: e.LinkName(), MTU: s.hostEndMTU(e), Master: bridgeDevice(s.Def.VNI), Down: s.CutOff[e.ID],
		}
	}
	return h
}

// addGateway makes this host the gateway of an overlay's containers, or leads them to the host
// that is. They meet it at the bridge; device leads to the other hosts.
func (plan *Plan) addGateway(s *Segment, w World, device kernel.Link, bridge *kernel.Link) {
	s.hostAddrs = plan.leasedHostAddrs(s, w)
	for _, a := range s.hostAddrs {
		plan.address(bridge.Name, a)
	}
	here := true
	mac := intent.DeriveMAC("", "gateway "+intent.PoolText(s.Pools))
	if intent.GatewayHost(s.Def) != "" {
		s.GatewayHost = plan.chooseGateway(s, w)
		here = s.GatewayHost == w.Host
		// All hosts use one MAC for the gateway, so that containers go on when another one takes over.
		if vtep := s.vtep(s.GatewayHost, w.VtepOf(s.GatewayHost)); here {
			bridge.MAC = mac
		} else if s.GatewayHost != "" && vtep.IsValid() {
			plan.addRemoteHost(device, bridge.Name, mac, vtep, s.Gateways...)
		}
	}
	src := s.hostAddrs // no other host has these
	if here {
		src = append(slices.Clone(src), s.Gateways...)
		for _, g := range s.Gateways {
			plan.address(bridge.Name, g)
		}
	}
	if six := s.LinkGateway(false); s.HasFamily(false) { // the kernel asks for neighbours from a link-local address
		plan.address(bridge.Name, six)
	}
	s.GatewayLinks = []string{bridge.Name}
	for _, e := range s.Endpoints {
		for _, a := range e.Addrs() {
			if e.Joined() && !s.CutOff[e.ID] {
				plan.neighbour(bridge.Name, a.Addr(), e.MAC)
			}
		}
	}
	for _, p := range s.Remotes {
		vtep := s.vtep(p.Host, p.Vtep)
		switch {
		case !p.IsHost():
			for _, a := range p.addrs() {
				plan.neighbour(bridge.Name, a, p.MAC)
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
		plan.route(s, r)
	}
}

// chooseGateway chooses the host that is the gateway for all: the one that the user named, or while
// that is away, the first by id of the others that have the network. All hosts choose the same
// one, unless they see different hosts alive.
func (plan *Plan) chooseGateway(s *Segment, w World) cluster.HostID {
	name := intent.GatewayHost(s.Def)
	hosts := map[cluster.HostID]bool{w.Host: w.HostCutOff == ""}
	for _, p := range s.Remotes {
		hosts[p.Host] = p.alive && !w.DeadGateways[p.Host]
	}
	if w.Partial && w.Registry != nil { // else this host would take over from one that gossip has not heard yet
		for _, h := range w.Registry.Networks[s.Cluster].Holders {
			if _, heard := hosts[h]; !heard {
				hosts[h] = !w.DeadGateways[h]
			}
		}
	}
	watch := func(host cluster.HostID) {
		if vtep := w.VtepOf(host); host != w.Host && vtep.IsValid() {
			plan.GatewayHosts[host] = vtep
		}
	}
	var silent, standIn cluster.HostID
	isNamed := w.isNamed(name)
	for _, h := range slices.Sorted(maps.Keys(hosts)) {
		named := isNamed(h)
		if named || w.DeadGateways[h] { // without echoes, a dead gateway would count as alive
			watch(h)
		}
		switch {
		case named && hosts[h]:
			return h
		case named:
			silent = h
		case hosts[h] && standIn == "":
			standIn = h
		}
	}
	other := "no host"
	if standIn != "" {
		watch(standIn)
		other = w.HostName(standIn)
	}
	if silent != "" && silent != w.Host {
		plan.report(s.Pools, problem.New(problem.GatewayOff, problem.Facts{Hosts: w.About(silent), Words: problem.Words{"standin": other}}))
	} else if silent == "" { // else this host is cut off, and says so
		usual := problem.Host{Name: name}
		if i := slices.IndexFunc(w.Members, func(m cluster.Member) bool { return isNamed(m.ID) }); i >= 0 {
			usual.ID = w.Members[i].ID
		}
		plan.report(s.Pools, problem.New(problem.GatewayAbsent, problem.Facts{Hosts: []problem.Host{usual}, Words: problem.Words{"standin": other}}))
	}
	return standIn
}

// addRemoteHost adds what this host and its containers need to reach addresses of another host
// itself.
func (plan *Plan) addRemoteHost(device kernel.Link, bridge string, mac cluster.MAC, vtep netip.Addr, list ...netip.Addr) {
	for _, a := range list {
		plan.State.Put(kernel.FDB{Dev: device.Name, MAC: mac, Dst: vtep})
		plan.neighbour(bridge, a, mac)
		if device.Proxy {
			plan.State.Put(kernel.Neighbour{Dev: device.Name, IP: a, MAC: mac})
		}
	}
}

// GatewayText names the gateway of a network for people.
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
