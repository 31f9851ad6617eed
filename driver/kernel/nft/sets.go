package nft

import (
	"fmt"
	"maps"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/binaryutil"
	"github.com/google/nftables/expr"
	"go4.org/netipx"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/nftconn/match"
	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
)

// This file generates the sets and maps of our tables.

// The guards with these rules are the elements of a set: their Dev, or their Peer in the set of its address family.
var (
	linkSets = map[kernel.GuardRule]string{
		kernel.DropInput: "drop_links", kernel.DropBridgeInput: "drop_bridges", kernel.IsolateBridge: "others", kernel.HostAccess: "host_links",
	}
	peerSets = map[kernel.GuardRule]string{kernel.AllowVTEP: "admitted", kernel.IdleVTEP: "idle", kernel.CloseSpare: "spare"}
)

type element = nftables.SetElement

// newSet returns a set whose keys consist of the given parts.
func newSet(name string, elements []element, key ...nftables.SetDatatype) ruleset.Set {
	s := ruleset.Set{Name: name, KeyType: key[0], KeyByteOrder: binaryutil.BigEndian, Elements: elements, Fixed: true}
	if len(key) > 1 {
		s.KeyType, s.Concatenation = nftables.MustConcatSetType(key...), true
	}
	if key[0] == nftables.TypeIFName {
		s.KeyByteOrder = binaryutil.NativeEndian
	}

	return s
}

func asMap(s ruleset.Set, value nftables.SetDatatype) ruleset.Set {
	s.IsMap, s.DataType = true, value
	return s
}

func linkSet(name string, devs []string) ruleset.Set {
	var elements []element
	for _, dev := range devs {
		elements = append(elements, element{Key: ifname(dev)})
	}
	return newSet(name, elements, nftables.TypeIFName)
}

func (s objects) guardedLinks(rules ...kernel.GuardRule) (out []ruleset.Set) {
	for _, r := range rules {
		out = append(out, linkSet(linkSets[r], s.devs(r)))
	}
	return out
}

func (s objects) inetSets() []ruleset.Set {
	out := slices.Concat(s.guardedLinks(slices.Sorted(maps.Keys(linkSets))...), s.routerSets())
	out = append(out, linkSet("bridges", s.devs(kernel.KnownBridge)), s.ingressMap())

	for _, f := range match.Families {
		out = slices.Concat(out, s.guardedPeers(f), []ruleset.Set{sourceSet(f, s.sources)}, s.portMaps(f), s.poolSets(f))
	}

	return out
}

func (s objects) arpSets() []ruleset.Set {
	hostLinks := s.devs(kernel.HostAccess)
	sources := slices.DeleteFunc(slices.Clone(s.sources), func(a kernel.Source) bool { return !slices.Contains(hostLinks, a.Dev) })

	return append(s.guardedLinks(kernel.DropInput, kernel.DropBridgeInput, kernel.HostAccess), sourceSet(match.IPv4, sources))
}

// routerSets returns the sets of Gateways and Uplinks, and one set for each of their flags.
func (s objects) routerSets() (out []ruleset.Set) {
	devs := map[string][]string{}
	add := func(set, dev string, isMember bool) {
		if isMember {
			devs[set] = append(devs[set], dev)
		}
	}

	for _, g := range s.gateways {
		add("gateways", g.Dev, true)
		add("gateways6", g.Dev, g.IPv6)
	}
	for _, u := range s.uplinks {
		add("uplinks", u.Dev, true)
		add("uplinks6", u.Dev, u.IPv6)
		add("forwarded", u.Dev, u.Forward)
		add("loose", u.Dev, u.Loose)
	}

	for _, name := range []string{"gateways", "gateways6", "uplinks", "uplinks6", "forwarded", "loose"} {
		out = append(out, linkSet(name, devs[name]))
	}

	return out
}

// ingressMap returns the map that selects the chain for the packets that arrive on each interface, which takes one lookup instead
// of one per set.
func (s objects) ingressMap() ruleset.Set {
	var elements []element

	chains := s.ingressChains()
	for _, dev := range slices.Sorted(maps.Keys(chains)) {
		elements = append(elements, element{Key: ifname(dev), VerdictData: &expr.Verdict{Kind: expr.VerdictGoto, Chain: chains[dev]}})
	}

	return asMap(newSet("links", elements, nftables.TypeIFName), nftables.TypeVerdict)
}

// ingressChains maps interface names to the chain that handles the packets arriving on them.
func (s objects) ingressChains() map[string]string {
	out := map[string]string{}
	for _, g := range s.gateways {
		out[g.Dev] = "sent"
	}
	hostLinks := s.devs(kernel.HostAccess)
	for _, a := range s.sources {
		if !slices.Contains(hostLinks, a.Dev) {
			out[a.Dev] = "checked"
		}
	}
	for _, dev := range s.devs(kernel.DropInput) {
		out[dev] = "refused"
	}
	return out
}

