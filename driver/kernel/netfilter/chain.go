package netfilter

import (
	"bytes"
	"encoding/binary"
	"net/netip"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// Chain is a base chain, that is, a chain attached to a netfilter hook.
type Chain struct {
	table  table
	name   string
	family byte
	hook   uint32

	policyDrops bool // nftables only; in iptables-legacy, the policy is the last rule
}

type table interface {
	String() string
	rules(chain string) []rule
}

type rule interface {
	// evaluate returns the possible outcomes of the rule for the given packets. A verdict map can produce more than
	// one.
	evaluate(packet) []outcome
	// steps returns the verdicts that the rule can have for the given IPv4 packets, with their conditions.
	steps(packet) []step
	// references returns the interfaces that the rule names, and the chains to which it can jump.
	references() (links, chains []string)
}

// outcome is a verdict together with the set of packets to which it applies.
type outcome struct {
	match   match
	verdict int32 // nftables verdict code
	chain   string
}

const final = 0 // NF_DROP; also used for accept, which equally ends the evaluation

// perPacket is the outcome of a rule that must see every packet.
var perPacket = []outcome{{match: somePackets}}

// FindPerPacketRule returns the name of a chain with a rule that must see every packet of the flows f, or "" if there
// is none.
func FindPerPacketRule(chains []Chain, f kernel.Flows) string {
	return search(chains, packet{Flows: f})
}

// search implements FindPerPacketRule for the packets that p describes. It tries each transport protocol in turn.
func search(chains []Chain, p packet) string {
	protocols := []byte{unix.IPPROTO_UDP, unix.IPPROTO_TCP}
	if p.tunnel() {
		protocols = protocols[:1]
	}
	for _, c := range chains {
		for _, protocol := range protocols {
			p.protocol, p.atLink = protocol, c.atLink()
			w := walk{table: c.table, packet: p, ends: map[string]bool{}}
			if !c.sees(w.packet) {
				continue
			}
			if w.follow(c.name); w.found != "" {
				return c.table.String() + " " + w.found
			}
		}
	}
	return ""
}

func (c Chain) atLink() bool {
	const ingress = unix.NF_INET_NUMHOOKS
	return c.family == unix.NFPROTO_NETDEV || c.family == unix.NFPROTO_BRIDGE || c.hook == ingress
}

func (c Chain) sees(p packet) bool {
	switch c.family {
	case unix.NFPROTO_NETDEV:
		return true
	case unix.NFPROTO_BRIDGE:
		return !p.tunnel() && c.hook != unix.NF_INET_FORWARD
	}
	return (c.family == unix.NFPROTO_INET || c.family == p.family()) && p.traverses(c.hook)
}

// walk is the state of one traversal of a table.
type walk struct {
	table  table
	packet packet
	ends   map[string]bool // cached results of follow
	found  string
}

// follow evaluates a chain and reports whether all packets reach a final verdict in it. If it finds a rule that must
// see every packet, it sets w.found.
func (w *walk) follow(chain string) (ends bool) {
	if ends, seen := w.ends[chain]; seen {
		return ends
	}
	w.ends[chain] = false
	defer func() { w.ends[chain] = ends }()
	returned := false // some packets have returned to the calling chain
	for _, r := range w.table.rules(chain) {
		for _, o := range r.evaluate(w.packet) {
			if o.match == none {
				continue
			}
			if o.match == somePackets {
				w.found = chain
			}

			over := o.verdict >= final
			if !over && o.chain != "" && w.found == "" {
				over = w.follow(o.chain)
			}

			back := !over && (o.verdict == unix.NFT_RETURN || o.verdict == unix.NFT_GOTO)
			returned = returned || back

			allPacketsLeave := o.match == all && (over || back)
			if w.found != "" || allPacketsLeave {
				return !returned
			}
		}
	}
	return false
}

// packet represents all packets of one protocol that the fast path may forward for a set of flows. See parse_packet in
// the BPF programs for which packets qualify.
type packet struct {
	kernel.Flows
	protocol byte
	atLink   bool // the chain runs at an interface or a bridge rather than in the IP stack
	first    bool // the packet opens a new connection

	// Only FindObstacles sets these fields.
	compared  []netip.Prefix // the subnets of the containers before and after the move
	published bool           // the destination was translated
}

func (p packet) tunnel() bool { return p.Port != 0 }
func (p packet) is4() bool    { return p.Src.Addr().Is4() }

// family returns the nftables family (NFPROTO_*) of p.
func (p packet) family() byte {
	if p.is4() {
		return unix.NFPROTO_IPV4
	}
	return unix.NFPROTO_IPV6
}

// traverses reports whether p passes through the given IP hook.
func (p packet) traverses(hook uint32) bool {
	switch hook {
	case unix.NF_INET_LOCAL_IN:
		return p.Out == ""
	case unix.NF_INET_FORWARD:
		return p.In != "" && p.Out != ""
	case unix.NF_INET_LOCAL_OUT:
		return p.In == ""
	case unix.NF_INET_POST_ROUTING:
		return p.Out != ""
	}
	return p.In != ""
}

func (p packet) etherType() value {
	if p.is4() {
		return known(0x08, 0x00)
	}
	return known(0x86, 0xdd)
}

// ip returns the IP header of p, which has no options and is not a fragment.
func (p packet) ip() value {
	if p.is4() {
		tos, dontFragment := octet{byFlow: 0xfc, byPacket: 0x03}, octet{byPacket: 0xc0}
		return slices.Concat(value{{ones: 0x45}, tos}, byPacket(4), value{dontFragment, {}}, byPacket(1), known(p.protocol), byPacket(2), addressIn(p.Src), addressIn(p.Dst))
	}
	class := value{{ones: 0x60, byFlow: 0x0f}, {byFlow: 0xc0, byPacket: 0x3f}}
	return slices.Concat(class, byPacket(4), known(p.protocol), byPacket(1), addressIn(p.Src), addressIn(p.Dst))
}

// transport returns the TCP or UDP header of p. All tunnel traffic to one host counts as a single flow, regardless of
// the source port.
func (p packet) transport() value {
	switch {
	case p.tunnel():
		return slices.Concat(value{{ones: 0x80, byPacket: 0x7f}}, byPacket(1), known(byte(p.Port>>8), byte(p.Port)))
	case p.protocol == unix.IPPROTO_UDP:
		return byFlow(4)
	}
	const syn, ack, psh, ece, cwr = 0x02, 0x10, 0x08, 0x40, 0x80
	if p.first {
		return slices.Concat(byFlow(4), byPacket(9), value{{ones: syn, byPacket: ece | cwr}})
	}
	return slices.Concat(byFlow(4), byPacket(9), value{{ones: ack, byPacket: psh | ece | cwr}})
}

// link returns the value that a rule reads as the name of p's incoming or outgoing interface.
func (p packet) link(name string) value {
	prefix, wildcard := strings.CutSuffix(name, "+")
	v := make(value, unix.IFNAMSIZ)
	if wildcard || p.atLink {
		v = byFlow(unix.IFNAMSIZ)
	}
	if !p.atLink {
		copy(v, known([]byte(prefix)...))
	}
	return v
}

// Connection state bits. The iptables conntrack match uses a different bit for untracked packets.
const established, newConnection, untracked, untrackedXT = 1 << 1, 1 << 3, 1 << 6, 1 << 8

// state returns the connection state of p. Tunnel packets are untracked because of our own notrack rules.
func (p packet) state() uint32 {
	if p.tunnel() {
		return untracked
	}
	if p.first {
		return newConnection
	}
	return established
}

// addressType returns the route type (RTN_*) of the address that is reached through the given interface. An empty name
// denotes this host's own address.
func addressType(link string) uint32 {
	if link == "" {
		return unix.RTN_LOCAL
	}
	return unix.RTN_UNICAST
}

func number(n uint32) value { return known(binary.NativeEndian.AppendUint32(nil, n)...) }

// match describes which packets satisfy a condition. The values are ordered so that max gives the conjunction of two
// conditions.
type match int

const (
	all match = iota
	someFlows
	somePackets
	none
)

func matchOf(holds bool) match {
	if holds {
		return all
	}
	return none
}

// not negates m if invert is true.
func (m match) not(invert bool) match {
	if invert && (m == all || m == none) {
		return none - m
	}
	return m
}

func (m match) or(other match) match { return max(m.not(true), other.not(true)).not(true) }

// value is a sequence of bytes that a rule reads from packets. Its bits can be known or unknown.
type value []octet

// octet is one byte of a value. ones holds the bits that are known to be 1, and byFlow and byPacket hold the bits that
// vary between flows and between packets. Each bit is set in at most one field.
type octet struct{ ones, byFlow, byPacket byte }

func known(b ...byte) value {
	v := make(value, len(b))
	for i := range b {
		v[i].ones = b[i]
	}
	return v
}

func byFlow(n int) value   { return slices.Repeat(value{{byFlow: 0xff}}, n) }
func byPacket(n int) value { return slices.Repeat(value{{byPacket: 0xff}}, n) }

func addressIn(p netip.Prefix) value {
	v := known(p.Masked().Addr().AsSlice()...)
	for i := range v {
		v[i].byFlow = 0xff >> max(0, p.Bits()-8*i)
	}
	return v
}

// slice returns a copy of the n bytes at offset at. Bytes beyond the end of v are assumed to vary between packets.
func (v value) slice(at, n int) value {
	out := byPacket(n)
	copy(out, v[min(at, len(v)):])
	return out
}

// masked returns v & mask ^ xor. xor may be shorter than mask.
func (v value) masked(mask, xor []byte) value {
	v = v.slice(0, len(mask))
	for i, m := range mask {
		o := octet{v[i].ones & m, v[i].byFlow & m, v[i].byPacket & m}
		if i < len(xor) {
			o.ones ^= xor[i] &^ (o.byFlow | o.byPacket)
		}
		v[i] = o
	}
	return v
}

// uncertainty returns the match for a condition on v that the known bits do not decide.
func (v value) uncertainty() match {
	if slices.ContainsFunc(v, func(o octet) bool { return o.byPacket != 0 }) {
		return somePackets
	}
	return someFlows
}

func (v value) equals(b []byte) match {
	v, m := v.slice(0, len(b)), all
	for i, o := range v {
		open := o.byFlow | o.byPacket
		if o.ones != b[i]&^open {
			return none
		}
		if open != 0 {
			m = v.uncertainty()
		}
	}
	return m
}

// compare returns the packets for which v is less than b (side -1) or greater than b (side 1).
func (v value) compare(b []byte, side int) match {
	v = v.slice(0, len(b))
	least, most := make([]byte, len(v)), make([]byte, len(v))
	for i, o := range v {
		least[i], most[i] = o.ones, o.ones|o.byFlow|o.byPacket
	}
	if is := bytes.Compare(least, b) == side; is == (bytes.Compare(most, b) == side) {
		return matchOf(is)
	}
	return v.uncertainty()
}

func (v value) between(first, last []byte) match {
	return v.compare(first, -1).or(v.compare(last, 1)).not(true)
}
