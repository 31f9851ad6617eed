package kerneltest

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"pgregory.net/rapid"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// StateOf returns a State that contains the given objects.
func StateOf(objects ...kernel.Object) kernel.State {
	s := kernel.State{}
	s.Put(objects...)
	return s
}

// Text formats operations, one per line.
func Text(ops []kernel.Op) string {
	var b strings.Builder
	for _, op := range ops {
		fmt.Fprintln(&b, op)
	}
	return b.String()
}

// MAC returns the test MAC address that ends in the byte n.
func MAC(n byte) cluster.MAC { return cluster.MAC{2, 0, 0, 0, 0, n} }

// Recreated returns the names of the interfaces that the operations create, in order. Container interfaces that were
// stacked on them no longer exist and must be restored.
func Recreated(list []kernel.Op) []string {
	var names []string
	for _, op := range list {
		if l, ok := op.Object.(kernel.Link); ok && op.Action == kernel.Add {
			names = append(names, l.Name)
		}
	}
	return names
}

// TypicalHost returns a sample firewall state. It includes a network with NAT, an internal network, a routed endpoint
// of a third network, an overlapping network from another address space, and two segments that the host only bridges.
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
		kernel.Guard{Rule: kernel.OnlyPublished, Subnet: netip.MustParsePrefix("10.6.0.0/16")},
		kernel.Guard{Rule: kernel.OnlyPublished, Subnet: netip.MustParsePrefix("fd0a::/64")},
		kernel.Guard{Rule: kernel.ClampGwbridge, MTU: 1400},
		kernel.Guard{Rule: kernel.ClampExternal, Dev: "is-b1", MTU: 1300},
		kernel.Guard{Rule: kernel.DropProxied, Ports: kernel.PortRange{Proto: "tcp", Addr: netip.IPv6Unspecified(), First: 25, Last: 25}},
		kernel.Guard{Rule: kernel.DropProxied, Ports: kernel.PortRange{Proto: "udp", Addr: netip.MustParseAddr("2001:db8::10"), First: 5000, Last: 5010}},
		kernel.Guard{Rule: kernel.ResetProxied},
		kernel.Guard{Rule: kernel.OnlyOnLink, Out: "eth0", Subnet: netip.MustParsePrefix("192.0.2.0/24"), Tunnel: netip.MustParseAddrPort("192.0.2.1:8475"), Port: 8476},
		kernel.Guard{Rule: kernel.OnlyOnLink, Out: "eth1", Subnet: netip.MustParsePrefix("fd77::/64"), Tunnel: netip.MustParseAddrPort("[fd77::1]:8475"), Port: 8476},
		kernel.Guard{Rule: kernel.AllowOffLink, Out: "eth2", Subnet: netip.MustParsePrefix("192.0.2.9/32")},
		kernel.Guard{Rule: kernel.AllowOffLink, Out: "eth2", Subnet: netip.MustParsePrefix("fd77::/48")},
		kernel.Pool{Prefix: netip.MustParsePrefix("10.10.0.0/16"), Network: 10, NAT: true, Source: netip.MustParseAddr("192.0.2.10")},
		kernel.Pool{Prefix: netip.MustParsePrefix("fd0a::/64"), Network: 10, NAT: true, Source: netip.MustParseAddr("2001:db8::10")},
		kernel.Guard{Rule: kernel.ResetUnused, Subnet: netip.MustParsePrefix("10.3.0.0/16")},
		kernel.Guard{Rule: kernel.DropInput, Dev: "is-v9"}, kernel.Guard{Rule: kernel.DropBridgeInput, Dev: "is-b9"}, kernel.Guard{Rule: kernel.IsolateBridge, Dev: "docker0"},
		kernel.Gateway{Dev: "is-b1", IPv6: true}, kernel.Gateway{Dev: "is-b2"}, kernel.Gateway{Dev: "is-p0123456789a"},
		kernel.Uplink{Dev: "eth0", IPv6: true}, kernel.Uplink{Dev: "eth1", Forward: true, Loose: true},
		pool("10.1.0.0/16", 1, true, false), pool("fd01::/64", 1, true, false), pool("10.2.0.0/16", 2, false, true),
		pool("10.3.0.0/16", 3, false, false), pool("10.1.128.0/24", 4, true, false), pool("255.255.0.0/16", 5, false, false),
		kernel.Pool{Prefix: netip.MustParsePrefix("10.6.0.0/16"), Network: 6, NATToHosts: true, Bridge: "is-b2"},
		kernel.Pool{Prefix: netip.MustParsePrefix("10.7.0.0/16"), Network: 7, NAT: true, Encrypted: true}, kernel.Passage{A: 1, B: 3}, kernel.Passage{A: 3, B: 5, Untracked: true},
		kernel.Source{Dev: "is-p0123456789a", IP: netip.MustParseAddr("10.3.0.7")},
		kernel.Guard{Rule: kernel.HostAccess, Dev: "is-h9"}, kernel.Source{Dev: "is-h9", IP: netip.MustParseAddr("10.9.0.7")},
		port("tcp", "0.0.0.0:8080", "10.1.0.2:80"), port("tcp", "[::]:8080", "[fd01::2]:80"),
		port("udp", "192.0.2.1:53", "10.1.0.3:53"), port("sctp", "127.0.0.1:3868", "10.1.0.4:3868"),
	)
}