func (s objects) guardedPeers(f match.Family) (out []ruleset.Set) {
	for _, r := range slices.Sorted(maps.Keys(peerSets)) {
		var elements []element
		for _, g := range s.guards[r] {
			if f.Has(g.Peer) {
				elements = append(elements, element{Key: g.Peer.AsSlice()})
			}
		}
		out = append(out, newSet(peerSets[r]+f.Digit, elements, f.Key))
	}
	return out
}

func sourceSet(f match.Family, sources []kernel.Source) ruleset.Set {
	var elements []element
	for _, a := range sources {
		if f.Has(a.IP) {
			elements = append(elements, element{Key: append(ifname(a.Dev), a.IP.AsSlice()...)})
		}
	}
	return newSet("sources"+f.Digit, elements, nftables.TypeIFName, f.Key)
}

// portMaps returns the map of the ports that are published on one address, and the map of those on every address.
func (s objects) portMaps(f match.Family) []ruleset.Set {
	var one, every []element
	for _, p := range s.publishes {
		key, to := portKey(p.Proto, p.Host.Port()), append(p.To.Addr().AsSlice(), word16(p.To.Port())...)

		switch host := p.Host.Addr(); {
		case !f.Has(host):
		case host.IsUnspecified():
			every = append(every, element{Key: key, Val: to})
		default:
			one = append(one, element{Key: append(host.AsSlice(), key...), Val: to})
		}
	}

	target := nftables.MustConcatSetType(f.Key, nftables.TypeInetService)

	return []ruleset.Set{
		asMap(newSet("ports"+f.Digit, one, f.Key, nftables.TypeInetProto, nftables.TypeInetService), target),
		asMap(newSet("every"+f.Digit, every, nftables.TypeInetProto, nftables.TypeInetService), target),
	}
}

// poolSets returns the interval sets of the pools.
func (s objects) poolSets(f match.Family) []ruleset.Set {
	var overlaid []kernel.Pool
	for _, pair := range s.untrackedPairs(f) {
		overlaid = append(overlaid, pair[0])
	}
	slices.SortFunc(overlaid, func(a, b kernel.Pool) int { return a.Prefix.Compare(b.Prefix) })

	all := s.disjoint(f)
	internal := slices.DeleteFunc(slices.Clone(all), func(p kernel.Pool) bool { return !s.isInternal[p.Network] })

	noVerdict := func(uint32) *expr.Verdict { return nil }
	from := func(network uint32) *expr.Verdict {
		return &expr.Verdict{Kind: expr.VerdictGoto, Chain: chainFrom(network)}
	}
	into := func(network uint32) *expr.Verdict {
		return &expr.Verdict{Kind: expr.VerdictJump, Chain: chainInto(network)}
	}

	return []ruleset.Set{
		intervals(f, "pools", all, noVerdict),
		asMap(intervals(f, "from", all, from), nftables.TypeVerdict),
		asMap(intervals(f, "into", internal, into), nftables.TypeVerdict),
		intervals(f, "joined", objects{pools: overlaid}.disjoint(f), noVerdict),
	}
}

// intervals converts sorted, disjoint pools to an interval set. The kernel requires an explicit end for each interval, even if
// the next one starts there.
func intervals(f match.Family, name string, pools []kernel.Pool, verdict func(network uint32) *expr.Verdict) ruleset.Set {
	set := newSet(name+f.Digit, nil, f.Key)
	set.Interval = true

	for _, p := range pools {
		set.Elements = append(set.Elements, element{Key: p.Prefix.Addr().AsSlice(), VerdictData: verdict(p.Network)})
		if after := netipx.PrefixLastIP(p.Prefix).Next(); after.IsValid() {
			set.Elements = append(set.Elements, element{Key: after.AsSlice(), IntervalEnd: true})
		}
	}

	return set
}

// untrackedPairs returns the (source, destination) pairs of pools in one address family that an untracked Passage
// connects. Each pair appears in both directions.
func (s objects) untrackedPairs(f match.Family) (out [][2]kernel.Pool) {
	of := map[uint32][]kernel.Pool{}
	for _, p := range s.pools {
		if f.Has(p.Prefix.Addr()) {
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
func (s objects) disjoint(f match.Family) (out []kernel.Pool) {
	for _, p := range s.pools {
		if !f.Has(p.Prefix.Addr()) {
			continue
		}
		if n := len(out); n > 0 && out[n-1].Prefix.Overlaps(p.Prefix) {
			continue
		}
		out = append(out, p)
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

func word16(port uint16) []byte { return append(match.Big16(port), 0, 0) }

func chainFrom(network uint32) string { return fmt.Sprintf("from_%d", network) }

func chainInto(network uint32) string { return fmt.Sprintf("into_%d", network) }
