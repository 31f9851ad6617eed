package bgp

import (
	"fmt"
	"net/netip"

	"github.com/osrg/gobgp/v4/api"
)

// export describes the next hops that one router can use. A host with several uplinks has a different address on each
// of them, so the next hop of a route depends on the session.
type export struct {
	ipv4, ipv6 netip.Addr // for routes with an unspecified next hop; an invalid ipv6 withholds these routes
}

// self stands for the local address of the session, which is known only after the connection is established.
var self = netip.IPv6Unspecified()

// exportTo chooses the next hops for a session. The library sends its first update before it reports the router's
// capabilities, so that update relies on the capabilities of the previous session. The library withholds IPv4 routes
// whose IPv6 next hop the router does not accept.
func (c Config) exportTo(x *session) export {
	var e export
	direct, internal := x.link.Name != "", x.peer.AS == c.AS
	recursive := !direct || internal || x.peer.Multihop > 0 // the router accepts next hops outside of its subnets
	reflected := internal && x.addr.IsLinkLocalUnicast()    // a route reflector would pass the link-local next hop on

	switch onLink := x.link.subnetAddr4(c.Address); {
	case x.addr.Is4():
		e.ipv4 = self
	case x.extended && direct && reflected && x.link.IPv6.IsGlobalUnicast():
		e.ipv4 = x.link.IPv6
	case x.extended && direct: // the router may have no IPv4 address on the link
		e.ipv4 = self
	case onLink.IsValid():
		e.ipv4 = onLink
	case recursive && !x.addr.IsLinkLocalUnicast():
		e.ipv4 = c.Address
	default:
		e.ipv4 = self
	}

	switch {
	case !direct && c.Address.Is6():
		e.ipv6 = c.Address
	case !x.link.IPv6.IsValid():
	case !direct, x.addr.Is4(), reflected:
		e.ipv6 = x.link.IPv6
	default:
		e.ipv6 = self
	}
	return e
}

// subnetAddr4 returns an IPv4 address of the interface that is part of a subnet, the preferred one if possible. A /32
// does not count: unnumbered interfaces often repeat the loopback address, which the router cannot resolve.
func (l Link) subnetAddr4(preferred netip.Addr) (found netip.Addr) {
	for _, p := range l.Addrs {
		if a := p.Addr(); a.Is4() && !p.IsSingleIP() && (!found.IsValid() || a == preferred) {
			found = a
		}
	}
	return found
}

// sentNextHop returns the next hop with which a route is sent in a session. It is invalid if the route is withheld.
func (x *session) sentNextHop(r Route) netip.Addr {
	four, hop := r.Prefix.Addr().Is4(), r.NextHop
	if hop.IsUnspecified() && four {
		hop = x.export.ipv4
	} else if hop.IsUnspecified() {
		hop = x.export.ipv6
	}
	if hop == self {
		hop = x.library.local.WithZone("")
	}
	if four && hop.Is6() && !x.extended {
		return netip.Addr{}
	}
	return hop
}

// The library stores routes with an unspecified next hop under these placeholders, which the export policy replaces.
// They are the dummy address of RFC 7600 and a discard address of RFC 6666.
var placeholder4, placeholder6 = netip.MustParseAddr("192.0.0.8"), netip.MustParseAddr("100::1")

// exportPolicy builds the policy that exports only this host's own routes, each with a next hop that the receiving
// router can use.
func exportPolicy(exports map[netip.Addr]export) (*api.Policy, []*api.DefinedSet) {
	policy := &api.Policy{Name: "out"}
	add := func(when *api.Conditions, action api.RouteAction, hop *api.NexthopAction) {
		when.RouteType = api.Conditions_ROUTE_TYPE_LOCAL
		policy.Statements = append(policy.Statements, &api.Statement{
			Name: fmt.Sprint("out-", len(policy.Statements)), Conditions: when, Actions: &api.Actions{RouteAction: action, Nexthop: hop},
		})
	}
	const accept, reject = api.RouteAction_ROUTE_ACTION_ACCEPT, api.RouteAction_ROUTE_ACTION_REJECT
	var sets []*api.DefinedSet
	for router, e := range exports {
		set := &api.DefinedSet{DefinedType: api.DefinedType_DEFINED_TYPE_NEIGHBOR, Name: router.String(), List: []string{router.String()}}
		sets = append(sets, set)
		to := &api.MatchSet{Type: api.MatchSet_TYPE_ANY, Name: set.Name}
		for placeholder, hop := range map[netip.Addr]netip.Addr{placeholder4: e.ipv4, placeholder6: e.ipv6} {
			when := &api.Conditions{NeighborSet: to, NextHopInList: []string{placeholder.String()}}
			if hop == self {
				add(when, accept, &api.NexthopAction{Self: true})
			} else if hop.IsValid() {
				add(when, accept, &api.NexthopAction{Address: hop.String()})
			}
		}
	}
	add(&api.Conditions{NextHopInList: []string{placeholder4.String(), placeholder6.String()}}, reject, nil)
	add(&api.Conditions{}, accept, nil)
	return policy, sets
}
