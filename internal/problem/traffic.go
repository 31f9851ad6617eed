package problem

import (
	"net/netip"
	"slices"
)

// TrafficLost is the only problem that reports an effect without knowing its cause.
var TrafficLost = declare(Kind{
	Code: "traffic-lost", Level: Fault, Event: "path",
	Cause: "Containers on {own} cannot communicate with {others} on {hosts}, and the cause is unknown: {seen}.",
	Remedy: "Locate the loss with {run}, and check `isthmus status` on {hosts}. " +
		"The trace also ends this report if the traffic has returned.",
	Run: "isthmus trace {from} {to}", On: Here,
	More: "The [traffic check](monitoring.md#traffic-check) reports this problem only if no other problem of this host explains the loss.",
})

// Traffic is a set of properties of the packets between containers on two hosts.
type Traffic uint16

// The properties of traffic.
const (
	OverIPv4 Traffic = 1 << iota
	OverIPv6
	OnlyLarge   // smaller packets arrive
	OnUplink    // leaves through the underlay interface
	ViaUnderlay // is sent to the other host, not directly to a container on a LAN
	Forwarded   // is routed by this host
	Filtered    // passes this host's forward chains, and so its connection tracking
	Direct      // is routed without a tunnel
	ViaBGP      // is routed by a router that learns the routes over BGP
	ViaVXLAN    // uses the unencrypted VXLAN port
	ViaIPIP
	ViaGRE
	ViaWireGuard
	ViaEncryptedVXLAN
	NoTraffic // no loss has this property, so a cause with it explains none
)

// Tunnels has the property for each kind of unencrypted tunnel.
var Tunnels = map[string]Traffic{"vxlan": ViaVXLAN, "ipip": ViaIPIP, "gre": ViaGRE}

// FamilyOf returns the property for an address family.
func FamilyOf(isIPv6 bool) Traffic {
	if isIPv6 {
		return OverIPv6
	}

	return OverIPv4
}

// cutsAllTraffic are the problems that explain every loss.
var cutsAllTraffic = []Code{LinkDown, AddressLost, Alone, Removed, Copied, HostCut}

// lossCauses are the other problems that stop traffic between containers, by the properties that this traffic must
// have. The facts of a problem narrow it further. Kind.CausedBy cannot express this table, because it is transitive,
// and a warning such as key-differs would then hide the loss.
var lossCauses = map[Traffic][]Code{
	0: {
		IPv6Missing, NeighboursFull, HostKeyless, NotEncrypted, Unreached, FallbackFails, Unrouted, SubnetNeeded, RouteForeign, RouteTwice,
		RouteToBlocked, ParentMissing, ParentDown, ParentUnplugged, BridgeVLANMissing, PortVLANMissing, AddressOnLAN,
	},
	ViaUnderlay: {
		AddressTwice, RouteDead, RouteMissing, HostRemoved, HostUnconfirmed, HostSilent, HostFiltered, Translated, RecordsCut,
		HostAddressless, HostSameAddress, HostOtherFamily, TunnelCut, PortDropped, FirewalldDrops,
	},
	ViaWireGuard:         {NoRelay},
	ViaBGP:               {BGPDown, BGPNoCarrier, BlocksWithoutHop},
	ViaBGP | OverIPv4:    {BlocksWithoutIPv4},
	ViaBGP | OverIPv6:    {BlocksWithoutIPv6},
	Filtered:             {FirewalldForward, RuleDrops, ForwardRuleDrops, ChainDrops, ConntrackFull},
	Filtered | OverIPv6:  {FirewalldForged},
	Direct | OverIPv4:    {ForwardOff}, // isthmus enables forwarding on its own tunnels.
	Forwarded | OverIPv4: {SourceStrict, ARPIgnored},
	Forwarded | OverIPv6: {Forward6Off},
	OverIPv6:             {ParentWithoutIPv6},
	OnlyLarge:            {MTUFixed, MTUIPv6, ParentNarrow},
	OnlyLarge | OnUplink: {LinkNarrow, PathNarrow, PathSmall},
}

// SummarizeLosses removes each TrafficLost problem that a known cause explains, and merges the others by network. Each
// such problem in found must concern one host.
func SummarizeLosses(found []Problem) []Problem {
	var out, causes, losses []Problem

	for _, p := range found {
		for traffic, codes := range lossCauses {
			if slices.Contains(codes, p.Code) {
				cause := p
				cause.Traffic |= traffic
				causes = append(causes, cause)
			}
		}

		if p.Code == TrafficLost {
			losses = append(losses, p)
		} else {
			out = append(out, p)
		}
	}

	if _, isCutOff := Find(out, cutsAllTraffic...); isCutOff {
		return out
	}

	merged := map[string]int{} // the index in out, by network
	for _, loss := range losses {
		host := loss.Hosts[0]
		if slices.ContainsFunc(causes, func(cause Problem) bool { return cause.explains(loss) }) {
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

// explains reports whether p stops the packets of a loss. In case of doubt it does not, because a redundant problem costs
// less than a hidden outage.
func (p Problem) explains(loss Problem) bool {
	hasScope := p.Network != "" || len(p.Hosts) > 0 || p.Traffic != 0
	isSameNetwork := p.Network == "" || p.Network == loss.Network || p.Network == loss.Subject
	isSameHost := len(p.Hosts) == 0 || p.About(loss.Hosts[0].ID)
	isSameTraffic := loss.Traffic&p.Traffic == p.Traffic && loss.Traffic&OnlyLarge == p.Traffic&OnlyLarge
	isSameAddress := len(p.Subnets) == 0 || slices.ContainsFunc(p.Subnets, func(s netip.Prefix) bool { return slices.ContainsFunc(loss.Ends, s.Contains) })

	return hasScope && isSameNetwork && isSameHost && isSameTraffic && isSameAddress
}
