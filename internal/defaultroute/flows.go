package defaultroute

import (
	"errors"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/ipconv"
)

// This file handles the connections that exist while the path of a container changes. A kernel that cannot list sockets or
// connections must not prevent that change, so such errors are ignored.

// maxKeptFlows limits the rules in a container, because Linux evaluates them one by one for each packet.
const maxKeptFlows = 100

// keepFlows adds a rule for each UDP flow of an unconnected socket. Such a socket selects its source address for each packet,
// so the new route would start another flow, to which the host's NAT gives another port.
func (n *namespace) keepFlows(host *netlink.Handle, source netip.Addr) {
	sockets4, _ := netlink.SocketDiagUDP(unix.AF_INET)
	sockets6, _ := netlink.SocketDiagUDP(unix.AF_INET6)

	isUnconnected := map[uint16]bool{}
	for _, s := range slices.Concat(sockets4, sockets6) {
		if s.ID.Source.IsUnspecified() {
			isUnconnected[s.ID.SourcePort] = true
		}
	}

	if len(isUnconnected) == 0 {
		return
	}

	flows, _ := host.ConntrackTableList(netlink.ConntrackTable, unix.AF_INET)
	flows = slices.DeleteFunc(flows, func(f *netlink.ConntrackFlow) bool {
		return f.Forward.Protocol != unix.IPPROTO_UDP || ipconv.Addr(f.Forward.SrcIP) != source || !isUnconnected[f.Forward.SrcPort]
	})

	for _, f := range flows[:min(len(flows), maxKeptFlows)] {
		rule := newRule(IPv4)
		rule.IPProto = unix.IPPROTO_UDP
		rule.Sport = netlink.NewRulePortRange(f.Forward.SrcPort, f.Forward.SrcPort)
		rule.Dst = &net.IPNet{IP: f.Forward.DstIP.To4(), Mask: net.CIDRMask(32, 32)}

		_ = n.RuleAdd(rule) // Flows that differ only in their destination port share a rule.
	}
}

// AbortConnects ends the host's unanswered attempts to connect to an IPv4 address. docker-proxy makes them for the clients that
// arrive before a container has its interface, and a retransmission would hide the address of such a client.
func (Router) AbortConnects(to netip.Addr) (err error) {
	sockets, _ := netlink.SocketDiagTCP(unix.AF_INET)

	for _, s := range sockets {
		if s.State == netlink.TCP_SYN_SENT && ipconv.Addr(s.ID.Destination) == to {
			local := &net.TCPAddr{IP: s.ID.Source, Port: int(s.ID.SourcePort)}
			err = errors.Join(err, netlink.SocketDestroy(local, &net.TCPAddr{IP: s.ID.Destination, Port: int(s.ID.DestinationPort)}))
		}
	}

	return err
}
