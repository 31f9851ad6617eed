package kernel

import "net/netip"

// FastLink is a link by which packets of containers may pass by the host's stack.
type FastLink struct {
	Dev  string
	Kind Kind // Veth: the host end of a container's; VXLAN; WireGuard; empty: it leads to other hosts
	// Encrypted has the subnets of a VXLAN device whose tunnels are inside of TunnelLink.
	Encrypted []netip.Prefix
	// Plain says what is at the link that has to see each packet, so that all take the plain path there; SetFastLinks sets it.
	Plain string
}

// Flows are those that the fast path may carry from one link to another. A name that ends with + is that of all links which begin
// so. With a Port they are a tunnel of this host itself, and have one link.
type Flows struct {
	In, Out  string
	Src, Dst netip.Prefix
	Port     uint16
}

// Back are the flows in the other direction.
func (f Flows) Back() Flows { return Flows{In: f.Out, Out: f.In, Src: f.Dst, Dst: f.Src, Port: f.Port} }
