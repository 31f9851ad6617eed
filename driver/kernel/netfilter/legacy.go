package netfilter

import (
	"encoding/binary"
	"slices"

	"golang.org/x/sys/unix"
)

// Legacy is an iptables-legacy table.
type Legacy struct {
	Name  string
	IPv6  bool
	Rules map[string][]LegacyRule // by chain name
}

// LegacyRule holds the parts of a rule in the kernel's binary format (ip_tables.h, ip6_tables.h).
type LegacyRule struct {
	IP              []byte // struct ipt_ip or ip6t_ip6
	Matches, Target []byte
	Jump            string // name of the target chain, if the rule is a jump
}

// Chains returns the built-in chains of t.
func (t Legacy) Chains() (chains []Chain) {
	family := byte(unix.NFPROTO_IPV4)
	if t.IPv6 {
		family = unix.NFPROTO_IPV6
	}
	for hook, name := range []string{"PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"} {
		chains = append(chains, Chain{table: t, name: name, family: family, hook: uint32(hook)})
	}
	return chains
}

func (t Legacy) String() string {
	if t.IPv6 {
		return "ip6tables-legacy " + t.Name
	}
	return "iptables-legacy " + t.Name
}

func (t Legacy) rules(chain string) (rules []rule) {
	for i := range t.Rules[chain] {
		rules = append(rules, &t.Rules[chain][i])
	}
	return rules
}

func (r *LegacyRule) evaluate(p packet) []outcome {
	m, isGoto := r.matchHeader(p)
	for rest := r.Matches; len(rest) > 0 && m != none; {
		var x extension
		if x, rest = next(rest); x.isStateful() {
			return perPacket
		}
		m = max(m, x.match(p))
	}
	target, _ := next(r.Target)
	switch {
	case m == none:
		return nil
	case r.Jump != "" && isGoto:
		return []outcome{{m, unix.NFT_GOTO, r.Jump}}
	case r.Jump != "":
		return []outcome{{m, unix.NFT_JUMP, r.Jump}}
	case target.name != "" || len(target.data) < 4:
		return target.target(p, m)
	}
	const drop, accept, back = -1, -2, -5
	switch verdict := int32(binary.NativeEndian.Uint32(target.data)); {
	case verdict == drop, verdict == accept:
		return []outcome{{match: m, verdict: final}}
	case verdict == back:
		return []outcome{{match: m, verdict: unix.NFT_RETURN}}
	case verdict >= 0: // the offset of the next rule, so evaluation continues
		return []outcome{{match: m, verdict: unix.NFT_CONTINUE}}
	}
	return perPacket
}

// next parses the match or target at the start of b, which consists of a size, name, revision and data. It also returns
// the remaining bytes.
func next(b []byte) (x extension, rest []byte) {
	const head = 32
	size := int(extension{data: b}.word(0))
	if size < head || size > len(b) {
		return extension{}, nil
	}
	return extension{unix.ByteSliceToString(b[2 : head-1]), b[head-1], b[head:size]}, b[size:]
}

// matchHeader evaluates the rule's conditions on addresses, interfaces and protocol. It also reports whether the rule
// uses -g (goto).
func (r *LegacyRule) matchHeader(p packet) (m match, isGoto bool) {
	n := p.Src.Addr().BitLen() / 8
	if len(r.IP) < 4*n+4*unix.IFNAMSIZ+4 {
		return somePackets, false
	}
	// Addresses and interface names are stored as a pair of values followed by the pair of their masks.
	same := func(v value, at int) match {
		mask := r.IP[at+2*len(v):][:len(v)]
		masked := make([]byte, len(v))
		for i := range masked {
			masked[i] = r.IP[at+i] & mask[i]
		}
		return v.masked(mask, nil).equals(masked)
	}
	end := extension{data: r.IP[4*n+4*unix.IFNAMSIZ:]}
	protocol, fragment, isGoto, invert := end.word(0), end.byte(2)&1 != 0, end.byte(2)&2 != 0, end.byte(3)
	if !p.is4() {
		fragment, isGoto, invert = false, end.byte(3)&4 != 0, end.byte(4)
	}
	return max(
		same(p.link(p.In), 4*n).not(invert&0x01 != 0), same(p.link(p.Out), 4*n+unix.IFNAMSIZ).not(invert&0x02 != 0),
		same(addressIn(p.Src), 0).not(invert&0x08 != 0), same(addressIn(p.Dst), n).not(invert&0x10 != 0),
		matchOf(!fragment).not(invert&0x20 != 0), matchOf(protocol == 0 || protocol == uint16(p.protocol)).not(invert&0x40 != 0),
	), isGoto
}

