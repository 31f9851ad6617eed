package netfilter

import (
	"encoding/binary"
	"slices"

	"golang.org/x/sys/unix"
)

// extension is a match or a target of iptables, whichever backend that has. Its data is laid out as in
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

// counts reports whether a match remembers packets, whatever the rest of its rule says of them.
func (x extension) counts() bool {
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
		m := max(x.ports(p, invert), p.transport().cut(13, 1).masked([]byte{mask}, nil).equals([]byte{flags}).not(invert&4 != 0))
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
	from, to := p.transport().cut(0, 2), p.transport().cut(2, 2)
	return max(from.between(x.port(0), x.port(2)).not(invert&1 != 0), to.between(x.port(4), x.port(6)).not(invert&2 != 0))
}

func (x extension) multiport(p packet) match {
	const source, destination = 0, 1
	const ports, begins, invert = 2, 32, 47 // offsets; the second says of each port whether a range begins with it
	m := none
	for i := 0; i < int(x.byte(1)); i++ {
		first := x.port(ports + 2*i)
		if x.byte(begins+i) != 0 {
			i++
		}
		if x.byte(0) != destination {
			m = m.or(p.transport().cut(0, 2).between(first, x.port(ports+2*i)))
		}
		if x.byte(0) != source {
			m = m.or(p.transport().cut(2, 2).between(first, x.port(ports+2*i)))
		}
	}
	return m.not(x.byte(invert) != 0)
}

func (x extension) conntrack(p packet) match {
	const state, expires, alias = 1 << 0, 1 << 7, 1 << 13
	asks, inverts, states := x.word(146), x.word(148), x.word(150)
	is, m := uint16(established), all
	if p.state() == untracked {
		is = untrackedXT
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

// target is the outcome for the packets that came so far; see expression.acts.
func (x extension) target(p packet, sofar match) []outcome {
	const zone, zoneByMark, timeout = 2, 1 << 4, 28 // of CT: an offset, a flag, an offset
	switch {
	case x.name == "REJECT":
		return []outcome{{match: sofar, verdict: final}}
	case slices.Contains([]string{"CONNMARK", "MARK", "NOTRACK", "TCPMSS"}, x.name), x.name == "CLASSIFY" && !p.tunnel(),
		x.name == "CT" && x.word(zone) == 0 && x.word(0)&zoneByMark == 0 && x.byte(timeout) == 0:
		return []outcome{{match: sofar, verdict: unix.NFT_CONTINUE}}
	}
	return each
}
