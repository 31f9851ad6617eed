package problem

import "slices"

// TrafficLost is the only problem that reports an effect without knowing its cause.
var TrafficLost = declare(Kind{
	Code: "traffic-lost", Level: Fault, Event: "path",
	Cause: "Containers on {own} cannot communicate with {others} on {hosts}, and the cause is unknown: {seen}.",
	Remedy: "Locate the loss with {run}, and check `isthmus status` on {hosts}. " +
		"If a firewall restricts these containers on purpose, allow TCP and UDP port 9 between them.",
	Run: "isthmus trace {from} {to}", On: Here,
	More: "The [traffic check](monitoring.md#traffic-check) reports this problem only if no other problem of this host explains the loss.",
})

// lossCauses are the problems that stop traffic between containers. Kind.CausedBy cannot express this list, because it is
// transitive, and a warning such as key-differs would then hide the loss.
var lossCauses = []Code{
	LinkDown, AddressLost, AddressTwice, Alone, RouteDead, RouteMissing, Removed, Copied, HostCut, HostRemoved, HostUnconfirmed,
	HostSilent, HostFiltered, TunnelCut, Translated, RecordsCut, HostAddressless, HostSameAddress, HostOtherFamily, HostKeyless, NoRelay,
	PortDropped, FirewalldDrops, FirewalldForward, FirewalldForged, RuleDrops, ForwardRuleDrops, ChainDrops, ForwardDropped, ForwardPolicy,
	ForwardOff, Forward6Off, SourceStrict, ARPIgnored, IPv6Missing, NeighboursFull, LinkNarrow, MTUFixed, MTUIPv6, KernelRefuses, NotEncrypted,
	Unreached, FallbackFails, Unrouted, SubnetNeeded, RouteForeign, RouteTwice, RouteToAbsent, RouteToBlocked,
	BGPDown, BGPNoCarrier, BlocksWithoutIPv4, BlocksWithoutIPv6, BlocksWithoutHop, NextHopUnfit,
	ParentMissing, ParentDown, ParentUnplugged, ParentNarrow, ParentWithoutIPv6, BridgeVLANMissing, PortVLANMissing,
}

// SummarizeLosses removes each TrafficLost problem that a known cause explains, and merges the others by network. Each
// such problem in found must concern one host.
func SummarizeLosses(found []Problem) []Problem {
	var out, causes, losses []Problem

	for _, p := range found {
		if slices.Contains(lossCauses, p.Code) {
			causes = append(causes, p)
		}

		if p.Code == TrafficLost {
			losses = append(losses, p)
		} else {
			out = append(out, p)
		}
	}

	merged := map[string]int{} // the index in out, by network
	for _, loss := range losses {
		host := loss.Hosts[0]
		if slices.ContainsFunc(causes, func(cause Problem) bool { return cause.affects(loss) }) {
			continue
		}

		i, exists := merged[loss.keyWithoutHosts()]
		switch {
		case !exists:
			merged[loss.keyWithoutHosts()] = len(out)
			out = append(out, loss)
		case !out[i].About(host.ID):
			facts := out[i].Facts
			facts.HasWorked = facts.HasWorked || loss.HasWorked
			facts.Hosts = append(slices.Clone(facts.Hosts), host)
			out[i] = New(TrafficLost, facts)
		}
	}

	return out
}

// affects reports whether p concerns the host and one of the networks of a loss.
func (p Problem) affects(loss Problem) bool {
	isSameNetwork := p.Network == "" || p.Network == loss.Network || p.Network == loss.Subject
	isSameHost := len(p.Hosts) == 0 || p.About(loss.Hosts[0].ID)

	return isSameNetwork && isSameHost
}
