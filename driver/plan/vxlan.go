package plan

import (
	"cmp"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// vxlan carries Ethernet frames between hosts in UDP (RFC 7348). Each network has a device that
// does not learn: the other hosts' records say which MAC is where. Containers are macvlan
// interfaces on the device, or veths on a bridge with it. Without a bridge, neither bridge
// netfilter nor Docker's FORWARD policy sees their frames, and they pass one queue less.
//
// Frames that arrive on the device and are for no container would enter the host's own stack: a
// container's router advertisement could give another host a default route. A guard drops them.
var vxlan = Mode{Name: intent.ModeVXLAN, Define: defineVXLAN, Check: checkVXLAN, Plan: planVXLAN}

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

func planVXLAN(s *Segment, w World, plan *Plan) {
	device := kernel.Link{
		Name: VXLANDevice(s.Def.VNI), Kind: kernel.VXLAN, MTU: s.MTU,
		VNI: s.Def.VNI, Local: s.end(w.Host, w.VTEP), Port: w.Port, Proxy: s.Def.ARP != "flood", Down: w.HostCutOff != "",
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
		w.planGateway(s, device, &announcer, plan)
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
		vtep := s.end(p.Host, p.Vtep)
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
