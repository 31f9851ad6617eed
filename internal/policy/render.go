package policy

import (
	"net/netip"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
)

// Reason is the reason why a packet was dropped: one of the directions, or Forged.
type Reason string

// Forged is the Reason for packets that have a foreign source address, or that would bypass the lists.
const Forged Reason = "forged"

// Reasons lists all reasons.
var Reasons = []Reason{Reason(From), Reason(To), Forged}

func newChain(name string) ruleset.Chain { return ruleset.Chain{Name: name} }

func baseChain(name string, hook *nftables.ChainHook, priority nftables.ChainPriority) ruleset.Chain {
	return ruleset.Chain{Name: name, Type: nftables.ChainTypeFilter, Hooknum: hook, Priority: &priority}
}

// side describes the packets that arrive in the container or that leave it.
type side struct {
	direction        Direction // connections whose first packet is on this side
	peer             field
	index, indexType expr.MetaKey // the index and the type of the packet's interface
}

var (
	inbound  = side{From, source, expr.MetaKeyIIF, expr.MetaKeyIIFTYPE}
	outbound = side{To, destination, expr.MetaKeyOIF, expr.MetaKeyOIFTYPE}
)

// Render returns the table of family inet that enforces the lists. Its hooks see packets as they are on the wire:
// before the container's own destination NAT, and after its source NAT.
func (t Table) Render() ruleset.Ruleset {
	return ruleset.Ruleset{Sets: t.sets(), Chains: slices.Concat(
		t.filter(baseChain("prerouting", nftables.ChainHookPrerouting, -150), inbound, To),
		t.filter(baseChain("postrouting", nftables.ChainHookPostrouting, 150), outbound, From),
		t.sourceCheck(),
	)}
}

// filter returns the chains for one side, which sees the replies to the connections in the direction opposite. The
// rules for allowed traffic come first, because every rule before them adds to the cost of each packet.
func (t Table) filter(base ruleset.Chain, s side, opposite Direction) (out []ruleset.Chain) {
	onReply := accept()
	if t.Of(opposite) != "" { // stop the replies if an address has lost its name, or the list has lost an entry
		replies := newChain(string(opposite) + "_replies")
		t.addEntries(&replies, opposite, s.peer, source)
		t.addExemptions(&replies, s)
		replies.Drop(string(opposite))
		out, onReply = append(out, replies), goTo(replies.Name)
	}
	base.Add(isReply(true), onReply)
	if t.Of(s.direction) == "" {
		return append(out, base)
	}
	t.addEntries(&base, s.direction, s.peer, destination)
	t.addExemptions(&base, s)
	base.Add(ipv6.icmpTypes(routerSolicitation, redirect), accept())
	multicast4, multicast6 := addrIn(destination, netip.MustParsePrefix("224.0.0.0/4")), addrIn(destination, netip.MustParsePrefix("ff00::/8"))
	base.Add(protocolIs(protoIGMP), multicast4, accept())
	base.Add(ipv6.icmpTypes(listenerQuery, listenerDone), multicast6, accept())
	base.Add(ipv6.icmpTypes(listenerReportV2, listenerReportV2), multicast6, accept())
	if s == inbound {
		addTestPackets(&base)
	}
	addRecording(&base, s)
	base.Drop(string(s.direction))
	return append(out, base)
}

// addExemptions adds the rules that accept the packets to which no list applies.
func (t Table) addExemptions(c *ruleset.Chain, s side) {
	c.Add(metaIsNot(s.indexType, native16(unix.ARPHRD_ETHER)...), accept()) // loopback, and tunnels inside the container

	for _, i := range t.Interfaces {
		for _, p := range i.Neighbors {
			c.Add(metaIs(s.index, native32(uint32(i.Index))...), addrIn(s.peer, p), familyOf(p.Addr()).addrInSet(s.peer, hostsSet, false), accept())
		}
	}

	c.Add(isRelated(), accept())
	c.Add(hasFixedTimeout(), accept()) // a test packet that the plugin sends from this container, and its reply
}

// TestPort is the TCP and UDP port to which the plugin sends test packets: the port of the discard protocol (RFC 863).
const TestPort = 9

// addTestPackets adds the rules that drop incoming test packets without counting or recording them. The plugin has
// seen the packets before they reach the table.
func addTestPackets(c *ruleset.Chain) {
	for _, protocol := range []Protocol{TCP, UDP} {
		c.Add(portIn(destination, Ports{Protocol: protocol, First: TestPort, Last: TestPort}), match{&expr.Verdict{Kind: expr.VerdictDrop}})
	}
}

// ICMPv6 types of multicast listener discovery (RFC 2710, RFC 3810) and neighbor discovery (RFC 4861).
const (
	listenerQuery         = 130
	listenerDone          = 132
	routerSolicitation    = 133
	neighborAdvertisement = 136
	redirect              = 137
	listenerReportV2      = 143
)