// Sample objects for a LAN that is reached through two nested VLANs: the host's interface, address and routes, and one
// container interface.
var (
	OuterVLAN     = kernel.Link{Name: "eth0.50", Kind: kernel.VLAN, Parent: "eth0", VID: 50, MTU: 1500}
	InnerVLAN     = kernel.Link{Name: "eth0.50.7", Kind: kernel.VLAN, Parent: "eth0.50", VID: 7, MTU: 1500}
	HostLink      = kernel.Link{Name: "is-h9", Kind: kernel.Macvlan, Parent: "eth0.50.7", MAC: MAC(0x59), MTU: 1500}
	HostAddr      = kernel.Addr{Dev: "is-h9", Prefix: netip.MustParsePrefix("10.9.0.1/32")}
	HostRoute     = kernel.Route{Dst: netip.MustParsePrefix("10.9.0.7/32"), Dev: "is-h9", Src: netip.MustParseAddr("10.9.0.1")}
	Block         = kernel.Route{Dst: netip.MustParsePrefix("10.8.0.0/28"), Via: netip.MustParseAddr("192.0.2.9"), Dev: "eth0"}
	ContainerLink = kernel.Link{Name: "is-g9", Kind: kernel.Macvlan, Parent: "eth0.50.7", MAC: MAC(0x5a), MTU: 1500, Ownership: kernel.HandedOver}
)

// Kinds lists the optional interface kinds, all of which a full-featured kernel supports.
var Kinds = []kernel.Kind{kernel.Macvlan, kernel.IPvlan, kernel.VLAN, kernel.Dummy}

// DrawState generates a random but consistent desired state. It contains a few VXLAN networks, attached by bridge or by
// macvlan, and networks on parent interfaces. Optional interface kinds are used only if they are listed in supported.
func DrawState(t *rapid.T, label string, supported []kernel.Kind) kernel.State {
	s := DrawLANs(t, label, supported)
	for n := range byte(4) {
		if !rapid.Bool().Draw(t, label+" network") {
			continue
		}
		pick := func(what string, of ...string) string {
			return rapid.SampledFrom(of).Draw(t, fmt.Sprint(label, " ", n, " ", what))
		}
		number := func(what string, low, high int) int {
			return rapid.IntRange(low, high).Draw(t, fmt.Sprint(label, " ", n, " ", what))
		}
		v6 := pick("family", "4", "6") == "6"
		local, remote := "192.0.2.%d", "198.51.100.%d"
		if v6 {
			local, remote = "fd00::%d", "fd01::%d"
		}
		// Choose between two names for the same VNI, and sometimes choose a different VNI.
		v := kernel.Link{Name: "is-v" + pick("name", "a", "b") + string('0'+n), Kind: kernel.VXLAN,
			VNI: uint32(int(n)*10 + number("vni", 0, 1)), Local: netip.MustParseAddr(fmt.Sprintf(local, number("local", 1, 2))),
			Port: 8475, Down: pick("down", "no", "no", "yes") == "yes",
			Proxy: pick("proxy", "yes", "yes", "no") == "yes", MAC: MAC(10*n + byte(number("mac", 0, 1))), MTU: number("mtu", 1400, 1401)}
		if pick("attach", "macvlan", "bridge") == "bridge" {
			br := kernel.Link{Name: fmt.Sprint("is-br", n), Kind: kernel.Bridge, MAC: v.MAC, MTU: v.MTU}
			v.Master = br.Name
			s.Put(br, kernel.Guard{Dev: br.Name, Rule: kernel.DropBridgeInput}, kernel.Guard{Dev: br.Name, Rule: kernel.AcceptForward})
			for i := range number("endpoints", 0, 2) {
				s.Put(kernel.Link{Name: fmt.Sprintf("is-h%d%d", n, i), Kind: kernel.Veth, Ownership: kernel.Adopted, MTU: v.MTU, Master: br.Name},
					kernel.Link{Name: fmt.Sprintf("is-e%d%d", n, i), Kind: kernel.Veth, Ownership: kernel.HandedOver, MTU: v.MTU, Peer: fmt.Sprintf("is-h%d%d", n, i)})
			}
		} else {
			a := kernel.Link{Name: fmt.Sprint("is-a", n), Kind: kernel.Macvlan, MAC: MAC(100 + n), MTU: v.MTU, Parent: v.Name}
			s.Put(a, kernel.Guard{Dev: a.Name, Rule: kernel.DropInput}, kernel.Guard{Dev: v.Name, Rule: kernel.DropInput})
			for i := range number("endpoints", 0, 2) {
				s.Put(kernel.Link{Name: fmt.Sprintf("is-m%d%d", n, i), Kind: kernel.Macvlan, Ownership: kernel.HandedOver, MAC: MAC(110 + 10*n + byte(i)), MTU: v.MTU, Parent: v.Name})
			}
		}
		s.Put(v, kernel.Guard{Rule: kernel.NoTrack, Tunnel: netip.AddrPortFrom(v.Local, v.Port)})
		for i := range number("remotes", 0, 3) {
			dst := netip.MustParseAddr(fmt.Sprintf(remote, number("host", 1, 2)))
			m := MAC(200 + byte(i))
			s.Put(kernel.FDB{Dev: v.Name, MAC: m, Dst: dst}, kernel.FDB{Dev: v.Name, Dst: dst}, kernel.Guard{Rule: kernel.AllowVTEP, Peer: dst})
			if v.Down {
				continue
			}
			s.Put(kernel.Neighbor{Dev: v.Name, IP: netip.MustParseAddr(fmt.Sprintf("10.0.%d.%d", n, i)), MAC: m},
				kernel.Neighbor{Dev: v.Name, IP: netip.MustParseAddr(fmt.Sprintf("fd02::%d:%d", n, i)), MAC: m})
		}
	}
	return s
}

