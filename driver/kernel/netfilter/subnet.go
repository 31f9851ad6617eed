package netfilter

import (
	"encoding/binary"
	"maps"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// A position identifies a rule.
type position struct {
	chain string // with its table
	index int
}

// A direction returns the flows between the containers on a bridge and other addresses.
type direction func(containers, others netip.Prefix) kernel.Flows

// FindBypassedRule returns the name of a chain with a rule that drops or translates packets only because they are from or to
// an IPv4 subnet, or "" if there is none. Such a rule has no effect on containers that use their addresses in bridgeSubnet
// for those packets.
func FindBypassedRule(chains []Chain, subnet netip.Prefix, bridge string, bridgeSubnet netip.Prefix) string {
	anywhere := netip.PrefixFrom(netip.IPv4Unspecified(), 0)
	outside := complement(subnet)

	for _, flows := range []direction{
		func(own, other netip.Prefix) kernel.Flows {
			return kernel.Flows{In: bridge, Out: "+", Src: own, Dst: other}
		},
		func(own, other netip.Prefix) kernel.Flows { return kernel.Flows{In: bridge, Src: own, Dst: other} },
		func(own, other netip.Prefix) kernel.Flows {
			return kernel.Flows{In: "+", Out: bridge, Src: other, Dst: own}
		},
	} {
		found := restrictions(chains, flows(subnet, anywhere))

		// A rule that also applies to the adjacent subnet was not written for this one.
		for _, other := range []netip.Prefix{bridgeSubnet, outside[0]} {
			if len(found) > 0 {
				shared := restrictions(chains, flows(other, anywhere))
				maps.DeleteFunc(found, func(at position, _ bool) bool { return shared[at] })
			}
		}

		// Packets within the subnet do not use the bridge.
		for i := 0; i < len(outside) && len(found) > 0; i++ {
			if chain := firstCommon(found, restrictions(chains, flows(subnet, outside[i]))); chain != "" {
				return chain
			}
		}
	}

	return ""
}

// complement returns the prefixes that cover all IPv4 addresses outside a subnet. The first is adjacent to the subnet.
func complement(subnet netip.Prefix) (out []netip.Prefix) {
	for bits := subnet.Bits(); bits > 0; bits-- {
		a := subnet.Addr().As4()
		a[(bits-1)/8] ^= 0x80 >> ((bits - 1) % 8)
		out = append(out, netip.PrefixFrom(netip.AddrFrom4(a), bits).Masked())
	}

	return out
}

func firstCommon(a, b map[position]bool) string {
	var chains []string
	for at := range a {
		if b[at] {
			chains = append(chains, at.chain)
		}
	}

	if len(chains) == 0 {
		return ""
	}

	return slices.Min(chains)
}

// restrictions returns the rules that can drop the first packet of a flow, or give it a fixed source address. It ignores the
// prerouting hook, in which a published port still has the address of the host.
func restrictions(chains []Chain, f kernel.Flows) map[position]bool {
	found := map[position]bool{}

	for _, c := range chains {
		for _, protocol := range []byte{unix.IPPROTO_UDP, unix.IPPROTO_TCP} {
			p := packet{Flows: f, protocol: protocol, first: true}
			if !c.atLink() && c.hook != unix.NF_INET_PRE_ROUTING && c.sees(p) {
				collect(c.table, c.name, p, map[string]bool{}, found)
			}
		}
	}

	return found
}

func collect(t table, chain string, p packet, visited map[string]bool, found map[position]bool) {
	visited[chain] = true

	for i, r := range t.rules(chain) {
		for _, o := range r.evaluate(p) {
			switch {
			case o.match == none:
			case r.restricts():
				found[position{t.String() + " " + chain, i}] = true
			case o.chain != "" && !visited[o.chain]:
				collect(t, o.chain, p, visited, found)
			}
		}
	}
}

var restrictingTargets = []string{"REJECT", "SNAT"}

func (r *LegacyRule) restricts() bool {
	const drop = -1

	target, _ := next(r.Target)
	isVerdict := target.name == "" && len(target.data) >= 4

	return slices.Contains(restrictingTargets, target.name) || (isVerdict && int32(binary.NativeEndian.Uint32(target.data)) == drop)
}

func (r nftRule) restricts() bool {
	return slices.ContainsFunc(r.expressions, func(e expression) bool {
		switch e.name {
		case "target":
			return slices.Contains(restrictingTargets, e.text(unix.NFTA_TARGET_NAME))
		case "nat":
			return e.number(unix.NFTA_NAT_TYPE) == unix.NFT_NAT_SNAT
		case "immediate":
			return e.number(unix.NFTA_IMMEDIATE_DREG) == unix.NFT_REG_VERDICT && e.verdict(unix.NFTA_IMMEDIATE_DATA).verdict == final
		}

		return e.name == "reject"
	})
}
