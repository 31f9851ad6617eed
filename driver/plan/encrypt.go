package plan

import (
	"crypto/hmac"
	"crypto/sha256"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// With encrypt=wireguard, all packets between hosts go through a single WireGuard device. Each host has an address
// inside the WireGuard tunnel, which serves as its VTEP in encrypted overlays. In routed networks, the blocks of other
// hosts are routed to the device. The device accepts packets from a host only if their source is that host's tunnel
// address or is in a block that the host leases.
//
// Nothing is sent in plaintext if the device disappears. A less specific unreachable route backs up the routes through
// the device, and firewall rules drop packets that would take any other path.

// WireGuard contains the keys with which this host takes part in encrypted networks.
type WireGuard struct {
	Secret cluster.WireGuardKey // shared by the cluster; zero if the cluster has no key
	Key    cluster.WireGuardKey // public key of the local device; zero until it has one
}

// WireGuardPort returns the UDP port for WireGuard, which is the VXLAN port plus one. The next port is used by the
// overlays inside WireGuard, and never appears on the wire.
func WireGuardPort(vxlan uint16) uint16 { return vxlan + 1 }

func encryptedPort(vxlan uint16) uint16 { return vxlan + 2 }

// WireGuardOverhead returns the bytes that WireGuard adds to a packet: the outer IP header, UDP (8), the WireGuard
// header (16) and the authentication tag (16).
func WireGuardOverhead(vtep netip.Addr) int {
	if intent.Family(vtep) == "ipv4" {
		return 20 + 8 + 16 + 16
	}
	return 40 + 8 + 16 + 16
}

// overhead returns the encapsulation overhead of a network in bytes, for an underlay of the same address family as
// vtep.
func overhead(def cluster.Definition, vtep netip.Addr) int {
	taken := 0
	if intent.Encrypted(def) {
		taken, vtep = WireGuardOverhead(vtep), cluster.WireGuardNet.Addr()
	}
	if intent.KindOf(def.Mode) == intent.Overlay {
		taken += vxlanOverhead(vtep)
	}
	return taken
}

// wireGuardMTU returns the MTU of the WireGuard device for an underlay interface with the MTU link. The tunnel
// addresses are IPv6, so the result is never below the IPv6 minimum. On a smaller underlay, the MTUs of networks and
// routes keep packets small enough.
func (input Input) wireGuardMTU(link int) int {
	return max(link-WireGuardOverhead(input.VTEP), minIPv6MTU)
}

// padding is the multiple to which WireGuard pads packets, up to the MTU of its device (device/send.go in
// wireguard-go).
const padding = 16

// maxPacket returns the largest container packet that fits through a path with the MTU path, when it is sent by a host
// whose underlay interface has the MTU link.
func (input Input) maxPacket(def cluster.Definition, path, link int) int {
	if inside := path - WireGuardOverhead(input.VTEP); intent.Encrypted(def) && inside < input.wireGuardMTU(link) {
		path -= inside % padding
	}
	return path - overhead(def, input.VTEP)
}

// wireSize returns the path MTU that is needed for a container packet of the given size that this host sends.
func (input Input) wireSize(def cluster.Definition, packet int) int {
	size := packet + overhead(def, input.VTEP)
	for size < input.UnderlayMTU() && input.maxPacket(def, size, input.UnderlayMTU()) < packet {
		size++
	}
	return size
}

// checkEncrypted returns an error if the network is encrypted and this host cannot encrypt, or if it is unencrypted and
// this host supports only encrypted networks.
func (s CheckInput) checkEncrypted(n intent.Network) error {
	if !intent.Encrypted(n.Def) {
		return s.needsEncryption()
	}
	if s.WireGuard.Secret.IsZero() {
		return errors.New("encrypt=wireguard: the cluster has no key, so any machine could join it and read the traffic; give it a key with `isthmus key rotate`")
	}
	if _, err := s.Supports(kernel.WireGuard); err != nil { // neither kernel nor user-space WireGuard is available
		return fmt.Errorf("encrypt=wireguard: %w", err)
	}
	return nil
}

// needsEncryption returns an error if this host supports only encrypted networks. This is the case behind NAT, because
// other hosts would send unencrypted tunnel packets to the NAT router, which does not know what to do with them.
func (input Input) needsEncryption() error {
	if !input.BehindNAT {
		return nil
	}
	const remedy = "the network needs -o encrypt=wireguard on all hosts"
	if cluster.Relayed(input.VTEP) {
		return errors.New("this host is behind NAT and cannot accept incoming connections; " + remedy)
	}
	return fmt.Errorf("this host is behind NAT with the public address %s; %s", input.VTEP, remedy)
}

// vtep returns a host's VTEP address in an overlay. This is its underlay address or, if the overlay is encrypted, its
// address inside WireGuard.
func (s *Segment) vtep(host cluster.HostID, underlay netip.Addr) netip.Addr {
	if intent.Encrypted(s.Def) && underlay.IsValid() {
		return cluster.WireGuardAddr(host)
	}
	return underlay
}

// addWireGuard adds the WireGuard device if any local network is encrypted, and adds a peer for every other host that
// has such a device.
func (plan *Plan) addWireGuard(input Input) {
	if !slices.ContainsFunc(plan.Segments, func(s *Segment) bool { return intent.Encrypted(s.Def) }) {
		return
	}
	own := cluster.WireGuardAddr(input.Host)
	end := netip.AddrPortFrom(own, encryptedPort(input.Port))
	plan.State.Put(
		kernel.Link{Name: kernel.WireGuardLink, Kind: kernel.WireGuard, MTU: input.wireGuardMTU(input.UnderlayMTU()), Port: WireGuardPort(input.Port)},
		kernel.Addr{Dev: kernel.WireGuardLink, Prefix: netip.PrefixFrom(own, own.BitLen())},
		kernel.Route{Dst: cluster.WireGuardNet},
		kernel.Guard{Rule: kernel.OnlyEncrypted, Tunnel: end}, kernel.Guard{Rule: kernel.NoTrack, Tunnel: end},
	)
	plan.acceptInsideWireGuard(input)
	if !input.WireGuard.Key.IsZero() && input.FenceReason == "" {
		plan.Records = append(plan.Records, cluster.Record{Tunnel: cluster.TunnelEnd{Key: input.WireGuard.Key, Port: WireGuardPort(input.Port)}})
	}
	blocks, ready := input.encryptedBlocks(plan.Segments), map[cluster.HostID]bool{}
	for _, s := range input.Streams {
		tunnel, vtep := s.Tunnel(), s.Info.VTEP.Unmap()
		if s.Owner == input.Host || tunnel.Key.IsZero() || !vtep.IsValid() || !input.Admits(s.Owner) || input.FenceReason != "" {
			continue
		}
		ready[s.Owner] = true
		at := cluster.WireGuardAddr(s.Owner)
		allowed := append(blocks[s.Owner], netip.PrefixFrom(at, at.BitLen()))
		slices.SortFunc(allowed, netip.Prefix.Compare)
		var texts []string
		for _, p := range allowed {
			texts = append(texts, p.String())
		}
		endpoint := input.peerEndpointOf(s.Owner, s.Info, tunnel.Port)
		if endpoint.NoRelay {
			plan.report(nil, problem.New(problem.NoRelay, problem.Facts{Hosts: input.ProblemHost(s.Owner)}))
		}
		if endpoint.Relay != "" {
			plan.Relayed[s.Owner] = endpoint.Relay
		}
		plan.State.Put(
			kernel.Peer{
				Public: tunnel.Key, Secret: pairSecret(input.WireGuard.Secret, input.Host, s.Owner),
				Endpoint: endpoint.Addr, KeepAlive: endpoint.KeepAlive, Allowed: strings.Join(texts, ","),
			},
			kernel.Route{Dst: netip.PrefixFrom(at, at.BitLen()), Dev: kernel.WireGuardLink, Src: own},
		)
	}
	plan.reportMissingWireGuard(input, ready)
}

// pairSecret returns the WireGuard preshared key for two hosts. It cannot be derived without the cluster's secret.
func pairSecret(secret cluster.WireGuardKey, a, b cluster.HostID) (out kernel.Secret) {
	mac := hmac.New(sha256.New, secret[:])
	fmt.Fprintf(mac, "%s %s", min(a, b), max(a, b))
	copy(out[:], mac.Sum(nil))
	return out
}

// encryptedBlocks returns, by lease holder, the blocks of the encrypted networks whose packets enter WireGuard without
// VXLAN encapsulation. These are routed networks and overlays that can use the fast path.
func (input Input) encryptedBlocks(segments []*Segment) map[cluster.HostID][]netip.Prefix {
	out := map[cluster.HostID][]netip.Prefix{}
	for _, s := range segments {
		if !intent.Encrypted(s.Def) || input.ClusterState == nil {
			continue
		}
		if s.Kind() != intent.Routed && overlapsOther(s, segments) {
			continue
		}

		for _, pool := range s.Pools {
			for _, l := range input.ClusterState.LeasesOf(pool, "") {
				out[l.Holder] = append(out[l.Holder], l.Block)
			}
		}
	}
	return out
}

// reportMissingWireGuard reports hosts that have an encrypted network but have not published a WireGuard key, although
// gossip has converged.
func (plan *Plan) reportMissingWireGuard(input Input, ready map[cluster.HostID]bool) {
	for _, s := range plan.Segments {
		if !intent.Encrypted(s.Def) || input.GossipPending {
			continue
		}
		for host := range s.holders() {
			if !ready[host] && input.StateOf(host) == cluster.Alive {
				plan.report(s.Pools, problem.New(problem.HostKeyless, problem.Facts{Hosts: input.ProblemHost(host)}))
			}
		}
	}
}

// addEncryptedPaths routes the blocks of other hosts through the WireGuard device.
func (plan *Plan) addEncryptedPaths(s *Segment, input Input) {
	for _, l := range s.remoteBlocks(input) {
		to := kernel.Route{Dst: l.Block, Dev: kernel.WireGuardLink, Src: s.hostAddr(l.Block.Addr())}
		if room := input.maxPacket(s.Def, input.pathMTU(l.Holder), input.UnderlayMTU()); room < s.MTU {
			to.MTU = room // makes this host notify containers whose packets are too large
		}
		plan.replaceUnreachable(s, to)
		s.Paths = append(s.Paths, PathStatus{Host: input.HostName(l.Holder), Block: l.Block, By: intent.EncryptWireGuard})
	}
	s.Tunnels = []string{kernel.WireGuardLink}
}

// A relayed host (see cluster.Relayed) initiates its WireGuard sessions with all other hosts, and keeps the NAT
// mappings open. Two relayed hosts communicate through a third host, which forwards their encrypted packets, or
// directly if they are behind the same NAT router.

// peerEndpoint describes where WireGuard sends packets for another host.
type peerEndpoint struct {
	Addr      netip.AddrPort // invalid if the other host must initiate
	KeepAlive bool           // send keepalives, because a NAT router on the path drops idle mappings
	Relay     cluster.HostID // the host that forwards the packets, or ""
	NoRelay   bool           // a relay is needed, but none is available
}

func (input Input) peerEndpointOf(other cluster.HostID, info cluster.HostInfo, port uint16) peerEndpoint {
	own := input.Member(input.Host).Info
	switch {
	case !info.PrivateAddr.IsValid():
		return peerEndpoint{Addr: netip.AddrPortFrom(info.VTEP.Unmap(), port), KeepAlive: own.PrivateAddr.IsValid()}
	case !own.PrivateAddr.IsValid():
		return peerEndpoint{}
	case own.Router == info.Router:
		return peerEndpoint{Addr: netip.AddrPortFrom(info.PrivateAddr, port), KeepAlive: true}
	}
	relay, ok := cluster.RelayBetween(input.Host, other, input.Members)
	if !ok {
		return peerEndpoint{NoRelay: true}
	}
	return peerEndpoint{Addr: relay.Address, KeepAlive: true, Relay: relay.ID}
}

// preventLeaks keeps packets for the subnets of encrypted networks from following the host's default route. This could
// happen if a container loses its interface in such a network and sends through another one, or if the host loses an
// interface along with its routes. Both an unreachable route and a firewall rule prevent the leak, and either is
// sufficient. For routed networks, the firewall rule comes from kernel.Pool.Encrypted.
func (plan *Plan) preventLeaks(input Input) {
	for _, s := range plan.Segments {
		for _, p := range input.protectedSubnets(s, plan.Segments) {
			if s.Kind() == intent.Overlay {
				plan.State.Put(kernel.Guard{Rule: kernel.OnlyInOverlay, Subnet: p})
				input.isolateBridges(plan.State)
			}
			plan.addUnreachable(p)
		}
	}
}

// protectedSubnets returns the subnets of an encrypted network, minus the addresses that this host must also reach
// outside the network.
func (input Input) protectedSubnets(s *Segment, segments []*Segment) (out []netip.Prefix) {
	if !intent.Encrypted(s.Def) {
		return nil
	}

	routed := s.IsHostRouted()
	if !routed && s.Options.Overlap {
		return nil
	}

	var elsewhere []netip.Prefix
	for _, h := range input.reserved.overlapping(s.Prefixes()) {
		elsewhere = append(elsewhere, h.Prefix)
	}
	if !routed { // the overlay may overlap bridges and other networks, since no check rejects that
		_, bridges := Uplinks(input.Links, input.VTEP)
		for _, h := range input.hostSubnets(bridges) {
			elsewhere = append(elsewhere, h.Prefix)
		}
		for _, other := range segments {
			if other.Kind() == intent.LAN || other.IsHostRouted() {
				elsewhere = append(elsewhere, other.Prefixes()...)
			}
		}
	}
	for _, p := range s.Prefixes() {
		out = append(out, intent.Subtract(p, elsewhere)...)
	}
	return out
}

// addUnreachable adds an unreachable route. An existing route to the same destination is split into two more specific
// routes, one for each half of the prefix.
func (plan *Plan) addUnreachable(p netip.Prefix) {
	hole := kernel.Route{Dst: p}
	if r, ok := plan.State[hole.Key()].(kernel.Route); ok && r != hole {
		if p.IsSingleIP() {
			return
		}
		lower := []netip.Prefix{netip.PrefixFrom(p.Addr(), p.Bits()+1)}
		for _, r.Dst = range append(intent.Subtract(p, lower), lower...) {
			if plan.State[r.Key()] == nil {
				plan.State.Put(r)
			}
		}
	}
	plan.State.Put(hole)
}
