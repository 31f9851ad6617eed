package netfilter

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/nftconn"
)

// Nftables reads the rules in the calling thread's network namespace on demand, because a packet visits only a few of
// possibly thousands. It does not use github.com/google/nftables, which silently omits expressions that it does not
// know (exprsFromBytes).
type Nftables struct {
	Err error // first failed request; if set, the results are invalid

	links map[string]uint32
}

var families = map[byte]string{
	unix.NFPROTO_INET: "inet", unix.NFPROTO_IPV4: "ip", unix.NFPROTO_IPV6: "ip6", unix.NFPROTO_NETDEV: "netdev", unix.NFPROTO_BRIDGE: "bridge",
}

// Chains lists the base chains that see every packet, except those in tables with the given name.
func (n *Nftables) Chains(exclude string) []Chain { return n.baseChains(exclude, false) }

// NATChains lists the base chains of type nat, except those in tables with the given name.
func (n *Nftables) NATChains(exclude string) []Chain { return n.baseChains(exclude, true) }

func (n *Nftables) baseChains(exclude string, nat bool) (chains []Chain) {
	n.links = map[string]uint32{}
	tables := map[string]*nftTable{}
	for _, m := range n.request(unix.NFT_MSG_GETCHAIN, unix.NLM_F_DUMP, unix.NFPROTO_UNSPEC) {
		c := parse(m[nl.SizeofNfgenmsg:])
		t := &nftTable{Nftables: n, family: m[0], name: c.text(unix.NFTA_CHAIN_TABLE), chains: map[string][]rule{}, sets: map[string]set{}}
		if !c.has(unix.NFTA_CHAIN_HOOK) || (c.text(unix.NFTA_CHAIN_TYPE) == "nat") != nat || t.name == exclude {
			continue
		}
		t = cmp.Or(tables[t.String()], t)
		tables[t.String()] = t
		hook, policy := c.in(unix.NFTA_CHAIN_HOOK).number(unix.NFTA_HOOK_HOOKNUM), c.number(unix.NFTA_CHAIN_POLICY)
		chains = append(chains, Chain{t, c.text(unix.NFTA_CHAIN_NAME), t.family, hook, policy == dropped})
	}
	return chains
}

// request is like nftconn.Querier.Query, but records the error.
func (n *Nftables) request(message, flags int, family byte, names ...string) [][]byte {
	replies, err := nftconn.Querier{}.Query(message, flags, family, names...)
	if err != nil && n.Err == nil {
		n.Err = fmt.Errorf("read nftables %q: %w", names, err)
	}
	return replies
}

// index returns the index of the named interface, or 0 if it does not exist.
func (n *Nftables) index(name string) uint32 {
	index, cached := n.links[name]
	if !cached {
		if l, err := netlink.LinkByName(name); err == nil {
			index = uint32(l.Attrs().Index)
		}
		n.links[name] = index
	}
	return index
}

type nftTable struct {
	*Nftables
	family byte
	name   string
	chains map[string][]rule
	sets   map[string]set
}

func (t *nftTable) String() string { return families[t.family] + " " + t.name }

func (t *nftTable) rules(chain string) []rule {
	rules, read := t.chains[chain]
	if read {
		return rules
	}
	for _, m := range t.request(unix.NFT_MSG_GETRULE, unix.NLM_F_DUMP, t.family, t.name, chain) {
		r := nftRule{table: t}
		for _, e := range parse(m[nl.SizeofNfgenmsg:]).list(unix.NFTA_RULE_EXPRESSIONS) {
			r.expressions = append(r.expressions, expression{e.text(unix.NFTA_EXPR_NAME), e.in(unix.NFTA_EXPR_DATA)})
		}
		rules = append(rules, r)
	}
	t.chains[chain] = rules
	return rules
}

// set is an nftables set or map. Elements are read only for anonymous sets, sets of interface names and verdict maps.
// Other sets can be huge, such as the address ranges of whole countries, and can change without a notification.
type set struct {
	anonymous bool // the set is anonymous, that is, part of a rule
	ofLinks   bool // the keys are interface names
	ranges    bool
	stateful  bool // its elements have stateful expressions, such as limits
	elements  []element
}

type element struct {
	key     []byte
	end     bool // exclusive end of an interval
	outcome outcome
}

