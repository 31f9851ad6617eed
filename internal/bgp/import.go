package bgp

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"

	"github.com/osrg/gobgp/v4/api"
	"github.com/osrg/gobgp/v4/pkg/apiutil"
	"github.com/osrg/gobgp/v4/pkg/packet/bgp"
	"github.com/osrg/gobgp/v4/pkg/server"
)

// Import is an imported prefix with all of its paths.
type Import struct {
	Prefix netip.Prefix
	// NextHops has groups of equally good next hops, the best group first. Later groups are for use when no next hop
	// of an earlier group is reachable. A link-local next hop has its interface as zone, if that is known.
	NextHops [][]netip.Addr
}

func (i Import) equal(o Import) bool {
	return i.Prefix == o.Prefix && slices.EqualFunc(i.NextHops, o.NextHops, slices.Equal)
}

// candidate is one router's path to a prefix, with the attributes that path selection compares. The library's own
// selection is not used: it picks a single path, and does not prefer a live path to a stale one.
type candidate struct {
	nextHop    netip.Addr
	stale      bool // retained while the router restarts
	localPref  uint32
	length     int // of the AS path
	origin     uint8
	neighborAS uint32
	med        uint32
	internal   bool
}

const defaultLocalPref = 100

// newCandidate converts a path that was received from a router on link.
func newCandidate(p *apiutil.Path, link Link, localAS uint32) candidate {
	c := candidate{stale: p.Stale, localPref: defaultLocalPref, internal: p.PeerASN == localAS}
	for _, a := range p.Attrs {
		switch a := a.(type) {
		case *bgp.PathAttributeNextHop:
			c.nextHop = a.Value
		case *bgp.PathAttributeMpReachNLRI:
			c.nextHop = link.chooseNextHop(a.Nexthop, a.LinkLocalNexthop)
		case *bgp.PathAttributeLocalPref:
			c.localPref = a.Value
		case *bgp.PathAttributeOrigin:
			c.origin = a.Value
		case *bgp.PathAttributeMultiExitDisc:
			c.med = a.Value
		case *bgp.PathAttributeCommunities:
			c.stale = c.stale || slices.Contains(a.Value, uint32(bgp.COMMUNITY_LLGR_STALE))
		case *bgp.PathAttributeAsPath:
			for _, segment := range a.Value {
				c.length += segment.ASLen()
				if as := segment.GetAS(); c.neighborAS == 0 && len(as) > 0 && segment.GetType() == bgp.BGP_ASPATH_ATTR_TYPE_SEQ {
					c.neighborAS = as[0]
				}
			}
		}
	}
	if c.nextHop.Is6() && c.nextHop.IsLinkLocalUnicast() {
		c.nextHop = c.nextHop.WithZone(cmp.Or(p.PeerAddress.Zone(), link.Name))
	}
	return c
}

// chooseNextHop picks one of the two next hops that a router may send (RFC 2545). On an unnumbered link the global
// address is missing or outside of this host's subnets.
func (l Link) chooseNextHop(global, linkLocal netip.Addr) netip.Addr {
	onLink := slices.ContainsFunc(l.Addrs, func(p netip.Prefix) bool { return p.Contains(global) })
	isOffLink := l.Name != "" && !onLink
	if linkLocal.IsLinkLocalUnicast() && (isOffLink || global.IsUnspecified()) {
		return linkLocal
	}
	return global
}

