package plan

import (
	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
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
	if intent.IsHostGateway(o.Gateway) || intent.IsVPNGateway(o.Gateway) {
		def.Gateway = o.Gateway
	}
	if o.UnderlayMTU != 0 && o.MTU == 0 {
		def.MTU = o.UnderlayMTU - overhead(def, input.VTEP)
	}

	return def
}

func checkVXLAN(n intent.Network, s CheckInput) error {
	if err := s.checkEncrypted(n); err != nil {
		return err
	}
	if err := s.checkMTU(n, overhead(n.Def, s.VTEP)); err != nil {
		return err
	}

	if intent.HostGateway(n.Def) {
		return s.checkHostGateway(n)
	}

	if err := s.checkShadowed(n); err != nil {
		return err
	}

	return s.checkBridgeSubnets(n)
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
	if s.IsHostRouted() {
		announcer.Name = GatewayLink(s.Def.VNI)
		guards = guards[:1]
	}
	if s.Options.Attach == "bridge" {
		announcer = kernel.Link{Name: GatewayLink(s.Def.VNI), Kind: kernel.Bridge, MTU: device.MTU}
		device.Master = announcer.Name

		guards = []kernel.Object{kernel.Guard{Dev: announcer.Name, Rule: kernel.AcceptForward}}
		if !s.IsHostRouted() {
			guards = append(guards, kernel.Guard{Dev: announcer.Name, Rule: kernel.DropBridgeInput})
		}
	}
	device.MAC = intent.DeriveMAC(input.Host, device.Name)
	announcer.MAC = intent.DeriveMAC(input.Host, announcer.Name)
	if s.IsHostRouted() {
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

	if s.Def.BUM != "none" {
		for _, vtep := range s.remoteVTEPs {
			plan.entries.Put(kernel.FDB{Dev: device.Name, Dst: vtep})
		}
	}

	for _, p := range s.Remotes {
		if p.MAC.IsZero() {
			continue
		}

		plan.entries.Put(kernel.FDB{Dev: device.Name, MAC: p.MAC, Dst: s.vtep(p.Host, p.Vtep)})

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
			Master:    GatewayLink(s.Def.VNI),
			Down:      s.Fenced[e.ID],
		}
	}

	return h
}
