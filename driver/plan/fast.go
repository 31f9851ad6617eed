package plan

import (
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// FastLinks are the links by which packets of a network may pass by the host's stack on their way to other hosts and back, those
// to the world left out. If there are none, why says so; it is empty for a LAN, whose packets do not meet that stack.
func (w World) FastLinks(s *Segment, segments []*Segment) (links []kernel.FastLink, why string) {
	switch {
	case s.Kind() == intent.LAN:
		return nil, ""
	case s.Options.NoFast:
		return nil, "fast=off"
	case intent.Encrypted(s.Def) && s.Kind() == intent.Overlay && shared(s, segments):
		return nil, "its subnet overlaps another network on this host"
	case intent.Encrypted(s.Def) && s.Kind() == intent.Overlay:
		return []kernel.FastLink{{Dev: s.Device, Kind: kernel.VXLAN, Encrypted: s.Prefixes()}, {Dev: kernel.WireGuardLink, Kind: kernel.WireGuard}}, ""
	case s.Kind() == intent.Overlay && w.VTEP.Is6():
		return nil, "its tunnels run over IPv6"
	case s.Kind() == intent.Overlay:
		return []kernel.FastLink{{Dev: s.Device, Kind: kernel.VXLAN}}, ""
	}
	for _, e := range s.Endpoints {
		if e.Joined() && !s.CutOff[e.ID] {
			links = append(links, kernel.FastLink{Dev: e.PeerName(), Kind: kernel.Veth})
		}
	}
	if len(links) > 0 && intent.Encrypted(s.Def) {
		links = append(links, kernel.FastLink{Dev: kernel.WireGuardLink, Kind: kernel.WireGuard})
	}
	return links, ""
}

// shared reports whether another network here has addresses of one's subnets: a packet alone does not tell whose it is.
func shared(s *Segment, segments []*Segment) bool {
	return slices.ContainsFunc(segments, func(other *Segment) bool {
		return other != s && slices.ContainsFunc(other.Prefixes(), func(p netip.Prefix) bool { return slices.ContainsFunc(s.Prefixes(), p.Overlaps) })
	})
}

// FastUplinks are the links to the world that packets may leave and come by fast: only Ethernet has the headers for it.
func (w World) FastUplinks() (links []kernel.FastLink) {
	uplinks, _ := Uplinks(w.Links, w.VTEP, w.RouterLinks...)
	for _, l := range uplinks {
		if l.MAC != (cluster.MAC{}) {
			links = append(links, kernel.FastLink{Dev: l.Name})
		}
	}
	return links
}

// FastFlows are those of networks that pass by the host's rules on the fast path: the tunnels of an overlay, and else all that
// containers exchange with whomever behind the uplinks. Overlays share their tunnels.
func (w World) FastFlows(uplinks []kernel.FastLink, segments ...*Segment) (flows []kernel.Flows) {
	var tunnels [2]addrSet // the VTEPs that are listed, in the clear and encrypted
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
		for _, f := range w.leaving(s, listed) {
			for _, f.Out = range wires {
				flows = append(flows, f, f.Back())
			}
		}
	}
	return flows
}

// leaving are the flows of a network to other hosts, by whichever link, but for tunnels that are listed already.
func (w World) leaving(s *Segment, listed *addrSet) (flows []kernel.Flows) {
	if s.Kind() == intent.Routed {
		in := s.Device
		if s.Def.Mode == intent.ModeRouted {
			in = kernel.Prefix + "p+" // see Endpoint.PeerName
		}
		for _, p := range s.Prefixes() {
			flows = append(flows, kernel.Flows{In: in, Src: p, Dst: netip.PrefixFrom(p.Addr(), 0).Masked()})
		}
		return flows
	}
	port, own := w.Port, s.vtep(w.Host, w.VTEP)
	if intent.Encrypted(s.Def) {
		port = encryptedPort(w.Port)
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

// findRemoteVTEPs lists the ends of the tunnels to the hosts of s.Remotes.
func (s *Segment) findRemoteVTEPs() (ends addrSet) {
	for i := range s.Remotes {
		if r := &s.Remotes[i]; i == 0 || r.Host != s.Remotes[i-1].Host {
			ends = append(ends, s.vtep(r.Host, r.Vtep))
		}
	}
	slices.SortFunc(ends, netip.Addr.Compare)
	return slices.Compact(ends)
}
