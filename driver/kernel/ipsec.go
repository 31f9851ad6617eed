package kernel

import "net/netip"

// IPsecPolicy is the selector of an IPsec (xfrm) policy for packets that arrive on this host.
type IPsecPolicy struct {
	Forwarded bool // the policy applies to forwarded packets, instead of packets for this host
	Src, Dst  netip.Prefix
	Protocol  uint8  // 0 for all protocols
	Port      uint16 // the destination port, or 0 for all ports
}

// MayMatch reports whether the policy may apply to a packet of the flows.
func (p IPsecPolicy) MayMatch(f Flows) bool {
	const udp = 17

	isTunnel := f.Port != 0
	if p.Forwarded == isTunnel || !p.Src.Overlaps(f.Src) || !p.Dst.Overlaps(f.Dst) {
		return false
	}
	if !isTunnel {
		return true
	}

	return (p.Protocol == 0 || p.Protocol == udp) && (p.Port == 0 || p.Port == f.Port)
}
