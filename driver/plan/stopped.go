package plan

import (
	"net/netip"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// The kernel forwards packets while a plugin is stopped. This file contains what the plan needs to know about that kernel
// state, both on other hosts and, after a restart, on this host.

// HostCheck identifies a function of a host whose plugin does not respond.
type HostCheck struct {
	Host    cluster.HostID
	Gateway uint32 // the network whose gateway the host is; 0 stands for the host's containers
}

// HostProbe lists the packets that test a HostCheck. A packet without a valid destination is not sent.
type HostProbe struct {
	Echo kernel.Echo
	// Port is the control port. It replaces Echo if a firewall drops pings. An open and a closed port both count as an answer.
	Port kernel.PortProbe
	// Tunnel is the VXLAN port. If it is closed, the host has lost its networks, usually in a reboot.
	Tunnel kernel.PortProbe
}

// HostProbes returns the probes for the hosts that share a network with this host, and whose plugins are not running.
func (input Input) HostProbes(segments []*Segment) map[HostCheck]HostProbe {
	input.Index = IndexOf(input.Members)
	out := map[HostCheck]HostProbe{}

	for _, stream := range input.Streams {
		host := stream.Owner
		if input.StateOf(host) == cluster.Alive && !stream.Info.Stopped {
			continue
		}

		var shared []*Segment
		for _, s := range segments {
			own, hasNetwork := stream.Records[cluster.RecordKey{Network: s.Cluster}]
			if !hasNetwork {
				continue
			}

			shared = append(shared, s)
			if intent.GatewayHost(s.Def) != "" && own.Gateway != cluster.GatewayStandby {
				out[HostCheck{Host: host, Gateway: s.Cluster}] = input.gatewayProbe(s, newRemote(own, host, stream.Info.VTEP))
			}
		}

		if len(shared) > 0 {
			out[HostCheck{Host: host}] = input.MachineProbe(host, shared)
		}
	}

	return out
}

// MachineProbe returns the probe that tests whether a host still runs. It cannot address the containers themselves,
// because this host has no address in most networks, and a network policy may deny the packets.
func (input Input) MachineProbe(host cluster.HostID, shared []*Segment) (p HostProbe) {
	vtep := input.VtepOf(host)

	var src netip.Addr
	if !input.BehindNAT {
		src = input.VTEP
	}

	if !cluster.Relayed(vtep) {
		p.Echo = kernel.Echo{Src: src, Dst: vtep}
		p.Port = kernel.PortProbe{Src: src, Dst: input.Member(host).Address}
	}

	for _, s := range shared {
		switch {
		case intent.Encrypted(s.Def): // The underlay address may belong to a NAT router, which answers pings itself.
			p.Echo = kernel.Echo{Src: cluster.WireGuardAddr(input.Host), Dst: cluster.WireGuardAddr(host)}
		case intent.UsesVXLAN(s.Def) && !cluster.Relayed(vtep):
			p.Tunnel = kernel.PortProbe{Src: src, Dst: netip.AddrPortFrom(vtep, input.Port), UDP: true}
		}
	}

	return p
}

// gatewayProbe returns the probe for a gateway host's own address in the network. It takes the same path as the packets
// of containers.
func (input Input) gatewayProbe(s *Segment, gateway remote) HostProbe {
	port := input.Member(gateway.Host).Address.Port()

	for _, dst := range gateway.addrs() {
		if src := s.hostAddr(dst); src.IsValid() {
			return HostProbe{Echo: kernel.Echo{Src: src, Dst: dst}, Port: kernel.PortProbe{Src: src, Dst: netip.AddrPortFrom(dst, port)}}
		}
	}

	return HostProbe{}
}

// hasFailed reports whether neither the plugin nor the kernel of a host responds.
func (input Input) hasFailed(host cluster.HostID) bool {
	forwards, isProbed := input.Forwarding[HostCheck{Host: host}]
	state := input.StateOf(host)

	return state == cluster.Left || state == cluster.Failed && isProbed && !forwards
}

// overlayState contains the decisions that the existing devices of an overlay show.
type overlayState struct {
	isGateway bool // this host is the single gateway
	mtu       int
}

// overlayStates returns the value of Input.overlays. After gossip has converged, it lists only the overlays whose gateway
// is this host, because each change invalidates the cached plans.
func (input Input) overlayStates(networks []intent.Merged) map[uint32]overlayState {
	out := map[uint32]overlayState{}

	for _, n := range networks {
		hasSingleGateway := intent.GatewayHost(n.Def) != ""
		if n.Kind() != intent.Overlay || !hasSingleGateway && !input.GossipPending {
			continue
		}

		device, exists := input.Link(VXLANDevice(n.Def.VNI))
		bridge, _ := input.Link(bridgeDevice(n.Def.VNI))
		isGateway := hasSingleGateway && bridge.MAC == gatewayMAC(n.Pools)

		if exists && (isGateway || input.GossipPending) {
			out[n.Cluster] = overlayState{isGateway: isGateway, mtu: device.MTU}
		}
	}

	return out
}
