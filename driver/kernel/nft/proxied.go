package nft

import (
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/nftconn/match"
	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
)

// This file implements kernel.DropProxied and kernel.ResetProxied.

// proxiedInput selects the new IPv6 connections of other machines.
func (s objects) proxiedInput() []rule {
	if !s.has(kernel.DropProxied) {
		return nil
	}

	return []rule{newRule(match.IPv6.Matches(), notEstablished(), iif.isNot("lo"), match.Jump("proxied"))}
}

func (s objects) proxiedChains() []ruleset.Chain {
	var ports, verdicts []rule

	for _, g := range s.guards[kernel.DropProxied] {
		to := match.Ports(Protocols[g.Ports.Proto], match.Destination, g.Ports.First, g.Ports.Last)
		if !g.Ports.Addr.IsUnspecified() {
			to = append(to, daddr.is(g.Ports.Addr)...)
		}

		ports = append(ports, newRule(to, match.Goto("unproxied")))
	}

	if s.has(kernel.ResetProxied) {
		verdicts = append(verdicts, newRule(tcpReset()))
	}

	if len(ports) > 0 {
		verdicts = append(verdicts, newRule(drop()))
	}

	return []ruleset.Chain{chain("unproxied", verdicts), chain("proxied", ports)}
}
