package policy

import (
	"net/netip"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/nftconn/match"
	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
)

// This file contains the rules for a container without lists in a network with lists. They are stateless, and drop only the
// packets that claim a protected address. A container with NET_ADMIN can make any address its own, so the rules accept all
// addresses of its interfaces, and leave the interfaces without addresses alone, such as bridge ports and macvtap interfaces.

// Protected contains the addresses that can belong to other containers, as sorted and disjoint prefixes.
type Protected struct {
	Sources   []netip.Prefix // must not be the source of a packet
	Announced []netip.Prefix // must not be announced with ARP or neighbor discovery
	Inside    []netip.Prefix // the subnets of the network unless it is a LAN; their packets never arrive from other networks
}

const (
	sourcesSet   = "protected_ip"
	announcedSet = "announced_ip"
)

// prefixSets returns an IPv4 set and an IPv6 set that together contain the prefixes.
func prefixSets(name string, prefixes []netip.Prefix) (out []ruleset.Set) {
	for _, f := range match.Families {
		out = append(out, ruleset.Set{
			Set:      nftables.Set{Name: name + f.Digit, KeyType: f.Key, Interval: true},
			Elements: intervals(prefixes, f),
			Fixed:    true,
		})
	}

	return out
}

func (p Protected) sets() []ruleset.Set {
	return slices.Concat(prefixSets(sourcesSet, p.Sources), prefixSets(announcedSet, p.Announced))
}

// packetClaims returns the table of family inet. It checks a packet after the container's destination NAT has chosen the
// final interface, and before its source NAT.
func (t Table) packetClaims() ruleset.Ruleset {
	const target = 8 // offset in a neighbor advertisement

	sent := ruleset.BaseChain("sent", nftables.ChainTypeFilter, nftables.ChainHookPostrouting, 50)
	fromProgram := match.MetaExists(expr.MetaKeySKUID)

	discovery := t.claimChain("discovery", match.IPv6, match.Payload(expr.PayloadBaseTransportHeader, target, 16), announcedSet)

	t.acceptOwn(&sent, match.IPv4)
	sent.Add(match.IPv6.ICMPTypes(neighborAdvertisement, neighborAdvertisement), fromProgram, match.Jump(discovery.Name))
	t.acceptOwn(&sent, match.IPv6)
	sent.Add(match.MetaNot(expr.MetaKeyOIFTYPE, match.Native16(unix.ARPHRD_ETHER)...), match.Accept())
	sent.Add(match.Local(match.Source), match.Accept())

	for _, f := range match.Families {
		sent.Drop(string(Forged), fromProgram, f.AddrInSet(match.Source, sourcesSet, true))
	}

	return ruleset.Ruleset{Sets: t.Protected.sets(), Chains: []ruleset.Chain{discovery, sent, t.forwardCheck()}}
}

// forwardCheck returns the chain that drops a forwarded packet with a protected source, if it has arrived from an unrelated
// network or from the container itself. Containers inherit ip_forward=1 from the host, so they forward without NET_ADMIN.
func (t Table) forwardCheck() ruleset.Chain {
	arrivals := append(t.fromUnrelated(), match.Meta(expr.MetaKeyIIFTYPE, match.Native16(unix.ARPHRD_LOOPBACK)...))

	c := ruleset.BaseChain("forward", nftables.ChainTypeFilter, nftables.ChainHookForward, -150)
	for _, arrival := range arrivals {
		for _, f := range match.Families {
			c.Drop(string(Forged), arrival, f.AddrInSet(match.Source, sourcesSet, true))
		}
	}

	return c
}

// addArrivalCheck adds the rules that drop a packet from an unrelated network if it claims to come from the endpoint's
// network. Docker's rules for a published port pass such a packet on with its source.
func (t Table) addArrivalCheck(c *ruleset.Chain) {
	for _, arrival := range t.fromUnrelated() {
		for _, subnet := range t.Protected.Inside {
			c.Drop(string(Forged), arrival, match.AddrIn(match.Source, subnet))
		}
	}
}

// fromUnrelated returns a match for each interface that has addresses, but none in the protected subnets.
func (t Table) fromUnrelated() (out []match.Exprs) {
	for _, i := range t.Interfaces {
		isRelated := slices.ContainsFunc(i.Addrs, func(p netip.Prefix) bool { return slices.ContainsFunc(t.Protected.Sources, p.Overlaps) })
		if len(i.Addrs) > 0 && !isRelated {
			out = append(out, match.Meta(expr.MetaKeyIIF, match.Native32(uint32(i.Index))...))
		}
	}

	return out
}

