package kernel

import (
	"fmt"
	"net/netip"
)

// PortRange is a range of ports on an address of the host. The unspecified address stands for all addresses of its family.
type PortRange struct {
	Proto       string // tcp, udp or sctp
	Addr        netip.Addr
	First, Last uint16
}

func (r PortRange) String() string {
	return fmt.Sprintf("%s %s %d %d", r.Proto, r.Addr, r.First, r.Last)
}

// ParsePortRange parses the result of PortRange.String.
func ParsePortRange(text string) (r PortRange, ok bool) {
	var addr string
	if _, err := fmt.Sscan(text, &r.Proto, &addr, &r.First, &r.Last); err != nil {
		return r, false
	}

	r.Addr, _ = netip.ParseAddr(addr)

	return r, r.Addr.IsValid()
}