// extension is an iptables match or target, in either backend. The layout of its data is defined in
// include/uapi/linux/netfilter/xt_NAME.h.
type extension struct {
	name     string
	revision byte
	data     []byte
}

func (x extension) byte(at int) byte {
	if at >= len(x.data) {
		return 0
	}
	return x.data[at]
}

func (x extension) word(at int) uint16 {
	return binary.NativeEndian.Uint16([]byte{x.byte(at), x.byte(at + 1)})
}
func (x extension) port(at int) []byte { return binary.BigEndian.AppendUint16(nil, x.word(at)) }

// isStateful reports whether x is a match that keeps state about the packets it sees, regardless of the rest of the
// rule.
func (x extension) isStateful() bool {
	return slices.Contains([]string{"hashlimit", "limit", "nfacct", "quota", "recent", "statistic"}, x.name)
}

func (x extension) match(p packet) match {
	switch x.name {
	case "comment":
		return all
	case "udp":
		return x.ports(p, x.byte(8))
	case "tcp":
		option, mask, flags, invert := x.byte(8), x.byte(9), x.byte(10), x.byte(11)
		m := max(x.ports(p, invert), p.transport().slice(13, 1).masked([]byte{mask}, nil).equals([]byte{flags}).not(invert&4 != 0))
		if option != 0 {
			m = max(m, somePackets)
		}
		return m
	case "multiport":
		return x.multiport(p)
	case "state":
		return matchOf(uint32(x.word(0))&p.state() != 0)
	case "conntrack":
		return x.conntrack(p)
	case "addrtype":
		source, dest, flags := x.word(0), x.word(2), x.byte(4)
		if x.revision != 1 || source != 0 || flags&^2 != 0 {
			return someFlows
		}
		return matchOf(dest&(1<<addressType(p.Out)) != 0).not(flags != 0)
	case "ah", "cgroup", "connlabel", "connlimit", "connmark", "devgroup", "dscp", "dst", "frag", "hbh", "helper", "iprange", "ipv6header", "ipvs",
		"mark", "owner", "physdev", "pkttype", "policy", "realm", "rpfilter", "rt", "set", "socket":
		return someFlows
	}
	return somePackets
}

func (x extension) ports(p packet, invert byte) match {
	from, to := p.transport().slice(0, 2), p.transport().slice(2, 2)
	return max(from.between(x.port(0), x.port(2)).not(invert&1 != 0), to.between(x.port(4), x.port(6)).not(invert&2 != 0))
}

func (x extension) multiport(p packet) match {
	const source, destination = 0, 1
	const ports, begins, invert = 2, 32, 47 // field offsets; the second field flags each port that starts a range
	m := none
	for i := 0; i < int(x.byte(1)); i++ {
		first := x.port(ports + 2*i)
		if x.byte(begins+i) != 0 {
			i++
		}
		if x.byte(0) != destination {
			m = m.or(p.transport().slice(0, 2).between(first, x.port(ports+2*i)))
		}
		if x.byte(0) != source {
			m = m.or(p.transport().slice(2, 2).between(first, x.port(ports+2*i)))
		}
	}
	return m.not(x.byte(invert) != 0)
}

func (x extension) conntrack(p packet) match {
	const state, expires, alias = 1 << 0, 1 << 7, 1 << 13
	asks, inverts, states := x.word(146), x.word(148), x.word(150)
	is, m := uint16(p.state()), all
	if p.state() == untracked {
		is = untrackedXT
	}
	if p.published {
		is |= 1 << 7 // XT_CONNTRACK_STATE_DNAT
	}
	switch {
	case x.revision < 2 || asks&expires != 0:
		return somePackets
	case asks&^(state|alias) != 0:
		m = someFlows
	}
	if asks&state != 0 {
		m = max(m, matchOf(states&is != 0).not(inverts&state != 0))
	}
	return m
}

// target returns the outcome of the target x for the packets that have matched the rule so far. See
// expression.isHarmlessAction for which actions are compatible with the fast path.
func (x extension) target(p packet, matched match) []outcome {
	const zone, zoneByMark, timeout = 2, 1 << 4, 28 // CT target: a field offset, a flag, and a field offset
	switch {
	case x.name == "REJECT":
		return []outcome{{match: matched, verdict: final}}
	case slices.Contains([]string{"CONNMARK", "MARK", "NOTRACK", "TCPMSS"}, x.name), x.name == "CLASSIFY" && !p.tunnel(),
		x.name == "CT" && x.word(zone) == 0 && x.word(0)&zoneByMark == 0 && x.byte(timeout) == 0:
		return []outcome{{match: matched, verdict: unix.NFT_CONTINUE}}
	}
	return perPacket
}
