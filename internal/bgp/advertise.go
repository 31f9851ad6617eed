package bgp

import (
	"net"
	"net/netip"
	"time"

	netipv6 "golang.org/x/net/ipv6"
)

// advertiseInterval is the shortest interval between router advertisements that RFC 4861 allows.
const advertiseInterval = 3 * time.Second

// advertise sends a router advertisement to each link-local router that has no session. A router that is configured
// with only an interface learns the address of this host from the advertisement, and refuses the session until then.
func (s *Speaker) advertise() {
	sources := map[netip.Addr]netip.Addr{}

	s.sessions.each(func(x *session) {
		isLinkLocal := x.addr.Zone() != "" && x.library.local.IsLinkLocalUnicast()

		if isLinkLocal && x.state == Connecting && time.Since(x.advertisedAt) >= advertiseInterval {
			sources[x.addr] = x.library.local.WithZone(x.addr.Zone())
			x.advertisedAt = time.Now()
		}
	})

	for router, source := range sources {
		// The status of the session reports an unusable interface.
		if err := sendAdvertisement(source, router); err != nil {
			s.log.WithError(err).WithField("router", router).Debug("cannot send a router advertisement")
		}
	}
}

// sendAdvertisement sends a router advertisement (RFC 4861, section 4.2) to one neighbor. The message has a router
// lifetime of zero and no options, so the neighbor derives neither a route nor an address from it.
func sendAdvertisement(source, neighbor netip.Addr) error {
	var dialer net.Dialer
	dialer.LocalAddr = &net.IPAddr{IP: source.AsSlice(), Zone: source.Zone()}

	conn, err := dialer.Dial("ip6:ipv6-icmp", neighbor.String())
	if err != nil {
		return err
	}
	defer conn.Close()

	// Receivers discard neighbor discovery messages with any other hop limit.
	if err := netipv6.NewConn(conn).SetHopLimit(255); err != nil {
		return err
	}

	message := [16]byte{byte(netipv6.ICMPTypeRouterAdvertisement)} // The kernel computes the checksum.
	_, err = conn.Write(message[:])

	return err
}