// claimChain returns a chain that drops a packet if the loaded address is in a set, and is not the container's own.
func (t Table) claimChain(name string, f match.Family, load expr.Any, set string) ruleset.Chain {
	own := slices.Concat(t.Addrs, t.localAddrs(f))
	slices.SortFunc(own, netip.Addr.Compare)

	c := newChain(name)
	for _, a := range slices.Compact(own) {
		if match.FamilyOf(a) == f {
			c.Add(match.Exprs{load, match.Equals(a.AsSlice()...)}, match.Return())
		}
	}

	if set == announcedSet {
		c.Add(t.onNewInterface(), match.Return())
	}

	c.Drop(string(Forged), match.Exprs{load, match.InSet(set+f.Digit, true)})

	return c
}

// frameClaims returns the chains for the frames of packet sockets. Each frame starts in the first chain.
func (t Table) frameClaims() []ruleset.Chain {
	const sourceIPv4, nextHeader, hopLimit, sourceIPv6, icmpType, target = 26, 20, 21, 22, 54, 62

	load := func(offset, size uint32) expr.Any { return match.Payload(expr.PayloadBaseLLHeader, offset, size) }
	arp := t.claimChain("arp", match.IPv4, load(senderIP, 4), announcedSet)
	ipv4 := t.claimChain("ipv4", match.IPv4, load(sourceIPv4, 4), sourcesSet)
	ipv6 := t.claimChain("ipv6", match.IPv6, load(sourceIPv6, 16), sourcesSet)
	discovery := t.claimChain("discovery", match.IPv6, load(target, 16), announcedSet)

	programs := newChain(programsChain)
	programs.Add(match.MetaNot(expr.MetaKeyOIFTYPE, match.Native16(unix.ARPHRD_ETHER)...), match.Accept())

	for _, i := range t.Interfaces {
		on := match.Meta(expr.MetaKeyOIF, match.Native32(uint32(i.Index))...)

		if len(i.Addrs) == 0 {
			programs.Add(on, match.Accept())
		}
		if slices.ContainsFunc(i.Addrs, func(p netip.Prefix) bool { return slices.Contains(t.Addrs, p.Addr()) }) {
			// A bridge would send the frames for another container to this one. The MAC addresses of VRRP begin with 00:00:5e.
			programs.Drop(string(Forged), on, match.Exprs{load(sourceMAC, 6), match.Differs(i.MAC[:]...), load(sourceMAC, 3), match.Differs(0, 0, 0x5e)})
		}
	}

	// Receivers ignore the VLAN ID 0, so a tag would hide the addresses from the rules.
	if !slices.ContainsFunc(t.Interfaces, func(i Interface) bool { return i.Kind == "vlan" }) {
		programs.Drop(string(Forged), inFrame(etherType, match.Big16(unix.ETH_P_8021Q)...))
		programs.Drop(string(Forged), inFrame(etherType, match.Big16(unix.ETH_P_8021AD)...))
	}

	// A packet socket chooses the protocol in the metadata independently of the frame, and ipvlan believes the metadata.
	for _, hasType := range []func(uint16) match.Exprs{
		func(protocol uint16) match.Exprs { return inFrame(etherType, match.Big16(protocol)...) },
		func(protocol uint16) match.Exprs { return match.Meta(expr.MetaKeyPROTOCOL, match.Big16(protocol)...) },
	} {
		programs.Add(hasType(unix.ETH_P_ARP), match.Jump(arp.Name))
		programs.Add(hasType(unix.ETH_P_IP), match.Jump(ipv4.Name))

		isIPv6 := hasType(unix.ETH_P_IPV6)
		programs.Add(isIPv6, match.Jump(ipv6.Name))
		programs.Add(isIPv6, inFrame(nextHeader, unix.IPPROTO_ICMPV6), inFrame(icmpType, neighborAdvertisement), match.Jump(discovery.Name))

		// An extension header could hide an advertisement, which is valid only with the hop limit 255.
		for _, header := range []byte{unix.IPPROTO_HOPOPTS, unix.IPPROTO_ROUTING, unix.IPPROTO_FRAGMENT, unix.IPPROTO_DSTOPTS} {
			programs.Drop(string(Forged), isIPv6, inFrame(nextHeader, header), inFrame(hopLimit, 255))
		}
	}

	return []ruleset.Chain{programs, arp, ipv4, ipv6, discovery}
}
