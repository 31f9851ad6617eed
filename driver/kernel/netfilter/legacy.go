package netfilter

import (
	"encoding/binary"

	"golang.org/x/sys/unix"
)

// Legacy is a table of iptables-legacy.
type Legacy struct {
	Name  string
	IPv6  bool
	Rules map[string][]LegacyRule // by chain
}

// LegacyRule has the parts of a rule as the kernel gives them (ip_tables.h, ip6_tables.h).
type LegacyRule struct {
	IP              []byte // struct ipt_ip or ip6t_ip6
	Matches, Target []byte
	Jump            string // chain, if the target is one
}

// Chains lists those that packets enter by themselves.
func (t Legacy) Chains() (chains []Chain) {
	family := byte(unix.NFPROTO_IPV4)
	if t.IPv6 {
		family = unix.NFPROTO_IPV6
	}
	for hook, name := range []string{"PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"} {
		chains = append(chains, Chain{t, name, family, uint32(hook)})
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

func (r *LegacyRule) meet(p packet) []outcome {
	m, goes := r.selects(p)
	for rest := r.Matches; len(rest) > 0 && m != none; {
		var x extension
		if x, rest = next(rest); x.counts() {
			return each
		}
		m = max(m, x.match(p))
	}
	target, _ := next(r.Target)
	switch {
	case m == none:
		return nil
	case r.Jump != "" && goes:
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
	case verdict >= 0: // the offset of the next rule
		return []outcome{{match: m, verdict: unix.NFT_CONTINUE}}
	}
	return each
}

// next takes a match or target apart: its size, name, revision and data.
func next(b []byte) (x extension, rest []byte) {
	const head = 32
	size := int(extension{data: b}.word(0))
	if size < head || size > len(b) {
		return extension{}, nil
	}
	return extension{unix.ByteSliceToString(b[2 : head-1]), b[head-1], b[head:size]}, b[size:]
}

// selects is the match of addresses, links and protocol, and whether the rule has -g.
func (r *LegacyRule) selects(p packet) (m match, goes bool) {
	n := p.Src.Addr().BitLen() / 8
	if len(r.IP) < 4*n+4*unix.IFNAMSIZ+4 {
		return somePackets, false
	}
	// Two things, and then the mask of each.
	same := func(v value, at int) match {
		mask := r.IP[at+2*len(v):][:len(v)]
		masked := make([]byte, len(v))
		for i := range masked {
			masked[i] = r.IP[at+i] & mask[i]
		}
		return v.masked(mask, nil).equals(masked)
	}
	end := extension{data: r.IP[4*n+4*unix.IFNAMSIZ:]}
	protocol, fragment, goes, invert := end.word(0), end.byte(2)&1 != 0, end.byte(2)&2 != 0, end.byte(3)
	if !p.is4() {
		fragment, goes, invert = false, end.byte(3)&4 != 0, end.byte(4)
	}
	return max(
		same(p.link(p.In), 4*n).not(invert&0x01 != 0), same(p.link(p.Out), 4*n+unix.IFNAMSIZ).not(invert&0x02 != 0),
		same(addressIn(p.Src), 0).not(invert&0x08 != 0), same(addressIn(p.Dst), n).not(invert&0x10 != 0),
		matchOf(!fragment).not(invert&0x20 != 0), matchOf(protocol == 0 || protocol == uint16(p.protocol)).not(invert&0x40 != 0),
	), goes
}
