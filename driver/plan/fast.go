package plan

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
)

// FastLinks returns the interfaces, other than uplinks, on which a network's packets to and from other hosts may bypass
// the host's network stack. If the network cannot use the fast path, why gives the reason. Both results are empty for a
// LAN network, whose packets never enter the host's stack.
func (input Input) FastLinks(s *Segment, segments []*Segment) (links []kernel.FastLink, why string) {
	switch {
	case s.Kind() == intent.LAN:
		return nil, ""
	case s.Options.NoFast:
		return nil, "fast=off"
	case intent.Encrypted(s.Def) && s.Kind() == intent.Overlay && overlapsOther(s, segments):
		return nil, "its subnet overlaps another network on this host"
	case intent.Encrypted(s.Def) && s.Kind() == intent.Overlay:
		return []kernel.FastLink{{Dev: s.Device, Kind: kernel.VXLAN, Encrypted: s.Prefixes()}, {Dev: kernel.WireGuardLink, Kind: kernel.WireGuard}}, ""
	case s.Kind() == intent.Overlay && input.VTEP.Is6():
		return nil, "its tunnels run over IPv6"
	case s.Kind() == intent.Overlay:
		return []kernel.FastLink{{Dev: s.Device, Kind: kernel.VXLAN}}, ""
	}
	for _, e := range s.Endpoints {
		if e.Joined() && !s.Fenced[e.ID] {
			links = append(links, kernel.FastLink{Dev: e.PeerName(), Kind: kernel.Veth})
		}
	}
	if len(links) > 0 && intent.Encrypted(s.Def) {
		links = append(links, kernel.FastLink{Dev: kernel.WireGuardLink, Kind: kernel.WireGuard})
	}
	return links, ""
}

// overlapsOther reports whether the subnets of s overlap those of another local network. If they do, a packet's
// addresses do not identify its network.
func overlapsOther(s *Segment, segments []*Segment) bool {
	return slices.ContainsFunc(segments, func(other *Segment) bool {
		return other != s && slices.ContainsFunc(other.Prefixes(), func(p netip.Prefix) bool { return slices.ContainsFunc(s.Prefixes(), p.Overlaps) })
	})
}

// fastUplinkKinds lists the kinds of interface on which the fast path is known to behave like the kernel path.
var fastUplinkKinds = []kernel.Kind{kernel.Physical, kernel.Veth, kernel.VLAN, kernel.Bond, kernel.Bridge}

// FastUplinks returns the uplinks on which the fast path may send and receive packets. If there are none, why gives the
// reason.
func (input Input) FastUplinks() (links []kernel.FastLink, why string) {
	// The packets of an unsupported underlay interface can also pass through an uplink below it, so no uplink is used.
	for _, l := range input.Links {
		if hasAddr(l, input.VTEP) && !l.Loopback && l.Kind != kernel.Dummy {
			if why := input.whyNotFastUplink(l); why != "" {
				return nil, why
			}
		}
	}

	uplinks, _ := Uplinks(input.Links, input.VTEP, input.RouterLinks...)
	for _, l := range uplinks {
		if input.whyNotFastUplink(l) == "" {
			links = append(links, kernel.FastLink{Dev: l.Name})
		}
	}
	if len(links) == 0 {
		return nil, "no uplink supports the fast path"
	}
	return links, ""
}

// whyNotFastUplink returns the reason why the fast path cannot use an interface as an uplink, or "".
func (input Input) whyNotFastUplink(l kernel.Device) string {
	switch {
	case l.MAC.IsZero():
		return l.Name + " is not an Ethernet interface"
	case !slices.Contains(fastUplinkKinds, l.Kind):
		return fmt.Sprintf("%s has the unsupported interface type %s", l.Name, l.Kind)
	case l.Master != "":
		return l.Name + " is a port of " + l.Master
	}

	if parent, ok := input.Link(l.Parent); ok && l.Kind == kernel.VLAN {
		return input.whyNotFastUplink(parent)
	}
	return ""
}

// FastFlows returns the flows that bypass the host's firewall rules when the given networks use the fast path. For an
// overlay, these are its tunnels. For other networks, they are all traffic between containers and any address beyond
// the uplinks. Overlays share their tunnels, so each tunnel is listed once.
func (input Input) FastFlows(uplinks []kernel.FastLink, segments ...*Segment) (flows []kernel.Flows) {
	var tunnels [2]addrSet // VTEPs that are already listed: unencrypted, encrypted
	for _, s := range segments {
		var wires []string
		listed := &tunnels[0]
		if intent.Encrypted(s.Def) {
			wires, listed = []string{kernel.WireGuardLink}, &tunnels[1]
		}
		if s.Kind() == intent.Routed || !intent.Encrypted(s.Def) {
			for _, l := range uplinks {
				wires = append(wires, l.Dev)
			}
		}
		for _, f := range input.outboundFlows(s, listed) {
			for _, f.Out = range wires {
				flows = append(flows, f, f.Reverse())
			}
		}
	}
	return flows
}

// outboundFlows returns the flows from a network to other hosts, without an output interface. It skips the tunnels in
// listed, and adds the new ones to it.
func (input Input) outboundFlows(s *Segment, listed *addrSet) (flows []kernel.Flows) {
	if s.Kind() == intent.Routed {
		in := s.Device
		if s.Def.Mode == intent.ModeRouted {
			in = kernel.HostEndPrefix + "+"
		}
		for _, p := range s.Prefixes() {
			flows = append(flows, kernel.Flows{In: in, Src: p, Dst: netip.PrefixFrom(p.Addr(), 0).Masked()})
		}
		return flows
	}
	port, own := input.Port, s.vtep(input.Host, input.VTEP)
	if intent.Encrypted(s.Def) {
		port = encryptedPort(input.Port)
	}
	for _, other := range listed.add(s.remoteVTEPs) {
		if own.IsValid() && own.BitLen() == other.BitLen() {
			flows = append(flows, kernel.Flows{Src: netip.PrefixFrom(own, own.BitLen()), Dst: netip.PrefixFrom(other, other.BitLen()), Port: port})
		}
	}
	return flows
}

// addrSet is a sorted list of distinct addresses.
type addrSet []netip.Addr

// add adds the addresses of another set, and returns those that are new.
func (s *addrSet) add(other addrSet) (added addrSet) {
	rest := *s
	for _, a := range other {
		for len(rest) > 0 && rest[0] != a && rest[0].Less(a) {
			rest = rest[1:]
		}
		if len(rest) > 0 && rest[0] == a {
			rest = rest[1:]
		} else {
			added = append(added, a)
		}
	}
	if len(added) > 0 {
		*s = append(*s, added...)
		slices.SortFunc(*s, netip.Addr.Compare)
	}
	return added
}

// findRemoteVTEPs returns the VTEPs of the hosts in s.Remotes.
func (s *Segment) findRemoteVTEPs() (ends addrSet) {
	for i := range s.Remotes {
		if r := &s.Remotes[i]; i == 0 || r.Host != s.Remotes[i-1].Host {
			ends = append(ends, s.vtep(r.Host, r.Vtep))
		}
	}
	slices.SortFunc(ends, netip.Addr.Compare)
	return slices.Compact(ends)
}
