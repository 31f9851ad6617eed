package nft

import (
	"encoding/binary"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"go4.org/netipx"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// This file generates the sets and maps of our tables.

// linkSet returns a set of interface names. Read reconstructs objects from these sets.
func linkSet(name string, devs []string) ruleSet {
	set := ruleSet{name: name, key: []nftables.SetDatatype{nftables.TypeIFName}, native: true}
	for _, dev := range devs {
		set.elements = append(set.elements, element{text: fmt.Sprintf("%q", dev), key: ifname(dev)})
	}
	return set
}

// linkSets returns the sets of interface names and the verdict map "links". The map selects the chain for packets that
// arrive on each interface, which takes one lookup instead of one per set.
func (s objects) linkSets() []ruleSet {
	var gateways, gateways6, uplinks, uplinks6, forwarded, loose []string
	for _, g := range s.gateways {
		gateways = append(gateways, g.Dev)
		if g.IPv6 {
			gateways6 = append(gateways6, g.Dev)
		}
	}
	for _, u := range s.uplinks {
		uplinks = append(uplinks, u.Dev)
		if u.IPv6 {
			uplinks6 = append(uplinks6, u.Dev)
		}
		if u.Forward {
			forwarded = append(forwarded, u.Dev)
		}
		if u.Loose {
			loose = append(loose, u.Dev)
		}
	}
	arriving := s.ingressChains()
	links := linkSet("links", nil)
	links.data = []nftables.SetDatatype{nftables.TypeVerdict}
	for _, dev := range slices.Sorted(maps.Keys(arriving)) {
		links.elements = append(links.elements, verdictElement(fmt.Sprintf("%q", dev), ifname(dev), expr.VerdictGoto, arriving[dev]))
	}
	return []ruleSet{linkSet("drop_links", s.dropLinks), linkSet("drop_bridges", s.dropBridges), linkSet("others", s.otherBridges), linkSet("gateways", gateways), linkSet("gateways6", gateways6),
		linkSet("uplinks", uplinks), linkSet("uplinks6", uplinks6), linkSet("forwarded", forwarded), linkSet("loose", loose), linkSet("host_links", s.hostLinks), linkSet("bridges", s.knownBridges), links}
}

// ingressChains maps interface names to the chain that handles the packets arriving on them.
func (s objects) ingressChains() map[string]string {
	out := map[string]string{}
	for _, g := range s.gateways {
		out[g.Dev] = "sent"
	}
	for _, a := range s.sources {
		if !slices.Contains(s.hostLinks, a.Dev) {
			out[a.Dev] = "checked"
		}
	}
	for _, dev := range s.dropLinks {
		out[dev] = "refused"
	}
	return out
}

// peerSets returns the sets of allowed VTEPs, idle VTEPs and spare addresses for each address family.
func (s objects) peerSets() (out []ruleSet) {
	for _, f := range families {
		out = append(out, f.peerSet("admitted", s.peers), f.peerSet("idle", s.idle), f.peerSet("spare", s.spare))
	}
	return out
}

func (f ipFamily) peerSet(name string, peers []netip.Addr) ruleSet {
	set := ruleSet{name: name + f.digit, key: []nftables.SetDatatype{f.typ}}
	for _, p := range peers {
		if f.has(p) {
			set.elements = append(set.elements, element{text: p.String(), key: p.AsSlice()})
		}
	}
	return set
}

// sourceSet returns the set of Sources for one address family.
func (s objects) sourceSet(f ipFamily) ruleSet {
	sources := ruleSet{name: "sources" + f.digit, key: []nftables.SetDatatype{nftables.TypeIFName, f.typ}, native: true}
	for _, a := range s.sources {
		if f.has(a.IP) {
			sources.elements = append(sources.elements, element{text: fmt.Sprintf("%q . %s", a.Dev, a.IP), key: append(ifname(a.Dev), a.IP.AsSlice()...)})
		}
	}
	return sources
}

// addressSets returns the sets and maps of sources, published ports and pools for one address family.
func (s objects) addressSets(f ipFamily) []ruleSet {
	ports := ruleSet{name: "ports" + f.digit, data: []nftables.SetDatatype{f.typ, nftables.TypeInetService},
		key: []nftables.SetDatatype{f.typ, nftables.TypeInetProto, nftables.TypeInetService}}
	every := ruleSet{name: "every" + f.digit, key: ports.key[1:], data: ports.data}
	for _, p := range s.publishes {
		if !f.has(p.Host.Addr()) {
			continue
		}
		e := element{key: portKey(p.Proto, p.Host.Port()), val: append(p.To.Addr().AsSlice(), word16(p.To.Port())...),
			text: fmt.Sprintf("%s . %d : %s . %d", p.Proto, p.Host.Port(), p.To.Addr(), p.To.Port())}
		if p.Host.Addr().IsUnspecified() {
			every.elements = append(every.elements, e)
			continue
		}
		e.key = append(p.Host.Addr().AsSlice(), e.key...)
		e.text = p.Host.Addr().String() + " . " + e.text
		ports.elements = append(ports.elements, e)
	}
	pools := ruleSet{name: "pools" + f.digit, key: []nftables.SetDatatype{f.typ}, interval: true}
	from := ruleSet{name: "from" + f.digit, key: pools.key, data: []nftables.SetDatatype{nftables.TypeVerdict}, interval: true}
	into := ruleSet{name: "into" + f.digit, key: pools.key, data: from.data, interval: true}
	var overlaid []kernel.Pool
	for _, pair := range s.untrackedPairs(f) {
		overlaid = append(overlaid, pair[0])
	}
	slices.SortFunc(overlaid, func(a, b kernel.Pool) int { return a.Prefix.Compare(b.Prefix) })
	joined := ruleSet{name: "joined" + f.digit, key: pools.key, interval: true, elements: intervals(objects{pools: overlaid}.disjoint(f), expr.VerdictGoto, func(kernel.Pool) string { return "" })}
	disjoint := s.disjoint(f)
	pools.elements = intervals(disjoint, expr.VerdictGoto, func(kernel.Pool) string { return "" })
	from.elements = intervals(disjoint, expr.VerdictGoto, func(p kernel.Pool) string { return chainFrom(p.Network) })
	into.elements = intervals(slices.DeleteFunc(disjoint, func(p kernel.Pool) bool { return !s.internal(p.Network) }), expr.VerdictJump,
		func(p kernel.Pool) string { return chainInto(p.Network) })
	return []ruleSet{s.sourceSet(f), ports, every, pools, from, into, joined}
}

// untrackedPairs returns the (source, destination) pairs of pools in one address family that an untracked Passage
// connects. Each pair appears in both directions.
func (s objects) untrackedPairs(f ipFamily) (out [][2]kernel.Pool) {
	of := map[uint32][]kernel.Pool{}
	for _, p := range s.pools {
		if f.has(p.Prefix.Addr()) {
			of[p.Network] = append(of[p.Network], p)
		}
	}
	for _, w := range s.passages {
		for _, a := range of[w.A] {
			for _, b := range of[w.B] {
				if w.Untracked {
					out = append(out, [2]kernel.Pool{a, b}, [2]kernel.Pool{b, a})
				}
			}
		}
	}
	return out
}

// disjoint returns the pools of one address family that are not contained in another pool. Pools can overlap only if
// their networks are in different address spaces. The firewall treats a contained pool as part of the enclosing one,
// because a packet does not reveal which of the two it belongs to.
func (s objects) disjoint(f ipFamily) (out []kernel.Pool) {
	for _, p := range s.pools {
		if !f.has(p.Prefix.Addr()) {
			continue
		}
		if n := len(out); n > 0 && out[n-1].Prefix.Overlaps(p.Prefix) {
			continue
		}
		out = append(out, p)
	}
	return out
}

// internal reports whether a network is internal.
func (s objects) internal(network uint32) bool {
	return slices.ContainsFunc(s.pools, func(p kernel.Pool) bool { return p.Network == network && p.Internal })
}

// intervals converts sorted, disjoint pools to the elements of an interval set. The kernel requires an explicit end for
// each interval, even if the next one starts there.
func intervals(pools []kernel.Pool, kind expr.VerdictKind, chain func(kernel.Pool) string) (out []element) {
	for _, p := range pools {
		first, after := p.Prefix.Addr(), netipx.PrefixLastIP(p.Prefix).Next()
		e := element{text: p.Prefix.String(), key: first.AsSlice()}
		if to := chain(p); to != "" {
			e = verdictElement(e.text, e.key, kind, to)
		}
		out = append(out, e)
		if after.IsValid() {
			out = append(out, element{key: after.AsSlice(), end: true})
		}
	}
	return out
}

func ifname(dev string) []byte {
	key := make([]byte, 16)
	copy(key[:15], dev)
	return key
}

// portKey returns the key for a protocol and port. Each part of a concatenation is padded to a whole register.
func portKey(proto string, port uint16) []byte {
	return append([]byte{Protocols[proto], 0, 0, 0}, word16(port)...)
}

func word16(port uint16) []byte { return append(binary.BigEndian.AppendUint16(nil, port), 0, 0) }

func chainFrom(network uint32) string { return fmt.Sprintf("from_%d", network) }

func chainInto(network uint32) string { return fmt.Sprintf("into_%d", network) }
