package nft

import (
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"

	"github.com/isthmus-net/isthmus/internal/nftconn/match"
	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
)

// This file assembles the tables from their sets and chains.

// recordPrefix precedes each record in a comment. Version 0.9.0 requires this text.
const recordPrefix = "isthmus layout 10 "

func (s objects) inetTable() ruleset.Ruleset {
	const first = -310 // before all other chains, and before connection tracking (priority -200)

	return trimmed(s.inetSets(), slices.Concat([]ruleset.Chain{
		filterChain("prerouting", nftables.ChainHookPrerouting, first, s.prerouting()),
		chain("refused", s.refusedChain()),
		chain("checked", s.checkedChain()),
		chain("sent", s.sentChain()),
		chain("joined", s.joinedChain()),
		filterChain("input", nftables.ChainHookInput, first, s.input()),
		filterChain("forward", nftables.ChainHookForward, first, s.forward()),
		chain("clamp", s.clamp()),
		chain("inbound", s.inboundChain()),
		chain("transit", s.transitChain()),
		chain("across", s.acrossChain()),
		filterChain("output", nftables.ChainHookOutput, first, s.output()),
		chain("off_link", s.offLinkChain()),
		// Run before third-party NAT chains (priorities -100 and 100), because the first translation wins.
		chain("published", s.published()),
		natChain("publish", nftables.ChainHookPrerouting, -105, s.publish()),
		natChain("publish_own", nftables.ChainHookOutput, -105, s.publishOwn()),
		chain("translate", s.masquerade()),
		natChain("egress", nftables.ChainHookPostrouting, 95, s.egress()),
		// A rule that the user has inserted for a subnet precedes masquerading, as it does on Docker's bridge.
		natChain("egress_last", nftables.ChainHookPostrouting, 105, s.egressLast()),
	}, s.unusedChains(), s.proxiedChains(), s.tunnelChains(), s.networkChains(), s.hostAccessChains(), []ruleset.Chain{chain("records", s.recordRules())}))
}

func (s objects) arpTable() ruleset.Ruleset {
	const input, output = 0, 1 // NF_ARP_IN, NF_ARP_OUT

	return trimmed(s.arpSets(), []ruleset.Chain{
		filterChain("input", nftables.ChainHookRef(input), 0, s.inputARP()),
		filterChain("output", nftables.ChainHookRef(output), 0, s.hostAccessARP()),
	})
}

// recordRules returns the rules whose comments contain the records. No packet enters their chain.
func (s objects) recordRules() (out []rule) {
	for _, record := range s.records {
		out = append(out, rule{Exprs: match.Return(), Note: recordPrefix + record})
	}

	return out
}

func chain(name string, rules []rule) ruleset.Chain { return ruleset.Chain{Name: name, Rules: rules} }

func filterChain(name string, hook *nftables.ChainHook, priority nftables.ChainPriority, rules []rule) ruleset.Chain {
	return ruleset.Chain{Name: name, Type: nftables.ChainTypeFilter, Hooknum: hook, Priority: &priority, Rules: rules}
}

func natChain(name string, hook *nftables.ChainHook, priority nftables.ChainPriority, rules []rule) ruleset.Chain {
	return ruleset.Chain{Name: name, Type: nftables.ChainTypeNAT, Hooknum: hook, Priority: &priority, Rules: rules}
}

// trimmed returns a table without the empty chains, and without the sets that are both empty and unreferenced. Every chain that
// packets enter adds to the cost of every packet on the host.
func trimmed(sets []ruleset.Set, chains []ruleset.Chain) ruleset.Ruleset {
	isReferenced := map[string]bool{}
	for _, c := range chains {
		for _, r := range c.Rules {
			for _, e := range r.Exprs {
				if l, ok := e.(*expr.Lookup); ok {
					isReferenced[l.SetName] = true
				}
			}
		}
	}

	return ruleset.Ruleset{
		Sets:   slices.DeleteFunc(sets, func(s ruleset.Set) bool { return len(s.Elements) == 0 && !isReferenced[s.Name] }),
		Chains: slices.DeleteFunc(chains, func(c ruleset.Chain) bool { return len(c.Rules) == 0 }),
	}
}