func (t *nftTable) set(name string) set {
	s, read := t.sets[name]
	if read {
		return s
	}
	const oneExpression, expressions = 17, 18 // NFTA_SET_EXPR, NFTA_SET_EXPRESSIONS
	const linkNames = 41                      // TYPE_IFNAME in nft
	var attrs attributes
	for _, m := range t.request(unix.NFT_MSG_GETSET, 0, t.family, t.name, name) {
		attrs = parse(m[nl.SizeofNfgenmsg:])
	}
	flags := attrs.number(unix.NFTA_SET_FLAGS)
	hasNonCounter := attrs.has(oneExpression) && attrs.in(oneExpression).text(unix.NFTA_EXPR_NAME) != "counter"
	s = set{
		anonymous: flags&unix.NFT_SET_ANONYMOUS != 0, ranges: flags&unix.NFT_SET_INTERVAL != 0,
		stateful: attrs.has(expressions) || hasNonCounter, ofLinks: attrs.number(unix.NFTA_SET_KEY_TYPE) == linkNames,
	}
	if s.anonymous || s.ofLinks || attrs.number(unix.NFTA_SET_DATA_TYPE) == unix.NFT_DATA_VERDICT {
		for _, m := range t.request(unix.NFT_MSG_GETSETELEM, unix.NLM_F_DUMP, t.family, t.name, name) {
			for _, e := range parse(m[nl.SizeofNfgenmsg:]).list(unix.NFTA_SET_ELEM_LIST_ELEMENTS) {
				end := e.number(unix.NFTA_SET_ELEM_FLAGS)&unix.NFT_SET_ELEM_INTERVAL_END != 0
				s.elements = append(s.elements, element{e.data(unix.NFTA_SET_ELEM_KEY), end, e.verdict(unix.NFTA_SET_ELEM_DATA)})
			}
		}
	}
	slices.SortFunc(s.elements, func(a, b element) int { // for equal keys, the end of an interval sorts before the start of the next
		return cmp.Or(bytes.Compare(a.key, b.key), cmp.Compare(matchOf(a.end), matchOf(b.end)))
	})
	t.sets[name] = s
	return s
}

// attributes holds the attributes of a netlink message by type.
type attributes map[uint16][]byte

func parse(b []byte) attributes {
	list, _ := nl.ParseRouteAttr(b)
	a := attributes{}
	for _, one := range list {
		a[one.Attr.Type&nl.NLA_TYPE_MASK] = one.Value
	}
	return a
}

func (a attributes) has(kind uint16) bool      { return a[kind] != nil }
func (a attributes) in(kind uint16) attributes { return parse(a[kind]) }
func (a attributes) text(kind uint16) string   { return unix.ByteSliceToString(a[kind]) }
func (a attributes) data(kind uint16) []byte   { return a.in(kind)[unix.NFTA_DATA_VALUE] }

func (a attributes) number(kind uint16) uint32 {
	if len(a[kind]) != 4 {
		return 0
	}
	return binary.BigEndian.Uint32(a[kind])
}

func (a attributes) list(kind uint16) (out []attributes) {
	list, _ := nl.ParseRouteAttr(a[kind])
	for _, one := range list {
		out = append(out, parse(one.Value))
	}
	return out
}

func (a attributes) verdict(kind uint16) outcome {
	v := a.in(kind).in(unix.NFTA_DATA_VERDICT)
	return outcome{verdict: int32(v.number(unix.NFTA_VERDICT_CODE)), chain: v.text(unix.NFTA_VERDICT_CHAIN)}
}

// nftRule is an nftables rule. Each of its expressions loads a value into a register, compares a register, or performs
// an action.
type nftRule struct {
	table       *nftTable
	expressions []expression
}

type expression struct {
	name string
	attributes
}

// registers models the nftables registers by the value that was loaded last. If several values are loaded for one
// lookup (a concatenation), all bits are treated as unknown.
type registers struct {
	value
	unused bool
}

const allRegisters = 64 // total size of the registers in bytes

func (r *registers) load(v value) {
	if r.unused {
		v = derived(slices.Concat(r.value, v))
	}
	r.value, r.unused = v, true
}

func (r *registers) use() value {
	r.unused = false
	return r.value
}

// derived returns an unknown value that represents the result of any computation on v.
func derived(v value) value {
	if v.uncertainty() == somePackets {
		return byPacket(allRegisters)
	}
	return byFlow(allRegisters)
}