// DrawLANs generates random networks on the third-party interface eth0 or on VLANs of it. Each parent has interfaces of
// a single kind, including one for the host itself.
func DrawLANs(t *rapid.T, label string, supported []kernel.Kind) kernel.State {
	s := kernel.State{}
	pick := func(what string, of ...string) string { return rapid.SampledFrom(of).Draw(t, label+" "+what) }
	on := []string{"eth0"}
	if slices.Contains(supported, kernel.VLAN) {
		for _, vid := range []uint16{50, 51} {
			if pick(fmt.Sprint("vlan ", vid), "yes", "no") == "no" {
				continue
			}
			outer := kernel.Link{Name: fmt.Sprint("eth0.", vid), Kind: kernel.VLAN, Parent: "eth0", VID: vid, MTU: 1500, Proto: pick("protocol", "", "", "802.1ad")}
			s.Put(outer)
			on = append(on, outer.Name)
			if pick("inner", "yes", "no") == "yes" {
				inner := kernel.Link{Name: outer.Name + ".7", Kind: kernel.VLAN, Parent: outer.Name, VID: 7, MTU: 1500}
				s.Put(inner)
				on = append(on, inner.Name)
			}
		}
	}
	if slices.Contains(supported, kernel.Dummy) && pick("dummy", "yes", "no") == "yes" {
		s.Put(kernel.Link{Name: "is-d7", Kind: kernel.Dummy, MTU: 1500})
		on = append(on, "is-d7")
	}
	for _, parent := range on {
		i := slices.Index([]string{"eth0", "eth0.50", "eth0.50.7", "eth0.51", "eth0.51.7", "is-d7"}, parent)
		l := kernel.Link{Name: fmt.Sprint("is-p", i), Kind: kernel.Macvlan, Parent: parent, MAC: MAC(0x60 + byte(i)), MTU: 1500}
		// A parent with containers always uses the same kind, because a network never changes its kind.
		kinds := []string{"none", "macvlan", "passthru", "ipvlan"}
		containers := i%2 == 0
		if containers {
			kinds = []string{"none", map[bool]string{true: "ipvlan", false: "macvlan"}[i == 2]}
		}
		kind := pick(parent, kinds...)
		switch kind {
		case "none":
			continue
		case "macvlan":
			l.Mode = pick("mode", "", "private", "vepa", "source")
			if l.Mode == "source" {
				l.Sources = pick("sources", "", "02:00:00:00:00:01", "02:00:00:00:00:01,02:00:00:00:00:02")
			}
			l.BCQueue = rapid.SampledFrom([]int{0, 500}).Draw(t, label+" queue")
		case "passthru":
			l.Mode, l.MAC = "passthru", kernel.Link{}.MAC
		case "ipvlan":
			if !slices.Contains(supported, kernel.IPvlan) {
				continue
			}
			l.Kind, l.MAC = kernel.IPvlan, kernel.Link{}.MAC
			l.Mode, l.Flag = pick("mode", "", "l3", "l3s"), pick("flag", "", "private", "vepa")
		}
		s.Put(l)
		if pick("host access", "yes", "no") == "yes" {
			for _, f := range []struct{ own, guest string }{{"10.7.%d.1/32", "10.7.%d.9/32"}, {"fd07::%d:1/128", "fd07::%d:9/128"}} {
				own := netip.MustParsePrefix(fmt.Sprintf(f.own, i))
				s.Put(kernel.Addr{Dev: l.Name, Prefix: own}, kernel.Route{Dst: netip.MustParsePrefix(fmt.Sprintf(f.guest, i)), Dev: l.Name, Src: own.Addr()})
			}
		}
		if containers && pick("guest", "yes", "no") == "yes" {
			g := l
			g.Name, g.Ownership = fmt.Sprint("is-q", i), kernel.HandedOver
			if !g.MAC.IsZero() {
				g.MAC = MAC(0x70 + byte(i))
			}
			s.Put(g)
		}
	}
	if pick("block", "yes", "no") == "yes" {
		s.Put(kernel.Route{Dst: netip.MustParsePrefix("10.6.0.0/28"), Via: netip.MustParseAddr(pick("via", "192.0.2.8", "192.0.2.9")), Dev: "eth0"})
	}
	return s
}
