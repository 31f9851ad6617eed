package cluster

import (
	"net/netip"
	"slices"
	"strings"
)

// sharedSpace is the shared address space for carrier-grade NAT (RFC 6598).
var sharedSpace = netip.MustParsePrefix("100.64.0.0/10")

// IsPublic reports whether packets to an underlay address may cross the internet. This includes the placeholder address
// of a relayed host.
func IsPublic(a netip.Addr) bool {
	return a.IsGlobalUnicast() && !a.IsPrivate() && !sharedSpace.Contains(a)
}

// PublicHosts returns the members whose underlay address is public, sorted by name.
func (r *State) PublicHosts() (public []Host) {
	for _, h := range r.Hosts {
		if !h.Tombstone && h.Replaced == "" && IsPublic(h.VTEP) {
			public = append(public, h)
		}
	}

	slices.SortFunc(public, func(a, b Host) int { return strings.Compare(a.Name, b.Name) })

	return public
}
