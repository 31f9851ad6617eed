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

// With encrypt=wireguard, packets between hosts leave by one WireGuard device. Each host has an address inside of it, which
// is its VTEP in encrypted overlays. Where hosts route, the device leads to their blocks. It takes from each host only what
// comes from that address and from the blocks that the cluster leased to it.
//
// Nothing leaves in the clear when the device is gone: behind its routes lies an unreachable route, and firewall rules drop what
// would take another way.

// WireGuard says how this host takes part in encrypted networks.
type WireGuard struct {
	Secret cluster.WireGuardKey // of the cluster; zero: it has no key
	Key    cluster.WireGuardKey // public, of the device; zero: there is none yet
}

// WireGuardPort is next to that of VXLAN. The one after it is for the overlays inside, and never seen on the wire.
func WireGuardPort(vxlan uint16) uint16 { return vxlan + 1 }

func encryptedPort(vxlan uint16) uint16 { return vxlan + 2 }

// WireGuardOverhead counts the outer IP header, UDP (8), and WireGuard's header (16) and tag (16).
func WireGuardOverhead(vtep netip.Addr) int {
	if intent.Family(vtep) == "ipv4" {
		return 20 + 8 + 16 + 16
	}
	return 40 + 8 + 16 + 16
}

// overhead is what carrying a network's packets between VTEPs like one takes from the underlay's MTU, in bytes.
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

// wireGuardMTU is that of the device of a host with such a link. The hosts' addresses inside are of IPv6, so it never has less
// than that needs: there the MTUs of networks and routes keep packets small.
func (w World) wireGuardMTU(link int) int { return max(link-WireGuardOverhead(w.VTEP), leastIPv6) }

// padding is what WireGuard fills packets up to a multiple of, as far as the MTU of its device allows (device/send.go of
// wireguard-go).
const padding = 16

// room is the largest packet of a network that passes a path, from a host with such a link.
func (w World) room(def cluster.Definition, path, link int) int {
	if inside := path - WireGuardOverhead(w.VTEP); intent.Encrypted(def) && inside < w.wireGuardMTU(link) {
		path -= inside % padding
	}
	return path - overhead(def, w.VTEP)
}

// onWire is what a path must carry for a packet of a network that this host sends.
func (w World) onWire(def cluster.Definition, packet int) int {
	size := packet + overhead(def, w.VTEP)
	for size < w.UnderlayMTU() && w.room(def, size, w.UnderlayMTU()) < packet {
		size++
	}
	return size
}

// checkEncrypted refuses an encrypted network that this host could not take part in, and one that would have to be.
func (s Site) checkEncrypted(n intent.Network) error {
	if !intent.Encrypted(n.Def) {
		return s.needsEncryption()
	}
	if s.WireGuard.Secret.IsZero() {
		return errors.New("encrypt=wireguard: the cluster has no key, so any machine could join it and read the traffic; set the same cluster key on all hosts (KEY_FILE=/etc/isthmus.key)")
	}
	if _, err := s.Makes(kernel.WireGuard); err != nil { // neither the kernel nor this process can
		return fmt.Errorf("encrypt=wireguard: %w", err)
	}
	return nil
}

// needsEncryption says why this host takes part in encrypted networks alone: others send tunnels of another kind to the
// router before it, which does not know them.
func (w World) needsEncryption() error {
	if !w.Forwarded {
		return nil
	}
	const remedy = "create the network with -o encrypt=wireguard on all hosts"
	if cluster.Relayed(w.VTEP) {
		return errors.New("this host is behind NAT and cannot accept incoming connections; " + remedy)
	}
	return fmt.Errorf("this host is behind NAT with the public address %s; %s", w.VTEP, remedy)
}

// vtep is a host's VTEP in an overlay: its underlay address, or that inside WireGuard if the overlay is encrypted.
func (s *Segment) vtep(host cluster.HostID, underlay netip.Addr) netip.Addr {
	if intent.Encrypted(s.Def) && underlay.IsValid() {
		return cluster.WireGuardAddr(host)
	}
	return underlay
}

