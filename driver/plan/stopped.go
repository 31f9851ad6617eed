package plan

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"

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
	// Tunnel is the VXLAN port. If it is closed, the host has lost its networks, usually in a reboot, or a firewall
	// rejects the port.
	Tunnel kernel.PortProbe
	// Inside lists pings that need no VXLAN tunnel, and that are answered only while the host has its networks.
	Inside []kernel.Echo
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
			out[HostCheck{Host: host}] = input.containersProbe(stream, shared)
		}
	}

	return out
}

// containersProbe returns the probe that tests whether the containers of a host still run.
func (input Input) containersProbe(stream cluster.Stream, shared []*Segment) HostProbe {
	if input.isSuperseded(stream.Owner) { // The new installation would answer the other probes.
		return HostProbe{Inside: input.insideEchoes(stream, shared)}
	}

	p := input.MachineProbe(stream.Owner, shared)
	if p.Tunnel.Dst.IsValid() {
		p.Inside = input.insideEchoes(stream, shared)
	}

	return p
}

// isSuperseded reports whether another host has since registered at the address of a host, as it does after a reinstallation.
func (input Input) isSuperseded(host cluster.HostID) bool {
	former, isKnown := input.registered(host)
	if !isKnown || !former.Address.IsValid() {
		return former.Replaced != ""
	}

	for _, h := range input.ClusterState.Hosts {
		if h.Address == former.Address && h.Session > former.Session {
			return true
		}
	}

	return false
}

// insideEchoes returns the value of HostProbe.Inside. It uses one network of each mode, because such networks share their path.
func (input Input) insideEchoes(stream cluster.Stream, shared []*Segment) (out []kernel.Echo) {
	byMode := map[string][]kernel.Echo{}

	for _, s := range shared {
		switch {
		case intent.Encrypted(s.Def) && input.hasWireGuardAddrs(stream.Owner):
			byMode[intent.EncryptWireGuard] = []kernel.Echo{input.wireGuardEcho(stream.Owner)}
		case s.Kind() != intent.Overlay && len(byMode[s.Def.Mode]) == 0:
			byMode[s.Def.Mode] = s.echoesTo(stream)
		}
	}

	for _, mode := range slices.Sorted(maps.Keys(byMode)) {
		out = append(out, byMode[mode]...)
	}

	return out
}

// echoesTo returns pings for another host's own address in the network, and for the container there that has the lowest
// address and no network policy. The host's firewall may drop either of them.
func (s *Segment) echoesTo(stream cluster.Stream) (out []kernel.Echo) {
	var host, container netip.Addr

	for _, r := range stream.Records {
		dst := cmp.Or(r.IPv4, r.IPv6)

		switch {
		case r.Network != s.Cluster || r.Restricted || !dst.IsValid():
		case r.Endpoint == cluster.EndpointID{}:
			host = dst
		case !container.IsValid() || dst.Less(container):
			container = dst
		}
	}

	for _, dst := range []netip.Addr{host, container} {
		if src := s.hostAddr(dst); dst.IsValid() && src.IsValid() {
			out = append(out, kernel.Echo{Src: src, Dst: dst})
		}
	}

	return out
}

func (input Input) wireGuardEcho(host cluster.HostID) kernel.Echo {
	return kernel.Echo{Src: cluster.WireGuardAddr(input.Host), Dst: cluster.WireGuardAddr(host)}
}

// encryptedEcho returns a ping that reaches a host through WireGuard, or the zero value. Without IPv6, the ping uses the
// addresses of an encrypted network.
func (input Input) encryptedEcho(s *Segment, host cluster.HostID) kernel.Echo {
	if input.hasWireGuardAddrs(host) {
		return input.wireGuardEcho(host)
	}

	for _, stream := range input.Streams {
		if stream.Owner == host {
			return cmp.Or(s.echoesTo(stream)...)
		}
	}

	return kernel.Echo{}
}

// MachineProbe returns the probe that tests whether a host still runs. It cannot rely on the containers themselves,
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
			p.Echo = cmp.Or(input.encryptedEcho(s, host), p.Echo)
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
	isKernelSilent := isProbed && !forwards

	return state == cluster.Left || (state == cluster.Failed && isKernelSilent)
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
		if n.Kind() != intent.Overlay {
			continue
		}

		hasSingleGateway := intent.GatewayHost(n.Def) != ""
		if !hasSingleGateway && !input.GossipPending {
			continue
		}

		device, exists := input.Link(VXLANDevice(n.Def.VNI))
		bridge, _ := input.Link(GatewayLink(n.Def.VNI))
		isGateway := hasSingleGateway && bridge.MAC == gatewayMAC(n.Pools)

		if exists && (isGateway || input.GossipPending) {
			out[n.Cluster] = overlayState{isGateway: isGateway, mtu: device.MTU}
		}
	}

	return out
}
