// Package frame builds Ethernet frames for ARP and IPv6 neighbor discovery.
package frame

import (
	"encoding/binary"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// EtherTypes, the IP protocol number of ICMPv6, and ICMPv6 message types.
const (
	ARP  = 0x0806
	IPv6 = 0x86dd

	ICMPv6    = 58
	Solicit   = 135 // neighbor solicitation, RFC 4861 section 4.3
	Advertise = 136 // neighbor advertisement, RFC 4861 section 4.4
)

// Probe returns a frame that asks whether an address is in use, without updating the neighbor cache of any receiver.
// For IPv4 this is an ARP probe (RFC 5227 section 2.1.1), and for IPv6 it is a neighbor solicitation for duplicate
// address detection (RFC 4862 section 5.4.2). The from argument is the MAC address of the sending interface.
func Probe(from cluster.MAC, ip netip.Addr) []byte {
	if ip.Is4() {
		b := arp(AllNodes(ip), from, 1, from, netip.IPv4Unspecified(), cluster.MAC{}, ip)
		return append(b, make([]byte, 60-len(b))...) // Pad to the minimum frame size.
	}
	target := ip.As16()
	group := netip.MustParseAddr("ff02::1:ff00:0").As16()
	copy(group[13:], target[13:])
	return ndp(SolicitedNode(ip), from, netip.IPv6Unspecified(), netip.AddrFrom16(group), Solicit, 0, target[:])
}

// Announce returns an unsolicited frame that announces that ip is at mac.
//
// For IPv4 this is a gratuitous ARP reply (RFC 5227 section 3), in which the target hardware address equals the
// sender's, as Linux requires. For IPv6 it is an unsolicited neighbor advertisement with the override flag (RFC 4861
// section 4.4). The IPv6 destination is the all-nodes address even if the frame is sent to a single device (RFC 6085).
//
// The destination to may be AllNodes. The source from is the MAC address of the sending interface, whose location
// bridges learn from the frame.
func Announce(to, from cluster.MAC, ip netip.Addr, mac cluster.MAC) []byte {
	if ip.Is4() {
		return arp(to, from, 2, mac, ip, mac, ip)
	}
	const override = 0x20
	target := ip.As16()
	return ndp(to, from, ip, netip.IPv6LinkLocalAllNodes(), Advertise, override, slices.Concat(target[:], []byte{2, 1}, mac[:]))
}

// AllNodes returns the MAC address that reaches all devices on a link. It is the broadcast address for IPv4 (RFC 826),
// and the multicast address of ff02::1 for IPv6 (RFC 2464 section 7).
func AllNodes(ip netip.Addr) cluster.MAC {
	if ip.Is4() {
		return cluster.MAC{0xff, 0xff, 0xff, 0xff, 0xff, 0xff}
	}
	return cluster.MAC{0x33, 0x33, 0, 0, 0, 1}
}

// SolicitedNode returns the multicast MAC address to which neighbor solicitations for an IPv6 address are sent.
func SolicitedNode(ip netip.Addr) cluster.MAC {
	b := ip.As16()
	return cluster.MAC{0x33, 0x33, 0xff, b[13], b[14], b[15]}
}

// arp builds a complete ARP frame (RFC 826) with the given sender and target fields.
func arp(to, from cluster.MAC, op byte, sender cluster.MAC, senderIP netip.Addr, target cluster.MAC, targetIP netip.Addr) []byte {
	return slices.Concat(to[:], from[:], []byte{ARP >> 8, ARP & 0xff, 0, 1, 0x08, 0, 6, 4, 0, op},
		sender[:], senderIP.AsSlice(), target[:], targetIP.AsSlice())
}

// ndp builds a complete neighbor discovery frame.
func ndp(to, from cluster.MAC, src, dst netip.Addr, kind, flags byte, body []byte) []byte {
	icmp := slices.Concat([]byte{kind, 0, 0, 0, flags, 0, 0, 0}, body)
	addrs := slices.Concat(src.AsSlice(), dst.AsSlice())
	binary.BigEndian.PutUint16(icmp[2:], Checksum(slices.Concat(addrs, []byte{0, 0, 0, byte(len(icmp)), 0, 0, 0, ICMPv6}, icmp)))
	return slices.Concat(to[:], from[:], []byte{IPv6 >> 8, IPv6 & 0xff, 0x60, 0, 0, 0, 0, byte(len(icmp)), ICMPv6, 255}, addrs, icmp)
}

// Checksum returns the Internet checksum (RFC 1071), which IPv4, UDP and ICMPv6 use.
func Checksum(b []byte) uint16 {
	var sum uint32
	for i := 0; i+1 < len(b); i += 2 {
		sum += uint32(b[i])<<8 | uint32(b[i+1])
	}
	if len(b)%2 == 1 {
		sum += uint32(b[len(b)-1]) << 8
	}
	for sum > 0xffff {
		sum = sum>>16 + sum&0xffff
	}
	return ^uint16(sum)
}