// addWireGuard adds the device, if a network here is encrypted, and the other hosts that have one.
func (plan *Plan) addWireGuard(w World) {
	if !slices.ContainsFunc(plan.Segments, func(s *Segment) bool { return intent.Encrypted(s.Def) }) {
		return
	}
	own := cluster.WireGuardAddr(w.Host)
	end := netip.AddrPortFrom(own, encryptedPort(w.Port))
	plan.State.Put(
		kernel.Link{Name: kernel.WireGuardLink, Kind: kernel.WireGuard, MTU: w.wireGuardMTU(w.UnderlayMTU()), Port: WireGuardPort(w.Port)},
		kernel.Addr{Dev: kernel.WireGuardLink, Prefix: netip.PrefixFrom(own, own.BitLen())},
		kernel.Route{Dst: cluster.WireGuardNet},
		kernel.Guard{Rule: kernel.OnlyEncrypted, Tunnel: end}, kernel.Guard{Rule: kernel.NoTrack, Tunnel: end},
	)
	if !w.WireGuard.Key.IsZero() && w.HostCutOff == "" {
		plan.Records = append(plan.Records, cluster.Record{Tunnel: cluster.TunnelEnd{Key: w.WireGuard.Key, Port: WireGuardPort(w.Port)}})
	}
	blocks, ready := w.encryptedBlocks(plan.Segments), map[cluster.HostID]bool{}
	for _, s := range w.Streams {
		tunnel, vtep := s.Tunnel(), s.Info.VTEP.Unmap()
		if s.Owner == w.Host || tunnel.Key.IsZero() || !vtep.IsValid() || !w.Admits(s.Owner) || w.HostCutOff != "" {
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
		met := w.meet(s.Owner, s.Info, tunnel.Port)
		if met.Nowhere {
			plan.report(nil, problem.New(problem.NoRelay, problem.Facts{Hosts: w.About(s.Owner)}))
		}
		if met.Relay != "" {
			plan.Relayed[s.Owner] = met.Relay
		}
		plan.State.Put(
			kernel.Peer{
				Public: tunnel.Key, Secret: pairSecret(w.WireGuard.Secret, w.Host, s.Owner),
				Endpoint: met.At, KeepAlive: met.Keep, Allowed: strings.Join(texts, ","),
			},
			kernel.Route{Dst: netip.PrefixFrom(at, at.BitLen()), Dev: kernel.WireGuardLink, Src: own},
		)
	}
	plan.reportUnready(w, ready)
}

// pairSecret is the preshared key of two hosts. Who does not know the cluster's secret does not know it.
func pairSecret(secret cluster.WireGuardKey, a, b cluster.HostID) (out kernel.Secret) {
	mac := hmac.New(sha256.New, secret[:])
	fmt.Fprintf(mac, "%s %s", min(a, b), max(a, b))
	copy(out[:], mac.Sum(nil))
	return out
}

// encryptedBlocks lists what other hosts lease of the encrypted networks whose packets enter WireGuard bare: those that hosts
// route for, and overlays with a fast path.
func (w World) encryptedBlocks(segments []*Segment) map[cluster.HostID][]netip.Prefix {
	out := map[cluster.HostID][]netip.Prefix{}
	for _, s := range segments {
		if !intent.Encrypted(s.Def) || s.Kind() != intent.Routed && shared(s, segments) || w.Registry == nil {
			continue
		}
		for _, pool := range s.Pools {
			for _, l := range w.Registry.LeasesOf(pool, "") {
				out[l.Holder] = append(out[l.Holder], l.Block)
			}
		}
	}
	return out
}

// reportUnready reports hosts that have an encrypted network and, after gossip has heard all, no WireGuard device.
func (plan *Plan) reportUnready(w World, ready map[cluster.HostID]bool) {
	for _, s := range plan.Segments {
		if !intent.Encrypted(s.Def) || w.Partial {
			continue
		}
		for host := range s.holders() {
			if !ready[host] && w.StateOf(host) == cluster.Alive {
				plan.report(s.Pools, problem.New(problem.HostKeyless, problem.Facts{Hosts: w.About(host)}))
			}
		}
	}
}

// addEncryptedPaths routes the blocks of other hosts into WireGuard.
func (plan *Plan) addEncryptedPaths(s *Segment, w World) {
	for _, l := range s.remoteBlocks(w) {
		to := kernel.Route{Dst: l.Block, Dev: kernel.WireGuardLink, Src: s.hostAddr(l.Block.Addr())}
		if room := w.room(s.Def, w.pathMTU(l.Holder), w.UnderlayMTU()); room < s.MTU {
			to.MTU = room // so that this host tells containers whose packets do not fit
		}
		plan.replaceUnreachable(s, to)
		s.Paths = append(s.Paths, PathStatus{Host: w.HostName(l.Holder), Block: l.Block, By: intent.EncryptWireGuard})
	}
	s.Tunnels = []string{kernel.WireGuardLink}
}

// A relayed host (cluster.Relayed) begins to talk to all others, and keeps the way back open. Two of them meet at a third host,
// which passes on what WireGuard encrypted for the other one; or directly, behind one router.

// meeting is where WireGuard finds another host.
type meeting struct {
	At      netip.AddrPort // invalid: the other host begins
	Keep    bool           // a router on the way forgets connections that are silent
	Relay   cluster.HostID // that passes packets on; "" for none
	Nowhere bool           // there is no such place
}

func (w World) meet(other cluster.HostID, info cluster.HostInfo, port uint16) meeting {
	own := w.Member(w.Host).Info
	switch {
	case !info.Inside.IsValid():
		return meeting{At: netip.AddrPortFrom(info.VTEP.Unmap(), port), Keep: own.Inside.IsValid()}
	case !own.Inside.IsValid():
		return meeting{}
	case own.Router == info.Router:
		return meeting{At: netip.AddrPortFrom(info.Inside, port), Keep: true}
	}
	relay, ok := cluster.RelayBetween(w.Host, other, w.Members)
	if !ok {
		return meeting{Nowhere: true}
	}
	return meeting{At: relay.Address, Keep: true, Relay: relay.ID}
}

// seal keeps what is for the subnets of encrypted networks from the host's default route. A container that has lost its link in
// such a network sends by its other one, and a host that has lost a link has no routes by it. An unreachable route and a rule of the
// firewall do so, each without the other. Where hosts route, the rule is that of a Sealed pool.
func (plan *Plan) seal(w World) {
	for _, s := range plan.Segments {
		for _, p := range w.sealed(s, plan.Segments) {
			if s.Kind() == intent.Overlay {
				plan.State.Put(kernel.Guard{Rule: kernel.OnlyInOverlay, Subnet: p})
				w.isolateBridges(plan.State)
			}
			plan.addUnreachable(p)
		}
	}
}

// sealed lists the subnets of an encrypted network, without the addresses that this host has to reach outside of it, too.
func (w World) sealed(s *Segment, segments []*Segment) (out []netip.Prefix) {
	routed := intent.HostGateway(s.Def)
	if !intent.Encrypted(s.Def) || !routed && s.Options.Overlap {
		return nil
	}
	var elsewhere []netip.Prefix
	for _, h := range w.needed.overlapping(s.Prefixes()) {
		elsewhere = append(elsewhere, h.Prefix)
	}
	if !routed { // nothing was refused because it has the same addresses
		_, bridges := Uplinks(w.Links, w.VTEP)
		for _, h := range w.hostSubnets(bridges) {
			elsewhere = append(elsewhere, h.Prefix)
		}
		for _, other := range segments {
			if other.Kind() == intent.LAN || intent.HostGateway(other.Def) {
				elsewhere = append(elsewhere, other.Prefixes()...)
			}
		}
	}
	for _, p := range s.Prefixes() {
		out = append(out, without(p, elsewhere)...)
	}
	return out
}

// addUnreachable adds an unreachable route. A route to the same destination becomes one to each half of it.
func (plan *Plan) addUnreachable(p netip.Prefix) {
	hole := kernel.Route{Dst: p}
	if r, ok := plan.State[hole.Key()].(kernel.Route); ok && r != hole {
		if p.IsSingleIP() {
			return
		}
		lower := []netip.Prefix{netip.PrefixFrom(p.Addr(), p.Bits()+1)}
		for _, r.Dst = range append(without(p, lower), lower...) {
			if plan.State[r.Key()] == nil {
				plan.State.Put(r)
			}
		}
	}
	plan.State.Put(hole)
}