// addEntries adds the rules that accept what a list allows. server is the field that contains the server's port.
func (t Table) addEntries(c *ruleset.Chain, d Direction, peer, server field) {
	var grants, pings []grant
	for _, e := range t.Of(d).Entries() {
		for _, g := range e.grants(d) {
			if g.Ports.Protocol != Ping && !slices.Contains(grants, g) {
				grants = append(grants, g)
			} else if g.Ports.Protocol == Ping && !slices.Contains(pings, g) {
				pings = append(pings, g)
			}
		}
	}
	names := t.Names()
	for _, g := range append(grants, pings...) {
		for _, f := range families {
			var who, what match
			switch {
			case g.Who == Any:
				who = f.matches()
			case g.Who == Internet:
				who = f.addrInSet(peer, internalSet, false)
			case g.isName():
				who = f.addrInSet(peer, nameSet(names, g.Who), true)
			case familyOf(g.Prefix.Addr()).digit == f.digit:
				who = addrIn(peer, g.Prefix)
			default:
				continue
			}
			switch {
			case g.Ports.Protocol == Ping && server == source:
				what = f.icmpTypes(f.echoReply, f.echoReply)
			case g.Ports.Protocol == Ping:
				what = f.icmpTypes(f.echoRequest, f.echoRequest)
			case g.Ports != Ports{}:
				what = portIn(server, g.Ports)
			}
			c.Add(what, who, accept())
		}
	}
}

// addRecording adds the rules that note a denied connection in a set. They do nothing if the set is full, and ignore
// packets that belong to no connection.
func addRecording(c *ruleset.Chain, s side) {
	for _, f := range families {
		protocol := unix.NFT_REG32_00 + f.key.Bytes/4 // the register after the address
		key := slices.Concat(isReply(false), f.load(s.peer), match{
			&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: protocol},
			&expr.Payload{DestRegister: protocol + 1, Base: expr.PayloadBaseTransportHeader, Offset: 2, Len: 2},
		})
		record := match{&expr.Dynset{SrcRegKey: 1, SetName: DeniedSets(s.direction)[slices.Index(families, f)], Operation: unix.NFT_DYNSET_OP_UPDATE}}
		c.Add(protocolIs(byte(TCP)), key, record)
		c.Add(protocolIs(byte(UDP)), key, record)
		c.Add(metaIsNot(expr.MetaKeyL4PROTO, byte(TCP)), metaIsNot(expr.MetaKeyL4PROTO, byte(UDP)), key, match{mask(protocol+1, []byte{0, 0})}, record)
	}
}

// sourceCheck returns the chains that prevent programs from using a foreign source address, and from claiming a foreign
// address through neighbor discovery. Packets that the container forwards are not affected.
func (t Table) sourceCheck() []ruleset.Chain {
	output, discovery := baseChain("output", nftables.ChainHookOutput, -150), newChain("discovery")
	own := func(f family) {
		for _, a := range t.Addrs {
			if familyOf(a) == f {
				output.Add(addrIs(source, a), accept()) // cheaper than the route lookup below
			}
		}
	}
	own(ipv4)
	output.Add(ipv6.icmpTypes(routerSolicitation, redirect), fromProgram(), jump(discovery.Name))
	own(ipv6)
	output.Add(match{&expr.Fib{Register: 1, FlagSADDR: true, ResultADDRTYPE: true}, compare(expr.CmpOpEq, native32(unix.RTN_LOCAL)...)}, accept())
	output.Add(addrIs(source, netip.IPv4Unspecified()), protocolIs(protoIGMP), accept()) // sent while an interface has no address
	output.Add(addrIs(source, netip.IPv6Unspecified()), ipv6.icmpTypes(listenerQuery, listenerReportV2), accept())
	output.Drop(string(Forged))

	announcement := slices.Concat(ipv6.icmpTypes(neighborAdvertisement, neighborAdvertisement), addrIs(destination, netip.IPv6LinkLocalAllNodes()))
	for _, a := range t.localAddrs(ipv6) {
		const target = 8 // offset in the advertisement
		discovery.Add(announcement, match{payload(expr.PayloadBaseTransportHeader, target, 16), compare(expr.CmpOpEq, a.AsSlice()...)}, goBack())
	}
	discovery.Add(announcement, t.onNewInterface(), goBack())
	discovery.Drop(string(Forged))
	return []ruleset.Chain{discovery, output}
}

// localAddrs returns the container's addresses in one family.
func (t Table) localAddrs(f family) (out []netip.Addr) {
	for _, i := range t.Interfaces {
		for _, p := range i.Addrs {
			if familyOf(p.Addr()) == f && !p.Addr().IsLinkLocalUnicast() {
				out = append(out, p.Addr())
			}
		}
	}
	return out
}

// onNewInterface matches packets that leave through an Ethernet interface that is not in t.Interfaces yet. Docker
// announces the addresses of such an interface before the table can be updated.
func (t Table) onNewInterface() match {
	m := metaIs(expr.MetaKeyOIFTYPE, native16(unix.ARPHRD_ETHER)...)
	for _, i := range t.Interfaces {
		m = append(m, metaIsNot(expr.MetaKeyOIF, native32(uint32(i.Index))...)...)
	}
	return m
}
