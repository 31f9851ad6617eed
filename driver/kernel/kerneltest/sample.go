package kerneltest

import (
	"fmt"
	"net/netip"
	"strings"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// StateOf is the state that has these objects.
func StateOf(objects ...kernel.Object) kernel.State {
	s := kernel.State{}
	s.Put(objects...)
	return s
}

// Text prints operations, a line each.
func Text(ops []kernel.Op) string {
	var b strings.Builder
	for _, op := range ops {
		fmt.Fprintln(&b, op)
	}
	return b.String()
}

// MAC is a MAC by its last byte.
func MAC(n byte) cluster.MAC { return cluster.MAC{2, 0, 0, 0, 0, n} }

// Recreated names the links that ops create, in order: what stood above them
// in a sandbox is gone, and must be restored.
func Recreated(list []kernel.Op) []string {
	var names []string
	for _, op := range list {
		if l, ok := op.Object.(kernel.Link); ok && op.Action == kernel.Add {
			names = append(names, l.Name)
		}
	}
	return names
}

// TypicalHost is a host with a translated network, an internal one, a routed endpoint
// of a third one, one of another address space in the same subnet, and two segments
// that it only bridges.
func TypicalHost() kernel.State {
	pool := func(p string, network uint32, nat, internal bool) kernel.Pool {
		return kernel.Pool{Prefix: netip.MustParsePrefix(p), Network: network, NAT: nat, Internal: internal}
	}
	port := func(proto, host, to string) kernel.PublishedPort {
		return kernel.PublishedPort{Proto: proto, Host: netip.MustParseAddrPort(host), To: netip.MustParseAddrPort(to)}
	}
	return StateOf(
		kernel.Guard{Rule: kernel.NoTrack, Tunnel: netip.MustParseAddrPort("192.0.2.1:8475")},
		kernel.Guard{Rule: kernel.NoTrack, Kind: kernel.GRE, Tunnel: netip.MustParseAddrPort("192.0.2.1:0")},
		kernel.Guard{Rule: kernel.NoTrack, Kind: kernel.IPIP, Tunnel: netip.MustParseAddrPort("[2001:db8::1]:0")},
		kernel.Guard{Rule: kernel.AllowVTEP, Peer: netip.MustParseAddr("2001:db8::9")},
		kernel.Guard{Rule: kernel.DropUnknownVTEPs, Tunnel: netip.MustParseAddrPort("192.0.2.1:8475")},
		kernel.Guard{Rule: kernel.AllowVTEP, Peer: netip.MustParseAddr("192.0.2.9")},
		kernel.Guard{Rule: kernel.OnlyEncrypted, Tunnel: netip.MustParseAddrPort("[fd69:7374:686d:7573::1]:8477")},
		kernel.Guard{Rule: kernel.IdleVTEP, Peer: netip.MustParseAddr("192.0.2.8")},
		kernel.Guard{Rule: kernel.NoContainers, Tunnel: netip.MustParseAddrPort("192.0.2.7:4789")},
		kernel.Guard{Rule: kernel.OnlyInOverlay, Subnet: netip.MustParsePrefix("10.8.0.0/16")},
		kernel.Guard{Rule: kernel.DropInput, Dev: "is-v9"}, kernel.Guard{Rule: kernel.DropBridgeInput, Dev: "is-b9"}, kernel.Guard{Rule: kernel.IsolateBridge, Dev: "docker0"},
		kernel.Gateway{Dev: "is-b1", IPv6: true}, kernel.Gateway{Dev: "is-b2"}, kernel.Gateway{Dev: "is-p0123456789a"},
		kernel.Uplink{Dev: "eth0", IPv6: true}, kernel.Uplink{Dev: "eth1", Forward: true, Loose: true},
		pool("10.1.0.0/16", 1, true, false), pool("fd01::/64", 1, true, false), pool("10.2.0.0/16", 2, false, true),
		pool("10.3.0.0/16", 3, false, false), pool("10.1.128.0/24", 4, true, false), pool("255.255.0.0/16", 5, false, false),
		kernel.Pool{Prefix: netip.MustParsePrefix("10.6.0.0/16"), Network: 6, Hosts: true, Bridge: "is-b2"},
		kernel.Pool{Prefix: netip.MustParsePrefix("10.7.0.0/16"), Network: 7, NAT: true, Sealed: true}, kernel.Passage{A: 1, B: 3}, kernel.Passage{A: 3, B: 5, Untracked: true},
		kernel.Source{Dev: "is-p0123456789a", IP: netip.MustParseAddr("10.3.0.7")},
		port("tcp", "0.0.0.0:8080", "10.1.0.2:80"), port("tcp", "[::]:8080", "[fd01::2]:80"),
		port("udp", "192.0.2.1:53", "10.1.0.3:53"), port("sctp", "127.0.0.1:3868", "10.1.0.4:3868"),
	)
}

// A LAN that two VLANs lead to, with what the host has there, and a container.
var (
	OuterVLAN = kernel.Link{Name: "eth0.50", Kind: kernel.VLAN, Parent: "eth0", VID: 50, MTU: 1500}
	InnerVLAN = kernel.Link{Name: "eth0.50.7", Kind: kernel.VLAN, Parent: "eth0.50", VID: 7, MTU: 1500}
	HostLink  = kernel.Link{Name: "is-h9", Kind: kernel.Macvlan, Parent: "eth0.50.7", MAC: MAC(0x59), MTU: 1500}
	HostAddr  = kernel.Addr{Dev: "is-h9", Prefix: netip.MustParsePrefix("10.9.0.1/32")}
	HostRoute = kernel.Route{Dst: netip.MustParsePrefix("10.9.0.7/32"), Dev: "is-h9", Src: netip.MustParseAddr("10.9.0.1")}
	Block     = kernel.Route{Dst: netip.MustParsePrefix("10.8.0.0/28"), Via: netip.MustParseAddr("192.0.2.9"), Dev: "eth0"}
	Guest     = kernel.Link{Name: "is-g9", Kind: kernel.Macvlan, Parent: "eth0.50.7", MAC: MAC(0x5a), MTU: 1500, Ownership: kernel.HandedOver}
)
