package nft

import (
	"fmt"
	"strings"

	"github.com/google/nftables/expr"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// This file implements the guards against transit traffic; see kernel.DropTransit4.

// The meta keys for the kind of an interface (Linux 5.1), which the nftables library lacks.
const (
	metaIIFKind expr.MetaKey = 26 // NFT_META_IIFKIND
	metaOIFKind expr.MetaKey = 27 // NFT_META_OIFKIND
)

// transitForward returns the rules of chain forward that select transit traffic.
func (s objects) transitForward() (out []rule) {
	for _, g := range s.transit {
		family := statement{"meta nfproto ipv4", families[0].ofFamily()}
		if g.Rule == kernel.DropTransit6 {
			family = statement{"meta nfproto ipv6", families[1].ofFamily()}
		}

		from := iifnameIs(g.Dev)
		if g.Dev == kernel.AllLinks {
			from = iifnameNotPrefix(kernel.Prefix)
		}

		out = append(out, rule{[]statement{family, from, oifnameNotPrefix(kernel.Prefix), jump("transit")}, transitComment(g)})
	}

	return out
}

// transitChain drops transit traffic, unless it involves an unknown bridge or stays within one bridge. The forward hook
// cannot distinguish the frames that br_netfilter shows from packets that are routed back into their bridge.
func (s objects) transitChain() (out []rule) {
	if len(s.transit) == 0 {
		return nil
	}

	for _, dev := range s.knownBridges {
		g := kernel.Guard{Rule: kernel.KnownBridge, Dev: dev}
		out = append(out, rule{[]statement{iifnameIs(dev), oifnameIs(dev), returnVerdict()}, transitComment(g)})
	}

	return append(out,
		newRule(isBridge("iifkind", metaIIFKind), iifnameNot("bridges"), returnVerdict()),
		newRule(isBridge("oifkind", metaOIFKind), oifnameNot("bridges"), returnVerdict()),
		newRule(drop()))
}

func transitComment(g kernel.Guard) string { return string(g.Rule) + " " + g.Dev }

// parseTransit parses the result of transitComment.
func parseTransit(text string) (kernel.Guard, bool) {
	word, dev, _ := strings.Cut(text, " ")
	g := kernel.Guard{Rule: kernel.GuardRule(word), Dev: dev}

	return g, g.IsTransit() && checkDev(dev) == nil
}

func isBridge(word string, key expr.MetaKey) statement {
	return statement{fmt.Sprintf("meta %s %q", word, "bridge"), []expr.Any{&expr.Meta{Key: key, Register: 1}, equals(ifname("bridge")...)}}
}
