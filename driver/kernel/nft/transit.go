package nft

import (
	"slices"

	"github.com/google/nftables/expr"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/nftconn/match"
)

// This file implements the guards against transit traffic; see kernel.DropTransit4.

// The meta keys for the kind of an interface (Linux 5.1), which the nftables library lacks.
const (
	metaIIFKind expr.MetaKey = 26 // NFT_META_IIFKIND
	metaOIFKind expr.MetaKey = 27 // NFT_META_OIFKIND
)

// transitForward returns the rules of chain forward that select transit traffic.
func (s objects) transitForward() (out []rule) {
	for _, g := range slices.Concat(s.guards[kernel.DropTransit4], s.guards[kernel.DropTransit6]) {
		family := match.IPv4
		if g.Rule == kernel.DropTransit6 {
			family = match.IPv6
		}

		from := iif.is(g.Dev)
		if g.Dev == kernel.AllLinks {
			from = iif.lacksPrefix(kernel.Prefix)
		}

		out = append(out, newRule(family.Matches(), from, oif.lacksPrefix(kernel.Prefix), match.Jump("transit")))
	}

	return out
}

// transitChain drops transit traffic, unless it involves an unknown bridge or stays within one bridge. The forward hook
// cannot distinguish the frames that br_netfilter shows from packets that are routed back into their bridge.
func (s objects) transitChain() (out []rule) {
	if !s.has(kernel.DropTransit4) && !s.has(kernel.DropTransit6) {
		return nil
	}

	for _, dev := range s.devs(kernel.KnownBridge) {
		out = append(out, newRule(iif.is(dev), oif.is(dev), match.Return()))
	}

	return append(out,
		newRule(isBridge(metaIIFKind), iif.notIn("bridges"), match.Return()),
		newRule(isBridge(metaOIFKind), oif.notIn("bridges"), match.Return()),
		newRule(drop()))
}

func isBridge(kind expr.MetaKey) statement { return match.Meta(kind, ifname("bridge")...) }