// rank groups next hops by preference. Live paths come before stale ones; the other criteria are those of RFC 4271,
// section 9.1, without the tie-breakers that only serve to pick a single path.
func rank(paths []candidate) (groups [][]netip.Addr) {
	falseFirst := func(a, b bool) int { return map[[2]bool]int{{false, true}: -1, {true, false}: 1}[[2]bool{a, b}] }
	beforeMED := func(a, b candidate) int {
		return cmp.Or(falseFirst(a.stale, b.stale), cmp.Compare(b.localPref, a.localPref), cmp.Compare(a.length, b.length), cmp.Compare(a.origin, b.origin))
	}
	lowerMEDs := func(a candidate) (n int) { // MEDs are comparable only within one neighboring AS
		for _, b := range paths {
			if b.med < a.med && b.neighborAS == a.neighborAS && beforeMED(a, b) == 0 {
				n++
			}
		}
		return n
	}
	compare := func(a, b candidate) int {
		return cmp.Or(beforeMED(a, b), cmp.Compare(lowerMEDs(a), lowerMEDs(b)), falseFirst(a.internal, b.internal))
	}
	sorted := slices.SortedFunc(slices.Values(paths), func(a, b candidate) int { return cmp.Or(compare(a, b), a.nextHop.Compare(b.nextHop)) })
	var used []candidate
	for _, p := range sorted {
		if slices.ContainsFunc(used, func(u candidate) bool { return u.nextHop == p.nextHop }) {
			continue
		}
		if len(used) == 0 || compare(used[len(used)-1], p) != 0 {
			groups = append(groups, nil)
		}
		groups[len(groups)-1], used = append(groups[len(groups)-1], p.nextHop), append(used, p)
	}
	return groups
}

// importAll delivers the routes that Config.Import accepts, if they changed.
func (s *Speaker) importAll(lib *server.BgpServer) error {
	links := map[netip.Addr]Link{}
	s.sessions.each(func(x *session) { links[x.addr] = x.link })
	var imports []Import
	accepted := map[netip.Addr]int{}
	for _, family := range []bgp.Family{bgp.RF_IPv4_UC, bgp.RF_IPv6_UC} {
		err := lib.ListPath(apiutil.ListPathRequest{TableType: api.TableType_TABLE_TYPE_GLOBAL, Family: family}, func(nlri bgp.NLRI, paths []*apiutil.Path) {
			var received []candidate
			for _, p := range paths {
				if p.PeerAddress.IsValid() {
					accepted[p.PeerAddress]++
					received = append(received, newCandidate(p, links[p.PeerAddress], s.config.AS))
				}
			}
			own := len(received) < len(paths) // this host announces the prefix
			if prefix, ok := nlri.(*bgp.IPAddrPrefix); ok && !own && len(received) > 0 {
				imports = append(imports, Import{prefix.Prefix, rank(received)})
			}
		})
		if err != nil {
			return fmt.Errorf("list imported routes: %w", err)
		}
	}
	s.sessions.each(func(x *session) { x.accepted = accepted[x.addr] })
	s.deliver(limitImports(imports, s.config.ImportMax))
	return nil
}

// deliver passes the set of imported routes to Config.Imported, if it changed.
func (s *Speaker) deliver(kept []Import, left int) {
	s.mu.Lock()
	same := s.imported != nil && slices.EqualFunc(s.imported, kept, Import.equal)
	grown := left > 0 && s.leftOut == 0
	s.imported, s.leftOut = kept, left
	s.mu.Unlock()
	if grown {
		s.log.WithField("routes", left).Warn("routers send more routes than BGP_IMPORT_MAX allows; the excess routes are not imported")
	}
	if !same && s.config.Imported != nil {
		s.config.Imported(kept)
	}
}

// limitImports keeps at most max prefixes, preferring shorter ones, and returns them sorted along with the number of
// prefixes dropped. The returned slice is never nil.
func limitImports(imports []Import, max int) (kept []Import, left int) {
	slices.SortFunc(imports, func(a, b Import) int {
		return cmp.Or(cmp.Compare(a.Prefix.Bits(), b.Prefix.Bits()), a.Prefix.Compare(b.Prefix))
	})
	left = len(imports) - min(len(imports), max)
	kept = append([]Import{}, imports[:len(imports)-left]...)
	slices.SortFunc(kept, func(a, b Import) int { return a.Prefix.Compare(b.Prefix) })
	return kept, left
}

// bestRoutes lists the best next hops of each prefix.
func bestRoutes(imports []Import) (routes []Route) {
	for _, i := range imports {
		for _, hop := range i.NextHops[0] {
			routes = append(routes, Route{i.Prefix, hop})
		}
	}
	return routes
}
