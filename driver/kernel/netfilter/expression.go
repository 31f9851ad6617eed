package netfilter

import (
	"slices"

	"golang.org/x/sys/unix"
)

// nftRule is a rule of nftables. Its expressions load something into a register, compare that, or act.
type nftRule struct {
	table       *nftTable
	expressions []expression
}

type expression struct {
	name string
	attributes
}

// registers has what was loaded last. Where several things were loaded for one look-up, it knows no bit of them.
type registers struct {
	value
	unused bool
}

const allRegisters = 64 // bytes

func (r *registers) load(v value) {
	if r.unused {
		v = blurred(slices.Concat(r.value, v))
	}
	r.value, r.unused = v, true
}

func (r *registers) use() value {
	r.unused = false
	return r.value
}

// blurred is whatever may be computed from v.
func blurred(v value) value {
	if v.doubt() == somePackets {
		return byPacket(allRegisters)
	}
	return byFlow(allRegisters)
}

func (r nftRule) meet(p packet) []outcome {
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
			loaded.load(blurred(loaded.use()))
		case e.name == "lookup":
			s, key := r.table.set(e.text(unix.NFTA_LOOKUP_SET)), loaded.use()
			switch {
			case s.counts:
				return each
			case e.has(unix.NFTA_LOOKUP_DREG) && e.number(unix.NFTA_LOOKUP_DREG) == unix.NFT_REG_VERDICT:
				return s.outcomes(key, m)
			case e.has(unix.NFTA_LOOKUP_DREG):
				loaded.load(blurred(key))
			}
			m = max(m, s.has(key).not(e.number(unix.NFTA_LOOKUP_FLAGS)&unix.NFT_LOOKUP_F_INV != 0))
		case e.name == "match":
			x := extension{e.text(unix.NFTA_MATCH_NAME), byte(e.number(unix.NFTA_MATCH_REV)), e.attributes[unix.NFTA_MATCH_INFO]}
			if x.counts() {
				return each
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
		case e.acts(p):
			if loaded.unused && loaded.use().doubt() == somePackets {
				return each
			}
		default:
			v := e.loads(p, r.table.Nftables)
			if v == nil {
				return each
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

// outcomes are those of each element, for the packets that came so far.
func (s set) outcomes(key value, sofar match) (out []outcome) {
	for i, e := range s.elements {
		m := key.equals(e.key)
		switch {
		case e.end:
			continue
		case len(key) == allRegisters:
			m = key.doubt()
		case s.ranges:
			if m = key.compare(e.key, -1).not(true); i+1 < len(s.elements) {
				m = max(m, key.compare(s.elements[i+1].key, -1))
			}
		}
		e.outcome.match = max(sofar, m)
		out = append(out, e.outcome)
	}
	return out
}

func (s set) has(key value) match {
	if !s.fixed {
		return key.doubt()
	}
	m := none
	for _, o := range s.outcomes(key, all) {
		m = m.or(o.match)
	}
	return m
}

// acts reports whether e does something that the fast path can bear: it carries no packet that got a mark, and no connection that
// has a helper or is not tracked; counters are known to miss packets.
func (e expression) acts(p packet) bool {
	switch e.name {
	case "counter", "notrack":
		return true
	case "meta":
		key := e.number(unix.NFTA_META_KEY)
		return e.has(unix.NFTA_META_SREG) && (key == unix.NFT_META_MARK || key == unix.NFT_META_PRIORITY && !p.tunnel())
	case "ct":
		return e.has(unix.NFTA_CT_SREG) && e.number(unix.NFTA_CT_KEY) != unix.NFT_CT_ZONE
	case "objref":
		kind := e.number(unix.NFTA_OBJREF_IMM_TYPE)
		return kind == unix.NFT_OBJECT_COUNTER || kind == unix.NFT_OBJECT_CT_HELPER
	}
	return false
}

// loads is what e reads; nil if it does something else.
func (e expression) loads(p packet, n *Nftables) value {
	switch {
	case e.name == "immediate":
		return known(e.data(unix.NFTA_IMMEDIATE_DATA)...)
	case e.name == "payload" && e.has(unix.NFTA_PAYLOAD_DREG):
		return p.header(e.number(unix.NFTA_PAYLOAD_BASE)).cut(int(e.number(unix.NFTA_PAYLOAD_OFFSET)), int(e.number(unix.NFTA_PAYLOAD_LEN)))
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
	if link == 0 || p.atLink {
		return byFlow(4)
	}
	return number(link)
}

func (p packet) connection(key uint32) value {
	switch {
	case key == unix.NFT_CT_STATE && !p.atLink:
		return number(p.state())
	case key == unix.NFT_CT_PKTS, key == unix.NFT_CT_BYTES, key == unix.NFT_CT_AVGPKT, key == unix.NFT_CT_EXPIRATION:
		return byPacket(allRegisters)
	}
	return byFlow(allRegisters)
}