func (r nftRule) evaluate(p packet) []outcome {
	var loaded registers
	m := all
	for _, e := range r.expressions {
		switch {
		case e.name == "cmp":
			m = max(m, compared(loaded.use(), e.number(unix.NFTA_CMP_OP), e.data(unix.NFTA_CMP_DATA)))
		case e.name == "range":
			within := loaded.use().between(e.data(unix.NFTA_RANGE_FROM_DATA), e.data(unix.NFTA_RANGE_TO_DATA))
			m = max(m, within.not(e.number(unix.NFTA_RANGE_OP) == unix.NFT_RANGE_NEQ))
		case e.name == "bitwise" && e.has(unix.NFTA_BITWISE_MASK) && len(loaded.value) < allRegisters:
			loaded.load(loaded.use().masked(e.data(unix.NFTA_BITWISE_MASK), e.data(unix.NFTA_BITWISE_XOR)))
		case e.name == "bitwise", e.name == "byteorder":
			loaded.load(derived(loaded.use()))
		case e.name == "lookup":
			s, key := r.table.set(e.text(unix.NFTA_LOOKUP_SET)), loaded.use()
			switch {
			case s.stateful:
				return perPacket
			case e.has(unix.NFTA_LOOKUP_DREG) && e.number(unix.NFTA_LOOKUP_DREG) == unix.NFT_REG_VERDICT:
				return s.outcomes(key, m)
			case e.has(unix.NFTA_LOOKUP_DREG):
				loaded.load(derived(key))
			}
			m = max(m, s.has(key).not(e.number(unix.NFTA_LOOKUP_FLAGS)&unix.NFT_LOOKUP_F_INV != 0))
		case e.name == "match":
			x := extension{e.text(unix.NFTA_MATCH_NAME), byte(e.number(unix.NFTA_MATCH_REV)), e.attributes[unix.NFTA_MATCH_INFO]}
			if x.isStateful() {
				return perPacket
			}
			m = max(m, x.match(p))
		case e.name == "target":
			return extension{e.text(unix.NFTA_TARGET_NAME), byte(e.number(unix.NFTA_TARGET_REV)), e.attributes[unix.NFTA_TARGET_INFO]}.target(p, m)
		case e.name == "immediate" && e.number(unix.NFTA_IMMEDIATE_DREG) == unix.NFT_REG_VERDICT:
			o := e.verdict(unix.NFTA_IMMEDIATE_DATA)
			o.match = m
			return []outcome{o}
		case e.name == "reject":
			return []outcome{{match: m, verdict: final}}
		case e.name == "connlimit":
			m = max(m, someFlows)
		case e.isHarmlessAction(p):
			if loaded.unused && loaded.use().uncertainty() == somePackets {
				return perPacket
			}
		default:
			v := e.loadedValue(p, r.table.Nftables)
			if v == nil {
				return perPacket
			}
			loaded.load(v)
		}
		if m == none {
			return nil
		}
	}
	return []outcome{{match: m, verdict: unix.NFT_CONTINUE}}
}

func compared(v value, op uint32, with []byte) match {
	switch op {
	case unix.NFT_CMP_LT, unix.NFT_CMP_GTE:
		return v.compare(with, -1).not(op == unix.NFT_CMP_GTE)
	case unix.NFT_CMP_GT, unix.NFT_CMP_LTE:
		return v.compare(with, 1).not(op == unix.NFT_CMP_LTE)
	}
	return v.equals(with).not(op == unix.NFT_CMP_NEQ)
}

// outcomes returns the outcome of each element of s for the packets that have matched the rule so far.
func (s set) outcomes(key value, matched match) (out []outcome) {
	for i, e := range s.elements {
		m := key.equals(e.key)
		switch {
		case e.end:
			continue
		case len(key) == allRegisters:
			m = key.uncertainty()
		case s.ranges:
			if m = key.compare(e.key, -1).not(true); i+1 < len(s.elements) {
				m = max(m, key.compare(s.elements[i+1].key, -1))
			}
		}
		e.outcome.match = max(matched, m)
		out = append(out, e.outcome)
	}
	return out
}

func (s set) has(key value) match {
	if !s.anonymous {
		return key.uncertainty()
	}
	return s.contains(key)
}

// contains looks key up in the elements that were read.
func (s set) contains(key value) match {
	m := none
	for _, o := range s.outcomes(key, all) {
		m = m.or(o.match)
	}
	return m
}

// isHarmlessAction reports whether e is an action that is compatible with the fast path. The fast path never forwards
// marked packets, untracked connections or connections with a helper, so the actions that cause these are safe.
// Counters are accepted, although they are known to miss fast path packets.
func (e expression) isHarmlessAction(p packet) bool {
	switch e.name {
	case "counter", "notrack":
		return true
	case "meta":
		key := e.number(unix.NFTA_META_KEY)
		isHarmlessKey := key == unix.NFT_META_MARK || (key == unix.NFT_META_PRIORITY && !p.tunnel())

		return e.has(unix.NFTA_META_SREG) && isHarmlessKey
	case "ct":
		return e.has(unix.NFTA_CT_SREG) && e.number(unix.NFTA_CT_KEY) != unix.NFT_CT_ZONE
	case "objref":
		kind := e.number(unix.NFTA_OBJREF_IMM_TYPE)
		return kind == unix.NFT_OBJECT_COUNTER || kind == unix.NFT_OBJECT_CT_HELPER
	}
	return false
}

