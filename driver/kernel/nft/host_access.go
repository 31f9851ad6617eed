package nft

import (
	"fmt"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// This file contains the rules for the interfaces that host_access=on creates, and for the gateways of default overlays.
// See kernel.HostAccess.

// hostAccessInput checks the packets that arrive on a guarded interface.
func (s objects) hostAccessInput() []rule {
	if len(s.hostLinks) == 0 {
		return nil
	}
	return []rule{newRule(iifnamePrefix(s.hostLinks), iifname("host_links"), jump("host_access"))}
}

// hostAccessForward returns the host access rules for forwarded packets. They also prevent connections from being
// opened in the reverse direction of an Uplink, because the accept rules in Docker's chain are stateless. An interface
// without a guard is open to all devices on its network, so new connections from it are never forwarded.
func (s objects) hostAccessForward() []rule {
	var out []rule

	// br_netfilter also shows the frames that the bridge of an overlay passes between its containers.
	isOverlay := func(dev string) bool { return strings.HasPrefix(dev, kernel.OverlayBridge) }
	if slices.ContainsFunc(s.hostLinks, isOverlay) {
		onOverlay := iifnamePrefix([]string{kernel.OverlayBridge})
		out = append(out, newRule(onOverlay, oifnameNotPrefix(kernel.OverlayBridge), iifname("host_links"), jump("host_access")))
	}
	if inLAN := slices.DeleteFunc(slices.Clone(s.hostLinks), isOverlay); len(inLAN) > 0 {
		out = append(out, newRule(iifnamePrefix(inLAN), iifname("host_links"), jump("host_access")))
	}

	for _, u := range s.uplinks {
		switch {
		case slices.Contains(s.hostLinks, u.Dev):
			out = append(out, newRule(iifnameIs(u.Dev), oifname("gateways"), jump("only_replies")))
		case isHostLink(u):
			out = append(out, newRule(iifnameIs(u.Dev), jump("only_replies")))
		}
	}
	return out
}

func isHostLink(u kernel.Uplink) bool { return strings.HasPrefix(u.Dev, kernel.HostLinkPrefix) }

// hostAccessChains returns the chains to which the host access rules jump. Neighbor discovery is allowed, so that the
// interface can defend its IPv6 address against duplicates.
func (s objects) hostAccessChains() (out []ruleChain) {
	if len(s.hostLinks) > 0 {
		out = append(out, ruleChain{name: "host_access", rules: []rule{
			newRule(families[0].allowedSource("sources4"), returnVerdict()),
			newRule(families[1].allowedSource("sources6"), returnVerdict()),
			newRule(icmpType(unix.IPPROTO_ICMPV6, 135, "icmpv6 type nd-neighbor-solicit"), returnVerdict()),
			newRule(icmpType(unix.IPPROTO_ICMPV6, 136, "icmpv6 type nd-neighbor-advert"), returnVerdict()),
			newRule(notEstablished(), drop()),
		}})
	}
	if slices.ContainsFunc(s.uplinks, isHostLink) {
		out = append(out, ruleChain{name: "only_replies", rules: []rule{newRule(dnatted(), returnVerdict()), newRule(notEstablished(), drop())}})
	}
	return out
}

// addHostAccessARP lets a guarded interface send two kinds of ARP packets: those with its own address as the
// sender, and replies to local containers. These replies are unicast and never leave the host. No sysctl does
// the same: arp_ignore also ignores the containers, and arp_filter does not apply to probes (RFC 5227) and would
// keep a DHCP server from resolving the interface's own address.
func (s objects) addHostAccessARP(arp *ruleset) {
	if len(s.hostLinks) == 0 {
		return
	}
	guarded := objects{sources: slices.DeleteFunc(slices.Clone(s.sources), func(a kernel.Source) bool { return !slices.Contains(s.hostLinks, a.Dev) })}
	arp.sets = append(arp.sets, linkSet("host_links", s.hostLinks), guarded.sourceSet(families[0]))
	arp.addUsed(ruleChain{name: "output", typ: nftables.ChainTypeFilter, hook: nftables.ChainHookRef(arpOutputHook), rules: []rule{
		newRule(arpSource("saddr", arpSenderIP), returnVerdict()),
		newRule(arpReply(), arpSource("daddr", arpTargetIP), returnVerdict()),
		newRule(oifname("host_links"), drop()),
	}})
}

const arpOutputHook = 1 // NF_ARP_OUT

// Offsets in an ARP packet for Ethernet and IPv4 (RFC 826).
const (
	arpOperation = 6
	arpSenderIP  = 14
	arpTargetIP  = 24
)

func arpReply() statement {
	return statement{"arp operation reply", []expr.Any{
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseNetworkHeader, Offset: arpOperation, Len: 2}, equals(0, 2),
	}}
}

// arpSource matches if an address of an ARP packet is a Source of the outgoing interface.
func arpSource(field string, offset uint32) statement {
	return statement{fmt.Sprintf("oifname . arp %s ip @sources4", field), []expr.Any{
		&expr.Meta{Key: expr.MetaKeyOIFNAME, Register: 1}, families[0].load(offset, reg32+unix.IFNAMSIZ/4),
		&expr.Lookup{SourceRegister: 1, SetName: "sources4"},
	}}
}