// loadedValue returns the value that e loads into a register, or nil if e is not a known load.
func (e expression) loadedValue(p packet, n *Nftables) value {
	switch {
	case e.name == "immediate":
		return known(e.data(unix.NFTA_IMMEDIATE_DATA)...)
	case e.name == "payload" && e.has(unix.NFTA_PAYLOAD_DREG):
		return p.header(e.number(unix.NFTA_PAYLOAD_BASE)).slice(int(e.number(unix.NFTA_PAYLOAD_OFFSET)), int(e.number(unix.NFTA_PAYLOAD_LEN)))
	case e.name == "meta" && e.has(unix.NFTA_META_DREG):
		return p.meta(e.number(unix.NFTA_META_KEY), n)
	case e.name == "ct" && e.has(unix.NFTA_CT_DREG):
		return p.connection(e.number(unix.NFTA_CT_KEY))
	case e.name == "fib" && e.number(unix.NFTA_FIB_RESULT) == unix.NFT_FIB_RESULT_ADDRTYPE && e.number(unix.NFTA_FIB_FLAGS) == unix.NFTA_FIB_F_DADDR:
		return number(addressType(p.Out))
	case e.name == "exthdr" && e.has(unix.NFTA_EXTHDR_DREG) && e.number(unix.NFTA_EXTHDR_OP) == unix.NFT_EXTHDR_OP_TCPOPT:
		return byPacket(allRegisters)
	case e.name == "exthdr" && e.has(unix.NFTA_EXTHDR_DREG), e.name == "fib", e.name == "rt", e.name == "socket", e.name == "xfrm":
		return byFlow(allRegisters)
	}
	return nil
}

func (p packet) header(base uint32) value {
	switch base {
	case unix.NFT_PAYLOAD_LL_HEADER:
		return slices.Concat(byPacket(12), p.etherType())
	case unix.NFT_PAYLOAD_NETWORK_HEADER:
		return p.ip()
	case unix.NFT_PAYLOAD_TRANSPORT_HEADER:
		return p.transport()
	}
	return nil
}

func (p packet) meta(key uint32, n *Nftables) value {
	switch key {
	case unix.NFT_META_IIFNAME:
		return p.link(p.In)
	case unix.NFT_META_OIFNAME:
		return p.link(p.Out)
	case unix.NFT_META_IIF:
		return p.index(n.index(p.In))
	case unix.NFT_META_OIF:
		return p.index(n.index(p.Out))
	case unix.NFT_META_PROTOCOL:
		return p.etherType()
	case unix.NFT_META_NFPROTO:
		return known(p.family())
	case unix.NFT_META_L4PROTO:
		return known(p.protocol)
	case unix.NFT_META_PKTTYPE:
		return known(unix.PACKET_HOST)
	case unix.NFT_META_MARK, unix.NFT_META_IIFTYPE, unix.NFT_META_OIFTYPE, unix.NFT_META_IIFGROUP, unix.NFT_META_OIFGROUP, unix.NFT_META_RTCLASSID,
		unix.NFT_META_BRI_IIFNAME, unix.NFT_META_BRI_OIFNAME, unix.NFT_META_SKUID, unix.NFT_META_SKGID, unix.NFT_META_CGROUP:
		return byFlow(allRegisters)
	}
	return byPacket(allRegisters)
}

func (p packet) index(link uint32) value {
	isUnknown := link == 0 && p.compared == nil // No rule can contain the index of a future gateway.
	if isUnknown || p.atLink {
		return byFlow(4)
	}
	return number(link)
}

func (p packet) connection(key uint32) value {
	switch {
	case key == unix.NFT_CT_STATE && !p.atLink:
		return number(p.state())
	case key == unix.NFT_CT_STATUS && p.published:
		return number(1 << 5) // IPS_DST_NAT
	case key == unix.NFT_CT_STATUS && p.first && p.compared != nil:
		return number(0)
	case key == unix.NFT_CT_PKTS, key == unix.NFT_CT_BYTES, key == unix.NFT_CT_AVGPKT, key == unix.NFT_CT_EXPIRATION:
		return byPacket(allRegisters)
	}
	return byFlow(allRegisters)
}
